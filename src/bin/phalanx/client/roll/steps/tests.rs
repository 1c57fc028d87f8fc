//! Runs the steps against a model of the agent and the backends, and interrupts them after every action.

use std::collections::{BTreeMap, BTreeSet};

use super::*;
use crate::client::protocol::RollTurn;

const NAMES: [&str; 4] = ["web-1", "web-2", "web-3", "web-4"];
const TICK: Duration = Duration::from_millis(500);
const STEADY: Duration = Duration::from_secs(2);
/// The time of a drain, of `--run`, of a backend's start after that, and of its return.
const TAKES: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Interruption {
    Signal,
    LostClaim,
    AgentKilled,
    /// The agent carries out one more request, and dies before it answers.
    AnswerLost,
    ClientKilled,
}

#[derive(Clone, Default)]
struct ModelBackend {
    drained_since: Option<Duration>,
    used_from: Duration,
    /// The time from which it can serve. `Duration::MAX` after a deploy that was cut short.
    works_from: Duration,
    runs: usize,
    was_inherited: bool,
}

#[derive(Default)]
struct Model {
    now: Duration,
    backends: BTreeMap<String, ModelBackend>,
    /// The running commands by turn, each with its end and result.
    commands: BTreeMap<usize, (Duration, Result<(), String>)>,
    interruption: Option<Interruption>,
    never_ready: BTreeSet<&'static str>,
    never_drained: bool,
    failing_run: bool,
    most_out: usize,
    actions: usize,
}

impl Model {
    fn new() -> Self {
        Self { backends: NAMES.map(|name| (name.into(), ModelBackend::default())).into(), ..Self::default() }
    }

    /// Rolls the backends, those with a drain first, with an interruption before the action of that number.
    fn roll(&mut self, names: &[String], at_once: usize, planned: Option<(usize, Interruption)>) -> Roll {
        let mut names = names.to_vec();
        names.sort_by_key(|name| self.backends[name].drained_since.is_none());
        let mut roll = Roll::new(names.into_iter(), Pace { at_once, steady: STEADY, limit: SECOND * 20 });
        self.interruption = None;
        self.actions = 0;
        loop {
            if let Some((_, interruption)) = planned.filter(|(number, _)| *number == self.actions) {
                self.interrupt(&mut roll, interruption);
            }
            self.actions += 1;
            if self.interruption == Some(Interruption::ClientKilled) || !self.act(&mut roll) {
                self.commands.clear();
                return roll;
            }
            self.most_out = self.most_out.max(self.out().len());
        }
    }

    fn interrupt(&mut self, roll: &mut Roll, interruption: Interruption) {
        self.interruption = Some(interruption);
        if interruption != Interruption::Signal {
            return;
        }
        roll.halt(Failure::no("interrupted"), self.now);
        for (at, command) in &mut self.commands {
            *command = (self.now, Err("was interrupted".into()));
            self.backends.get_mut(&roll.turns[*at].backend).unwrap().works_from = Duration::MAX;
        }
    }

    /// Carries out one action. Returns whether the roll goes on.
    fn act(&mut self, roll: &mut Roll) -> bool {
        let now = self.now;
        for (at, (_, result)) in self.commands.iter().filter(|(_, (end, _))| *end <= now) {
            roll.on_exit(*at, result.clone(), now);
        }
        self.commands.retain(|_, (end, _)| *end > now);
        let action = roll.next(now);
        self.commands.retain(|at, _| roll.turns[*at].is_busy);
        match action {
            Action::Ask(at, step) => roll.on_answer(at, self.ask(step, &roll.turns[at].backend), now),
            Action::Renew => roll.on_renewal(self.ask(RollStep::Renew, NAMES[0]), now),
            Action::Run(at, endpoint) => self.run(at, &endpoint.name),
            Action::Check(at, endpoint) => {
                let works = self.backends[&endpoint.name].works_from <= now;
                self.commands.insert(at, (now, if works { Ok(()) } else { Err("failed".into()) }));
            }
            Action::Pause => self.now += TICK,
            Action::End => {
                assert!(self.commands.is_empty(), "a roll waits for its commands");
                return false;
            }
        }
        true
    }

