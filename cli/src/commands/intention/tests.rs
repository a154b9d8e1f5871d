//! Tests of `lictor intention`.

use super::*;
use crate::commands::fake::Fake;

const GET_BY_NAMES: &str = "GET /v1/connect/intentions/exact?source=web&destination=api";
const GET_ENTRY: &str = "GET /v1/config/service-intentions/api";
const CATALOG: (&str, u16, &str) = ("GET /v1/catalog/services", 200, r#"{"shop_orders":[],"shop_db":[]}"#);
const INTENTION: &str = r#"{"ID":"8b97023e","SourceNS":"default","SourceName":"web",
    "DestinationNS":"default","DestinationName":"api",
    "Action":"deny","Precedence":9,"Meta":{"why":"test"},"CreatedAt":"2026-01-02T03:04:05Z"}"#;

fn text(output: Output) -> String {
    String::from_utf8(output.bytes).unwrap()
}

fn pair() -> PairFlags {
    PairFlags { source: "web".into(), destination: "api".into(), api: ApiFlags::default() }
}

fn chosen(names: &[&str]) -> ChosenFlags {
    ChosenFlags { names: names.iter().map(|&name| name.to_owned()).collect(), api: ApiFlags::default() }
}

fn deny() -> CreateFlags {
    CreateFlags { names: vec!["web".into(), "api".into()], deny: true, ..CreateFlags::default() }
}

#[tokio::test]
async fn create_overwrites_only_with_replace() {
    let set = ("PUT /v1/connect/intentions/exact?source=web&destination=api", 200, "true");
    let fake = Fake::responding(&[set]).await;
    assert_eq!(text(create(&fake.api(), &deny()).await.unwrap()), "Created: web => api (deny)\n");
    let body: serde_json::Value = serde_json::from_str(&fake.last_body()).unwrap();
    assert_eq!(body["Action"], "deny");
    assert_eq!(body["SourceType"], "consul");

    let fake = Fake::responding(&[set, (GET_BY_NAMES, 200, INTENTION)]).await;
    let refused = create(&fake.api(), &deny()).await.unwrap_err().to_string();
    assert!(refused.contains("\"web => api (deny)\"") && refused.contains("-replace"), "{refused}");
    let replace = CreateFlags { replace: true, ..deny() };
    assert_eq!(create(&fake.api(), &replace).await.unwrap(), Output::default());

    let one = CreateFlags { names: vec!["web".into()], ..CreateFlags::default() };
    let refused = create(&fake.api(), &one).await.unwrap_err().to_string();
    assert_eq!(refused, "Error: Must specify two arguments: source and destination");
}

#[tokio::test]
async fn names_as_edges_prints_them_are_stored_as_mesh_names() {
    let set = ("PUT /v1/connect/intentions/exact?source=shop%5Forders&destination=shop%5Fdb", 200, "true");
    let removed = ("DELETE /v1/connect/intentions/exact?source=shop%5Forders&destination=shop%5Fdb", 200, "true");
    let fake = Fake::responding(&[CATALOG, set, removed]).await;
    let flags = CreateFlags { names: vec!["orders.shop".into(), "db.shop".into()], ..deny() };

    let output = create(&fake.api(), &flags).await.unwrap();

    assert_eq!(output.remark, "");
    // No instance in this catalog has the meta of a namespace.
    assert_eq!(text(output), "Created: shop_orders => shop_db (deny)\n");
    delete(&fake.api(), &chosen(&["orders.shop", "db.shop"])).await.unwrap();
}

#[tokio::test]
async fn intention_that_was_stored_with_dots_can_be_deleted() {
    let stored = ("GET /v1/connect/intentions/exact?source=orders%2Eshop&destination=db%2Eshop", 200, INTENTION);
    let removed = ("DELETE /v1/connect/intentions/exact?source=orders%2Eshop&destination=db%2Eshop", 200, "true");
    let fake = Fake::responding(&[CATALOG, stored, removed]).await;

    delete(&fake.api(), &chosen(&["orders.shop", "db.shop"])).await.unwrap();
}

