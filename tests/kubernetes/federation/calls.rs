//! Calls, queries and failover between the datacenters, and a secondary without its primary.

use serde_json::json;

use super::{LOCAL_API, REMOTE_API, Site, expect, sites, wait_for_remote_writes};
use crate::{
    Fixture,
    harness::{DOMAIN, Outcome},
    manifests, seconds,
};

pub(crate) fn calls_cross_datacenters(fixture: &Fixture) -> Outcome {
    let both @ [primary, secondary] = sites(fixture);
    let harness = &fixture.harness;
    secondary.wait_for_call(REMOTE_API, primary)?;
    primary.wait_for_call(REMOTE_API, secondary)?;
    // One resource in the primary governs both datacenters.
    primary.allow("api", &["legacy"])?;
    for site in both {
        harness.eventually(&format!("web in {} to be denied", site.name), seconds(60), || {
            match site.call(REMOTE_API) {
                Ok(body) => Err(body),
                Err(_) => Ok(()),
            }
        })?;
    }
    primary.allow("api", &["web", "legacy"])?;
    secondary.wait_for_call(REMOTE_API, primary)?;

    wait_for_remote_writes(both)?;
    for (site, other) in [(primary, secondary), (secondary, primary)] {
        expect("the other's write", &site.request("GET", "/v1/kv/from?raw", "")?, json!(other.name))?;
        let (dns, name) = (dns_server(site)?, format!("api.service.{}.consul", other.name));
        let actual = harness.run(seconds(15), &["dig", &dns, "+short", &name])?;
        expect(&name, &json!(actual.trim()), json!(harness.pod(other.apps, "api")?.address))?;
    }

    // OpenSSL must not trip over the longer chain that a secondary presents.
    let ca =
        harness.write("dc2-ca.pem", &secondary.kubectl(&["get", "cdc/dc2", "-o", "jsonpath={.status.serverCa}"])?)?;
    let url = format!("https://dc2-client.{}.svc.{DOMAIN}:8501/v1/status/leader", secondary.namespace);
    expect("the status over HTTPS", &json!(harness.curl(&["--cacert", &ca, &url])?.status), json!(200))?;

    // A resource in a namespace that only the secondary has as a member goes to the primary, and comes back.
    harness.apply(&manifests::config("ServiceDefaults", secondary.apps, "cart", json!({"protocol": "http"})))?;
    harness.eventually("the entry in the secondary", seconds(60), || {
        let entry = secondary.request("GET", "/v1/config/service-defaults/cart", "")?;
        expect("its source", &entry["Meta"]["consul.hashicorp.com/source-datacenter"], json!("dc1"))
    })?;
    harness.kubectl(&["delete", "servicedefaults/cart", "-n", secondary.apps]).map(drop)
}

pub(crate) fn resolver_fails_over(fixture: &Fixture) -> Outcome {
    let [primary, secondary] = sites(fixture);
    let failover = json!({"failover": {"*": {"datacenters": ["dc2"]}}});
    fixture.harness.apply(&manifests::config("ServiceResolver", primary.apps, "api", failover))?;
    primary.wait_for_call(LOCAL_API, primary)?;
    primary.scale_api(0)?;
    primary.wait_for_call(LOCAL_API, secondary)?;
    primary.scale_api(1)?;
    primary.wait_for_call(LOCAL_API, primary)?;
    fixture.harness.kubectl(&["delete", "serviceresolver/api", "-n", primary.apps]).map(drop)
}

/// With the primary down, the secondary's server restarts, and a new pod logs in, registers and gets a certificate.
pub(crate) fn secondary_outlives_the_primary(fixture: &Fixture) -> Outcome {
    let both @ [primary, secondary] = sites(fixture);
    primary.edit(json!({"hibernate": true}))?;
    primary.wait(&[("Hibernated", "Asked")])?;
    let status = secondary.wait(&[("Federated", "Unreachable"), ("Reconciling", "Settled")])?;
    expect("status.federation", &status["federation"], json!([{"datacenter": "dc1", "reachable": false}]))?;
    secondary.wait_for_call(LOCAL_API, secondary)?;

    secondary.restart_server()?;
    fixture.harness.kubectl(&["delete", "pod", "-n", secondary.apps, "-l", "app=api", "--wait=false"])?;
    secondary.wait_for_call(LOCAL_API, secondary)?;
    secondary.request("PUT", "/v1/kv/alone", "1")?;
    let actual = fixture.harness.run(seconds(15), &["dig", &dns_server(secondary)?, "+short", "web.service.consul"])?;
    expect("web.service.consul", &json!(actual.trim()), json!(fixture.harness.pod(secondary.apps, "web")?.address))?;

    // Both servers now have new addresses.
    primary.edit(json!({"hibernate": false}))?;
    wait_for_remote_writes(both)?;
    both.iter().try_for_each(|site| site.wait_until_federated().map(drop))?;
    primary.wait_for_call(REMOTE_API, secondary)
}

/// The argument that makes `dig` query the datacenter's DNS Service.
fn dns_server(site: Site<'_>) -> Outcome<String> {
    site.kubectl(&["get", "cdc", site.name, "-o", "jsonpath={.status.dnsAddress}"]).map(|address| format!("@{address}"))
}
