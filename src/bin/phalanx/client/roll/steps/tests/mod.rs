//! Runs the steps against a model of the agent and the backends, and interrupts them after every
//! action.

mod model;

use self::model::{
    Interruption, Model, NAMES, OUT_OF_USE_MAX, STEADY_PERIOD, STEP_DURATION, STEP_TIMEOUT,
    TICK_INTERVAL, endpoint,
};
use super::*;
use crate::client::protocol::RollTurn;

const SECOND: Duration = Duration::from_secs(1);
/// The concurrency of a roll that takes its turns in sequence.
const ONE_AT_A_TIME: usize = 1;

fn all_backends() -> Vec<String> {
    NAMES.map(String::from).into()
}

/// Rolls all backends without an interruption.
fn roll_all(model: &mut Model, concurrency: usize) -> Roll {
    let no_interruption = None;
    model.roll(&all_backends(), concurrency, no_interruption)
}

fn backends_in_stages(roll: &Roll, stages: &[Stage]) -> Vec<String> {
    let turns = roll
        .turns
        .iter()
        .filter(|turn| stages.contains(&turn.stage));
    turns.map(|turn| turn.backend.clone()).collect()
}

/// The condition of exit code 0.
fn has_succeeded(roll: &Roll) -> bool {
    roll.turns
        .iter()
        .all(|turn| matches!(turn.stage, Stage::Done | Stage::Skipped))
}

/// Asserts that success means that every rolled backend was last seen ready and in use, unless
/// another order keeps it out.
fn assert_success_is_justified(model: &Model, roll: &Roll, case: &str) {
    if !has_succeeded(roll) {
        return;
    }

    for (name, backend) in &model.backends {
        if backend.runs == 0 || backend.has_foreign_drain {
            continue;
        }

        assert!(backend.passed_at.is_some(), "{case}: {name}");
        assert!(backend.is_seen_in_use, "{case}: {name}");
        assert!(!backend.was_undrained_by_other, "{case}: {name}");
    }
}

/// The times from zero to `last`, in ticks.
fn times_up_to(last: Duration) -> impl Iterator<Item = Duration> {
    (0..)
        .map(|ticks| TICK_INTERVAL * ticks)
        .take_while(move |time| *time <= last)
}

fn messages(roll: &Roll) -> Vec<&str> {
    roll.failures.iter().map(Failure::message).collect()
}

#[test]
fn each_backend_is_drained_run_ready_and_in_use_in_this_order() {
    let mut model = Model::new();
    let roll = roll_all(&mut model, ONE_AT_A_TIME);

    let steps: Vec<_> = roll
        .finished
        .iter()
        .map(|step| (step.turn, step.name))
        .collect();
    let expected =
        (0..4).flat_map(|turn| ["drain", "run", "ready", "use"].map(|name| (turn, name)));
    assert_eq!(steps, expected.collect::<Vec<_>>());
    assert_eq!(model.max_out_of_use, 1);
    assert_eq!(model.runs(), [1; 4]);
}

#[test]
fn backends_are_rolled_concurrently_as_far_as_the_floor_allows() {
    for concurrency in [2, 4] {
        let mut model = Model::new();
        let roll = roll_all(&mut model, concurrency);

        assert_eq!(backends_in_stages(&roll, &[Stage::Done]), NAMES);
        assert_eq!(model.max_out_of_use, OUT_OF_USE_MAX);
    }
}

fn interrupt_and_resume(concurrency: usize, action_number: usize, interruption: Interruption) {
    let case = format!("{interruption:?} at action {action_number}, {concurrency} at once");
    let mut model = Model::new();
    let roll = model.roll(
        &all_backends(),
        concurrency,
        Some((action_number, interruption)),
    );
    assert_success_is_justified(&model, &roll, &case);

    let mut remaining = all_backends();
    if interruption != Interruption::ClientKilled {
        let reported_out = backends_in_stages(&roll, &[Stage::OutOfUse]);
        let out_of_use = model.out_of_use();
        let all_are_reported = out_of_use.iter().all(|name| reported_out.contains(name));
        assert!(
            all_are_reported,
            "{case}: a backend is out of use, but not reported"
        );

        for name in backends_in_stages(&roll, &[Stage::Untouched]) {
            assert_eq!(model.backends[&name].runs, 0, "{case}");
        }

        if interruption == Interruption::Signal {
            let all_have_run = reported_out
                .iter()
                .all(|name| model.backends[name].runs == 1);
            assert!(all_have_run, "{case}: a drain is not withdrawn");
        }

        remaining = backends_in_stages(&roll, &[Stage::OutOfUse, Stage::Untouched]);
    }

    let second_roll = model.roll(&remaining, concurrency, None);
    assert_eq!(messages(&second_roll), [""; 0], "{case}");
    assert_eq!(model.out_of_use(), [""; 0], "{case}");
    assert!(
        model.runs().iter().all(|runs| (1..=2).contains(runs)),
        "{case}"
    );
    assert!(model.max_out_of_use <= OUT_OF_USE_MAX, "{case}");
}

