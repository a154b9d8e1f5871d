//! Finds keys that a stored auth method ignores. The servers reject them on a write, but earlier releases did not.

use lictor_types::acl::{AuthMethod, method_config};

use crate::Result;
use crate::checks::Check;
use crate::cluster::Cluster;
use crate::datacenter::Datacenter;
use crate::servers::Servers;

const NAME: &str = "auth-methods";

pub(super) async fn check(cluster: &Cluster, datacenter: &Datacenter) -> Result<Vec<Check>> {
    // Other checks report servers that have no leader.
    if datacenter.status.leader.is_none() {
        return Ok(Vec::new());
    }

    let servers = Servers::connect(cluster, datacenter).await?;
    let listed: Option<Vec<AuthMethod>> = servers.find("/v1/acl/auth-methods", &[]).await?;

    let mut checks = Vec::new();
    // The list has no configurations.
    for AuthMethod { name, .. } in listed.unwrap_or_default() {
        if let Some(method) = servers.find(&format!("/v1/acl/auth-method/{name}"), &[]).await? {
            checks.push(finding(&method));
        }
    }

    Ok(checks)
}

fn finding(method: &AuthMethod) -> Check {
    let name = &method.name;
    let ignored = method_config::ignored_keys(&method.kind, &method.config);
    if ignored.is_empty() {
        return Check::ok(NAME, format!("every key of the auth method {name} applies"));
    }

    let message = format!("the auth method {name} ignores part of its Config: {}", ignored.join("; "));
    Check::failed(NAME, message, "correct or remove the key with `lictor acl auth-method update`")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::checks::Outcome;

    #[test]
    fn misspelled_key_of_a_stored_method_fails() {
        let [misspelled, correct] = ["OIDCACRValue", "OIDCACRValues"].map(|key| {
            finding(&serde_json::from_value(json!({"Name": "sso", "Type": "oidc", "Config": {key: ["mfa"]}})).unwrap())
        });

        assert_eq!([misspelled.result, correct.result], [Outcome::Failed, Outcome::Ok]);
        assert!(misspelled.message.contains("\"OIDCACRValue\" is unknown"), "{}", misspelled.message);
    }
}
