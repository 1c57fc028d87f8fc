//! One backend's turn in a roll: its stage, and its rounds of `--ready`.

use std::{collections::VecDeque, time::Duration};

use crate::client::protocol::{RollEndpoint, RollStep};

/// The interval between the beginnings of two rounds of `--ready`.
const ROUND_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Stage {
    /// The roll has not changed the backend.
    Untouched,
    Requesting(RollStep),
    Run,
    Ready,
    /// The backend is in use, and must keep passing `--ready`.
    Steady,
    /// The backend has proved steady, and `--ready` runs for the backends of earlier turns.
    Recheck,
    /// The backend has failed after its return, and is to be drained again.
    Redrain,
    Done,
    Skipped,
    /// The roll has left the backend out of use, or may have.
    OutOfUse,
}

impl Stage {
    /// Whether the backend is undrained, and has not proved steady yet. The roll calls this being
    /// on trial.
    pub(super) const fn is_on_trial(self) -> bool {
        matches!(
            self,
            Self::Requesting(RollStep::InUse | RollStep::Review) | Self::Steady
        )
    }
}

/// The next action of a turn.
pub(super) enum TurnAction {
    Request(RollStep),
    Run(RollEndpoint),
    Check(RollEndpoint),
    /// A round of `--ready` is due, for which the addresses are needed.
    BeginRound,
}

pub(super) struct Turn {
    pub(super) backend: String,
    pub(super) stage: Stage,
    /// The beginning of the stage.
    pub(super) stage_started_at: Duration,
    /// The last reason for which the stage has not passed.
    pub(super) blocker: String,
    /// Whether a command of the turn is running. If this turns false before the command ends, the
    /// caller must kill the command.
    pub(super) has_running_command: bool,
    pub(super) endpoints: Vec<RollEndpoint>,
    /// The time since which the current addresses have passed `--ready` in this stage.
    pub(super) steady_since: Option<Duration>,
    /// The time of the undrain.
    pub(super) returned_at: Duration,
    pub(super) next_request_at: Duration,
    next_round_at: Duration,
    round_started_at: Duration,
    /// The remaining checks of this round, each with the index of the turn that owns the
    /// address.
    checks: VecDeque<(usize, RollEndpoint)>,
}

impl Turn {
    pub(super) const fn new(backend: String) -> Self {
        Self {
            backend,
            stage: Stage::Untouched,
            stage_started_at: Duration::ZERO,
            blocker: String::new(),
            has_running_command: false,
            endpoints: Vec::new(),
            steady_since: None,
            returned_at: Duration::ZERO,
            next_request_at: Duration::ZERO,
            next_round_at: Duration::ZERO,
            round_started_at: Duration::ZERO,
            checks: VecDeque::new(),
        }
    }

    pub(super) const fn is_active(&self) -> bool {
        !matches!(
            self.stage,
            Stage::Untouched | Stage::Done | Stage::Skipped | Stage::OutOfUse
        )
    }

    pub(super) const fn time_in_step(&self, now: Duration) -> Duration {
        now.saturating_sub(self.stage_started_at)
    }

    pub(super) fn enter(&mut self, stage: Stage, now: Duration) {
        self.stage = stage;
        self.stage_started_at = now;
        self.next_request_at = now;
        // A stage that sends requests gives them one interval before the first round.
        self.next_round_at = if matches!(stage, Stage::Requesting(_)) {
            now + ROUND_INTERVAL
        } else {
            now
        };

        self.blocker.clear();
        self.has_running_command = false;
        self.steady_since = (stage == Stage::Steady).then_some(now);
        self.checks.clear();
    }

    /// The next action with its time; `None` while a command runs, or if the turn is not active.
    pub(super) fn next_action(&self) -> Option<(Duration, TurnAction)> {
        if self.has_running_command {
            return None;
        }
        if let Some((_, endpoint)) = self.checks.front() {
            return Some((self.round_started_at, TurnAction::Check(endpoint.clone())));
        }

        let round = (self.next_round_at, TurnAction::BeginRound);
        let is_round_due_first = self.next_round_at < self.next_request_at;
        match self.stage {
            Stage::Ready | Stage::Steady => Some(round),
            // Checks begin while the requests are still pending: the first balancer sends traffic
            // long before the last one may answer.
            stage if stage.is_on_trial() && is_round_due_first => Some(round),
            Stage::Requesting(step) => Some((self.next_request_at, TurnAction::Request(step))),
            Stage::Redrain => Some((self.next_request_at, TurnAction::Request(RollStep::Drain))),
            Stage::Run => {
                let endpoint = self.endpoints.first().cloned().unwrap_or_default();
                Some((self.stage_started_at, TurnAction::Run(endpoint)))
            }
            _ => None,
        }
    }

    /// Begins a round over these addresses, each with the index of its turn. A round may be empty.
    pub(super) fn begin_round(&mut self, checks: VecDeque<(usize, RollEndpoint)>, now: Duration) {
        self.checks = checks;
        self.round_started_at = now;
        self.next_round_at = now + ROUND_INTERVAL;
    }

    /// Handles a check that has passed. If that ends the round, returns the time at which the round
    /// began.
    pub(super) fn on_check_passed(&mut self) -> Option<Duration> {
        self.checks.pop_front();
        self.checks.is_empty().then_some(self.round_started_at)
    }

    /// Handles a check that has failed, which ends the round. Returns the index of the turn that
    /// owns the address.
    pub(super) fn on_check_failed(&mut self) -> Option<usize> {
        let mut abandoned = std::mem::take(&mut self.checks);
        let (owner, _) = abandoned.pop_front()?;
        Some(owner)
    }
}
