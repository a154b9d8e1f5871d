//! `dns install` and `dns uninstall`: the stub domain `consul` in CoreDNS' configuration.

use clap::{Args, Subcommand};
use k8s_openapi::api::core::v1::ConfigMap;
use kube::Api;
use kube::api::{ObjectMeta, PostParams};
use lictor_operator::shared::DNS_DOMAIN;
use serde_json::json;

use crate::cluster::{Cluster, Consent};
use crate::{Error, FILE_NAME, Report, Result};

/// Namespace and name of CoreDNS' ConfigMap in most clusters.
pub(crate) const COREDNS: &str = "kube-system/coredns";
const BEGIN: &str = "# BEGIN kubectl lictor dns install";
const END: &str = "# END kubectl lictor dns install";
/// The ConfigMap and key from which AKS and k3s import server blocks. They revert edits of the Corefile itself.
const CUSTOM: (&str, &str) = ("coredns-custom", "lictor.server");

#[derive(Subcommand)]
pub(crate) enum Verb {
    /// Forward the domain consul from CoreDNS to the datacenter
    ///
    /// Needs spec.dns.enabled. If the Corefile imports custom/*.server, the change goes to the ConfigMap coredns-custom.
    Install(Flags),
    /// Remove what install added
    Uninstall(Flags),
}

#[derive(Args)]
pub(crate) struct Flags {
    /// The ConfigMap with the Corefile.
    #[arg(long, value_name = "NAMESPACE/NAME", default_value = COREDNS)]
    configmap: String,
    /// Print the resulting file, and change nothing.
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    consent: Consent,
}

/// CoreDNS' configuration.
pub(crate) struct CoreDns {
    api: Api<ConfigMap>,
    corefile: String,
    /// The ConfigMap that holds the stub domain, or would. It has no resource version if it does not exist.
    target: ConfigMap,
    key: &'static str,
    /// `namespace/name` of `target`.
    config_map: String,
}

pub(crate) async fn run(cluster: &Cluster, verb: Verb) -> Result<Report> {
    let (flags, address) = match verb {
        Verb::Install(flags) => (flags, Some(address(cluster).await?)),
        Verb::Uninstall(flags) => (flags, None),
    };
    let Some(mut coredns) = CoreDns::read(cluster, &flags.configmap).await? else {
        let manual = address.map(|it| format!(", or forward the domain {DNS_DOMAIN} to {it} in your DNS server"));
        let (name, manual) = (&flags.configmap, manual.unwrap_or_default());
        return Err(Error::new(format!(
            "there is no ConfigMap {name} with a Corefile: name it with --configmap{manual}"
        )));
    };
    let (config_map, current) = (coredns.config_map.clone(), coredns.own_file().to_owned());
    let desired = match &address {
        Some(address) if coredns.forwards_to(address) => current.clone(),
        // CoreDNS does not start with two server blocks for one zone.
        Some(_) if coredns.files().any(|file| stub_domain(&without_ours(file)).is_some()) => {
            return Err(Error::new(format!(
                "CoreDNS already has another block for {DNS_DOMAIN}: edit or remove that first"
            )));
        }
        Some(address) => with_ours(&current, address),
        None => without_ours(&current),
    };
    if flags.dry_run {
        return Ok(Report::text(desired.trim_end()));
    }
    let state = match &address {
        Some(address) => format!("forwards {DNS_DOMAIN} to {address}"),
        None => "has no block from 'dns install'".to_owned(),
    };
    if desired == current {
        return Ok(Report::text(format!("ConfigMap {config_map} already {state}.")));
    }
    cluster.confirm(
        flags.consent,
        &format!("This edits the cluster's DNS configuration, so that {config_map} {state}."),
    )?;
    coredns.write(desired).await?;
    let reloads = coredns.corefile.lines().any(|line| line.split_whitespace().next() == Some("reload"));
    let effect = if reloads { "CoreDNS reloads it within two minutes" } else { "Restart CoreDNS to load it" };
    Ok(Report::text(format!("ConfigMap {config_map} now {state}. {effect}.")))
}

async fn address(cluster: &Cluster) -> Result<String> {
    let datacenter = cluster.datacenter().await?;
    match datacenter.status.dns_address.clone() {
        _ if !datacenter.spec.dns.enabled => Err(Error::new(format!(
            "datacenter {datacenter} serves no DNS. Enable it, which restarts the servers one by one:\n  {}",
            datacenter.patch_command(&json!({ "dns": { "enabled": true } }))
        ))),
        Some(address) => Ok(address),
        None => {
            Err(Error::new(format!("datacenter {datacenter} has no status.dnsAddress yet: wait until it is Ready")))
        }
    }
}

impl CoreDns {
    /// Returns `None` if `location`, which is `namespace/name`, has no Corefile.
    pub(crate) async fn read(cluster: &Cluster, location: &str) -> Result<Option<Self>> {
        let (namespace, name) = location.split_once('/').unwrap_or(("kube-system", location));
        let api = Api::<ConfigMap>::namespaced(cluster.client.clone(), namespace);
        let get = async |name: &str| api.get_opt(name).await.map_err(Error::during(format!("read ConfigMap {name}")));
        let Some(main) = get(name).await? else { return Ok(None) };
        let Some(corefile) = main.data.as_ref().and_then(|data| data.get("Corefile")).cloned() else { return Ok(None) };
        let is_import = |line: &str| line.trim().starts_with("import ") && line.trim().ends_with("custom/*.server");
        let (target, (name, key)) = if corefile.lines().any(is_import) {
            let metadata = ObjectMeta { name: Some(CUSTOM.0.to_owned()), ..ObjectMeta::default() };
            (get(CUSTOM.0).await?.unwrap_or(ConfigMap { metadata, ..ConfigMap::default() }), CUSTOM)
        } else {
            (main, (name, "Corefile"))
        };
        Ok(Some(Self { api, corefile, target, key, config_map: format!("{namespace}/{name}") }))
    }

