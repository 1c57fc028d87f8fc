//! Passes the records and members that a feed reports to a table's logic.

use std::{
    sync::{Arc, atomic::Ordering::SeqCst},
    time::Duration,
};

use super::{Shared, logic::TableLogic, writes::Flush};
use crate::{
    StateChange,
    driver::Driver,
    lb::live_nodes::{Live, Moment, has_tables},
    lb::table::feed::{Follower, ResetCause},
    map::link::FeedLink,
    util::sync::{lock, read},
};

/// How long a write that was refused waits.
const RETRY: Duration = Duration::from_millis(50);

impl<H: TableLogic> Follower for Shared<H> {
    fn link(&self) -> &FeedLink {
        &self.link
    }

    fn reset(&self, driver: &Driver, cause: ResetCause) {
        match cause {
            ResetCause::NewStore => self.with(|logic, now, _| logic.begin_reading(true, now)),
            ResetCause::Lagged => self.with(|logic, now, _| logic.begin_reading(false, now)),
            ResetCause::Stopped => self.set_live(self.live().stopped()),
            ResetCause::SwitchedOff => {
                // Other nodes' records get no more updates, so drop them.
                self.with(|logic, now, changes| {
                    logic.begin_reading(false, now);
                    logic.end_reading(now, changes);
                });
                self.set_live(Live::alone(driver.node_id()));
            }
        }
    }

    fn update_members(&self, driver: &Driver, is_joining: bool) -> Option<Moment> {
        let members = driver.presences(has_tables)?.into_iter();
        let members =
            members.map(|(id, presence, since)| (id, presence, self.link.moment_of(since + self.absence)));
        let (mut live, until) = Live::of(driver.node_id(), members, self.link.now());
        if is_joining {
            live = live.joining(&self.live());
        }
        self.set_live(live);
        until
    }

    /// Also runs the timers that are due.
    fn apply(&self, _: &Driver, records: &[(StateChange, u64)]) {
        let _feeding = lock(&self.feeding);
        self.with(|logic, now, changes| {
            for (change, epoch) in records {
                logic.on_change(change, *epoch, now, changes);
            }
            logic.handle_timeout(now, changes);
        });
    }

    fn end_reading(&self) {
        self.with(H::end_reading);
    }

    fn work(&self, _: &Driver) -> bool {
        let now = self.link.now();
        let must_wait = lock(&self.retry_at).is_some_and(|at| now < at);
        if must_wait || !read(&self.logic).has_writes() {
            return false;
        }
        let flush = self.flush();
        *lock(&self.retry_at) = (flush == Flush::Refused).then(|| now + RETRY);
        flush == Flush::More
    }

    fn next_timeout(&self) -> Option<Moment> {
        let logic = read(&self.logic);
        let retry_at = if logic.has_writes() { *lock(&self.retry_at) } else { None };
        logic.next_timeout().into_iter().chain(retry_at).min()
    }

    fn note_synced(&self, run: u64) {
        // Stored first, so that a hook that is being registered runs at least once.
        self.synced_run.store(run, SeqCst);
        if run != 0
            && let Some(hook) = self.on_synced.get()
        {
            hook();
        }
    }

    fn note_restored(&self) {
        let was_restored = self.is_restored.swap(true, SeqCst);
        if !was_restored && let Some(hook) = self.on_restored.get() {
            hook();
        }
    }
}

impl<H: TableLogic> Shared<H> {
    fn live(&self) -> Arc<Live> {
        Arc::clone(&lock(&self.live))
    }

    fn set_live(&self, live: Live) {
        if live != *self.live() {
            let live = Arc::new(live);
            *lock(&self.live) = Arc::clone(&live);
            self.with(|logic, now, changes| logic.set_live(live, now, changes));
        }
    }
}