#[test]
fn a_backend_that_never_becomes_ready_stays_drained_and_stops_the_roll() {
    let mut model = Model::new();
    model.never_ready = ["web-2"].into();
    let roll = roll_all(&mut model, ONE_AT_A_TIME);

    assert_eq!(
        messages(&roll),
        ["web-2 is not ready within 20s, and stays drained"]
    );
    assert_eq!(model.out_of_use(), ["web-2"]);
    assert_eq!(model.runs(), [1, 1, 0, 0]);
}

#[test]
fn a_drain_that_an_earlier_roll_has_left_is_never_withdrawn() {
    let mut model = Model::new();
    model.failing_run = true;
    model.never_ready = NAMES.into();
    let concurrency = 2;
    roll_all(&mut model, concurrency);
    assert_eq!(model.runs(), [1, 0, 0, 0]);

    for action_number in 0..8 {
        model.roll(
            &all_backends(),
            ONE_AT_A_TIME,
            Some((action_number, Interruption::Signal)),
        );
        assert_eq!(model.out_of_use(), ["web-1"]);
    }
}

#[test]
fn a_drain_that_does_not_end_is_withdrawn() {
    let mut model = Model::new();
    model.never_drained = true;
    let roll = roll_all(&mut model, ONE_AT_A_TIME);

    assert_eq!(
        messages(&roll),
        ["web-1 is not drained within 20s (not yet)"]
    );
    assert_eq!(backends_in_stages(&roll, &[Stage::Untouched]), NAMES);
    assert_eq!(model.out_of_use(), [""; 0]);
}

#[test]
fn every_address_of_a_turn_must_pass_without_a_failure_for_the_steady_time() {
    // The timeout would expire during the steady period.
    let settings = RollSettings {
        concurrency: 1,
        steady_period: STEADY_PERIOD,
        step_timeout: SECOND * 3,
    };
    let mut roll = Roll::new(std::iter::once("host".into()), settings);
    roll.turns[0].endpoints = ["web", "api"].map(|name| endpoint(name, "")).into();
    roll.turns[0].enter(Stage::Ready, Duration::ZERO);

    let mut now = Duration::ZERO;
    loop {
        match roll.next(now) {
            Action::Check(index, endpoint) => {
                let fails = endpoint.name == "api" && now == SECOND;
                let result = if fails { Err("failed".into()) } else { Ok(()) };
                roll.on_exit(index, result, now);
            }
            Action::Request(index, RollStep::Addresses) => {
                let mut turn = RollTurn::default();
                turn.endpoints = roll.turns[index].endpoints.clone();
                let mut answer = RollAnswer::passed();
                answer.turns.push(turn);
                roll.on_addresses(index, answer, now);
            }
            Action::Renew => roll.on_renewal(Ok(RollAnswer::passed()), now),
            Action::Wait => now += TICK_INTERVAL,
            action => {
                assert_eq!(action, Action::Request(0, RollStep::Undrain));
                break;
            }
        }
    }

    // The failure in the round at one second restarts the steady period with the next round.
    let steady_since = SECOND * 2;
    assert_eq!(now, steady_since + STEADY_PERIOD);
}

#[test]
fn a_release_that_dies_within_the_steady_time_takes_out_only_the_first_backend() {
    for (concurrency, has_checks) in [(1, false), (1, true), (4, false), (4, true)] {
        for lifetime in times_up_to(STEADY_PERIOD + STEP_DURATION) {
            let case = format!("after {lifetime:?}, {concurrency} at once, checks: {has_checks}");
            let mut model = Model::new();
            model.lifetime = Some(lifetime);
            model.has_checks = has_checks;
            let roll = roll_all(&mut model, concurrency);

            assert_eq!(model.runs(), [1, 0, 0, 0], "{case}");
            assert!(model.backends["web-1"].drained_since.is_some(), "{case}");

            let failures = messages(&roll);
            assert!(
                failures[0].starts_with("the release seems bad: web-1 failed"),
                "{case}: {failures:?}"
            );
            assert_eq!(failures[1..], ["web-1 is drained again"], "{case}");
        }
    }
}

