//! A model of the agent and the backends, which runs the steps of a roll and checks each action.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use crate::{
    client::{
        protocol::{RollAnswer, RollEndpoint, RollStep, RollTurn, RollVerdict},
        roll::steps::{Action, Roll, RollSettings},
    },
    report::Failure,
};

pub(super) const NAMES: [&str; 4] = ["web-1", "web-2", "web-3", "web-4"];
pub(super) const TICK_INTERVAL: Duration = Duration::from_millis(250);
pub(super) const STEADY_PERIOD: Duration = Duration::from_secs(2);
pub(super) const STEP_TIMEOUT: Duration = Duration::from_secs(20);
/// The time of a drain, of `--run`, of a backend's start after that, and of its return to the last
/// balancer.
pub(super) const STEP_DURATION: Duration = Duration::from_secs(1);
/// The number of backends that the floor allows to be out of use.
pub(super) const OUT_OF_USE_MAX: usize = NAMES.len() / 2;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Interruption {
    Signal,
    LostClaim,
    AgentKilled,
    /// The agent carries out one more request, and dies before it answers.
    AnswerLost,
    ClientKilled,
    /// Somebody ends the drains of the roll.
    Undrain,
    /// Somebody drains web-2, and stops it once the roll has returned it.
    Maintenance,
}

#[derive(Clone, Default)]
#[expect(
    clippy::struct_excessive_bools,
    reason = "facts that vary independently"
)]
pub(super) struct ModelBackend {
    pub(super) drained_since: Option<Duration>,
    used_from: Duration,
    /// The time from which the backend can serve. `Duration::MAX` after an interrupted deploy.
    works_from: Duration,
    pub(super) dies_at: Option<Duration>,
    /// The time at which the backend moves to its other address.
    pub(super) moves_at: Option<Duration>,
    pub(super) runs: usize,
    was_inherited: bool,
    /// The roll has seen the backend in use since its deploy, and has not learned of a failure.
    is_returned: bool,
    pub(super) has_foreign_drain: bool,
    pub(super) was_undrained_by_other: bool,
    /// The time of the last `--ready`, if that passed.
    pub(super) passed_at: Option<Duration>,
    /// The agent's last answer was that every balancer uses the backend.
    pub(super) is_seen_in_use: bool,
}

impl ModelBackend {
    fn address(&self, now: Duration) -> &'static str {
        if self.moves_at.is_some_and(|time| time <= now) {
            "new"
        } else {
            "old"
        }
    }

    fn is_out_of_use(&self, now: Duration) -> bool {
        self.drained_since.is_some() || now < self.used_from
    }

    fn is_dead(&self, now: Duration) -> bool {
        self.dies_at.is_some_and(|time| time <= now)
    }
}

#[derive(Default)]
pub(super) struct Model {
    pub(super) now: Duration,
    pub(super) backends: BTreeMap<String, ModelBackend>,
    /// The running commands by turn, each with its end and result.
    commands: BTreeMap<usize, (Duration, Result<(), String>)>,
    interruption: Option<Interruption>,
    pub(super) never_ready: BTreeSet<&'static str>,
    pub(super) never_drained: bool,
    pub(super) failing_run: bool,
    /// The time from the new release's first request to its death.
    pub(super) lifetime: Option<Duration>,
    /// The time from the start of a backend's `--run` until it gets another address.
    pub(super) moves_after: Option<Duration>,
    /// The balancers notice a dead backend.
    pub(super) has_checks: bool,
    pub(super) max_out_of_use: usize,
    pub(super) action_count: usize,
}

impl Model {
    pub(super) fn new() -> Self {
        let backends = NAMES.map(|name| (name.into(), ModelBackend::default()));
        Self {
            backends: backends.into(),
            ..Self::default()
        }
    }

    /// Rolls the backends, those with a drain first, with an interruption before the action of that
    /// number.
    pub(super) fn roll(
        &mut self,
        names: &[String],
        concurrency: usize,
        planned_interruption: Option<(usize, Interruption)>,
    ) -> Roll {
        let mut names = names.to_vec();
        names.sort_by_key(|name| self.backends[name].drained_since.is_none());
        let settings = RollSettings {
            concurrency,
            steady_period: STEADY_PERIOD,
            step_timeout: STEP_TIMEOUT,
        };
        let mut roll = Roll::new(names.into_iter(), settings);

        self.interruption = None;
        self.action_count = 0;
        for backend in self.backends.values_mut() {
            backend.is_returned = false;
        }

        loop {
            if let Some((number, interruption)) = planned_interruption
                && number == self.action_count
            {
                self.interrupt(&mut roll, interruption);
            }
            self.action_count += 1;

            let is_killed = self.interruption == Some(Interruption::ClientKilled);
            if is_killed {
                break;
            }

            let continues = self.perform_action(&mut roll);
            if !continues {
                break;
            }
            self.max_out_of_use = self.max_out_of_use.max(self.out_of_use().len());
        }

        self.commands.clear();
        roll
    }

