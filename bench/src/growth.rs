//! Server CPU per operation as a table grows tenfold. An operation whose request and response stay the same size should
//! cost at most twice as much.

mod server;
mod tables;

use std::time::Duration;

use clap::Args;

use self::server::Server;
use self::tables::{Operation, TABLES, Table};
use crate::Common;
use crate::report::{heading, median};

/// Each operation is measured in this many rounds, of which the median counts.
const ROUNDS: u64 = 5;
/// Operations per round. All rounds together add few rows, compared with the smallest table.
const REPEATS: u64 = 10;
/// The goal for the ratio of the two costs.
const RATIO_MAX: f64 = 2.0;

/// Flags of this benchmark.
#[derive(Args)]
pub(crate) struct Flags {
    #[command(flatten)]
    common: Common,
    /// Measure only the tables whose name contains this.
    #[arg(long, default_value = "")]
    only: String,
    /// Divide all sizes by this, for a quick trial.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u64).range(1..=100))]
    divide: u64,
}

/// Measures and prints.
pub(crate) fn run(flags: &Flags) -> anyhow::Result<()> {
    let lictor = flags.common.lictor()?;
    heading(&lictor);
    println!("\n| what | rows | CPU µs | at ten times the rows | ratio | target |\n|---|---|---|---|---|---|");
    for table in TABLES.iter().filter(|table| table.name.contains(&flags.only)) {
        let directory = flags.common.directory()?;
        let mut server = Server::start(&lictor, directory.path())?;
        server.send_all((table.prepare)())?;
        let (size, mut rows) = (table.size / flags.divide, 0);
        let usual = measure(&mut server, table, &mut rows, size)?;
        let tenfold = measure(&mut server, table, &mut rows, 10 * size)?;
        for ((operation, usual), tenfold) in table.operations.iter().zip(usual).zip(tenfold) {
            let ratio = tenfold / usual;
            let verdict = if ratio > RATIO_MAX { " **missed**" } else { "" };
            println!(
                "| {}: {} | {size} | {usual:.0} | {tenfold:.0} | {ratio:.1}{verdict} | {RATIO_MAX} |",
                table.name,
                operation.name()
            );
        }
    }
    Ok(())
}

/// Grows the table from `rows` to `size`, and returns the microseconds of each operation.
fn measure(server: &mut Server, table: &Table, rows: &mut u64, size: u64) -> anyhow::Result<Vec<f64>> {
    server.send_all((*rows..size).map(table.row).collect())?;
    *rows = size.max(*rows);
    let micros = |time: Duration, count: u64| time.as_secs_f64() * 1e6 / count as f64;
    let mut costs = Vec::new();
    for operation in table.operations {
        let mut rounds = Vec::new();
        for round in 0..ROUNDS {
            let (time, count) = match operation {
                Operation::Insert => {
                    *rows += REPEATS;
                    (server.cost_of((*rows - REPEATS..*rows).map(table.row).collect())?, REPEATS)
                }
                Operation::Run(_, steps) => {
                    (server.cost_of((round * REPEATS..(round + 1) * REPEATS).flat_map(steps).collect())?, REPEATS)
                }
                Operation::Replay => (server.cost_of_restart()?, *rows),
            };
            rounds.push(micros(time, count));
        }
        costs.push(median(rounds));
    }
    Ok(costs)
}