    /// Whether any server block for the domain forwards to `address`.
    pub(crate) fn forwards_to(&self, address: &str) -> bool {
        let spellings = [address.to_owned(), format!("{address}:53"), format!("[{address}]:53")];
        self.files().filter_map(stub_domain).flatten().any(|upstream| spellings.iter().any(|it| it == upstream))
    }

    fn files(&self) -> impl Iterator<Item = &str> {
        let imported = self.target.data.iter().flatten().filter(|(key, _)| key.ends_with(".server"));
        imported.map(|(_, file)| file.as_str()).chain([self.corefile.as_str()])
    }

    fn own_file(&self) -> &str {
        self.target.data.as_ref().and_then(|data| data.get(self.key)).map_or("", String::as_str)
    }

    /// Fails if the ConfigMap has changed since it was read.
    async fn write(&mut self, file: String) -> Result<()> {
        let data = self.target.data.get_or_insert_default();
        match file.is_empty() {
            true => data.remove(self.key),
            false => data.insert(self.key.to_owned(), file),
        };
        let params = PostParams { field_manager: Some(FILE_NAME.to_owned()), ..PostParams::default() };
        let written = match (&self.target.metadata.resource_version, &self.target.metadata.name) {
            (Some(_), Some(name)) => self.api.replace(name, &params, &self.target).await,
            _ => self.api.create(&params, &self.target).await,
        };
        written.map(drop).map_err(Error::during(format!("write ConfigMap {}", self.config_map)))
    }
}

fn with_ours(file: &str, address: &str) -> String {
    let rest = without_ours(file);
    let gap = if rest.is_empty() || rest.ends_with('\n') { "" } else { "\n" };
    format!("{rest}{gap}{BEGIN}\n{DNS_DOMAIN}:53 {{\n    errors\n    forward . {address}\n}}\n{END}\n")
}

fn without_ours(file: &str) -> String {
    let parts = file.split_once(BEGIN).and_then(|(before, rest)| Some((before, rest.split_once(END)?.1)));
    parts.map_or_else(
        || file.to_owned(),
        |(before, after)| format!("{before}{}", after.strip_prefix('\n').unwrap_or(after)),
    )
}

/// The arguments of `forward` in the server block for the domain, if the file has such a block.
fn stub_domain(file: &str) -> Option<Vec<&str>> {
    let is_zone = |token: &str| {
        let zone = token.trim_start_matches("dns://").trim_end_matches([',', '{']).trim_end_matches(":53");
        zone.trim_end_matches('.') == DNS_DOMAIN
    };
    let (mut depth, mut is_inside, mut upstreams) = (0_usize, false, None);
    for line in file.lines().filter_map(|line| line.split('#').next()) {
        if depth == 0 && !line.trim().is_empty() {
            is_inside = line.split_whitespace().any(is_zone);
        }
        if is_inside {
            let arguments = line.split_whitespace().skip_while(|token| *token != "forward").skip(2);
            upstreams.get_or_insert_with(Vec::new).extend(arguments.take_while(|token| !["{", "}"].contains(token)));
        }
        depth = (depth + line.matches('{').count()).saturating_sub(line.matches('}').count());
    }
    upstreams
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{FakeApi, cluster};

    const COREFILE: &str = ".:53 {\n    # consul {\n    forward . /etc/resolv.conf {\n       except consul\n    }\n}\n";

    #[test]
    fn block_is_added_once_updated_and_removed_without_a_trace() {
        assert_eq!(stub_domain(COREFILE), None);
        let installed = with_ours(&with_ours(COREFILE, "10.96.0.1"), "10.96.0.53");
        assert_eq!(stub_domain(&installed), Some(vec!["10.96.0.53"]));
        assert_eq!(without_ours(&installed), COREFILE);
        assert_eq!(stub_domain(&with_ours(COREFILE.trim_end(), "fd00::35")), Some(vec!["fd00::35"]));
    }

    #[test]
    fn foreign_block_is_recognized_in_any_spelling() {
        for head in ["consul", "consul.:53", "dns://consul:53", "example.org, consul"] {
            let file = format!("{head} {{\n  forward . 10.0.0.1 10.0.0.2:53 {{\n  }}\n}}\n{COREFILE}");
            assert_eq!(stub_domain(&file), Some(vec!["10.0.0.1", "10.0.0.2:53"]), "{head}");
        }
    }

    #[tokio::test]
    async fn corefile_that_imports_custom_servers_is_not_the_target() {
        let api = FakeApi::default();
        let store = |name: &str, data| {
            api.hold(
                &format!("/api/v1/namespaces/kube-system/configmaps/{name}"),
                json!({"metadata": {}, "data": data}),
            );
        };
        store("coredns", json!({"Corefile": format!("{COREFILE}import /etc/coredns/custom/*.server\n")}));
        store("coredns-custom", json!({"theirs.server": "consul:53 {\n forward . 10.0.0.1:53\n}"}));
        let coredns = CoreDns::read(&cluster(&api), COREDNS).await.unwrap().unwrap();
        assert_eq!((coredns.config_map.as_str(), coredns.key), ("kube-system/coredns-custom", "lictor.server"));
        assert!(coredns.forwards_to("10.0.0.1") && !coredns.forwards_to("10.0.0.11"));
    }
}
