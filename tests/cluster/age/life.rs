//! The events that a seed draws, and a model of which credentials are still valid after them.

use std::fs;
use std::path::Path;
use std::time::Duration;

use lictor_runtime::{Rng, SeededRng};
use lictor_tests::blocking;
use lictor_tests::process::START_LIMIT;
use serde_json::Value;

use super::world::{Outcome, Part, RETURN_LIMIT, World};

const HOUR: i64 = 3600;
const DAY: i64 = 24 * HOUR;
/// A certificate of 72 hours is due for renewal by then, and has not expired.
const UNTIL_RENEWAL: i64 = 50 * HOUR;
/// The lifetimes that the reference lists.
const SERVER_CERTIFICATE: i64 = 730 * DAY;
const SERVER_CA: i64 = 1825 * DAY;
const SIDECAR_TOKEN: i64 = 365 * DAY;
/// How long before an expiry [`Event::Approach`] ends, which is within the first warning's 30 days.
const NOTICE: i64 = 20 * DAY;
/// The servers look at the expiries every ten seconds.
const WARNING_LIMIT: Duration = Duration::from_secs(25);
const RENEWED: &str = "renewed the agent's certificate";

#[derive(Clone, Copy, Debug)]
pub(super) enum Event {
    /// The clocks pass every agent's certificate while these parts are off. The others are suspended, in effect.
    Outage { off: &'static [Part], days: i64 },
    /// A backup is restored after the agents have renewed their certificates this often.
    Restore { renewals: u64 },
    /// All clocks go back by an hour, and the client agent restarts.
    SetBack,
    /// The clocks come close to an expiry that needs a person.
    Approach(Expiry),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Expiry {
    JoinToken,
    ServerCertificate,
    ServerCa,
}

/// What a seed draws.
#[derive(Debug)]
pub(super) struct Life {
    join_token_days: i64,
    events: Vec<Event>,
}

/// A broken invariant.
#[derive(Debug)]
pub(super) struct Fault {
    /// `None` if an expiry was not announced.
    pub part: Option<Part>,
    pub event: Event,
    pub evidence: String,
}

/// What the servers store of the sidecar's credentials, and a restore therefore turns back.
#[derive(Clone, Copy)]
struct Stored {
    join_token_expiry: i64,
    /// Counts the sidecar's logins with a join token. Each replaces its login token.
    logins: u32,
    /// When that token was last extended.
    renewed_at: i64,
}

/// A life in progress. Times are seconds since its start.
struct Run<'a> {
    life: &'a Life,
    world: World,
    now: i64,
    server_certificate_expiry: i64,
    stored: Stored,
    faults: Vec<Fault>,
}

impl Life {
    pub(super) fn draw(seed: u64) -> Self {
        const OFF: [&[Part]; 6] = [
            &[Part::Client],
            &[Part::Server],
            &[Part::Server, Part::Client],
            &[Part::Server, Part::Client, Part::Sidecar],
            &[Part::Sidecar],
            &[],
        ];
        const EXPIRIES: [Expiry; 3] = [Expiry::JoinToken, Expiry::ServerCertificate, Expiry::ServerCa];

        let rng = SeededRng::new(seed);
        let pick = |count: usize| rng.below(count as u64) as usize;
        let event = |_| match rng.below(8) {
            0..3 => Event::Outage { off: OFF[pick(OFF.len())], days: [3, 4, 40, 100, 400][pick(5)] },
            3..5 => Event::Restore { renewals: rng.below(3) },
            5 => Event::SetBack,
            _ => Event::Approach(EXPIRIES[pick(EXPIRIES.len())]),
        };
        let mut events: Vec<Event> = (0..2 + rng.below(2)).map(event).collect();

        // The CA's replacement has a test of its own, so a life ends when that is due.
        let last = events.iter().position(|event| matches!(event, Event::Approach(Expiry::ServerCa)));
        events.truncate(last.map_or(usize::MAX, |position| position + 1));
        Self { join_token_days: [2, 90][pick(2)], events }
    }

