//! An instance with a fixed number of workers, a queue before them, and a cache.

use std::collections::VecDeque;

use super::scenario::{Call, Life, Scenario, Sickness};

pub(super) struct Instance<'a> {
    scenario: &'a Scenario,
    life: &'a Life,
    /// When each worker is free.
    workers: Vec<f64>,
    /// When each queued call will reach a worker, in order.
    queue: VecDeque<f64>,
    /// From when each page is cached.
    cached: Vec<f64>,
}

#[derive(Clone, Copy, PartialEq)]
pub(super) enum Status {
    Ok,
    /// A 302 from a broken instance. It is no failure to a proxy.
    Redirect,
    ServerError,
}

impl<'a> Instance<'a> {
    pub(super) fn new(scenario: &'a Scenario, life: &'a Life) -> Self {
        let pages = scenario.cache.map_or(1, |cache| cache.pages);
        // Only the instances that are there from the start are warm.
        let cached = if life.listed.start == 0.0 { 0.0 } else { f64::INFINITY };

        Self {
            scenario,
            life,
            workers: vec![0.0; scenario.workers],
            queue: VecDeque::new(),
            cached: vec![cached; pages],
        }
    }

    /// Accepts the next call. Returns the time and the status of its response, unless none comes.
    pub(super) fn serve(&mut self, call: &Call) -> Option<(f64, Status)> {
        let sickness = self.life.sicknesses.iter().find(|(period, _)| period.contains(&call.time));
        let mut work = call.work;

        match sickness.map(|(_, sickness)| *sickness) {
            Some(Sickness::Hangs) => return None,
            Some(Sickness::Fails(share)) if call.luck < share => return Some((call.time, Status::ServerError)),
            Some(Sickness::Redirects) => return Some((call.time, Status::Redirect)),
            Some(Sickness::Slow(factor)) => work *= factor,
            Some(Sickness::Fails(_)) | None => {}
        }

        while self.queue.front().is_some_and(|start| *start <= call.time) {
            self.queue.pop_front();
        }
        if self.queue.len() >= self.scenario.queue {
            return Some((self.finish(call.time, 0.0), Status::ServerError));
        }

        let worker =
            (0..self.workers.len()).min_by(|one, other| self.workers[*one].total_cmp(&self.workers[*other]))?;
        let start = self.finish(call.time.max(self.workers[worker]), 0.0);
        self.queue.push_back(start);

        let deadline = self.scenario.deadline;
        if deadline.is_propagated && start > call.time + deadline.seconds {
            return None;
        }

        let miss = self.scenario.cache.filter(|_| start < self.cached[call.page]);
        let end = self.finish(start, work * miss.map_or(1.0, |cache| cache.miss_factor));
        self.workers[worker] =
            if miss.is_some_and(|cache| cache.miss_is_work) { end } else { self.finish(start, work) };
        self.cached[call.page] = self.cached[call.page].min(end);

        Some((end, if call.is_broken { Status::ServerError } else { Status::Ok }))
    }

    /// When `work` that begins at `start` is done, with the pauses in between.
    fn finish(&self, start: f64, work: f64) -> f64 {
        let mut end = start + work;

        for pause in &self.life.pauses {
            if pause.start <= end && start < pause.end {
                end += pause.end - pause.start.max(start);
            }
        }
        end
    }
}
