//! Script steps for ACLs, with `default_policy = "deny"`.

use crate::comparison::{Script, difference_list};
use crate::script::{Step, delete, get, post, put};

/// The ACL script and its agent configuration.
pub(crate) const SCRIPT: Script = Script {
    steps,
    configuration: "acl { enabled = true default_policy = \"deny\" }",
    differences_1_8: difference_list!("allowed_differences_access.txt"),
    differences_1_22: difference_list!("allowed_differences_access_1.22.txt"),
};

fn steps() -> Vec<Step> {
    [bootstrap(), policies(), roles(), tokens(), enforcement(), outsiders()].into_iter().flatten().collect()
}

fn bootstrap() -> Vec<Step> {
    vec![
        put("/v1/acl/bootstrap", "").until("SecretID").capture("root", "/SecretID"),
        get("/v1/acl/token/self?token=${root}").capture("root accessor", "/AccessorID"),
        put("/v1/acl/bootstrap", ""),
        get("/v1/acl/tokens"),
        // A new leader creates the anonymous token.
        get("/v1/acl/tokens?token=${root}").until("00000000-0000-0000-0000-000000000002"),
        get("/v1/acl/tokens?token=unknown"),
    ]
}

fn policies() -> Vec<Step> {
    const ABSENT: &str = "/v1/acl/policy/10000000-0000-0000-0000-00000000000f?token=${root}";
    const MANAGEMENT: &str = "/v1/acl/policy/00000000-0000-0000-0000-000000000001?token=${root}";
    vec![
        get("/v1/acl/policies?token=${root}"),
        get(MANAGEMENT),
        delete(MANAGEMENT),
        get("/v1/acl/policy/name/global-management?token=${root}"),
        get("/v1/acl/policy/name/none?token=${root}"),
        get("/v1/acl/policy/abc?token=${root}"),
        get(ABSENT),
        delete(ABSENT),
        delete("/v1/acl/policy/?token=${root}"),
        put(ABSENT, r#"{"Name":"x"}"#),
        put(
            "/v1/acl/policy?token=${root}",
            r#"{"Name":"app","Description":"d","Datacenters":["dc1"],"Rules":"key_prefix \"app/\" { policy = \"write\" }\nkey \"app/secret\" { policy = \"deny\" }\nkey_prefix \"\" { policy = \"read\" }\nservice \"web\" { policy = \"write\" }\nnode_prefix \"\" { policy = \"read\" }\nsession_prefix \"\" { policy = \"write\" }"}"#,
        )
        .capture("app policy", "/ID"),
        get("/v1/acl/policy/${app policy}?token=${root}"),
        get("/v1/acl/policies?token=${root}"),
        put("/v1/acl/policy?token=${root}", r#"{"Name":"app"}"#),
        put("/v1/acl/policy?token=${root}", r#"{"Name":"a b"}"#),
        put("/v1/acl/policy?token=${root}", "{}"),
        put("/v1/acl/policy?token=${root}", r#"{"Name":"p","Rules":"key \"a\" { policy = \"bad\" }"}"#),
        put("/v1/acl/policy?token=${root}", r#"{"Name":"p","Rules":"key \"a\" { "}"#),
        put("/v1/acl/policy?token=${root}", r#"{"ID":"10000000-0000-0000-0000-00000000000f","Name":"p"}"#),
        put("/v1/acl/policy?token=${root}", r#"{"Name":"p","Bad":1}"#),
        put("/v1/acl/policy?token=${root}", "xx"),
        put("/v1/acl/policy?token=${root}", ""),
        put("/v1/acl/policy/${app policy}?token=${root}", r#"{"ID":"10000000-0000-0000-0000-00000000000f","Name":"x"}"#),
        put("/v1/acl/policy", r#"{"Name":"p"}"#),
    ]
}

fn roles() -> Vec<Step> {
    vec![
        get("/v1/acl/roles?token=${root}"),
        get("/v1/acl/role/name/none?token=${root}"),
        get("/v1/acl/role/10000000-0000-0000-0000-00000000000f?token=${root}"),
        put(
            "/v1/acl/role?token=${root}",
            r#"{"Name":"team","Policies":[{"Name":"app"}],"ServiceIdentities":[{"ServiceName":"db","Datacenters":["dc1"]}]}"#,
        )
        .capture("team", "/ID"),
        get("/v1/acl/role/${team}?token=${root}"),
        get("/v1/acl/role/name/team?token=${root}"),
        put("/v1/acl/role?token=${root}", r#"{"Name":"team"}"#),
        put("/v1/acl/role?token=${root}", r#"{"Name":"r","Policies":[{"Name":"none"}]}"#),
        put("/v1/acl/role?token=${root}", r#"{"Name":"r","ServiceIdentities":[{"ServiceName":"-a"}]}"#),
        put("/v1/acl/role?token=${root}", r#"{"Name":"r","ServiceIdentities":[{}]}"#),
        put("/v1/acl/role?token=${root}", "{}"),
        put("/v1/acl/role/${team}?token=${root}", r#"{"Name":"team","Description":"all of us","Policies":[{"Name":"app"}]}"#),
        get("/v1/acl/roles?token=${root}"),
        get("/v1/acl/roles?policy=${app policy}&token=${root}"),
        get("/v1/acl/roles?policy=none&token=${root}"),
        delete("/v1/acl/role/10000000-0000-0000-0000-00000000000f?token=${root}"),
    ]
}

fn tokens() -> Vec<Step> {
    const ABSENT: &str = "/v1/acl/token/10000000-0000-0000-0000-00000000000f?token=${root}";
    const ANONYMOUS: &str = "/v1/acl/token/00000000-0000-0000-0000-000000000002?token=${root}";
    vec![
        put(
            "/v1/acl/token?token=${root}",
            r#"{"Description":"ann","Policies":[{"Name":"app"}],"Roles":[{"Name":"team"}],"ServiceIdentities":[{"ServiceName":"api"}],"NodeIdentities":[{"NodeName":"n9","Datacenter":"dc1"}],"Local":true}"#,
        )
        .capture("ann", "/AccessorID"),
        get("/v1/acl/token/${ann}?token=${root}").capture("app", "/SecretID"),
        get("/v1/acl/token/self?token=${app}"),
        get("/v1/acl/token/${ann}?token=${app}"),
        get("/v1/acl/token/abc?token=${root}"),
        get(ABSENT),
        delete(ABSENT),
        put(ABSENT, r#"{"Description":"t"}"#),
        put("/v1/acl/token?token=${root}", r#"{"AccessorID":"00000000-0000-0000-0000-00000000000a"}"#),
        put("/v1/acl/token?token=${root}", r#"{"SecretID":"xyz"}"#),
        put("/v1/acl/token?token=${root}", r#"{"AccessorID":"${ann}"}"#),
        put("/v1/acl/token?token=${root}", r#"{"SecretID":"${app}"}"#),
        put("/v1/acl/token?token=${root}", r#"{"ExpirationTTL":"1s"}"#),
        put("/v1/acl/token?token=${root}", r#"{"ExpirationTime":"2020-01-01T00:00:00Z"}"#),
        put("/v1/acl/token?token=${root}", r#"{"Policies":[{"Name":"none"}]}"#),
        put("/v1/acl/token?token=${root}", r#"{"Roles":[{"Name":"none"}]}"#),
        put("/v1/acl/token?token=${root}", r#"{"NodeIdentities":[{"NodeName":"n"}]}"#),
        put("/v1/acl/token?token=${root}", r#"{"Bad":1}"#),
        put("/v1/acl/token?token=${root}", ""),
        put("/v1/acl/token/${ann}?token=${root}", r#"{"Local":false}"#),
        put("/v1/acl/token/${ann}?token=${root}", r#"{"Local":true,"SecretID":"10000000-0000-0000-0000-00000000000b"}"#),
        put("/v1/acl/token/${ann}?token=${root}", r#"{"AccessorID":"10000000-0000-0000-0000-00000000000b"}"#),
        put("/v1/acl/token/${ann}?token=${root}", r#"{"Local":true,"AuthMethod":"k"}"#),
        put("/v1/acl/token/${ann}?token=${root}", r#"{"Local":true,"ExpirationTTL":"2h"}"#),
        put("/v1/acl/token/${ann}?token=${root}", r#"{"Local":true,"Description":"Ann","Roles":[{"Name":"team"}]}"#),
        put("/v1/acl/token/${ann}/clone?token=${root}", r#"{"Description":"copy"}"#).capture("copy", "/AccessorID"),
        get("/v1/acl/token/${copy}?token=${root}").capture("copy's secret", "/SecretID"),
        delete("/v1/acl/token/${copy}?token=${root}"),
        get("/v1/kv/app/a?token=${copy's secret}"),
        put(ANONYMOUS, r#"{"Description":"anybody"}"#),
        delete(ANONYMOUS),
        delete("/v1/acl/token/${root accessor}?token=${root}"),
        get("/v1/acl/token/self"),
        get("/v1/acl/token/self?token=anonymous"),
        get("/v1/acl/tokens?role=${team}&token=${root}"),
        get("/v1/acl/tokens?policy=${app policy}&token=${root}"),
        get("/v1/acl/replication?token=${root}"),
        put("/v1/acl/token/self?token=${root}", "{}"),
        post("/v1/acl/logout?token=${root}", ""),
    ]
}

/// Enforcement of the policy `app`, granted through the role `team`.
fn enforcement() -> Vec<Step> {
    vec![
        put("/v1/kv/app/a?token=${app}", "1"),
        put("/v1/kv/app/secret?token=${root}", "1"),
        put("/v1/kv/other?token=${root}", "1"),
        get("/v1/kv/app/a?token=${app}"),
        get("/v1/kv/app/secret?token=${app}"),
        get("/v1/kv/?recurse&token=${app}"),
        get("/v1/kv/?keys&token=${app}"),
        put("/v1/kv/other?token=${app}", "2"),
        delete("/v1/kv/other?token=${app}"),
        delete("/v1/kv/app/?recurse&token=${app}"),
        get("/v1/kv/app/a"),
        put("/v1/agent/service/register?token=${app}", r#"{"Name":"web"}"#),
        put("/v1/agent/service/register?token=${app}", r#"{"Name":"db"}"#),
        put("/v1/catalog/register?token=${app}", r#"{"Node":"n2","Address":"192.0.2.1"}"#),
        get("/v1/catalog/services?token=${app}").until("web"),
        get("/v1/catalog/nodes"),
        get("/v1/session/list?token=${app}"),
        put("/v1/session/create", "{}"),
        get("/v1/operator/raft/configuration?token=${app}"),
        get("/v1/agent/metrics?token=${app}"),
        put("/v1/agent/reload?token=${app}", ""),
        put("/v1/event/fire/deploy?token=${app}", ""),
        put(
            "/v1/txn?token=${app}",
            r#"[{"KV":{"Verb":"set","Key":"app/b","Value":"MQ=="}},{"KV":{"Verb":"set","Key":"other","Value":"MQ=="}}]"#,
        ),
        get("/v1/connect/intentions?token=${app}"),
        get("/v1/snapshot?token=${app}"),
        // Deleting a policy revokes its permissions.
        delete("/v1/acl/policy/${app policy}?token=${root}"),
        get("/v1/acl/role/${team}?token=${root}"),
        get("/v1/kv/app/a?token=${app}"),
    ]
}

fn outsiders() -> Vec<Step> {
    const METHOD: &str = r#"{"Name":"ci","Type":"jwt","MaxTokenTTL":"5m","Config":{"JWTValidationPubKeys":["-----BEGIN PUBLIC KEY-----\nMFkwEwYHKoZIzj0CAQYIKoZIzj0DAQcDQgAEPSLn1YGiOh2AFnyE60rbDi3ebt9w\nvzKC8NTOcfyTGvV1V/ebg9YfvR30PmQIRSQMdCg5pEh3BontOZW9jTU46g==\n-----END PUBLIC KEY-----\n"],"JWTSupportedAlgs":["ES256"],"ClaimMappings":{"sub":"name"}}}"#;
    vec![
        get("/v1/acl/auth-methods?token=${root}"),
        get("/v1/acl/auth-method/x?token=${root}"),
        put("/v1/acl/auth-method?token=${root}", r#"{"Name":"k","Type":"kubernetes"}"#),
        put("/v1/acl/auth-method?token=${root}", r#"{"Name":"k","Type":"bad"}"#),
        put("/v1/acl/auth-method?token=${root}", r#"{"Type":"jwt"}"#),
        put("/v1/acl/auth-method?token=${root}", r#"{"Name":"k","Type":"jwt"}"#),
        put(
            "/v1/acl/auth-method?token=${root}",
            r#"{"Name":"k","Type":"jwt","Config":{"JWTValidationPubKeys":["x"]}}"#,
        ),
        put("/v1/acl/auth-method?token=${root}", METHOD),
        get("/v1/acl/auth-methods?token=${root}"),
        get("/v1/acl/auth-method/ci?token=${root}"),
        put(
            "/v1/acl/binding-rule?token=${root}",
            r#"{"AuthMethod":"ci","BindType":"service","BindName":"${value.name}","Selector":"value.name != bob"}"#,
        )
        .capture("rule", "/ID"),
        put(
            "/v1/acl/binding-rule?token=${root}",
            r#"{"AuthMethod":"ci","BindType":"role","BindName":"${serviceaccount.name}"}"#,
        ),
        put("/v1/acl/binding-rule?token=${root}", r#"{"AuthMethod":"ci","BindType":"bad","BindName":"x"}"#),
        put("/v1/acl/binding-rule?token=${root}", r#"{"AuthMethod":"ci","BindType":"service"}"#),
        put("/v1/acl/binding-rule?token=${root}", r#"{"AuthMethod":"z","BindType":"service","BindName":"x"}"#),
        put("/v1/acl/binding-rule?token=${root}", r#"{"BindType":"service","BindName":"x"}"#),
        put("/v1/acl/binding-rule?token=${root}", r#"{"AuthMethod":"ci","BindName":"x"}"#),
        put(
            "/v1/acl/binding-rule?token=${root}",
            r#"{"AuthMethod":"ci","BindType":"service","BindName":"x","Selector":"foo == bar"}"#,
        ),
        get("/v1/acl/binding-rules?token=${root}"),
        get("/v1/acl/binding-rules?authmethod=none&token=${root}"),
        get("/v1/acl/binding-rule/${rule}?token=${root}"),
        get("/v1/acl/binding-rule/10000000-0000-0000-0000-00000000000f?token=${root}"),
        put(
            "/v1/acl/binding-rule/${rule}?token=${root}",
            r#"{"AuthMethod":"other","BindType":"service","BindName":"x"}"#,
        ),
        put(
            "/v1/acl/binding-rule/${rule}?token=${root}",
            r#"{"Description":"z","AuthMethod":"ci","BindType":"service","BindName":"x"}"#,
        ),
        post("/v1/acl/login", r#"{"AuthMethod":"none","BearerToken":"x"}"#),
        post("/v1/acl/login", ""),
        delete("/v1/acl/binding-rule/${rule}?token=${root}"),
        delete("/v1/acl/auth-method/ci?token=${root}"),
        delete("/v1/acl/auth-method/none?token=${root}"),
    ]
}