    /// Lives it with `binary`, up to the first part that does not return.
    pub(super) fn faults(&self, binary: &Path) -> Outcome<Vec<Fault>> {
        let stored = Stored { join_token_expiry: 0, logins: 0, renewed_at: 0 };
        let world = World::new(binary)?;
        let mut run = Run {
            life: self,
            world,
            now: 0,
            server_certificate_expiry: SERVER_CERTIFICATE,
            stored,
            faults: Vec::new(),
        };
        run.start()?;

        for &event in &self.events {
            run.undergo(event)?;
            run.check_returns(event);
            if run.faults.iter().any(|fault| fault.part.is_some()) {
                return Ok(run.faults);
            }
        }

        run.check_revoked(self.events[self.events.len() - 1]);
        Ok(run.faults)
    }
}

/// Starts the server, the client agent and the sidecar, whose join token is valid for `join_token_days`.
pub(super) fn start_parts(world: &mut World, join_token_days: i64) -> Outcome {
    world.start(Part::Server);
    world.start(Part::Client);
    world.wait_until_serving(Part::Client, START_LIMIT)?;

    world.run(".", "intention create -allow legacy legacy")?;
    create_join_token(world, join_token_days)?;
    world.start(Part::Sidecar);
    world.wait_until_serving(Part::Sidecar, START_LIMIT)
}

fn create_join_token(world: &World, days: i64) -> Outcome {
    let output = world.run(".", &format!("join-token create -reusable -service=legacy -ttl={}h", days * 24))?;

    world.write("join.token", output.lines().next().unwrap_or_default());
    Ok(())
}

impl Run<'_> {
    fn start(&mut self) -> Outcome {
        start_parts(&mut self.world, self.life.join_token_days)?;
        self.stored.join_token_expiry = self.life.join_token_days * DAY;

        self.world.start(Part::Revoked);
        self.world.wait_until_serving(Part::Revoked, START_LIMIT)?;
        self.world.stop(Part::Revoked);
        let tokens: Value = self.world.send(Part::Server, "GET /v1/acl/tokens")?.parse().expect("JSON");
        for token in tokens.as_array().into_iter().flatten() {
            if token["NodeIdentities"][0]["NodeName"] == "revoked" {
                let accessor = token["AccessorID"].as_str().unwrap_or_default();
                self.world.send(Part::Server, &format!("DELETE /v1/acl/token/{accessor}"))?;
            }
        }

        // The CAs are older than any clock that is set back.
        self.step(2 * HOUR);
        Ok(())
    }

    fn step(&mut self, seconds: i64) {
        self.now += seconds;
        self.world.set_clock(self.now);
    }

    fn undergo(&mut self, event: Event) -> Outcome {
        match event {
            Event::Outage { off, days } => self.outage(off, days * DAY + HOUR),
            Event::Restore { renewals } => self.restore(renewals),
            Event::SetBack => {
                self.world.stop(Part::Client);
                self.step(-HOUR);
                self.world.start(Part::Client);
                Ok(())
            }
            Event::Approach(expiry) => self.approach(expiry),
        }
    }

    fn outage(&mut self, off: &[Part], seconds: i64) -> Outcome {
        // A person renews the server's certificate in time, as the warnings of `Approach` request.
        let is_renewed = self.now + seconds >= self.server_certificate_expiry;
        let off = if is_renewed && !off.contains(&Part::Server) { &[&[Part::Server], off].concat() } else { off };

        off.iter().for_each(|part| self.world.stop(*part));
        self.step(seconds);
        if is_renewed {
            self.renew_server_certificate()?;
        }
        off.iter().for_each(|part| self.world.start(*part));

        // A sidecar that has restarted has nothing but its join token.
        let has_token = !off.contains(&Part::Sidecar) && self.now - self.stored.renewed_at < SIDECAR_TOKEN - DAY;
        self.after_loss_of_certificate(has_token)
    }

    /// Updates the model, and does a person's work if the sidecar has no valid credential left.
    fn after_loss_of_certificate(&mut self, has_login_token: bool) -> Outcome {
        if self.stored.join_token_expiry <= self.now && !has_login_token {
            self.world.wait_until_serving(Part::Server, START_LIMIT)?;
            create_join_token(&self.world, self.life.join_token_days)?;
            self.stored.join_token_expiry = self.now + self.life.join_token_days * DAY;
        }

        self.stored.logins += u32::from(self.stored.join_token_expiry > self.now);
        self.stored.renewed_at = self.now;
        Ok(())
    }

