//! `phalanx roll`: drains each backend, runs a command on it, and puts it back once it is ready.
//!
//! `precheck` orders the turns. `steps` decides on each action, and this file carries it out with
//! the agent and the `commands`. `console` shows the steps, and `outcome` reports the result.

mod commands;
mod console;
mod muted_terminal;
mod outcome;
mod precheck;
mod steps;
mod turn;

use std::{collections::BTreeMap, io, path::PathBuf, time::Duration};

use phalanx::lb::MinReady;
use tokio::time::{Instant, sleep};

use self::{
    commands::Commands,
    console::Console,
    steps::{Action, Roll, RollSettings},
    turn::Stage,
};
use crate::{
    agent::clock,
    client::{
        connection::Agent,
        format::{format_duration, sanitize},
        options::{DEFAULT_WAIT_TIMEOUT, PoolFloor, RollOptions},
        orders,
        protocol::{Request, RollAnswer, RollEndpoint, RollStep, RollTerms, RollVerdict},
    },
    report::{Failure, Report},
    shell::{self, ShellCommand},
};

const DEFAULT_STEADY_PERIOD: Duration = Duration::from_secs(10);
/// The interval at which commands are polled.
const TICK_INTERVAL: Duration = Duration::from_millis(25);
/// The wait before the first request is repeated.
const BEGIN_RETRY_DELAY: Duration = Duration::from_millis(100);
/// The longest wait before the first turn. The claim of a roll whose agent is lost has expired by
/// then.
const BEGIN_TIMEOUT: Duration = Duration::from_secs(45);
const NO_TERMINAL_WARNING: &str =
    "a roll's commands have no terminal, so they cannot ask for a password or confirm a host key";

pub(super) async fn roll(
    options: &RollOptions,
    socket: Option<PathBuf>,
    json: bool,
) -> Result<Report, Failure> {
    let request = request(options)?;
    for (option, command_line) in [("--run", &options.run), ("--ready", &options.ready)] {
        if let Err(error) = shell::check(command_line).await {
            let message = format!("{option}: {error}; nothing was changed");
            return Err(Failure::usage(message));
        }
    }

    let mut global_options = Vec::new();
    if let Some(socket) = &socket {
        global_options.extend(["--socket".into(), socket.display().to_string()]);
    }
    if json {
        global_options.push("--json".into());
    }

    let agent = Agent::connect(socket).await?;
    let commands = Commands::new()
        .await
        .map_err(|error| Failure::new(format!("{error}; raise this user's limits")))?;
    let mut runner = Runner {
        agent,
        connection_failure: None,
        commands,
        console: Console::open(json),
        started_at: clock::now(),
    };

    let mut plan = runner.begin(&request).await?;
    if options.dry_run {
        return Ok(outcome::plan(&plan, options));
    }

    for warning in &plan.warnings {
        runner.console.warn(warning);
    }

    runner
        .order_by_readiness(&mut plan.turns, &options.ready)
        .await?;

    let default_timeout = DEFAULT_WAIT_TIMEOUT + options.then_close.unwrap_or_default();
    let settings = RollSettings {
        concurrency: options.at_once.map_or(1, usize::from),
        steady_period: options.steady.unwrap_or(DEFAULT_STEADY_PERIOD),
        step_timeout: options.wait.unwrap_or(default_timeout),
    };
    let mut roll = Roll::new(plan.turns.into_iter().map(|turn| turn.backend), settings);

    runner.drive(&mut roll, options).await;

    outcome::final_report(&roll, options, &global_options)
}

/// The first request of a roll.
pub(super) fn request(options: &RollOptions) -> Result<Request, Failure> {
    let mut floors = BTreeMap::<Option<String>, MinReady>::new();
    for PoolFloor { pool, floor } in &options.min_ready {
        let previous = floors.insert(pool.clone(), *floor);
        if previous.is_some() {
            return Err(Failure::usage(
                "--min-ready is given twice for the same pools; give it once, and once for each POOL=COUNT",
            ));
        }
    }

    let mut params = RollTerms::default();
    params.pool.clone_from(&options.pool);
    params.backends.clone_from(&options.backends);
    params.zone.clone_from(&options.zone);
    // A floor without a pool applies to all pools.
    params.min_ready = floors.remove(&None);
    params.min_ready_in = floors
        .into_iter()
        .filter_map(|(pool, floor)| pool.map(|pool| (pool, floor)))
        .collect();
    params.strict = options.strict;
    params.skip_lost = options.skip_lost;
    params.then_close = options
        .then_close
        .map(|time| u64::try_from(time.as_millis()).unwrap_or(u64::MAX));
    params.why = options.why.clone().unwrap_or_default();
    params.who = orders::author();

    Ok(if options.dry_run {
        Request::PlanRoll(params)
    } else {
        Request::ClaimRoll(params)
    })
}

