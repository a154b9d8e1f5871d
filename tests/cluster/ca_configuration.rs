//! The CA configuration is read as it was written, which Terraform relies on.

use lictor_tests::eventually;
use lictor_tests::peering::Api;
use lictor_tests::process::{START_LIMIT, next_address};
use serde_json::json;

use crate::server;

const PATH: &str = "/v1/connect/ca/configuration";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keys_are_read_as_written_also_after_a_restore() {
    let directory = tempfile::tempdir().expect("a directory");
    let mut agent = server(directory.path(), "one", &next_address(), &["-bootstrap-expect=1".to_owned()]);
    agent.start();
    eventually("a leader", START_LIMIT, || agent.leader()).await;
    let api = Api::of(&agent);

    let configs = [
        json!({"RotationPeriod": "2160h", "IntermediateCertTTL": "8760h"}),
        json!({"leaf_cert_ttl": "1440m", "CSRMaxPerSecond": 0}),
        json!({"LeafCertTTL": "24h"}),
    ];
    let mut snapshots = Vec::new();
    for config in &configs {
        api.ok(&format!("PUT {PATH}"), json!({"Provider": "consul", "Config": config})).await;
        assert_eq!(api.get(PATH).await["Config"], *config);
        snapshots.push(agent.client().get_bytes("/v1/snapshot", &[]).await.expect("a snapshot").0);
    }

    agent.client().put_bytes("/v1/snapshot", &[], snapshots.remove(0)).await.expect("a restore");
    assert_eq!(api.get(PATH).await["Config"], configs[0]);
}
