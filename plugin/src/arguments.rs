//! The command line. Flags have kubectl's syntax, unlike those of `lictor`.

use std::ffi::OsString;

use clap::{CommandFactory, FromArgMatches, Parser, Subcommand};

use crate::connection::KubeFlags;
use crate::output::OutputFlags;
use crate::tap::pods::Targeted;
use crate::tap::{TapFlags, TopFlags};
use crate::{
    adopt, approve, backup, dns, doctor, egress, inject, intentions, migrate, peer, recover, release, rotate, run,
    traffic, ui, upgrade_sidecars, why,
};

const NAME: &str = "kubectl lictor";

/// Inspect and operate Lictor on Kubernetes
#[derive(Parser)]
#[command(name = NAME, bin_name = NAME, arg_required_else_help = true, disable_help_subcommand = true)]
#[command(after_help = "Any other lictor command works through 'run': kubectl lictor run -- kv get KEY")]
pub(crate) struct Arguments {
    #[command(subcommand)]
    pub verb: Verb,
    #[command(flatten)]
    pub kube: KubeFlags,
}

#[derive(Subcommand)]
pub(crate) enum Verb {
    /// Show each datacenter's servers, quorum, rollout, certificates, backups and federation
    Status(OutputFlags),
    /// Check the installation, and print the fix for each problem
    ///
    /// With -n and a namespace of applications, shows instead what joining the mesh would break or leave unprotected there.
    ///
    /// Changes nothing. Exits with 1 if a check fails. A check that you lack the permission for is skipped.
    Doctor(doctor::DoctorFlags),
    /// Follow one call through the mesh, and print the first thing that stops it
    ///
    /// Examines the name, the endpoints, their health, the certificates, the intention, the application's port and the
    /// sidecars' recent failures, without making the call. Exits with 1 if something stops the call, or if it bypasses
    /// the mesh by mistake. For a Gateway, and for a Service with routes, it first shows the rule, its filters and its
    /// backends.
    Why(Box<why::Flags>),
    /// Print the live calls of a workload
    ///
    /// Shows no body, query or header. Needs only the permission to list the namespace's pods and forward their ports.
    Tap(Box<Targeted<TapFlags>>),
    /// Show a workload's busiest paths, from its live calls
    ///
    /// Needs the same permissions as tap. Without a terminal, or with -o json, it prints one table after 10 s.
    Top(Box<Targeted<TopFlags>>),
    /// Show the requests, success rate, latency, connections and mTLS share of services, namespaces or pods
    ///
    /// A row counts the calls that it received. Without -n, all namespaces are shown.
    Stat(traffic::StatFlags),
    /// Show who called whom, by mTLS or plain text, and how many calls were allowed, audited or denied
    Edges(traffic::EdgesFlags),
    /// Show who changed intentions, config entries, ACLs, the CA, peerings and KV keys
    ///
    /// Without -n, or with the datacenter's own namespace, all changes are shown.
    Changes(Box<crate::changes::Flags>),
    /// Derive intentions from the observed calls
    #[command(subcommand)]
    Intentions(intentions::Verb),
    /// Derive egress policies from the observed calls that leave the cluster
    #[command(subcommand)]
    Egress(egress::Verb),
    /// Serve the web UI on a local port, and open it in a browser
    Ui(ui::Flags),
    /// Run a lictor command against the datacenter, through a port-forward
    ///
    /// Exits with the command's exit code.
    Run(run::Flags),
    /// Print the patch and the warnings that the webhook would give each pod of some manifests
    ///
    /// Creates nothing. If the manifests include a ConsulDatacenter, no cluster is needed; otherwise the datacenters,
    /// namespaces and Services come from the cluster. Exits with 2 if a pod would be refused.
    Inject(inject::Flags),
    /// Take a backup now, and wait for it
    ///
    /// Without --pvc or --s3, it uses the store of the datacenter's ConsulBackupSchedule.
    Backup(Box<backup::BackupFlags>),
    /// Replace the datacenter's state with a backup
    Restore(Box<backup::RestoreFlags>),
    /// Recover a lost quorum from one server, and delete the volumes of all others
    Recover(recover::Flags),
    /// Replace the server CA or the gossip key
    #[command(subcommand)]
    Rotate(rotate::Key),
    /// Approve the pending update of the servers, and follow it
    Approve(approve::Flags),
    /// Give running pods a new sidecar image, without restarting their applications
    ///
    /// Prints its plan, and changes nothing without --yes. Exits with 2 if it leaves out a selected pod. After an
    /// interruption, run it again.
    UpgradeSidecars(upgrade_sidecars::Flags),
    /// Free a service name, so that another namespace can claim it
    Release(release::Flags),
    /// Peer the datacenters of two clusters
    Peer(peer::Flags),
    /// Make CoreDNS resolve .consul names
    #[command(subcommand)]
    Dns(dns::Verb),
    /// Prepare a migration from consul-k8s
    #[command(subcommand)]
    Migrate(migrate::Verb),
    /// Move a running Consul of its Helm chart into the datacenter, with its data and its addresses
    ///
    /// Prints its plan, and changes nothing without --yes. Exits with 2 if you must do something first. After an
    /// interruption, run it again.
    Adopt(adopt::Flags),
    /// Print the plugin's version
    Version,
}

