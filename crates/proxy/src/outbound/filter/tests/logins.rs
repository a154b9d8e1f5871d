//! Basic authentication, and login services.

use data_encoding::BASE64;
use futures_util::future::join_all;
use lictor_route_table::Route;

use super::external_auth::over_http;
use super::*;

const PASSWORD: &str = "open: sesame, with more than 16 bytes";
/// From OpenSSL and libcrypt.
const USERS: &str = "\u{feff}# staff\r\n\r\n\
    ann:$2y$05$abcdefghijklmnopqrstuuQhPbJbxjXbjyb50STbajf6dG8oyMH7i\r\n\
    bob:$apr1$abcdefgh$J0ssxyiMx.JWrPNkjoapm1:a comment\n\
    eve:$1$ab$wyi01ihNh74YfL/eJDXD/.\n\
    zoë:{SHA}QkP5yP5fTTPg/3hUU8M73vL/gdI=";

/// Protects the path `/NAMESPACE`.
fn protect(gateway: &Gateway, namespace: &str, users: &str) {
    let filters = [filter("BasicAuth", json!({"realm": "Staff", "namespace": namespace}))];
    let backends = json!([{"backend": "main", "weight": 1}]);
    let rule = json!({"matches": [{"PathPrefix": format!("/{namespace}")}], "filters": filters, "backends": backends});
    let route: Route =
        from_value(json!({"id": namespace, "attachments": [{"listener": "http"}], "rules": [rule]})).unwrap();
    let mut row = Row::Route(route);
    row.password_files()[0].users = users.into();
    gateway.apply(row);
}

async fn log_in(gateway: &Gateway, namespace: &str, name: &str, password: &str) -> u16 {
    let encoded = BASE64.encode(format!("{name}:{password}").as_bytes());
    gateway.send(&format!("GET /{namespace}\nauthorization: basic {encoded}\nx-forwarded-user: root")).await.status
}

#[tokio::test]
async fn password_of_each_format_passes_until_its_user_is_removed() {
    let mut gateway = Gateway::start().await;
    protect(&gateway, "shop", USERS);
    assert_eq!(gateway.send("GET /shop").await.header("www-authenticate"), r#"Basic realm="Staff", charset="UTF-8""#);
    for name in ["ann", "bob", "eve", "zoë"] {
        for (password, expected) in [("", 401), (PASSWORD, 200), ("open", 401)] {
            assert_eq!(log_in(&gateway, "shop", name, password).await, expected, "{name}:{password}");
        }
        let request = gateway.main.next().await;
        assert_eq!(request.headers()["x-forwarded-user"], name);
        assert_eq!(header(&request, "authorization"), "");
    }
    protect(&gateway, "shop", &USERS.replace("ann", "amy"));
    assert_eq!(log_in(&gateway, "shop", "ann", PASSWORD).await, 401);
    // As in a gateway whose key does not decrypt the file.
    protect(&gateway, "shop", "");
    assert_eq!(log_in(&gateway, "shop", "bob", PASSWORD).await, 500);
    assert!(gateway.main.0.is_empty());
}

#[tokio::test]
async fn guesses_hold_up_neither_a_known_password_nor_another_namespace() {
    let gateway = Gateway::start().await;
    protect(&gateway, "shop", &USERS.replace("$05$", "$10$"));
    protect(&gateway, "blog", USERS);
    log_in(&gateway, "shop", "bob", PASSWORD).await;
    let finished = tokio::sync::watch::Sender::new(0);
    let guess = async |_| {
        log_in(&gateway, "shop", "ann", "guess").await;
        finished.send_modify(|count| *count += 1);
    };
    let others = async {
        finished.subscribe().wait_for(|count| *count > 0).await.unwrap();
        [log_in(&gateway, "shop", "bob", PASSWORD).await, log_in(&gateway, "blog", "ann", PASSWORD).await]
    };
    tokio::select! {
        _ = join_all((0..40).map(guess)) => panic!("the others have waited for all guesses"),
        statuses = others => assert_eq!(statuses, [200; 2]),
    }
}

#[tokio::test]
async fn login_service_is_called_at_its_path_and_allows_by_any_success() {
    let settings = json!({"backend": "auth", "path": "/auth?group=a", "response_headers": ["x-user"]});
    let mut gateway = Gateway::with(json!([filter("ForwardAuth", settings)])).await;
    assert_eq!(gateway.send("GET /").await.status, 403, "the service is missing");
    let mut auth = Backend::start(&gateway.table, "auth", &gateway.tasks, over_http).await;
    let request =
        "POST /a?q\nauthorization: 202\ncookie: c\nx-forwarded-uri: /public\nif-none-match: *\ncontent-length: 4";
    assert_eq!(gateway.send_body(request, "body").await.header("set-cookie"), "a=1|b=2");
    let call = auth.next().await;
    assert_eq!(format!("{} {}", call.method(), call.uri()), "GET /auth?group=a");
    let names = ["cookie", "x-original-url", "x-forwarded-uri", "x-forwarded-method", "if-none-match"];
    assert_eq!(names.map(|it| header(&call, it)), ["c", "http://shop.test:1234/a?q", "/a?q", "POST", ""]);
    let request = gateway.main.next().await;
    assert_eq!(["x-user", "x-other"].map(|it| header(&request, it)), ["ann", ""]);
    assert_eq!(request.body(), "body");
}

#[tokio::test]
async fn only_401_leads_to_the_sign_in_page() {
    let gateway = Gateway::start().await;
    let _auth = Backend::start(&gateway.table, "auth", &gateway.tasks, over_http).await;
    for (page, target, status, expected) in [
        ("/start", "/a?b=1&c", 401, "302 /start?rd=%2Fa%3Fb%3D1%26c"),
        ("/start", "//other", 401, "302 /start?rd=http%3A%2F%2Fshop%2F%2Fother"),
        ("https://sso.test/?x", "/", 401, "302 https://sso.test/?x&rd=http%3A%2F%2Fshop%2F"),
        ("/start?rd=/home", "/", 401, "302 /start?rd=/home"),
        ("/start", "/", 403, "403 /login"),
        ("/start", "/", 500, "403 "),
    ] {
        gateway
            .route("/", json!([filter("ForwardAuth", json!({"backend": "auth", "path": "/", "sign_in_url": page}))]));
        let reply = gateway.send(&format!("GET {target}\nhost: shop\nauthorization: {status}")).await;
        assert_eq!(format!("{} {}", reply.status, reply.header("location")), expected);
    }
    assert!(gateway.main.0.is_empty());
}