#[test]
fn a_release_that_dies_later_stops_the_roll_within_a_turn_and_is_never_a_success() {
    let mut baseline = Model::new();
    roll_all(&mut baseline, ONE_AT_A_TIME);
    let turn_count = u32::try_from(NAMES.len()).unwrap();
    let turn_duration = baseline.now / turn_count;

    for (concurrency, has_checks) in [(1, false), (1, true), (2, false), (2, true)] {
        for lifetime in times_up_to(baseline.now) {
            let case = format!("after {lifetime:?}, {concurrency} at once, checks: {has_checks}");
            let mut model = Model::new();
            model.lifetime = Some(lifetime);
            model.has_checks = has_checks;
            let roll = roll_all(&mut model, concurrency);

            assert_success_is_justified(&model, &roll, &case);
            let first_death = model.backends["web-1"].dies_at.unwrap();
            assert_eq!(has_succeeded(&roll), first_death > model.now, "{case}");
            assert!(
                model.now <= first_death + turn_duration,
                "{case}: it ends at {:?}",
                model.now
            );
        }
    }
}

#[test]
fn a_backend_is_checked_at_the_address_that_it_has_after_its_deploy() {
    // The model asserts at each return that the new address has passed for the steady time.
    for moves_after in times_up_to(STEP_TIMEOUT / 2) {
        let mut model = Model::new();
        model.moves_after = Some(moves_after);
        let roll = roll_all(&mut model, ONE_AT_A_TIME);

        assert_eq!(messages(&roll), [""; 0], "{moves_after:?}");
        assert_success_is_justified(&model, &roll, &format!("{moves_after:?}"));
    }
}

#[test]
fn an_undrain_at_any_point_fails_the_roll_but_a_maintenance_drain_does_not() {
    for concurrency in [1, 2] {
        let mut baseline = Model::new();
        roll_all(&mut baseline, concurrency);

        for action_number in 0..baseline.action_count {
            let case = format!("at action {action_number}, {concurrency} at once");
            let mut model = Model::new();
            let undrain = Some((action_number, Interruption::Undrain));
            let roll = model.roll(&all_backends(), concurrency, undrain);

            let was_undrained = model
                .backends
                .values()
                .any(|backend| backend.was_undrained_by_other);
            assert_eq!(has_succeeded(&roll), !was_undrained, "{case}");

            let mut model = Model::new();
            model.has_checks = true;
            let maintenance = Some((action_number, Interruption::Maintenance));
            let roll = model.roll(&all_backends(), concurrency, maintenance);

            assert_eq!(messages(&roll), [""; 0], "{case}");
            assert_success_is_justified(&model, &roll, &case);
        }
    }
}

#[test]
fn a_signal_during_a_deploy_warns_of_its_remote_command() {
    let mut baseline = Model::new();
    roll_all(&mut baseline, ONE_AT_A_TIME);

    for action_number in 0..baseline.action_count {
        let mut model = Model::new();
        let roll = model.roll(
            &all_backends(),
            ONE_AT_A_TIME,
            Some((action_number, Interruption::Signal)),
        );

        let failures = messages(&roll);
        let mentions = |words| failures.iter().any(|message| message.contains(words));
        assert_eq!(
            mentions("may still be running"),
            mentions("--run was interrupted"),
            "{failures:?}"
        );
        assert!(!mentions("the release seems bad"), "{failures:?}");
    }
}

mod slow {
    use super::*;

    #[test]
    fn after_an_interruption_at_any_point_a_roll_of_the_reported_backends_completes_the_deploy() {
        use Interruption::{AgentKilled, AnswerLost, ClientKilled, LostClaim, Signal};

        for concurrency in [1, 2] {
            let mut baseline = Model::new();
            roll_all(&mut baseline, concurrency);

            for interruption in [Signal, LostClaim, AgentKilled, AnswerLost, ClientKilled] {
                for action_number in 0..baseline.action_count {
                    interrupt_and_resume(concurrency, action_number, interruption);
                }
            }
        }
    }
}
