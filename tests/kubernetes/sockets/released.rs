//! Release 0.6.0: the control of the twin, and the neighbour of new sidecars during an upgrade.

use std::collections::BTreeSet;

use lictor_tests::released::V0_6_0;
use serde_json::{Value, json};

use super::{
    FULL_SEEDS, Fault,
    calls::{Call, Exchange},
    policies::policy,
    run_all,
    side::{DATACENTER, FAR, NEAR, STRANGER, STRICT, Side, WITNESSES},
    start_with,
};
use crate::{
    Fixture,
    harness::{Harness, Outcome},
    images::LictorImage,
    install::CNI_NAMESPACE,
    plugin,
    reports::seeds,
    seconds, upgrade,
};

const KNOWN_FAULTS: [&str; 4] = ["policy", "connect", "address", "grace"];

pub(crate) fn start(Fixture { harness, .. }: &Fixture) -> Outcome {
    let values = format!("replicas=1,cni.enabled=true,cni.namespace={CNI_NAMESPACE}");
    upgrade::install_chart(harness, V0_6_0, &["--set", &values])?;

    start_with(harness, json!({}), "CNI")
}

pub(crate) fn twin_finds_its_faults(Fixture { harness, .. }: &Fixture) -> Outcome {
    let faults = run_all(harness, seeds(FULL_SEEDS)?, |faults| missing_kinds(faults).is_empty())?;

    for kind in KNOWN_FAULTS {
        let fault = faults.iter().find(|fault| fault.kind == kind).ok_or(format!("no seed finds a fault of {kind}"))?;
        harness.log(&format!("summary: 0.6.0: {fault}"));
    }
    Ok(())
}

/// Upgrades the control plane, then one caller and one witness by a rollout, and then the other sidecars in place.
pub(crate) fn works_beside_new_sidecars(Fixture { harness, .. }: &Fixture) -> Outcome {
    let side = Side::meshed(harness);
    let home = side.namespace(NEAR);
    upgrade_control_plane(harness)?;
    require_all_served(&side, 101, &[])?;

    harness.kubectl(&[
        "rollout",
        "restart",
        "-n",
        &home,
        &format!("deployment/{NEAR}"),
        &format!("deployment/{STRICT}"),
    ])?;
    side.wait_until_ready()?;
    require_all_served(&side, 102, &[])?;
    // What users of the release had to write.
    require_all_served(&side, 103, &[20_000])?;

    for namespace in [&home, &side.namespace(FAR)] {
        let line = format!("upgrade-sidecars -n {namespace} -l app!=unready --include-single --yes");
        plugin::check_within(harness, seconds(240), &line, 0, "")?;
    }
    side.wait_until_ready()?;
    require_all_served(&side, 104, &[20_000])?;
    require_all_served(&side, 105, &[7000, 7001, 8080])
}

fn upgrade_control_plane(harness: &Harness) -> Outcome {
    upgrade::upgrade_crds(harness)?;
    upgrade::upgrade_operator(harness)?;
    let patch = json!({"spec": {"sourceAddress": "Caller"}}).to_string();
    harness.kubectl(&["patch", "consuldatacenter", "-n", DATACENTER, DATACENTER, "--type=merge", "-p", &patch])?;

    let image = LictorImage::from_env()?.name;
    harness.eventually("a ready server with the new image", seconds(240), || {
        let column = "jsonpath={.items[*].spec.containers[0].image} {.items[*].status.containerStatuses[0].ready}";
        let state = harness.kubectl(&["get", "pods", "-n", DATACENTER, "-o", column])?;
        if state == format!("{image} true") { Ok(()) } else { Err(state) }
    })
}

/// Each caller with a sidecar reaches each port of each witness, while a policy admits only `ports`, if there are any.
fn require_all_served(side: &Side<'_>, seed: u64, ports: &[u16]) -> Outcome {
    let ports = Value::from_iter(ports.iter().map(|port| json!({"port": port})));
    let spec = json!({"podSelector": {}, "ingress": [{"ports": ports}]});
    side.enforce(vec![policy(&side.namespace(NEAR), "ports", spec)])?;

    let mut calls = Call::generate(seed);
    calls.retain(|call| {
        let is_scrape = matches!(call.exchange, Exchange::Scrape { .. });
        call.caller != STRANGER && WITNESSES.contains(&call.callee.as_str()) && !is_scrape
    });

    match calls.iter().zip(side.observe(&calls)?).find(|(_, observation)| !observation.has_response()) {
        Some((call, observation)) => Err(format!("behind the ports {ports}, {call:?} fails: {observation:?}")),
        None => Ok(()),
    }
}

fn missing_kinds(faults: &[Fault]) -> BTreeSet<&'static str> {
    KNOWN_FAULTS.into_iter().filter(|kind| faults.iter().all(|fault| fault.kind != *kind)).collect()
}
