//! The commands of the guide print what its page shows.

use lictor_tests::child::free_address;
use lictor_tests::guide::Guide;
use serde_json::json;

use super::provider::{CLIENT_ID, CLIENT_SECRET, merged};
use super::{Mesh, ROOT, claims, from_manual};

/// Returns at once to the CLI, as after a login. The provider's code is the nonce.
const BROWSER: &str = r#"#!/bin/sh
curl -s "$CALLBACK?$(echo "${1#*\?}" | sed 's/&nonce=/\&code=/')"
"#;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn steps_lead_to_a_token_with_the_role() {
    let mesh = Mesh::start("127.0.0.1", &[]).await;
    let member = json!({"email": "ann@example.com", "email_verified": true, "groups": ["ops"]});
    *mesh.provider.habits.lock() = claims(member);

    // Another test may have the default port of the callback.
    let listener = free_address();
    let callback = format!("http://{listener}/oidc/callback");
    let mut guide = Guide::open("manual/single-sign-on.md", &format!("{}:8500", mesh.agent.address));
    guide.replace("lictor login ", &format!("lictor login -oidc-callback-listen-addr {listener} "));

    let client = json!({
        "OIDCDiscoveryURL": mesh.provider.issuer, "OIDCDiscoveryCACert": mesh.provider.stub.certificate,
        "OIDCClientID": CLIENT_ID, "OIDCClientSecret": CLIENT_SECRET, "AllowedRedirectURIs": [callback],
    });
    guide.save("sso.json", &merged(from_manual("Okta").0, &client).to_string());

    guide.save("management.token", ROOT);
    guide.export("CONSUL_HTTP_TOKEN_FILE", "management.token");

    guide.save("browser", BROWSER);
    guide.prepare("chmod +x browser").expect("the script exists");
    guide.export("BROWSER", "browser");
    guide.export("CALLBACK", &callback);

    guide.follow_steps();
}
