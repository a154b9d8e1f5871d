//! `lictor operator recover`: recovers from permanent quorum loss using one surviving data directory.

mod probe;

use std::fmt::Write as _;
use std::io::{BufRead, IsTerminal};
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;

use clap::Args;
use futures_util::future::join_all;
use lictor_runtime::{SystemClock, SystemRng};
use lictor_server::raft::Holding;
use lictor_server::recover::StoppedServer;

use crate::output::{Failure, Output};
use crate::runtime::run_here;

/// Flags of `lictor operator recover`.
#[derive(Args)]
pub(crate) struct RecoverFlags {
    /// Data directory of a stopped server. The first becomes the only voter; any others are only compared with it.
    #[arg(long, value_name = "DIRECTORY", required = true)]
    data_dir: Vec<PathBuf>,
    /// Skip the confirmation prompt.
    #[arg(long)]
    yes: bool,
}

pub(super) fn run(flags: RecoverFlags) -> Result<Output, Failure> {
    let open = |path: &PathBuf| StoppedServer::open(path, &SystemRng).map_err(|error| Failure::of(&error));
    let mut servers = flags.data_dir.iter().map(open).collect::<Result<Vec<_>, _>>()?;
    let mut text = String::new();
    for (path, server) in flags.data_dir.iter().zip(&servers) {
        // Writing to a `String` cannot fail.
        let _infallible = writeln!(text, "{}\n{}", path.display(), shown(server.holding()));
    }
    let chosen = servers.remove(0);
    let holding = chosen.holding();
    let reachable = run_here(async { Ok(reachable(holding).await) })?;
    refuse(&text, &flags.data_dir, holding, &servers, &reachable)?;
    let _infallible = write!(text, "{}", plan(holding, &reachable));
    if !flags.yes {
        eprint!("{text}\nContinue? Only 'yes' is accepted: ");
        let mut answer = String::new();
        let stdin = std::io::stdin();
        if !stdin.is_terminal() || stdin.lock().read_line(&mut answer).is_err() || answer.trim() != "yes" {
            return Err(Failure::new("Nothing was changed. Answer 'yes', or pass -yes"));
        }
        text.clear();
    }
    chosen.become_the_only_voter(&user(), &SystemClock, &SystemRng).map_err(|error| Failure::of(&error))?;
    text.push_str(
        "\nRecovered. Start this server now; move the data directories of the others aside, then start them.\n",
    );
    Ok(Output { bytes: text.into_bytes(), ..Output::default() })
}

fn shown(holding: &Holding) -> String {
    let mut text = format!(
        "  server id:  {}\n  cluster id: {}\n  last entry: term {}, index {}; known as committed up to {}\n  vote:       term {}\n",
        holding.id,
        holding.cluster_id.as_deref().unwrap_or("not known yet"),
        holding.last.0,
        holding.last.1,
        holding.committed,
        holding.vote_term
    );
    let lists = [("voter", &holding.members.voters), ("learner", &holding.members.learners)];
    for (kind, members) in lists {
        for member in members {
            let (name, address) = (&member.server.name, &member.server.address);
            let _infallible = writeln!(text, "  {:<11} {name} at {address} ({})", format!("{kind}:"), member.id);
        }
    }
    text
}

/// Returns the addresses of the other voters that still respond as members of this cluster.
async fn reachable(holding: &Holding) -> Vec<String> {
    let others = holding.members.voters.iter().filter(|it| it.id != holding.id).map(|it| it.server.address.clone());
    let probes = others.map(async |address| {
        let responds = probe::responds(&address, holding.cluster_id.as_deref()).await;
        responds.then_some(address)
    });
    join_all(probes).await.into_iter().flatten().collect()
}

/// Identifies the current user for the recovery log.
fn user() -> String {
    let name = ["SUDO_USER", "USER", "LOGNAME"].into_iter().find_map(|name| std::env::var(name).ok());
    let name = name.unwrap_or_else(|| "unknown user".to_owned());
    match std::fs::metadata("/proc/self") {
        Ok(own) => format!("{name} (uid {}), by operator recover", own.uid()),
        Err(_) => format!("{name}, by operator recover"),
    }
}

fn refuse(
    text: &str,
    paths: &[PathBuf],
    chosen: &Holding,
    others: &[StoppedServer],
    reachable: &[String],
) -> Result<(), Failure> {
    let voters = &chosen.members.voters;
    let quorum = voters.len() / 2 + 1;
    let there = reachable.len() + usize::from(voters.iter().any(|it| it.id == chosen.id));
    if there >= quorum {
        return Err(Failure::new(format!(
            "{text}Nothing was changed: {} of {} voters respond, {there} including this one, which is a quorum: start \
             this server, and the cluster resumes without data loss",
            reachable.len(),
            voters.len()
        )));
    }
    for (path, other) in paths.iter().skip(1).zip(others) {
        let other = other.holding();
        if other.cluster_id != chosen.cluster_id {
            return Err(Failure::new(format!(
                "{text}Nothing was changed: {} belongs to another cluster: omit it",
                path.display()
            )));
        }
        if other.last > chosen.last {
            return Err(Failure::new(format!(
                "{text}Nothing was changed: {} is newer: pass it as the first -data-dir",
                path.display()
            )));
        }
    }
    Ok(())
}

fn plan(holding: &Holding, reachable: &[String]) -> String {
    let mut text = String::from("Plan:\n");
    let own = holding.members.voters.iter().chain(&holding.members.learners).find(|it| it.id == holding.id);
    let name = own.map_or("this server", |it| it.server.name.as_str());
    let _infallible = writeln!(
        text,
        "  1. {name} becomes the only voter, with everything its log holds up to index {}.\n  2. These servers are \
         removed permanently, and entries that only they held are lost:",
        holding.last.1
    );
    for member in holding.members.voters.iter().chain(&holding.members.learners).filter(|it| it.id != holding.id) {
        let _infallible = writeln!(text, "       {} at {} ({})", member.server.name, member.server.address, member.id);
    }
    text.push_str("  3. Other servers rejoin as new servers, with empty data directories.\n");
    for address in reachable {
        let _infallible = writeln!(
            text,
            "Warning: {address} is still running: stop it and move its data directory aside before you continue."
        );
    }
    text
}
