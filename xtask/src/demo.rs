//! `cargo xtask demo`: the README's Kubernetes quickstart, on the test cluster instead of kind.

use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};

use crate::kubernetes;
use crate::package::quickstart;
use crate::process::{self, run};
use crate::workspace::Workspace;

/// The cluster's state directory, which no test suite uses.
const RUN: &str = "/run/lictor-kube-demo";
const INSTALL: [&str; 6] = [
    "helm install lictor charts/lictor -n lictor-system --create-namespace --set datacenter.create=true --wait",
    "kubectl -n lictor-system wait --for=condition=Ready consuldatacenter/dc1 --timeout=120s",
    "kubectl create namespace shop",
    "kubectl label namespace shop lictor.dev/inject=enabled",
    APPLY,
    "kubectl -n shop wait --for=condition=Available deployment --all --timeout=120s",
];
const APPLY: &str = "kubectl -n shop apply -f examples/shop/shop.yaml";
const CALL: &str = "kubectl -n shop exec deploy/shopper -c shopper -- /sample get http://frontend";
const DENY: &str = "kubectl -n shop delete serviceintentions payments";
/// From ready pods to a complete response: intentions and addresses reach the sidecars meanwhile.
const CALL_TIMEOUT: Duration = Duration::from_secs(60);
const CALL_INTERVAL: Duration = Duration::from_millis(500);

/// Starts a new cluster in place of an earlier demo's, installs the shop, and leaves it running.
pub(crate) fn start(workspace: &Workspace) -> Result<()> {
    if let Some(reason) = kubernetes::prepare(workspace, false)? {
        bail!("cannot start the demo: {reason}. The README runs the same shop on kind");
    }
    let images = quickstart::write(workspace)?;
    run(&mut kube(workspace, "stop"))?;
    run(&mut kube(workspace, "start"))?;
    let install = || {
        images.iter().try_for_each(|image| run(kube(workspace, "load").arg(image)))?;
        INSTALL.iter().try_for_each(|line| run(kube(workspace, "exec").args(line.split(' '))))?;
        wait_for_shop(workspace)
    };
    let alias = kubectl_alias(workspace, &workspace.user_build_directory()?)?;
    let response = install().with_context(|| {
        format!(
            "the shop did not start. Inspect the cluster with `{alias}`, and stop it with `cargo xtask demo --stop`"
        )
    })?;
    println!(
        "\nThe shop responds, with mTLS between its services:\n\n$ {CALL}\n{response}\n\n\
         Try this, as root and in {root}:\n\n  {alias}\n  kubectl get consuldatacenters,pods -A\n  kubectl lictor stat -n shop\n  \
         {DENY}   # orders may no longer call payments\n  {CALL}\n  {APPLY}   # allows it again\n\n\
         docs/manual/tutorial.md explains each step. The cluster runs until:\n\n  cargo xtask demo --stop",
        response = response.trim_end(),
        root = workspace.root.display(),
    );
    Ok(())
}

/// Stops the cluster, if it runs, and removes its state.
pub(crate) fn stop(workspace: &Workspace) -> Result<()> {
    ensure!(process::is_root(), "stopping the demo's cluster requires root");
    run(&mut kube(workspace, "stop"))?;
    if std::fs::exists(RUN)? {
        std::fs::remove_dir_all(RUN).with_context(|| format!("failed to remove {RUN}"))?;
    }
    Ok(())
}

/// Returns the first response in which every service took part.
fn wait_for_shop(workspace: &Workspace) -> Result<String> {
    let start = Instant::now();
    loop {
        match process::stdout(kube(workspace, "exec").args(["timeout", "20"]).args(CALL.split(' '))) {
            Ok(response) if is_complete(&response) => return Ok(response),
            last if start.elapsed() >= CALL_TIMEOUT => bail!("the last response of the shop was:\n{}", last?),
            _ => std::thread::sleep(CALL_INTERVAL),
        }
    }
}

fn is_complete(response: &str) -> bool {
    ["frontend", "orders", "payments", "db"].iter().all(|service| response.contains(&format!("{service} on ")))
}

fn kube(workspace: &Workspace, subcommand: &str) -> Command {
    let mut command = workspace.kube_script(subcommand);
    command.env("KUBE_RUN", RUN);
    command
}

/// The cluster has its own network namespace, so only a `kubectl` that the script starts can reach it. Links the
/// binary in `binaries` as its plugin.
fn kubectl_alias(workspace: &Workspace, binaries: &Path) -> Result<String> {
    run(Command::new("ln").args(["-sf", "lictor"]).arg(binaries.join("kubectl-lictor")))?;
    let binaries = binaries.display();
    let script = workspace.kube_script("exec");
    let (cache, script) = (workspace.cache.display(), script.get_program().display());
    Ok(format!(
        r#"alias kubectl='PATH="{binaries}:$PATH" KUBE_RUN={RUN} LICTOR_CACHE="{cache}" "{script}" exec kubectl'"#
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    const TUTORIAL: &str = include_str!("../../docs/manual/tutorial.md");

    #[test]
    fn alias_finds_the_plugin() {
        let binaries = tempfile::tempdir().unwrap();
        std::fs::copy("/bin/sh", binaries.path().join("lictor")).unwrap();
        let alias = kubectl_alias(&Workspace::locate().unwrap(), binaries.path()).unwrap();
        let (path, _) = alias.split_once('\'').unwrap().1.split_once(" KUBE_RUN").unwrap();
        run(Command::new("sh").args(["-c", &format!("{path}; command -v kubectl-lictor")])).unwrap();
    }

    #[test]
    fn commands_are_those_of_the_tested_tutorial() {
        for command in INSTALL.iter().chain(&[CALL, DENY]) {
            assert!(TUTORIAL.contains(&format!("\n$ {command}\n")), "the tutorial lacks `{command}`");
        }
    }

    #[test]
    fn response_with_a_failed_call_is_incomplete() {
        let response = |payments| format!("frontend on a\n  orders on b\n    payments {payments}\n    db on d\n");
        assert!(is_complete(&response("on c")));
        assert!(!is_complete(&response("FAILED: connection reset")));
    }
}
