//! Runs `--ready` for each backend before a roll, so that the broken ones go first.
//!
//! A balancer without checks counts every backend as working. The result sets only the order,
//! because `--ready` may test for the new version.

use std::{
    collections::{BTreeMap, BTreeSet},
    process::Stdio,
    time::Duration,
};

use super::{Runner, TICK_INTERVAL, commands, steps::RENEWAL_INTERVAL};
use crate::{
    agent::clock,
    client::{
        format::sanitize,
        protocol::{RollTurn, RollVerdict, TurnStanding},
    },
    report::Failure,
};

/// The maximum number of checks that run concurrently.
const CONCURRENT_CHECKS_MAX: usize = 8;
/// A check that takes longer counts as failed.
const CHECK_TIMEOUT: Duration = Duration::from_secs(10);

/// The groups of turns, in the order in which they are rolled.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum TurnRank {
    NotWorking,
    FailsCheck,
    PassesCheck,
}

impl Runner {
    /// Moves the working turns that fail `--ready` in front of the other working ones.
    pub(super) async fn order_by_readiness(
        &mut self,
        turns: &mut [RollTurn],
        ready_command: &str,
    ) -> Result<(), Failure> {
        let working: Vec<_> = turns
            .iter()
            .filter(|turn| turn.standing == TurnStanding::Working)
            .collect();
        if working.len() < 2 {
            return Ok(());
        }

        let failing = self.find_failing(&working, ready_command).await?;
        turns.sort_by_key(|turn| match turn.standing {
            TurnStanding::Working if failing.contains(&turn.backend) => TurnRank::FailsCheck,
            TurnStanding::Working => TurnRank::PassesCheck,
            _ => TurnRank::NotWorking,
        });
        Ok(())
    }

    async fn find_failing(
        &mut self,
        turns: &[&RollTurn],
        ready_command: &str,
    ) -> Result<BTreeSet<String>, Failure> {
        let checks = turns.iter().flat_map(|turn| {
            let endpoints = turn.endpoints.iter();
            endpoints.map(|endpoint| (&turn.backend, endpoint))
        });
        let mut waiting = checks.enumerate().peekable();
        let mut running = BTreeMap::new();
        let mut failing = BTreeSet::new();
        let mut renewed_at = clock::now();

        while waiting.peek().is_some() || !running.is_empty() {
            let free_slots = CONCURRENT_CHECKS_MAX - running.len();
            for (number, (backend, endpoint)) in waiting.by_ref().take(free_slots) {
                let command =
                    commands::start(ready_command, endpoint, Stdio::null(), Stdio::null());
                let command = command.map_err(|error| {
                    Failure::new(format!(
                        "--ready cannot be started ({error}); nothing was changed"
                    ))
                })?;
                self.commands.running.insert(number, command);
                running.insert(number, (backend, clock::now()));
            }

            self.sleep(TICK_INTERVAL).await;
            if self.commands.is_interrupted {
                return Err(Failure::negative("interrupted; nothing was changed"));
            }

            let mut results = Vec::new();
            for (number, result) in self.commands.take_ended() {
                results.push((number, result.is_ok()));
            }
            for (number, (_, started_at)) in &running {
                if started_at.elapsed() >= CHECK_TIMEOUT {
                    let has_passed = false;
                    results.push((*number, has_passed));
                }
            }

            for (number, has_passed) in results {
                // This kills a command that has timed out.
                self.commands.running.remove(&number);

                let check = running.remove(&number);
                if !has_passed && let Some((backend, _)) = check {
                    failing.insert(backend.clone());
                }
            }

            if renewed_at.elapsed() >= RENEWAL_INTERVAL {
                self.renew_claim().await?;
                renewed_at = clock::now();
            }
        }

        Ok(failing)
    }

    async fn renew_claim(&mut self) -> Result<(), Failure> {
        let reason = "--ready is asked about each backend";
        self.console.show_wait(reason, self.started_at.elapsed());

        let answer = self.request_renewal().await?;
        if answer.verdict != RollVerdict::Passed {
            let message = format!("{}; nothing was changed", sanitize(&answer.why));
            return Err(Failure::negative(message));
        }
        Ok(())
    }
}