    fn restore(&mut self, renewals: u64) -> Outcome {
        // The leader extends the token of a sidecar that has joined at its next review of the members.
        let is_extended =
            blocking::eventually("a long-lived login token", Duration::from_secs(5), || self.has_long_token());
        let _ = fs::remove_file(self.world.path("backup.snap"));
        self.world.run(".", "snapshot save backup.snap")?;
        let backup = self.stored;

        for _ in 0..renewals {
            let counts =
                [Part::Client, Part::Sidecar].map(|part| (part, self.world.log(part).matches(RENEWED).count()));
            self.step(UNTIL_RENEWAL);
            for (part, count) in counts {
                self.world.wait_for_log(part, RENEWED, count, RETURN_LIMIT)?;
            }
        }

        self.world.run(".", "snapshot restore backup.snap").map_err(|error| format!("{error}; {is_extended:?}"))?;
        self.stored = backup;
        Ok(())
    }

    fn has_long_token(&self) -> Outcome {
        let token: Value = self.world.send(Part::Sidecar, "GET /v1/acl/token/self")?.parse().expect("JSON");
        let time = |field: &str| token[field].as_str().and_then(|time| time.parse::<jiff::Timestamp>().ok());

        match time("CreateTime").zip(time("ExpirationTime")) {
            Some((created, expires)) if expires.as_second() - created.as_second() > SIDECAR_TOKEN / 2 => Ok(()),
            times => Err(format!("the token's times are {times:?}")),
        }
    }

    fn approach(&mut self, expiry: Expiry) -> Outcome {
        let (at, gauge, warning) = match expiry {
            Expiry::JoinToken => (self.stored.join_token_expiry, "consul.join_token.expiry", "join token expires in"),
            Expiry::ServerCertificate => {
                (self.server_certificate_expiry, "consul.agent.tls.cert.expiry", "of internal RPC expires in")
            }
            Expiry::ServerCa => (SERVER_CA, "consul.agent.tls.ca.expiry", "of the server CA expires in"),
        };
        if at <= self.now {
            return Ok(());
        }

        if at - NOTICE > self.now + 3 * DAY {
            self.outage(&[Part::Server, Part::Client], at - NOTICE - self.now)?;
        }
        self.world.wait_until_serving(Part::Server, START_LIMIT)?;

        let announced = self.world.wait_for_log(Part::Server, warning, 0, WARNING_LIMIT).and_then(|()| {
            let left = self.world.gauge(gauge)?;
            if (left - (at - self.now) as f64).abs() < HOUR as f64 { Ok(()) } else { Err(format!("{gauge} is {left}")) }
        });
        if let Err(evidence) = announced {
            self.faults.push(Fault { part: None, event: Event::Approach(expiry), evidence });
        }
        Ok(())
    }

    fn renew_server_certificate(&mut self) -> Outcome {
        let output = self.world.run("lictor-config", "tls cert create -server -days=730")?;
        let mut saved = output.lines().filter_map(|line| line.strip_prefix("==> Saved "));

        for installed in ["server.pem", "server-key.pem"] {
            let created = self.world.read(&format!("lictor-config/{}", saved.next().ok_or(&output)?));
            self.world.write(&format!("lictor-config/server-1/{installed}"), &created);
        }
        self.server_certificate_expiry = SERVER_CA.min(self.now + SERVER_CERTIFICATE);
        Ok(())
    }

    fn check_returns(&mut self, event: Event) {
        // A restart shows what a connection from before the event hides: whether new handshakes succeed.
        if !matches!(event, Event::Outage { off, .. } if off.contains(&Part::Server)) {
            self.world.stop(Part::Server);
            self.world.start(Part::Server);
        }

        for part in [Part::Server, Part::Client, Part::Sidecar] {
            if let Err(evidence) = self.world.wait_until_serving(part, RETURN_LIMIT) {
                self.faults.push(Fault { part: Some(part), event, evidence });
            }
        }
    }

    /// Its certificate admits it for up to three days, which is documented. After that nothing must.
    fn check_revoked(&mut self, event: Event) {
        if self.now < 4 * DAY {
            return;
        }

        self.world.start(Part::Revoked);
        let is_rejected = self.world.wait_for_log(Part::Revoked, "rejected the login", 2, START_LIMIT);
        let evidence = match (is_rejected, self.world.serves(Part::Revoked)) {
            (Ok(()), Err(_)) => return,
            (Err(evidence), Err(_)) => evidence,
            (_, Ok(())) => "it has returned".to_owned(),
        };
        self.faults.push(Fault { part: Some(Part::Revoked), event, evidence });
    }
}
