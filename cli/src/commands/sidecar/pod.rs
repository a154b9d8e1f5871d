//! Reads the settings of a sidecar in a pod from its environment.

use std::net::{Ipv6Addr, SocketAddr, SocketAddrV6};

use lictor_redirect::{RULES_MISSING_EXIT_CODE, RedirectConfig};
use lictor_sidecar::PodSettings;
use lictor_types::Locality;

use crate::output::Failure;

/// The variables that tags and meta values may refer to as `$NAME`.
const EXPANDED: [&str; 2] = ["POD_NAME", "POD_UID"];

/// Reads the variables that the injector sets. Outside Kubernetes there are none, and the result is the default.
pub(in crate::commands) fn settings(variable: &dyn Fn(&str) -> Option<String>) -> Result<PodSettings, Failure> {
    let mut pod = PodSettings::default();
    if let Some(text) = variable(lictor_pod::CONFIG_VARIABLE) {
        pod.config = serde_json::from_str(&text).map_err(Failure::because(lictor_pod::CONFIG_VARIABLE))?;
    }
    if let Some(text) = variable(lictor_redirect::CONFIG_VARIABLE) {
        let rules = RedirectConfig::from_json(&text).map_err(Failure::because(lictor_redirect::CONFIG_VARIABLE))?;
        pod.redirect = Some(rules);
    }
    for (name, value) in EXPANDED.into_iter().filter_map(|name| Some((name, variable(name)?))) {
        for text in pod.config.tags.iter_mut().chain(pod.config.meta.values_mut()) {
            *text = text.replace(&format!("${name}"), &value);
        }
    }
    for address in variable("POD_IPS").iter().flat_map(|list| list.split_terminator(',')) {
        let address = address.parse().map_err(Failure::because(format!("POD_IPS has the entry {address:?}")))?;
        pod.other_addresses.push(SocketAddr::new(address, 0));
    }
    let [region, zone] = ["POD_REGION", "POD_ZONE"].map(|name| variable(name).unwrap_or_default());
    pod.locality = Some(Locality { region, zone }).filter(|it| !it.region.is_empty() || !it.zone.is_empty());
    Ok(pod)
}

/// Lets a transparent pod without IPv6 reach an application that listens on `[::]` alone, and not from ::1.
pub(super) fn add_link_local_address(pod: &mut PodSettings) {
    if pod.redirect.is_some() && !pod.other_addresses.iter().any(SocketAddr::is_ipv6) {
        // The file is missing where IPv6 is turned off.
        let addresses = std::fs::read_to_string("/proc/net/if_inet6").unwrap_or_default();
        pod.other_addresses.extend(addresses.lines().find_map(link_local_address));
    }
}

/// Parses a line of `/proc/net/if_inet6`, which starts with an address and its interface's index.
fn link_local_address(line: &str) -> Option<SocketAddr> {
    let mut columns = line.split_whitespace();
    let address = Ipv6Addr::from(u128::from_str_radix(columns.next()?, 16).ok()?);
    let interface = u32::from_str_radix(columns.next()?, 16).ok()?;
    address.is_unicast_link_local().then(|| SocketAddrV6::new(address, 0, 0, interface).into())
}

/// Fails unless a transparent pod's rules are in place. The exit code makes the operator replace the pod.
pub(super) fn verify_redirection(pod: &PodSettings) -> Result<(), Failure> {
    let Some(rules) = &pod.redirect else { return Ok(()) };
    lictor_redirect::verify(rules).map_err(|error| Failure::of(&error).with_code(RULES_MISSING_EXIT_CODE))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(variables: &[(&str, &str)]) -> Result<PodSettings, Failure> {
        settings(&|name| variables.iter().find(|(key, _)| *key == name).map(|(_, value)| (*value).to_owned()))
    }

    #[test]
    fn addresses_come_from_the_kubelet_and_the_kernel() {
        let pod = read(&[("POD_IPS", "10.1.1.7,fd00::7")]).unwrap();
        assert_eq!(pod.other_addresses, ["10.1.1.7:0", "[fd00::7]:0"].map(|it| it.parse::<SocketAddr>().unwrap()));
        assert!(read(&[("POD_IPS", "pod")]).unwrap_err().to_string().contains("POD_IPS"));
        assert_eq!(
            link_local_address("fe800000000000000000000000000007 1a 40 20 80 eth0"),
            "[fe80::7%26]:0".parse().ok()
        );
        assert_eq!(link_local_address("00000000000000000000000000000001 01 80 10 80 lo"), None);
    }

    #[test]
    fn document_is_expanded_and_may_have_newer_fields() {
        let document = r#"{"tags": ["\u0024POD_NAME"], "meta": {"id": "uid-$POD_UID"}, "newer": 1}"#;
        let pod = read(&[("LICTOR_POD", document), ("POD_NAME", "db-0"), ("POD_UID", "7"), ("POD_ZONE", "b")]).unwrap();
        assert_eq!((pod.config.tags[0].as_str(), pod.config.meta["id"].as_str()), ("db-0", "uid-7"));
        assert_eq!(pod.locality.map(|it| it.zone).as_deref(), Some("b"));
        assert_eq!(read(&[("POD_ZONE", "")]).unwrap().locality, None);
        assert!(read(&[("LICTOR_POD", "{")]).unwrap_err().to_string().starts_with("LICTOR_POD: "));
    }
}
