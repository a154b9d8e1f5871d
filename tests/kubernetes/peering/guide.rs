//! Follows the guide to peering, from two clusters that each run the tutorial's shop.

use super::{ACCEPTOR, GATEWAY, acceptor, has_condition};
use crate::{
    guide::Guide,
    harness::{Harness, Outcome, repository},
    link::Link,
    manifests::SYSTEM,
};

const PAGE: &str = "docs/manual/peer.md";
pub(super) const SHOP: &str = "shop";

/// Leaves the mesh gateways running, and neither a peering nor a shop.
pub(super) fn commands_print_the_documented_output(east: &Harness, west: &Harness, link: &Link<'_>) -> Outcome {
    let shop = repository().join("examples/shop/shop.yaml").display().to_string();
    for cluster in [east, west] {
        cluster.kubectl(&["create", "namespace", SHOP])?;
        cluster.kubectl(&["label", "namespace", SHOP, "lictor.dev/inject=enabled"])?;
        cluster.kubectl(&["apply", "-n", SHOP, "-f", &shop])?;
    }
    for cluster in [east, west] {
        cluster.wait_for_rollouts(SHOP, &["deployment"])?;
    }

    link.with_contexts(["east", "west"], |kubeconfig| {
        let mut guide = Guide::open(east, PAGE)?;
        guide.export("KUBECONFIG", kubeconfig);

        guide.run("1. Run the mesh gateways")?;
        assign_addresses(east, link)?;
        guide.run("2. Wait for the load balancer")?;
        guide.run("3. Connect the clusters")?;
        guide.run("4. Export a service")?;
        guide.run("5. Allow the caller")?;
        guide.run("Check")?;
        guide.run("Fail over to the peer")?;
        guide.run("End the peering")
    })?;

    // The rest of the suite needs the CPU.
    for cluster in [east, west] {
        cluster.kubectl(&["delete", "namespace", SHOP, "--wait=false"])?;
    }
    Ok(())
}

/// Acts as the load balancers. Until then, an acceptor must report what its gateway lacks.
fn assign_addresses(east: &Harness, link: &Link<'_>) -> Outcome {
    east.apply(&acceptor())?;
    has_condition(east, ACCEPTOR, "Synced", "its Service has no address")?;
    east.kubectl(&["delete", "-n", SYSTEM, ACCEPTOR])?;

    for end in [0, 1] {
        link.assign_address(end, GATEWAY, 1)?;
    }
    Ok(())
}