    fn run(&mut self, at: usize, name: &str) {
        assert_ne!(self.interruption, Some(Interruption::Signal), "a command starts after a signal");
        let has_first =
            self.backends.values().any(|backend| backend.runs > 0 && backend.drained_since.is_none());
        assert!(has_first || self.commands.is_empty(), "the first backend goes alone");
        let backend = self.backends.get_mut(name).unwrap();
        assert!(
            backend.drained_since.is_some_and(|since| self.now >= since + TAKES),
            "{name} is not drained"
        );
        backend.runs += 1;
        backend.works_from =
            if self.never_ready.contains(name) { Duration::MAX } else { self.now + TAKES * 2 };
        self.commands
            .insert(at, (self.now + TAKES, if self.failing_run { Err("failed".into()) } else { Ok(()) }));
    }

    fn ask(&mut self, step: RollStep, name: &str) -> Result<RollAnswer, Failure> {
        let needs_claim = !matches!(step, RollStep::Withdraw | RollStep::InUse);
        match self.interruption {
            Some(Interruption::LostClaim) if needs_claim => Ok(RollAnswer::new(RollVerdict::Stopped, "lost")),
            Some(Interruption::AgentKilled) => Err(Failure::unheard("it hung up")),
            Some(Interruption::AnswerLost) => {
                self.answer(step, name);
                self.interruption = Some(Interruption::AgentKilled);
                Err(Failure::unheard("it hung up"))
            }
            _ => Ok(self.answer(step, name)),
        }
    }

    fn answer(&mut self, step: RollStep, name: &str) -> RollAnswer {
        let has_room = self.out().iter().filter(|other| *other != name).count() < NAMES.len() / 2;
        let backend = self.backends.get_mut(name).unwrap();
        let mut answer = RollAnswer::passed();
        let passes = match step {
            RollStep::Room => {
                backend.was_inherited = backend.drained_since.is_some();
                answer.turns.push(RollTurn::default());
                answer.turns[0].endpoints.push(endpoint(name));
                has_room
            }
            RollStep::Drain => {
                backend.drained_since.get_or_insert(self.now);
                true
            }
            RollStep::Drained => !self.never_drained && self.now >= backend.drained_since.unwrap() + TAKES,
            RollStep::Withdraw if backend.was_inherited => return RollAnswer::new(RollVerdict::Skipped, ""),
            RollStep::Withdraw | RollStep::Undrain => {
                let steady = if step == RollStep::Undrain { STEADY } else { Duration::ZERO };
                assert!(backend.works_from.saturating_add(steady) <= self.now, "{name} is not ready");
                backend.drained_since = None;
                backend.used_from = self.now + if step == RollStep::Undrain { TAKES } else { Duration::ZERO };
                true
            }
            RollStep::InUse => self.now >= backend.used_from,
            _ => true,
        };
        if passes { answer } else { RollAnswer::new(RollVerdict::Waiting, "not yet") }
    }

    /// The backends that take no requests.
    fn out(&self) -> Vec<String> {
        let is_out = |backend: &ModelBackend| backend.drained_since.is_some() || self.now < backend.used_from;
        self.backends.iter().filter(|(_, backend)| is_out(backend)).map(|(name, _)| name.clone()).collect()
    }

    fn runs(&self) -> Vec<usize> {
        self.backends.values().map(|backend| backend.runs).collect()
    }
}

fn endpoint(name: &str) -> RollEndpoint {
    let mut endpoint = RollEndpoint::default();
    endpoint.name = name.into();
    endpoint
}

fn all() -> Vec<String> {
    NAMES.map(String::from).into()
}

fn at_stage(roll: &Roll, stages: &[Stage]) -> Vec<String> {
    let turns = roll.turns.iter().filter(|turn| stages.contains(&turn.stage));
    turns.map(|turn| turn.backend.clone()).collect()
}

fn messages(roll: &Roll) -> Vec<&str> {
    roll.failures.iter().map(Failure::message).collect()
}

#[test]
fn each_backend_is_drained_run_ready_and_in_use_in_this_order() {
    let mut model = Model::new();
    let roll = model.roll(&all(), 1, None);
    let steps: Vec<_> = roll.finished.iter().map(|step| (step.turn, step.name)).collect();
    let expected = (0..4).flat_map(|turn| ["drain", "run", "ready", "use"].map(|name| (turn, name)));
    assert_eq!(steps, expected.collect::<Vec<_>>());
    assert_eq!(model.most_out, 1);
    assert_eq!(model.runs(), [1; 4]);
}

