//! Acknowledged writes survive a simultaneous power loss on all servers, on real file systems.

use lictor_tests::process::{START_LIMIT, next_address};
use lictor_tests::{Agent, eventually, skipped};

use crate::journal::{Writers, nothing_is_lost};
use crate::sync_error::Disk;

/// Acknowledged writes before each power loss. The first comes right after bootstrap.
const WRITES: [u64; 3] = [1, 200, 200];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn acknowledged_writes_survive_power_loss_on_all_servers() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let addresses = [next_address(), next_address(), next_address()];
    let join = addresses.iter().map(|address| format!("-server-address={address}:8300"));
    let (mut disks, mut servers) = (Vec::new(), Vec::new());
    for (name, address) in ["s1", "s2", "s3"].into_iter().zip(&addresses) {
        std::fs::create_dir(directory.path().join(name)).expect("a directory");
        match Disk::under(&directory.path().join(name)) {
            Ok(disk) => disks.push(disk),
            Err(reason) => return skipped("a power cut", &reason),
        }
        let more: Vec<String> = join.clone().chain(["-bootstrap-expect=3".to_owned()]).collect();
        servers.push(crate::server(directory.path(), name, address, &more));
    }
    servers.iter_mut().for_each(Agent::start);
    let own = format!("-data-dir={}", directory.path().join("c1").display());
    let mut client = Agent::new(directory.path(), "c1", next_address(), &join.chain([own]).collect::<Vec<_>>());
    client.start();
    eventually("there is a leader", START_LIMIT, || client.leader()).await;
    let writers = Writers::start(&client.client());
    for (cut, writes) in WRITES.into_iter().enumerate() {
        writers.journal.until_more(writes).await;
        let witness = |server: &Agent| directory.path().join(&server.name).join(format!("witness-{cut}"));
        for server in &servers {
            std::fs::write(witness(server), "never synced").expect("there is room");
        }
        servers.iter_mut().for_each(Agent::kill);
        for (disk, server) in disks.iter().zip(&servers) {
            disk.cut_power().unwrap_or_else(|error| panic!("cut {cut} under {}: {error}", server.name));
            // The empty file may exist, because the file system commits directory entries together.
            let left = std::fs::read_to_string(witness(server)).unwrap_or_default();
            assert_eq!(left, "", "power loss {cut} had no effect on {}: unsynced data survived", server.name);
        }
        servers.iter_mut().for_each(Agent::start);
    }
    writers.journal.until_more(1).await;
    let acknowledged = writers.stop().await;
    nothing_is_lost(&servers, &acknowledged).await;
    for server in &servers {
        assert!(!server.log().contains("panicked"), "{}", server.log_tail());
    }
    println!(
        "summary: {} writes acknowledged around {} power cuts of all servers, 0 lost",
        acknowledged.len(),
        WRITES.len()
    );
    servers.iter_mut().for_each(Agent::kill);
}
