//! Passwords, and logins through the real oauth2-proxy. curl with a cookie jar is the browser.

use std::time::Duration;

use lictor_tests::child::{Process, cache, free_address};
use lictor_tests::conda;

use super::*;

const OAUTH2_PROXY_VERSION: &str = "7.15.1";
/// The password is `open: sesame, with more than 16 bytes`.
const USERS: &str = "ann:$2y$05$abcdefghijklmnopqrstuuQhPbJbxjXbjyb50STbajf6dG8oyMH7i\r\n";

/// Returns a gateway, and `issuer.mjs` with its address.
async fn start() -> (Fixture, Process, SocketAddr) {
    let fixture = Fixture::start().await;
    fixture.renew_certificate().await;
    fixture.put_header("1").await;
    let address = free_address();
    let mut node = Command::new("node");
    node.arg(Path::new(env!("CARGO_MANIFEST_DIR")).join("mesh/gateway/issuer.mjs")).arg(address.to_string());
    (fixture, Process::serve("the issuer", &mut node, address).await, address)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sealed_password_file_opens_only_for_its_namespace() {
    let (fixture, _application, address) = start().await;
    let sealed = fixture.key.seal_private_key(USERS.as_bytes(), "shop", "htpasswd").expect("a sealed file");
    for namespace in ["shop", "blog"] {
        let filter = json!({"type": "BasicAuth", "realm": "Staff", "namespace": namespace, "sealed_users": sealed});
        fixture.route_to(namespace, address, json!([filter])).await;
    }
    fixture.responds("/shop", " 401").await;
    fixture.responds("/blog", " 500").await;
    let response = fixture.curl("/shop", &["--user", "ann:open: sesame, with more than 16 bytes"]);
    assert_eq!(response.as_deref(), Ok("/shop ann 200"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "left to --full: installs oauth2-proxy"]
async fn oauth2_proxy_logs_a_browser_in_and_refreshes_its_cookies() {
    let binary = conda::program(&cache(), "oauth2-proxy", OAUTH2_PROXY_VERSION, "oauth2-proxy").expect("oauth2-proxy");
    let (fixture, issuer, application) = start().await;
    let address = free_address();
    let mut command = Command::new(binary);
    command.env_clear().args(["--reverse-proxy", "--set-xauthrequest", "--cookie-refresh=2s", "--email-domain=*"]);
    command.args([
        "--provider=oidc",
        "--client-id=shop",
        "--client-secret=test",
        "--cookie-secret=0123456789abcdef0123456789abcdef",
    ]);
    command.args([format!("--oidc-issuer-url=http://{application}"), format!("--http-address={address}")]);
    let oauth2_proxy = Process::serve("oauth2-proxy", &mut command, address).await;
    fixture.route_to("oauth2", address, json!([])).await;
    let filter = json!({"type": "ForwardAuth", "backend": "Service/shop/oauth2/80", "path": "/oauth2/auth",
        "sign_in_url": "/oauth2/start", "response_headers": ["x-auth-request-email"]});
    fixture.route_to("admin", application, json!([filter])).await;
    fixture.responds("/admin", " 302").await;

    let jar = fixture.file("cookies").display().to_string();
    let browse = |path, option| {
        let options = ["--cookie", &jar, "--cookie-jar", &jar, "--header", "x-auth-request-email: root", option];
        fixture.curl(path, &options).expect("a response")
    };
    assert_eq!(browse("/admin/a?b=1&c=%26", "--location"), "/admin/a?b=1&c=%26 ann@example.test 200");
    assert!(issuer.new_output().starts_with("authorization_code"));
    assert!(std::fs::read_to_string(&jar).expect("the jar").contains("_oauth2_proxy_1"), "the session has one cookie");
    // The second refresh needs the token that the first one gave the browser.
    for version in ["--http1.1", "--http2"] {
        tokio::time::sleep(Duration::from_secs(3)).await;
        assert_eq!(browse("/admin", version), "/admin ann@example.test 200");
        assert_eq!(issuer.new_output(), "refresh_token\n");
    }
    drop(oauth2_proxy);
    assert!(browse("/admin", "--location").ends_with(" 403"));
}
