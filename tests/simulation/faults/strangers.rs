//! A server with other data takes the name and the address of a member.
//!
//! The remaining majority must not stop, and must lose no write that it acknowledges.

use std::sync::atomic::Ordering;
use std::time::Duration;

use lictor_runtime::Rng;

use super::{CHANGE_LIMIT, CLIENTS_MOST, Nemesis, PRECONDITION_TIMEOUT, within};
use crate::run::writable_at;
use crate::servers::{Launch, Loss, SERVERS, Servers, address};

/// How often a stranger with data has started before, and how many writes it took each time.
const LIVES_MOST: u64 = 6;
const WRITES_MOST: u64 = 200;

/// What the stranger has on its disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Data {
    Empty,
    /// Nothing, but `node_id` gives it the member's ID.
    EmptyWithNodeId,
    /// The data of another cluster.
    Foreign,
    /// The first server's own data, from the time when it was the only voter.
    FirstCopy,
    /// The same from a little later, when the others were its learners. It goes on replicating to them.
    CopyWithLearners,
}

impl Nemesis {
    /// Runs a stranger in place of a member. The member returns afterwards, unless the stranger has joined.
    pub(super) async fn stranger(&self) {
        if !within(PRECONDITION_TIMEOUT, || self.all_hold_everything()).await {
            return;
        }

        let data = self.draw_data();
        let server = match data {
            Data::FirstCopy | Data::CopyWithLearners => 0,
            // The others go on forwarding writes to the address of a leader.
            _ if self.rng.below(3) > 0 => self.leader(),
            _ => self.any(),
        };
        let Some(member_id) = self.servers.id(server) else { return };

        self.servers.kill(server, self.loss(), self.rng.below(2) == 0);
        self.connect_clients(server, false);
        let strangers = self.servers.strangers();
        self.start_stranger(&strangers, server, data, &member_id).await;
        self.strain_the_majority(server).await;

        for other in (0..SERVERS).filter(|other| *other != server) {
            if let Some(reason) = self.servers.fatal_of(other) {
                self.broken.lock().push(format!("server {other} stops beside a stranger with {data:?} data: {reason}"));
            }
        }

        let has_joined =
            data == Data::Empty && strangers.cluster_id(server) == self.servers.cluster_id((server + 1) % SERVERS);
        strangers.kill(server, Loss::None, false);
        strangers.slow_disk(server, Duration::ZERO);
        if has_joined {
            self.servers.restore(server, strangers.back_up(server));
        }

        self.start(server).await;
        self.connect_clients(server, true);
        if let Some(id) = self.servers.id(server) {
            self.until_it_votes(&id).await;
        }
        self.strangers.fetch_add(1, Ordering::Relaxed);
    }

    fn draw_data(&self) -> Data {
        match self.rng.below(6) {
            0 => Data::EmptyWithNodeId,
            1 => Data::Foreign,
            2 if self.servers.founder_copy(0).is_some() => Data::FirstCopy,
            3 if self.servers.founder_copy(1).is_some() => Data::CopyWithLearners,
            _ => Data::Empty,
        }
    }

    async fn start_stranger(&self, strangers: &Servers, server: usize, data: Data, member_id: &str) {
        // `-bootstrap` is the same as 1.
        let bootstrap_expect = [0, 1, 1, SERVERS as u32][self.rng.below(4) as usize];
        let mut launch = Launch { bootstrap_expect, has_join_addresses: self.rng.below(2) == 0, node_id: None };

        match data {
            Data::Empty => {}
            // `node_id` has no effect with other flags.
            Data::EmptyWithNodeId => launch = Launch { node_id: member_id.parse().ok(), ..Launch::ALONE },
            Data::Foreign => self.run_alone(strangers, server).await,
            Data::FirstCopy => {
                strangers.restore(server, self.servers.founder_copy(0).expect("it was drawn"));
                self.run_alone(strangers, server).await;
            }
            Data::CopyWithLearners => strangers.restore(server, self.servers.founder_copy(1).expect("it was drawn")),
        }

        if self.talk {
            println!("server {server} is a stranger with {data:?} data, and {launch:?}");
        }
        self.launch(strangers, server, launch).await;

        // A new cluster then has a leader long before it has applied its ID.
        if self.rng.below(2) == 0 {
            strangers.slow_disk(server, Duration::from_millis(self.rng.below(1_500)));
        }
    }

    /// Gives the stranger a past of its own. Its term and its log may then be ahead of the majority's.
    async fn run_alone(&self, strangers: &Servers, server: usize) {
        for _ in 0..=self.rng.below(LIVES_MOST) {
            self.launch(strangers, server, Launch::ALONE).await;
            for _ in 0..self.rng.below(WRITES_MOST) {
                if let Err(error) = writable_at(strangers, &[server], CHANGE_LIMIT).await {
                    return self.broken.lock().push(error);
                }
            }
            strangers.kill(server, Loss::None, false);
        }
    }

    async fn launch(&self, strangers: &Servers, server: usize, launch: Launch) {
        if let Err(error) = strangers.start_as(server, launch).await {
            self.broken.lock().push(error);
        }
    }

    /// Mostly leaves the other servers without a leader for a while, as a heavy load does.
    async fn strain_the_majority(&self, server: usize) {
        let [one, other] = [1, 2].map(|offset| (server + offset) % SERVERS);

        if self.rng.below(4) > 0 {
            self.cut(one, other);
            self.millis(2_500, 7_000).await;
            self.repair(one, other);
        }
        self.millis(1_000, 3_000).await;
    }

    /// The clients are those of the majority. A client agent's certificate is not valid at a stranger.
    fn connect_clients(&self, server: usize, is_connected: bool) {
        for client in (0..CLIENTS_MOST).map(|number| format!("client-{number}")) {
            if is_connected {
                self.network.repair(&client, &address(server));
            } else {
                self.network.cut(&client, &address(server));
            }
        }
    }
}