/// Parses the arguments, starting with the binary's name. A request for help is an error too.
pub(crate) fn parse(arguments: Vec<OsString>) -> Result<Arguments, clap::Error> {
    Arguments::from_arg_matches(&Arguments::command().try_get_matches_from(arguments)?)
}

#[cfg(test)]
mod tests {
    use clap::error::ErrorKind;
    use lictor_reference::{Commands, Page};

    use super::*;

    fn parsed(line: &str) -> Result<Arguments, clap::Error> {
        parse(["/bin/kubectl-lictor"].into_iter().chain(line.split(' ')).map(OsString::from).collect())
    }

    #[test]
    fn reference_page_is_current() {
        let mut root = Arguments::command();
        root.build();
        let commands = Commands { name: NAME, dashes: "--", rewrite: str::to_owned, shared: &root };
        Page { path: "docs/reference/kubectl-lictor.md", source: "plugin/src", test: "plugin reference" }
            .check(&format!("{}\n{}", include_str!("introduction.txt"), commands.render(&root)));
    }

    #[test]
    fn kubectl_flags_are_accepted_around_the_verb_but_not_taken_from_a_command() {
        for line in ["-n shop rotate ca", "rotate -nshop ca", "rotate ca --namespace=shop", "run -n shop -- lock -n 2"]
        {
            assert_eq!(parsed(line).ok().and_then(|it| it.kube.namespace).as_deref(), Some("shop"), "{line}");
        }
        let Ok(Arguments { verb: Verb::Run(flags), kube }) = parsed("run lock -n 2 p true") else { panic!("refused") };
        assert_eq!((flags.arguments.len(), kube.namespace), (5, None));
    }

    #[test]
    fn contradictory_or_incomplete_flags_are_refused() {
        for (line, kind) in [
            ("backup --pvc a --s3 s3://b --credentials-secret c", ErrorKind::ArgumentConflict),
            ("backup --s3 s3://b", ErrorKind::MissingRequiredArgument),
            ("backup --path p", ErrorKind::MissingRequiredArgument),
            ("restore", ErrorKind::MissingRequiredArgument),
            ("restore nightly --key k", ErrorKind::ArgumentConflict),
            ("restore nightly --pvc a", ErrorKind::ArgumentConflict),
            ("recover --timeout soon", ErrorKind::ValueValidation),
            ("why web api:http", ErrorKind::ValueValidation),
            ("why web api -H x-role", ErrorKind::ValueValidation),
            ("inject", ErrorKind::MissingRequiredArgument),
        ] {
            assert_eq!(parsed(line).err().map(|error| error.kind()), Some(kind), "{line}");
        }
    }
}
