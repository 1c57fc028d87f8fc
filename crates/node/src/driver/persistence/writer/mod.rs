//! The thread that writes a run's state file. No other thread waits for the disk unless it asks to.
//!
//! Each second that has changes, a *round* appends them and flushes the file. Between two slices, a
//! caller's request goes first, and so does a slice of the compaction whenever that is behind.

mod access;
mod compaction;
mod output;
mod policy;

use std::{
    io::{self, Write as _},
    sync::Arc,
    time::Duration,
};

use phalanx_proto::{
    Error,
    proto::{
        Now, Protocol,
        saving::{LoggedParts, SavePass},
    },
};
use tokio::time::Instant;

pub(super) use self::access::FileAccess;
use self::{access::AuthorityHashes, compaction::Compaction, policy::CompactionPolicy};
use super::{
    format::LogFrame,
    log_file::{FILE_MODE, LogFile},
    progress::{SaveRequest, SaveScope, WriterPhase},
    state_file::StateFile,
    summary::StateSummary,
};
use crate::{
    driver::running::Running,
    util::{clock, files, parking, sync::lock},
};

/// Half of the time within which every change is on disk. The other half is the disk's.
const ROUND_INTERVAL: Duration = Duration::from_secs(1);
/// A step of the wall clock by this much makes the times in the log misstate the downtime.
const CLOCK_STEP_THRESHOLD: Duration = Duration::from_secs(10);

struct StateWriter {
    run: Arc<Running>,
    file: StateFile,
    /// `None` until a compaction has written a log that this run can continue.
    log: Option<LogFile>,
    /// The frame for which the disk had no room. It precedes all others.
    unwritten: Option<LogFrame>,
    compaction: Option<Compaction>,
    policy: CompactionPolicy,
    round: Option<SaveRound>,
    /// The summary that the log has.
    summary: Option<StateSummary>,
    logged: LoggedParts,
    authorities: AuthorityHashes,
    saves_records: bool,
    /// The next round is to write, even if the store has no unsaved change.
    needs_round: bool,
    requests: Vec<SaveRequest>,
    next_tick: Instant,
    last_tick: Now,
    has_crl_error: bool,
    /// Last, so that the lock is released after the draft is removed.
    access: FileAccess,
}

struct SaveRound {
    pass: SavePass,
    /// The summary at the round's start, which is true of the log only at its end.
    summary: StateSummary,
}

/// Starts the writer, which runs until the run closes or aborts it.
pub(super) fn spawn(run: Arc<Running>, file: StateFile, access: FileAccess) -> Result<(), Error> {
    run.saving.has_writer.send_replace(true);
    let guard = WriterGuard(Arc::clone(&run));

    let process = run.process.clone();
    let job = process.take_turns(Box::new(move || {
        let _guard = guard;
        StateWriter::new(run, file, access).run();
    }));

    let thread = std::thread::Builder::new().name("phalanx-save".into());
    let spawned = thread.spawn(job).map_err(|source| Error::System {
        action: "start the thread that writes the state file",
        source,
    });
    spawned.map(drop)
}

/// Tells those who wait for the writer that it has ended.
struct WriterGuard(Arc<Running>);

impl Drop for WriterGuard {
    fn drop(&mut self) {
        self.0.saving.abort();
        self.0.saving.has_writer.send_replace(false);
    }
}

fn stopped_error() -> io::Error {
    io::Error::other("the node has stopped")
}

impl StateWriter {
    fn new(run: Arc<Running>, file: StateFile, access: FileAccess) -> Self {
        let now = run.clock.now();
        let mut policy = CompactionPolicy::default();

        let behind_ms = access.last_written_ms.saturating_sub(now.wall_ms);
        let is_clock_behind = Duration::from_millis(behind_ms) >= CLOCK_STEP_THRESHOLD;
        policy.is_log_outdated = access.is_outdated || is_clock_behind;

        Self {
            saves_records: access.end.is_some(), // the first tick reads the setting
            run,
            file,
            log: None,
            unwritten: None,
            compaction: None,
            policy,
            round: None,
            summary: None,
            logged: LoggedParts::default(),
            authorities: AuthorityHashes::default(),
            needs_round: false,
            requests: Vec::new(),
            next_tick: clock::monotonic(),
            last_tick: now,
            has_crl_error: false,
            access,
        }
    }

    fn run(mut self) {
        let waker = parking::waker();
        loop {
            let (requests, phase) = self.run.saving.take_requests(&waker);
            self.requests.extend(requests);
            match phase {
                WriterPhase::Running => {}
                WriterPhase::Closing => return self.close(),
                WriterPhase::Aborted => return,
            }

            let is_busy = self.step().unwrap_or_else(|error| {
                self.report_failure(&error);
                false
            });
            if !is_busy {
                let delay = self.next_tick.saturating_duration_since(clock::monotonic());
                parking::park(Some(delay));
            }
        }
    }

