//! The counts of one edge over time. Past steps are stored encoded, at about a quarter of their size as structs.

use std::collections::VecDeque;
use std::time::Duration;

use lictor_types::traffic::{Counts, RECENT_WINDOW, STEP, WINDOW_MAX};
use lictor_types::{Timestamp, encoding};

/// The step and retention of a series. A server at its memory limit drops the earlier variants first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Resolution {
    /// One node's part of an edge, by the minute.
    Node,
    Recent,
    Hourly,
}

impl Resolution {
    pub(super) const ALL: [Self; 3] = [Self::Node, Self::Recent, Self::Hourly];

    /// The start of the step that contains `now`.
    pub(super) fn current_step(self, now: Timestamp) -> Timestamp {
        self.start_of(self.step_at(now))
    }

    /// The start of the complete steps that cover `window`.
    pub(super) fn window_start(self, now: Timestamp, window: Duration) -> Timestamp {
        let steps = (window.as_millis() as u64).div_ceil(self.step_millis()) as u32;
        self.start_of(self.step_at(now).saturating_sub(steps))
    }

    /// The start of the oldest step that a query can read.
    pub(super) fn oldest_step(self, now: Timestamp) -> Timestamp {
        self.window_start(now, if self == Self::Hourly { WINDOW_MAX } else { RECENT_WINDOW })
    }

    fn step_millis(self) -> u64 {
        match self {
            Self::Node => 60_000,
            Self::Recent => STEP.as_millis() as u64,
            Self::Hourly => 3_600_000,
        }
    }

    fn step_at(self, time: Timestamp) -> u32 {
        (time.0 / self.step_millis()) as u32
    }

    fn start_of(self, step: u32) -> Timestamp {
        Timestamp(u64::from(step) * self.step_millis())
    }
}

pub(super) struct Series {
    resolution: Resolution,
    /// The number and encoded length of each step in `encoded`, oldest first.
    closed: VecDeque<(u32, u32)>,
    encoded: Vec<u8>,
    /// The last step with counts.
    open: Option<(u32, Counts)>,
}

impl Series {
    pub(super) fn new(resolution: Resolution) -> Self {
        Self { resolution, closed: VecDeque::new(), encoded: Vec::new(), open: None }
    }

    /// Adds counts at `now`. Those that arrive after a later step has begun belong to that step.
    pub(super) fn add(&mut self, now: Timestamp, counts: &Counts) {
        let step = self.resolution.step_at(now);
        if let Some((closed, counts)) = self.open.take_if(|(open, _)| *open < step) {
            let bytes = encoding::encode(&counts);
            self.closed.push_back((closed, bytes.len() as u32));
            if self.encoded.spare_capacity_mut().len() < bytes.len() {
                // Doubling would waste up to half of the memory limit.
                self.encoded.reserve_exact(bytes.len() + self.encoded.len() / 8);
            }
            self.encoded.extend_from_slice(&bytes);
        }
        self.open.get_or_insert_with(|| (step, Counts::default())).1.add(counts);
    }

    /// Drops the steps that no query can read.
    pub(super) fn expire(&mut self, now: Timestamp) {
        let oldest = self.resolution.step_at(self.resolution.oldest_step(now));
        if self.open.as_ref().is_none_or(|(step, _)| *step < oldest) {
            *self = Self::new(self.resolution);
            return;
        }
        let expired = self.closed.partition_point(|(step, _)| *step < oldest);
        let bytes: usize = self.closed.drain(..expired).map(|(_, bytes)| bytes as usize).sum();
        self.encoded.drain(..bytes);
    }

    /// The counts of each step from `start` on, by the step's start.
    pub(super) fn since(&self, start: Timestamp) -> impl Iterator<Item = (Timestamp, Counts)> {
        let first = self.resolution.step_at(start);
        let mut end = self.encoded.len();
        let closed = self.closed.iter().rev().take_while(move |(step, _)| *step >= first).map(move |(step, bytes)| {
            let range = end - *bytes as usize..end;
            end = range.start;
            // `add` encoded these bytes.
            (*step, encoding::decode(&self.encoded[range]).unwrap_or_default())
        });
        let open = self.open.iter().filter(move |(step, _)| *step >= first).cloned();
        open.chain(closed).map(|(step, counts)| (self.resolution.start_of(step), counts))
    }

    pub(super) fn is_empty(&self) -> bool {
        self.open.is_none()
    }

    pub(super) fn heap_bytes(&self) -> usize {
        let open = self.open.as_ref().map_or(0, |(_, counts)| {
            let addresses = counts.addresses.iter().flatten().map(|it| 2 * size_of::<String>() + it.len());
            counts.latency.heap_bytes() + addresses.sum::<usize>()
        });
        self.closed.capacity() * size_of::<(u32, u32)>() + self.encoded.capacity() + open
    }
}