struct Runner {
    agent: Agent,
    /// The failure of the connection. The claim has ended with it, so another connection would be
    /// of no use.
    connection_failure: Option<Failure>,
    commands: Commands,
    console: Console,
    started_at: Instant,
}

impl Runner {
    /// Repeats the first request until the agent accepts it.
    async fn begin(&mut self, request: &Request) -> Result<RollAnswer, Failure> {
        loop {
            let answer = self.request(request).await?;
            if self.commands.is_interrupted {
                return Err(Failure::negative("interrupted; nothing was changed"));
            }

            let reason = sanitize(&answer.why);
            match answer.verdict {
                RollVerdict::Passed => return Ok(answer),
                RollVerdict::Waiting if self.started_at.elapsed() < BEGIN_TIMEOUT => {
                    self.console.show_wait(&reason, self.started_at.elapsed());
                    self.sleep(BEGIN_RETRY_DELAY).await;
                }
                RollVerdict::Waiting => {
                    let timeout = format_duration(BEGIN_TIMEOUT);
                    return Err(Failure::negative(format!(
                        "the roll cannot begin within {timeout}: {reason}; nothing was changed"
                    )));
                }
                _ => return Err(Failure::negative(reason)),
            }
        }
    }

    async fn drive(&mut self, roll: &mut Roll, options: &RollOptions) {
        loop {
            let now = self.started_at.elapsed();
            if self.commands.is_interrupted {
                roll.interrupt();
            }

            for (index, result) in self.commands.take_ended() {
                let has_run_failed = result.is_err() && roll.turns[index].stage == Stage::Run;
                roll.on_exit(index, result, now);
                if has_run_failed && !self.commands.is_interrupted && shell::has_terminal() {
                    self.console.warn(NO_TERMINAL_WARNING);
                }
            }

            let action = roll.next(now);
            // Dropping a command kills it.
            let running = &mut self.commands.running;
            running.retain(|index, _| roll.turns[*index].has_running_command);
            self.console.show(roll, now);

            match action {
                Action::Request(index, step) => {
                    let answer = self.request_step(step, &roll.turns[index].backend).await;
                    roll.on_answer(index, step, answer, self.started_at.elapsed());
                }
                Action::Renew => {
                    let answer = self.request_renewal().await;
                    roll.on_renewal(answer, self.started_at.elapsed());
                }
                Action::Run(index, endpoint) => {
                    self.start_command(roll, index, &options.run, &endpoint);
                }
                Action::Check(index, endpoint) => {
                    self.start_command(roll, index, &options.ready, &endpoint);
                }
                Action::Wait => self.sleep(TICK_INTERVAL).await,
                Action::End => return,
            }
        }
    }

    /// Sleeps, and passes the signals that arrive meanwhile to the commands.
    async fn sleep(&mut self, duration: Duration) {
        self.commands.forward_signals_during(sleep(duration)).await;
    }

    /// Renews the roll's claim, which concerns no single backend.
    async fn request_renewal(&mut self) -> Result<RollAnswer, Failure> {
        let no_backend = "";
        self.request_step(RollStep::Renew, no_backend).await
    }

    async fn request_step(&mut self, step: RollStep, backend: &str) -> Result<RollAnswer, Failure> {
        let backend = backend.into();
        self.request(&Request::RollStep { step, backend }).await
    }

    async fn request(&mut self, request: &Request) -> Result<RollAnswer, Failure> {
        if let Some(failure) = &self.connection_failure {
            return Err(failure.clone());
        }

        let response = self.agent.query(request);
        let answer = self.commands.forward_signals_during(response).await;
        if let Err(failure) = &answer
            && failure.is_no_agent()
        {
            self.connection_failure = Some(failure.clone());
        }

        answer
    }

    fn start_command(
        &mut self,
        roll: &mut Roll,
        index: usize,
        command_line: &str,
        endpoint: &RollEndpoint,
    ) {
        match self.spawn(command_line, endpoint) {
            Ok(command) => {
                self.commands.running.insert(index, command);
            }
            Err(error) => {
                let reason = format!("cannot be started ({error})");
                roll.on_exit(index, Err(reason), self.started_at.elapsed());
            }
        }
    }

    fn spawn(&self, command_line: &str, endpoint: &RollEndpoint) -> io::Result<ShellCommand> {
        let stdout = self.console.command_output()?;
        let stderr = self.console.command_output()?;
        commands::start(command_line, endpoint, stdout, stderr)
    }
}