    /// The backends that the roll keeps from taking requests.
    pub(super) fn out_of_use(&self) -> Vec<String> {
        self.backends
            .iter()
            .filter(|(_, backend)| backend.is_out_of_use(self.now))
            .map(|(name, _)| name.clone())
            .collect()
    }

    pub(super) fn runs(&self) -> Vec<usize> {
        self.backends.values().map(|backend| backend.runs).collect()
    }

    fn interrupt(&mut self, roll: &mut Roll, interruption: Interruption) {
        self.interruption = Some(interruption);
        match interruption {
            Interruption::Signal => {
                roll.interrupt();
                for (index, command) in &mut self.commands {
                    let (ends_at, _) = *command;
                    if ends_at > self.now {
                        let backend = self.backends.get_mut(&roll.turns[*index].backend).unwrap();
                        backend.works_from = Duration::MAX;
                    }
                    *command = (self.now, Err("was interrupted".into()));
                }
            }
            Interruption::Undrain => {
                for backend in self.backends.values_mut() {
                    let ended_drain = backend.drained_since.take();
                    backend.was_undrained_by_other = ended_drain.is_some();
                }
            }
            Interruption::Maintenance => {
                self.backends.get_mut("web-2").unwrap().has_foreign_drain = true;
            }
            _ => {}
        }
    }

    /// Carries out one action. Returns whether the roll continues.
    fn perform_action(&mut self, roll: &mut Roll) -> bool {
        let now = self.now;
        for (index, (ends_at, result)) in &self.commands {
            if *ends_at <= now {
                roll.on_exit(*index, result.clone(), now);
            }
        }
        self.commands.retain(|_, (ends_at, _)| *ends_at > now);

        let action = roll.next(now);
        self.commands
            .retain(|index, _| roll.turns[*index].has_running_command);

        match action {
            Action::Request(index, step) => {
                let answer = self.request(step, &roll.turns[index].backend);
                roll.on_answer(index, step, answer, now);
            }
            Action::Renew => {
                let answer = self.request(RollStep::Renew, NAMES[0]);
                roll.on_renewal(answer, now);
            }
            Action::Run(index, endpoint) => self.run(index, &endpoint.name),
            Action::Check(index, endpoint) => self.check(index, &endpoint),
            Action::Wait => self.now += TICK_INTERVAL,
            Action::End => {
                assert!(self.commands.is_empty(), "a roll waits for its commands");
                return false;
            }
        }
        true
    }

    fn run(&mut self, index: usize, name: &str) {
        assert_ne!(
            self.interruption,
            Some(Interruption::Signal),
            "a command starts after a signal"
        );

        let has_returned_backend = self
            .backends
            .values()
            .any(|backend| backend.runs > 0 && backend.drained_since.is_none());
        assert!(
            has_returned_backend || self.commands.is_empty(),
            "the first backend must be deployed alone"
        );

        let backend = self.backends.get_mut(name).unwrap();
        let is_drained = backend
            .drained_since
            .is_some_and(|since| self.now >= since + STEP_DURATION);
        assert!(
            is_drained || backend.was_undrained_by_other,
            "{name} is not drained"
        );

        backend.runs += 1;
        backend.works_from = if self.never_ready.contains(name) {
            Duration::MAX
        } else {
            let run_ends_at = self.now + STEP_DURATION;
            run_ends_at + STEP_DURATION // the backend's start
        };
        backend.moves_at = self.moves_after.map(|delay| self.now + delay);
        backend.passed_at = None;
        backend.is_seen_in_use = false;

        let result = if self.failing_run {
            Err("failed".into())
        } else {
            Ok(())
        };
        let ends_at = self.now + STEP_DURATION;
        self.commands.insert(index, (ends_at, result));
    }

    fn check(&mut self, index: usize, endpoint: &RollEndpoint) {
        let now = self.now;
        let backend = self.backends.get_mut(&endpoint.name).unwrap();
        let is_running = backend.works_from <= now && !backend.is_dead(now);
        let works = is_running && endpoint.address == backend.address(now);
        backend.passed_at = works.then_some(now);

        let result = if works { Ok(()) } else { Err("failed".into()) };
        self.commands.insert(index, (now, result));
    }

    fn request(&mut self, step: RollStep, name: &str) -> Result<RollAnswer, Failure> {
        let needs_claim = !matches!(
            step,
            RollStep::Withdraw | RollStep::InUse | RollStep::Review
        );
        match self.interruption {
            Some(Interruption::LostClaim) if needs_claim => {
                Ok(RollAnswer::new(RollVerdict::Stopped, "lost"))
            }
            Some(Interruption::AgentKilled) => Err(Failure::no_agent("it hung up")),
            Some(Interruption::AnswerLost) => {
                self.answer(step, name);
                self.interruption = Some(Interruption::AgentKilled);
                Err(Failure::no_agent("it hung up"))
            }
            _ => Ok(self.answer(step, name)),
        }
    }

