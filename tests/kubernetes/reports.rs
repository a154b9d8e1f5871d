//! The suite `reports`: for generated policies, what Lictor reports agrees with what happens to real calls.
//!
//! ```text
//! seed ─> setup ─> applied to a fixed mesh ─> conditions, why, intention check, migrate check, the UI's API
//!                                          └> real calls ─────────────────────────────> rules ─> smallest setup
//! ```

mod api;
mod mesh;
mod observe;
mod rules;
mod setup;

use std::{collections::BTreeMap, env, ops::Range, thread, time::Duration};

use lictor_tests::{released::V0_5_0, size::sized};
use parking_lot::Mutex;

use self::{
    api::ApiServer,
    mesh::{MESHES, Mesh, RunningMesh},
    observe::Tally,
    rules::Disagreement,
    setup::Setup,
};
use crate::{
    Fixture,
    harness::{Harness, Outcome},
    images, install, plugin, seconds,
};

/// Longer than the operator waits before it closes a service whose restriction the servers refuse.
const AGREEMENT_LIMIT: Duration = seconds(20);
/// The same while a setup is made smaller, which waits this long for each step that still fails.
const SHRINKING_LIMIT: Duration = seconds(8);
/// After this many failed seeds, a mesh tries no further ones.
const FAILURES_MAX: usize = 5;

pub(crate) fn chart(fixture: &Fixture) -> Outcome {
    install::chart_with(fixture, &["--set", "replicas=1,namespaceBudgets.configEntriesMiB=1"])
}

pub(crate) fn start(fixture: &Fixture) -> Outcome {
    mesh::start_all(&fixture.harness)
}

pub(crate) fn datacenter_without_a_profile_reports_plain_text(fixture: &Fixture) -> Outcome {
    let harness = &fixture.harness;
    for mesh in &MESHES {
        let table = harness.kubectl(&["get", "-n", mesh.servers, "consuldatacenter", "--no-headers"])?;
        let status = plugin::check(harness, &format!("status -n {}", mesh.servers), 0, "Ready")?;

        let reported = [table.contains("False"), status.contains("plain text")];
        if reported != [!mesh.has_profile; 2] {
            return Err(format!("the reports on plain text are wrong:\n{table}\n{status}"));
        }
    }
    Ok(())
}

pub(crate) fn agree_with_real_calls(fixture: &Fixture) -> Outcome {
    let harness = &fixture.harness;
    let seeds = seeds(sized(16, 500))?;
    let (api, _proxy) = ApiServer::start(harness)?;
    plugin::install(harness)?;

    // The first failure of each rule.
    let failures = Mutex::new(BTreeMap::new());
    let tally = Mutex::new(Tally::default());
    let results = thread::scope(|scope| {
        let run = |(position, mesh): (usize, &'static Mesh)| {
            let own = seeds.clone().filter(move |seed| *seed as usize % MESHES.len() == position);
            let (api, failures, tally) = (&api, &failures, &tally);
            scope.spawn(move || run_seeds(&RunningMesh::find(harness, api, mesh)?, own, failures, tally))
        };
        let threads = Vec::from_iter(MESHES.iter().enumerate().map(run));
        Vec::from_iter(threads.into_iter().map(|thread| thread.join().unwrap_or_else(|_| Err("a panic".to_owned()))))
    });

    let mut errors = Vec::from_iter(failures.into_inner().into_values());
    errors.extend(results.into_iter().filter_map(Result::err));
    if !errors.is_empty() {
        return Err(errors.join("\n\n"));
    }

    harness.log(&format!("summary: seeds {seeds:?} agree: {}", tally.into_inner()));
    Ok(())
}

/// The same seeds, while one caller and one backend of each mesh have the sidecar of the last release.
pub(crate) fn agree_beside_released_sidecars(fixture: &Fixture) -> Outcome {
    let image = images::load_release(&fixture.harness, V0_5_0)?;
    for mesh in &MESHES {
        mesh.restart_with_image(&fixture.harness, &image.name)?;
    }

    agree_with_real_calls(fixture)
}

/// The first `count` seeds, unless `LICTOR_SEEDS=FIRST..END` selects others.
pub(crate) fn seeds(count: u64) -> Outcome<Range<u64>> {
    let Ok(range) = env::var("LICTOR_SEEDS") else { return Ok(0..count) };
    let bounds = range.split_once("..").and_then(|(first, end)| Some(first.parse().ok()?..end.parse().ok()?));

    bounds.ok_or_else(|| format!("LICTOR_SEEDS is {range:?}, but must be a range such as 7..8"))
}

fn run_seeds(
    mesh: &RunningMesh<'_>,
    seeds: impl Iterator<Item = u64>,
    failures: &Mutex<BTreeMap<&'static str, String>>,
    tally: &Mutex<Tally>,
) -> Outcome {
    let harness: &Harness = mesh.harness;
    let mut failed = 0;
    for seed in seeds {
        let setup = Setup::generate(seed, mesh.spec);
        let outcome =
            observe::until_agreement(mesh, &setup, AGREEMENT_LIMIT).map_err(|error| format!("seed {seed}: {error}"))?;
        let disagreement = match outcome {
            Ok(observation) => {
                tally.lock().add(&observation);
                continue;
            }
            Err(disagreement) => disagreement,
        };

        harness.log(&format!("seed {seed}: {}\n{}", disagreement.rule, disagreement.evidence));
        if !failures.lock().contains_key(disagreement.rule) {
            let (smallest, Disagreement { rule, evidence }) = shrink(mesh, setup, disagreement)?;
            let message = format!("seed {seed}: {rule}\n{evidence}\nThe smallest setup:\n{smallest}");
            failures.lock().entry(rule).or_insert(message);
        }

        failed += 1;
        if failed == FAILURES_MAX {
            break;
        }
    }
    Ok(())
}

/// Removes each part of `setup` without which the same rule is still broken.
fn shrink(mesh: &RunningMesh<'_>, mut setup: Setup, mut disagreement: Disagreement) -> Outcome<(Setup, Disagreement)> {
    // One removal can make another possible.
    let mut parts_before = usize::MAX;
    while setup.parts() < parts_before {
        parts_before = setup.parts();
        for part in (0..parts_before).rev() {
            let smaller = setup.without(part);
            match observe::until_agreement(mesh, &smaller, SHRINKING_LIMIT)? {
                Err(again) if again.rule == disagreement.rule => (setup, disagreement) = (smaller, again),
                _ => {}
            }
        }
    }

    Ok((setup, disagreement))
}