#[tokio::test]
async fn change_that_the_operator_undoes_names_the_resource() {
    let fake = Fake::responding(&[
        (GET_ENTRY, 200, r#"{"Meta":{"lictor.dev/owner":"shop/api"}}"#),
        ("PUT /v1/connect/intentions/exact?source=web&destination=api", 200, "true"),
        ("DELETE /v1/connect/intentions/exact?source=web&destination=api", 200, "true"),
    ])
    .await;

    for output in [create(&fake.api(), &deny()).await, delete(&fake.api(), &chosen(&["web", "api"])).await] {
        assert!(output.unwrap().remark.contains("for shop/api, and undoes this change"));
    }
}

#[tokio::test]
async fn check_warns_of_audit_mode_and_of_permissions() {
    let request = "GET /v1/connect/intentions/check?source=web&destination=api";
    let l7 = r#"{"api":[{"SourceName":"web","DestinationName":"api","Permissions":[{"Action":"allow","HTTP":{}}]}]}"#;
    let matched = ("GET /v1/connect/intentions/match?by=destination&name=api", 200, l7);
    for (body, warning) in [(r#"{"Allowed":true,"Audited":true}"#, "audit mode"), (r#"{"Allowed":false}"#, "L7")] {
        let fake = Fake::responding(&[(request, 200, body), matched]).await;
        assert!(check(&fake.api(), &pair()).await.unwrap().remark.contains(warning), "{body}");
    }
}

#[tokio::test]
async fn intention_with_meta_uses_id_based_api() {
    let made = ("POST /v1/connect/intentions", 200, r#"{"ID":"8b97023e"}"#);
    let changed = ("PUT /v1/connect/intentions/8b97023e", 200, r#"{"ID":"8b97023e"}"#);
    let names = vec!["default/web".to_owned(), "api".to_owned()];
    let flags = CreateFlags { names, meta: vec![("why".into(), "test".into())], replace: true, ..deny() };
    let fake = Fake::responding(&[made]).await;
    assert_eq!(text(create(&fake.api(), &flags).await.unwrap()), "Created: web => api (deny)\n");
    let body: Value = serde_json::from_str(&fake.last_body()).unwrap();
    let sent = [&body["SourceNS"], &body["SourceName"], &body["Meta"]["why"]].map(Value::as_str);
    assert_eq!(sent, [Some("default"), Some("web"), Some("test")]);
    let fake = Fake::responding(&[changed, (GET_BY_NAMES, 200, INTENTION)]).await;
    create(&fake.api(), &flags).await.unwrap();
    assert_eq!(fake.requests(), [CATALOG.0, GET_BY_NAMES, GET_ENTRY, changed.0]);
}

#[tokio::test]
async fn permissions_are_read_from_file_and_shown_as_action() {
    const LISTED: &str = r#"[{"SourceName":"web","DestinationName":"api","Precedence":9,"CreatedAt":"now",
        "Permissions":[{"Action":"allow","HTTP":{"PathPrefix":"/v2"}}]}]"#;
    let judging = &LISTED[1..LISTED.len() - 1];
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("web.json");
    std::fs::write(&file, judging).unwrap();
    let set = ("PUT /v1/connect/intentions/exact?source=web&destination=api", 200, "true");
    let fake = Fake::responding(&[set]).await;
    let from_file = CreateFlags { names: vec![file.display().to_string()], file: true, ..CreateFlags::default() };
    assert_eq!(text(create(&fake.api(), &from_file).await.unwrap()), "Created: web => api (1 permission)\n");
    let body: Value = serde_json::from_str(&fake.last_body()).unwrap();
    assert_eq!(body["Permissions"][0]["HTTP"]["PathPrefix"], "/v2");

    let fake = Fake::responding(&[(GET_BY_NAMES, 200, judging), ("GET /v1/connect/intentions", 200, LISTED)]).await;
    let shown = text(get(&fake.api(), &chosen(&["web", "api"])).await.unwrap());
    assert!(!shown.contains("Action:") && shown.contains("\nPermissions:\n[\n  {\n"), "{shown}");
    let listed = text(list(&fake.api(), Format::Pretty).await.unwrap());
    assert!(listed.contains("1 permission"), "{listed}");
}

#[tokio::test]
async fn ports_are_sent_in_a_form_that_an_older_agent_rejects() {
    let fake = Fake::responding(&[("PUT /v1/connect/intentions/exact?source=web&destination=api", 200, "true")]).await;
    let ports = ["http", "9102"].map(|port| port.parse().unwrap()).into();

    let created = create(&fake.api(), &CreateFlags { ports, deny: false, ..deny() }).await.unwrap();

    assert_eq!(text(created), "Created: web => api (allow at http, 9102)\n");
    let body: Value = serde_json::from_str(&fake.last_body()).unwrap();
    assert_eq!(serde_json::json!([body["Action"], body["Ports"]]), serde_json::json!(["", ["http", 9102]]));
}

#[test]
fn jwt_is_shown_as_a_field_and_not_as_a_header() {
    let requirement = serde_json::json!({"Providers": [{"Name": "okta"}]});
    let header = serde_json::json!([
        {"Name": "x-lictor-jwt", "Exact": requirement.to_string()},
        {"Name": "x-lictor-jwt", "Present": true, "Invert": true},
    ]);

    let shown = with_jwt_field(serde_json::json!({"Action": "allow", "HTTP": {"PathPrefix": "/", "Header": header}}));

    assert_eq!(shown["JWT"], requirement);
    assert!(!shown.to_string().contains("x-lictor-jwt"), "{shown}");
}

#[tokio::test]
async fn check_exit_code_reflects_decision() {
    let request = "GET /v1/connect/intentions/check?source=web&destination=api";
    for (status, body, shown, code) in
        [(200, r#"{"Allowed":true}"#, "Allowed\n", 0), (200, r#"{"Allowed":false}"#, "Denied\n", 1)]
    {
        let fake = Fake::responding(&[(request, status, body)]).await;
        let output = check(&fake.api(), &pair()).await.unwrap();
        assert_eq!((output.code, text(output)), (code, shown.to_owned()));
    }
    let fake = Fake::responding(&[(request, 403, "Permission denied")]).await;
    let failure = check(&fake.api(), &pair()).await.unwrap_err();
    assert_eq!(failure, Failure::new(failure.to_string()).with_code(2));
}

#[tokio::test]
async fn intention_is_read_and_deleted_by_names_or_id() {
    const GET_BY_ID: &str = "GET /v1/connect/intentions/8b97023e";
    const REMOVED: &str = "DELETE /v1/connect/intentions/exact?source=web&destination=api";
    const REMOVED_BY_ID: &str = "DELETE /v1/connect/intentions/8b97023e";
    let found = [(GET_BY_NAMES, 200, INTENTION), (GET_BY_ID, 200, INTENTION)];
    let fake = Fake::responding(&[&found[..], &[(REMOVED, 200, "true"), (REMOVED_BY_ID, 200, "true")]].concat()).await;
    for names in [&["web", "api"][..], &["8b97023e"]] {
        assert_eq!(
            text(get(&fake.api(), &chosen(names)).await.unwrap()),
            "Source:       web\nDestination:  api\nAction:       deny\nID:           8b97023e\nMeta[why]:    test\n\
             Created At:   2026-01-02T03:04:05Z\n"
        );
        assert_eq!(text(delete(&fake.api(), &chosen(names)).await.unwrap()), "Intention deleted.\n");
    }
    assert_eq!(fake.requests(), [GET_BY_NAMES, GET_ENTRY, REMOVED, GET_BY_ID, REMOVED_BY_ID]);
    for (names, expected) in [
        (&["web", "db"][..], "Intention not found with source \"web\" and destination \"db\""),
        (&["other"], "Intention not found with ID \"other\""),
    ] {
        assert_eq!(get(&fake.api(), &chosen(names)).await.unwrap_err().to_string(), expected);
    }
}