    fn answer(&mut self, step: RollStep, name: &str) -> RollAnswer {
        if let Some(answer) = self.stop_answer(step, name) {
            return answer;
        }

        let now = self.now;
        let out_of_use = self.out_of_use();
        let others_out_of_use = out_of_use.iter().filter(|other| *other != name).count();
        let has_capacity = others_out_of_use < OUT_OF_USE_MAX;

        let mut answer = RollAnswer::passed();
        answer.turns = match step {
            RollStep::Room | RollStep::Addresses => self.turns(|other, _| other == name),
            RollStep::Review => self.turns(|other, backend| {
                other != name && backend.is_returned && !backend.has_foreign_drain
            }),
            _ => Vec::new(),
        };

        let backend = self.backends.get_mut(name).unwrap();
        let passes = match step {
            RollStep::Room | RollStep::InUse | RollStep::Review if backend.has_foreign_drain => {
                backend.dies_at = Some(now);
                backend.is_returned = false;
                answer.verdict = RollVerdict::Skipped;
                return answer;
            }
            RollStep::Room => {
                backend.was_inherited = backend.drained_since.is_some();
                has_capacity
            }
            RollStep::Drain => {
                backend.drained_since.get_or_insert(now);
                backend.is_returned = false;
                true
            }
            RollStep::Drained => {
                !self.never_drained && now >= backend.drained_since.unwrap() + STEP_DURATION
            }
            RollStep::Withdraw if backend.was_inherited => {
                return RollAnswer::new(RollVerdict::Skipped, "");
            }
            RollStep::Withdraw => {
                assert!(backend.works_from <= now, "{name} is not ready");
                backend.drained_since = None;
                true
            }
            RollStep::Undrain => {
                // A move after the last check is one that the roll cannot know of.
                let moved_at = backend.moves_at.filter(|&moves_at| {
                    backend
                        .passed_at
                        .is_some_and(|passed_at| moves_at <= passed_at)
                });
                let since = backend.works_from.max(moved_at.unwrap_or_default());
                assert!(
                    since.saturating_add(STEADY_PERIOD) <= now,
                    "{name} is not ready at its address"
                );

                backend.drained_since = None;
                backend.used_from = now + STEP_DURATION;
                // The first balancer sends requests immediately.
                backend.dies_at = self.lifetime.map(|lifetime| now + lifetime);
                true
            }
            RollStep::InUse | RollStep::Review => {
                let is_known_dead = self.has_checks && backend.is_dead(now);
                backend.is_seen_in_use = now >= backend.used_from && !is_known_dead;
                if backend.is_seen_in_use {
                    backend.is_returned = true;
                }
                backend.is_seen_in_use
            }
            _ => true,
        };

        if passes {
            answer
        } else {
            RollAnswer::new(RollVerdict::Waiting, "not yet")
        }
    }

    /// The answer by which the agent stops a roll whose drain has ended, or whose earlier backends
    /// are down.
    fn stop_answer(&mut self, step: RollStep, name: &str) -> Option<RollAnswer> {
        let now = self.now;
        let mut answer = RollAnswer::new(RollVerdict::Stopped, "stopped");

        let detects_undrain = matches!(
            step,
            RollStep::Drained | RollStep::Addresses | RollStep::Undrain
        );
        if detects_undrain {
            answer.is_undrained = self.backends[name].was_undrained_by_other;
            return answer.is_undrained.then_some(answer);
        }

        if !self.has_checks || !matches!(step, RollStep::Room | RollStep::Review) {
            return None;
        }

        answer.turns = self.turns(|_, backend| {
            backend.is_returned && backend.is_dead(now) && !backend.has_foreign_drain
        });
        for turn in &answer.turns {
            let backend = self.backends.get_mut(&turn.backend).unwrap();
            backend.is_returned = false;
            backend.is_seen_in_use = false;
        }

        (!answer.turns.is_empty()).then_some(answer)
    }

    fn turns(&self, is_selected: impl Fn(&str, &ModelBackend) -> bool) -> Vec<RollTurn> {
        let mut turns = Vec::new();
        for (name, backend) in &self.backends {
            if !is_selected(name, backend) {
                continue;
            }

            let mut turn = RollTurn::default();
            turn.backend.clone_from(name);
            let address = backend.address(self.now);
            turn.endpoints.push(endpoint(name, address));
            turns.push(turn);
        }
        turns
    }
}

pub(super) fn endpoint(name: &str, address: &str) -> RollEndpoint {
    let mut endpoint = RollEndpoint::default();
    endpoint.name = name.into();
    endpoint.address = address.into();
    endpoint
}
