//! A link between two clusters of one node, which carries only port 443 of their load balancers.

use std::process::Command;

use lictor_tests::tools;
use serde_json::{Value, json};

use crate::{
    harness::{Harness, Outcome},
    manifests::SYSTEM,
    seconds,
};

/// Admits replies, and new connections that the chain `admit` accepts. It runs before kube-proxy's DNAT.
const FIREWALL: &str = "table ip wan {
    chain cut { }
    chain admit { }
    chain inbound {
        type filter hook prerouting priority -150
        iifname != wan0 accept
        jump cut
        ct state established,related accept
        ip daddr 198.19.0.0/16 tcp dport 443 accept
        jump admit
        drop
    }
    chain outbound {
        type nat hook postrouting priority 90
        oifname wan0 masquerade
    }
}
";

pub(crate) struct Link<'a>([&'a Harness; 2]);

impl<'a> Link<'a> {
    pub(crate) fn new(ends: [&'a Harness; 2]) -> Outcome<Self> {
        let pair = format!(
            "link add wan0 netns {} type veth peer name wan0 netns {}",
            ends[0].network_pid()?,
            ends[1].network_pid()?
        );
        tools::run(Command::new("ip").args(pair.split(' ')), seconds(10))?;
        for (end, own, other) in [(ends[0], 1, 2), (ends[1], 2, 1)] {
            run(end, &format!("nft -f {}", end.write("wan.nft", FIREWALL)?))?;
            run(end, &format!("ip addr add 198.18.0.{own}/30 dev wan0"))?;
            run(end, "ip link set wan0 up")?;
            run(end, &format!("ip route add 198.19.{other}.0/24 via 198.18.0.{other}"))?;
        }
        Ok(Self(ends))
    }

    /// Gives the LoadBalancer `service` of the cluster `end` the address `host` of its range.
    pub(crate) fn assign_address(&self, end: usize, service: &str, host: u8) -> Outcome {
        let status = json!({"status": {"loadBalancer": {"ingress": [{"ip": format!("198.19.{}.{host}", end + 1)}]}}});
        let patch =
            format!("kubectl patch -n {SYSTEM} service {service} --subresource=status --type=merge -p {status}");
        self.0[end].eventually("the gateway's Service", seconds(180), || run(self.0[end], &patch))
    }

    /// Drops every packet, or stops doing so.
    pub(crate) fn set_cut(&self, is_cut: bool) -> Outcome {
        let command = if is_cut { "nft add rule ip wan cut drop" } else { "nft flush chain ip wan cut" };
        self.0.into_iter().try_for_each(|end| run(end, command))
    }

    /// Runs `work` with a kubeconfig that has a context for each cluster. Meanwhile the first reaches both API servers.
    pub(crate) fn with_contexts(&self, names: [&str; 2], work: impl FnOnce(&str) -> Outcome) -> Outcome {
        let mut merged =
            json!({"apiVersion": "v1", "kind": "Config", "clusters": [0, 0], "users": [0, 0], "contexts": [0, 0]});
        for (at, name) in names.into_iter().enumerate() {
            let own: Value = self.0[at].kubectl_json(&["config", "view", "--flatten"])?;
            let mut cluster = own["clusters"][0]["cluster"].clone();
            cluster["server"] = format!("https://198.18.0.{}:6443", at + 1).into();
            cluster["tls-server-name"] = "kubernetes".into();
            merged["clusters"][at] = json!({"name": name, "cluster": cluster});
            merged["users"][at] = json!({"name": name, "user": own["users"][0]["user"]});
            merged["contexts"][at] = json!({"name": name, "context": {"cluster": name, "user": name}});
        }
        run(self.0[1], "nft add rule ip wan admit tcp dport 6443 accept")?;
        work(&self.0[0].write("both.kubeconfig", &merged.to_string())?)?;
        run(self.0[1], "nft flush chain ip wan admit")?;
        match run(self.0[0], "curl --silent --insecure --max-time 2 https://198.18.0.2:6443/") {
            Ok(()) => Err("the link carries more than the gateway's port".to_owned()),
            Err(_) => Ok(()),
        }
    }
}

fn run(end: &Harness, command: &str) -> Outcome {
    end.run(seconds(20), &Vec::from_iter(command.split(' '))).map(drop)
}