    /// Does a bounded amount of work, and returns whether more is waiting.
    fn step(&mut self) -> io::Result<bool> {
        let is_tick = self.round.is_none() && clock::monotonic() >= self.next_tick;
        if is_tick {
            self.tick();
        }

        let is_writable = self.make_writable();
        self.save_crls(is_tick);
        is_writable.inspect_err(|_| self.pause_round())?;

        if self.log.is_some() && !self.requests.is_empty() {
            self.serve_requests()?;
        }
        if is_tick {
            self.begin_round()?;
        }

        if self.round.is_some() && self.compaction.is_none() {
            let has_room = self.check_room_for_round();
            has_room.inspect_err(|_| self.pause_round())?;
        }

        self.continue_round()?;
        self.continue_compaction()?;
        Ok(self.round.is_some() || self.is_compaction_waiting() || self.has_work_for_requests())
    }

    fn has_work_for_requests(&self) -> bool {
        let needs_new_log = self.log.is_none() && self.compaction.is_none();
        needs_new_log || (self.log.is_some() && !self.requests.is_empty())
    }

    /// Leaves the changes of an interrupted round to the next one.
    fn pause_round(&mut self) {
        self.needs_round |= self.round.take().is_some();
    }

    /// Looks at what may have changed outside of the store.
    fn tick(&mut self) {
        self.next_tick = clock::monotonic() + ROUND_INTERVAL;
        self.run.remember_peers();

        let now = self.run.clock.now();
        if has_clock_stepped(self.last_tick, now) {
            self.run.step(Protocol::handle_clock_step);
            self.policy.is_log_outdated = true;
            self.compaction = None;
        }
        self.last_tick = now;

        let driver = self.run.driver();
        let saves_records = driver.map_or(self.saves_records, |driver| driver.saves_records());
        if saves_records != self.saves_records {
            self.saves_records = saves_records;
            self.give_up_log();
        }

        self.retry_if_room();
    }

    fn begin_round(&mut self) -> io::Result<()> {
        let summary = self.current_summary()?;
        let has_unsaved = self.run.read_core(|core| core.as_store().has_unsaved());
        let has_changed = has_unsaved == Some(true) || self.summary.as_ref() != Some(&summary);
        if !has_changed && !self.needs_round {
            return self.begin_compaction_if_due();
        }

        let pass = self.run.step(|core, _| core.begin_full_pass());
        let pass = pass.ok_or_else(stopped_error)?;
        self.round = Some(SaveRound { pass, summary });
        Ok(())
    }

    /// Writes the next slice of the round, and ends the round after its last.
    fn continue_round(&mut self) -> io::Result<()> {
        let Some(mut round) = self.round.take() else {
            return Ok(());
        };

        self.needs_round = true; // until this one has ended
        self.append_slice(&mut round.pass)?;
        if !round.pass.is_finished() {
            self.round = Some(round);
            return Ok(());
        }

        if self.saves_records {
            let encoded = self
                .run
                .encode(|core, now| core.date_slice(&mut self.logged, now));
            let (date, stamp) = encoded.ok_or_else(stopped_error)?;
            self.append(LogFrame::slice(date, stamp))?;
        }
        if self.summary.as_ref() != Some(&round.summary) {
            self.append(self.summary_frame(&round.summary)?)?;
            self.summary = Some(round.summary);
        }

        self.flush()?;
        self.needs_round = false;
        self.begin_compaction_if_due()
    }

    /// Saves all changes so far.
    fn run_whole_round(&mut self) -> io::Result<()> {
        self.needs_round = true;
        self.begin_round()?;
        while self.round.is_some() {
            self.continue_round()?;
        }
        Ok(())
    }

    fn append_slice(&mut self, pass: &mut SavePass) -> io::Result<()> {
        let encoded = self
            .run
            .encode(|core, now| core.pass_slice(pass, &mut self.logged, now));
        match encoded.ok_or_else(stopped_error)? {
            (Some(slice), stamp) => self.append(LogFrame::slice(slice, stamp)),
            (None, _) => Ok(()),
        }
    }