#[test]
fn backends_go_at_once_as_far_as_the_floor_has_room() {
    for at_once in [2, 4] {
        let mut model = Model::new();
        let roll = model.roll(&all(), at_once, None);
        assert_eq!(at_stage(&roll, &[Stage::Done]), NAMES);
        assert_eq!(model.most_out, 2);
    }
}

#[test]
fn after_an_interruption_at_any_point_the_named_backends_finish_the_job() {
    use Interruption::{AgentKilled, AnswerLost, ClientKilled, LostClaim, Signal};

    for at_once in [1, 2] {
        let mut whole = Model::new();
        whole.roll(&all(), at_once, None);
        for interruption in [Signal, LostClaim, AgentKilled, AnswerLost, ClientKilled] {
            for number in 0..whole.actions {
                interrupt_and_go_on(at_once, number, interruption);
            }
        }
    }
}

fn interrupt_and_go_on(at_once: usize, number: usize, interruption: Interruption) {
    let case = format!("{interruption:?} at action {number}, {at_once} at once");
    let mut model = Model::new();
    let roll = model.roll(&all(), at_once, Some((number, interruption)));
    let mut rest = all();
    if interruption != Interruption::ClientKilled {
        let named = at_stage(&roll, &[Stage::Out]);
        assert!(model.out().iter().all(|name| named.contains(name)), "{case}: a backend is out in silence");
        for name in at_stage(&roll, &[Stage::Untouched]) {
            assert_eq!(model.backends[&name].runs, 0, "{case}");
        }
        if interruption == Interruption::Signal {
            assert!(
                named.iter().all(|name| model.backends[name].runs == 1),
                "{case}: a drain is not withdrawn"
            );
        }
        rest = at_stage(&roll, &[Stage::Out, Stage::Untouched]);
    }
    let next = model.roll(&rest, at_once, None);
    assert_eq!(messages(&next), [""; 0], "{case}");
    assert_eq!(model.out(), [""; 0], "{case}");
    assert!(model.runs().iter().all(|runs| (1..=2).contains(runs)), "{case}");
    assert!(model.most_out <= 2, "{case}");
}

#[test]
fn a_backend_that_never_becomes_ready_stays_drained_and_stops_the_roll() {
    let mut model = Model { never_ready: ["web-2"].into(), ..Model::new() };
    let roll = model.roll(&all(), 1, None);
    assert_eq!(messages(&roll), ["web-2 is not ready within 20s, and stays drained"]);
    assert_eq!(model.out(), ["web-2"]);
    assert_eq!(model.runs(), [1, 1, 0, 0]);
}

#[test]
fn a_drain_that_an_earlier_roll_has_left_is_never_withdrawn() {
    let mut model = Model { failing_run: true, never_ready: NAMES.into(), ..Model::new() };
    model.roll(&all(), 2, None);
    assert_eq!(model.runs(), [1, 0, 0, 0]);
    for number in 0..8 {
        model.roll(&all(), 1, Some((number, Interruption::Signal)));
        assert_eq!(model.out(), ["web-1"]);
    }
}

#[test]
fn a_drain_that_does_not_end_is_withdrawn() {
    let mut model = Model { never_drained: true, ..Model::new() };
    let roll = model.roll(&all(), 1, None);
    assert_eq!(messages(&roll), ["web-1 is not drained within 20s (not yet)"]);
    assert_eq!(at_stage(&roll, &[Stage::Untouched]), NAMES);
    assert_eq!(model.out(), [""; 0]);
}

#[test]
fn every_address_of_a_turn_must_pass_without_a_failure_for_the_steady_time() {
    let pace = Pace { at_once: 1, steady: STEADY, limit: SECOND * 3 }; // it ends during the steady time
    let mut roll = Roll::new(std::iter::once("host".into()), pace);
    roll.turns[0].endpoints = ["web", "api"].map(endpoint).into();
    roll.turns[0].enter(Stage::Ready, Duration::ZERO);
    let mut now = Duration::ZERO;
    loop {
        match roll.next(now) {
            Action::Check(at, endpoint) => {
                let fails = endpoint.name == "api" && now == SECOND;
                roll.on_exit(at, if fails { Err("failed".into()) } else { Ok(()) }, now);
            }
            Action::Renew => roll.on_renewal(Ok(RollAnswer::passed()), now),
            Action::Pause => now += TICK,
            action => break assert_eq!(action, Action::Ask(0, RollStep::Undrain)),
        }
    }
    assert_eq!(now, SECOND * 2 + STEADY);
}
