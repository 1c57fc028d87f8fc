//! Decides when to take a census, and takes it in the background, so that a large socket table does not delay a reload.
//!
//! A census takes tens of milliseconds even on an idle host, because the kernel walks its whole hash table. So one is taken
//! only while a drain or a reload waits, when someone asks, and when the program starts or ends.

use std::time::Duration;

use phalanx::lb::LoadQuery;
use tokio::{
    task::{JoinHandle, spawn_blocking},
    time::Instant,
};

use super::census::{Census, Finder};
use crate::agent::clock;

/// The shortest pause after a census. One that takes longer than this is followed by as long a pause.
const PAUSE_MIN: Duration = Duration::from_millis(100);
/// A program that has never run is looked for this often. One that has stopped is looked for without a pause, because drains
/// do not wait for it.
const SEARCHES: Duration = Duration::from_secs(1);

pub(super) struct ConnectionCounter {
    pub(super) finder: Finder,
    /// This run of the agent has seen the program. Until then, its absence may as well be a wrong `process`.
    pub(super) has_run: bool,
    running: Option<JoinHandle<(Census, Finder, Instant)>>,
    /// When the last census ended.
    ended_at: Instant,
    /// The queries that wait for the running census.
    queries: Vec<LoadQuery>,
}

impl ConnectionCounter {
    pub(super) fn new(finder: Finder) -> Self {
        Self { finder, has_run: false, running: None, ended_at: clock::now(), queries: Vec::new() }
    }

    /// Begins a census if one is due. Otherwise answers the queries, so the `last` census must have been reported.
    pub(super) fn advance(&mut self, last: Option<&Census>, queries: Vec<LoadQuery>, is_awaited: bool) {
        let is_wanted = is_awaited || !queries.is_empty();
        if self.running.is_none() {
            self.queries.clear();
            if last.is_some_and(|last| !self.is_due(last, is_wanted)) {
                return;
            }
            let mut finder = self.finder.clone();
            self.running = Some(spawn_blocking(move || (finder.take_census(), finder, clock::now())));
        }
        self.queries.extend(queries);
    }

    fn is_due(&self, last: &Census, is_wanted: bool) -> bool {
        let (took, age) = (self.ended_at - last.at, self.ended_at.elapsed());
        // An nginx worker ends soon after a reload by someone else.
        let mut watched = last.first.iter().chain(last.accepting.first());
        let is_missing = self.finder.name.is_some() && !last.is_running;
        age >= took.max(PAUSE_MIN)
            && (is_wanted
                || watched.any(|process| !process.is_alive())
                || (is_missing && (self.has_run || age >= SEARCHES)))
    }

    /// Waits for the running census, or for ever if there is none. Cancelling the wait loses nothing.
    pub(super) async fn result(&mut self) -> Option<Census> {
        let Some(running) = &mut self.running else { return std::future::pending().await };
        let result = running.await;
        self.running = None;
        let (census, finder, ended_at) = result.ok()?;
        (self.finder, self.ended_at) = (finder, ended_at);
        self.has_run |= census.is_running;
        Some(census)
    }
}