    fn serve_requests(&mut self) -> io::Result<()> {
        let is_for_orders = |request: &SaveRequest| request.scope == SaveScope::Orders;
        let has_orders = self.requests.iter().any(is_for_orders);

        let pass = self.run.read_core(|core| {
            core.begin_pass(|state_type| {
                let is_named = |request: &SaveRequest| request.scope.names(state_type);
                self.requests.iter().any(is_named) || (has_orders && core.is_order_type(state_type))
            })
        });
        let mut pass = pass.ok_or_else(stopped_error)?;
        while !pass.is_finished() {
            self.needs_round = true;
            self.append_slice(&mut pass)?;
        }

        for request in self
            .requests
            .extract_if(.., |request| !is_for_orders(request))
        {
            let _ = request.answer.send(Ok(())); // the caller may be gone
        }
        if !has_orders {
            return Ok(());
        }

        // A node does not serve from a file that says that it has only a part of the state.
        let saved_origin = self.summary.as_ref().map(|summary| summary.origin);
        if saved_origin != Some(self.run.state_origin()) {
            self.run_whole_round()?;
        }
        self.flush()?;

        // If the log was lost meanwhile, the requests wait for the new one.
        if self.log.is_some() {
            self.answer_requests(&Ok(()));
        }
        Ok(())
    }

    fn answer_requests(&mut self, result: &Result<(), String>) {
        for request in self.requests.drain(..) {
            let _ = request.answer.send(result.clone()); // the caller may be gone
        }
    }

    fn current_summary(&mut self) -> io::Result<StateSummary> {
        let identity = self.run.driver().and_then(|driver| driver.identity());
        let authorities = self.authorities.of(&identity.ok_or_else(stopped_error)?);
        StateSummary::of(&self.run, authorities).ok_or_else(stopped_error)
    }

    fn summary_frame(&self, summary: &StateSummary) -> io::Result<LogFrame> {
        let ((), stamp) = self.run.encode(|_, _| ()).ok_or_else(stopped_error)?;
        Ok(LogFrame::summary(summary, stamp))
    }

    /// Writes the revocation lists that have arrived. After an error, only a tick tries again.
    fn save_crls(&mut self, is_tick: bool) {
        if self.access.lock.is_none() || (self.has_crl_error && !is_tick) {
            return;
        }

        let path = self.file.crls_path();
        let saving = &self.run.saving;
        let result = saving.unsaved_crls.save(|bytes| {
            saving.disk.track(|| {
                let mut replacement = files::Replacement::new(&path, FILE_MODE)?;
                replacement.write_all(bytes)?;
                files::sync_name(&replacement.publish()?)
            })
        });

        if let Err(error) = &result
            && !self.has_crl_error
        {
            let path = path.display();
            self.report(format!(
                "{path} cannot be written: {error}; it is tried again"
            ));
        }
        self.has_crl_error = result.is_err();
    }

    /// Saves everything for the last time.
    fn close(mut self) {
        self.tick();
        self.policy.allow_retry();
        let result = self.save_all();
        self.save_crls(true);

        let result = result.map_err(|error| error.to_string());
        self.answer_requests(&result);

        // An unreadable file was reported at the start.
        let is_reported = self.access.is_unreadable || self.is_aborted();
        if let Err(reason) = result
            && !is_reported
        {
            tracing::warn!(
                target: "phalanx::driver::lifecycle::stop",
                fault = format!("{} cannot be written: {reason}", self.file.path.display()),
                advice = "check the free space and the permissions of state-dir",
                "stopping without saving the state file"
            );
        }
    }

    fn save_all(&mut self) -> io::Result<()> {
        // The second turn replaces a log that the first has found deleted.
        for _ in 0..2 {
            self.make_writable()?;
            self.run_whole_round()?;

            // A compaction that only makes room is left to the next run.
            while self.compaction.is_some() && (self.log.is_none() || self.policy.is_log_outdated) {
                self.continue_compaction()?;
            }
            if self.log.is_some() {
                return Ok(());
            }
        }

        Err(io::Error::other("it is deleted again and again"))
    }

    fn is_aborted(&self) -> bool {
        self.run.saving.phase() == WriterPhase::Aborted
    }

    /// Fails the requests. A series of failures is reported once.
    fn report_failure(&mut self, error: &io::Error) {
        if self.is_aborted() {
            return;
        }

        let reason = error.to_string();
        let previous = lock(&self.run.saving.last_error).replace(reason.clone());
        self.answer_requests(&Err(reason));

        if previous.is_none() && !self.access.is_unreadable {
            let path = self.file.path.display();
            self.report(format!(
                "{path} cannot be written: {error}; it is tried again"
            ));
        }
    }

    fn report(&self, reason: String) {
        if let Some(driver) = self.run.driver() {
            driver.report_state_file_error(reason);
        }
    }
}

/// Whether the wall clock was set between two readings.
pub(super) fn has_clock_stepped(before: Now, now: Now) -> bool {
    let expected = Duration::from_millis(before.wall_ms) + now.time.since(before.time);
    let actual = Duration::from_millis(now.wall_ms);
    expected.abs_diff(actual) >= CLOCK_STEP_THRESHOLD
}
