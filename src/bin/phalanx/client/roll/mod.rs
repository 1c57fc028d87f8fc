//! `phalanx roll`: drains each backend, runs a command on it, and puts it back once it is ready.
//!
//! `precheck` orders the turns. `steps` decides on each action, and this file carries it out with
//! the agent and the `commands`. `console` shows the steps, and `outcome` reports the result.

mod commands;
mod console;
mod outcome;
mod precheck;
mod steps;
mod terminal_echo;
mod turn;

use std::{collections::BTreeMap, io, path::PathBuf, time::Duration};

use phalanx::lb::MinReady;
use tokio::time::{Instant, sleep};

use self::{
    commands::Commands,
    console::Console,
    steps::{Action, Pace, Roll},
    turn::Stage,
};
use crate::{
    agent::clock,
    client::{
        connection::Agent,
        options::{DEFAULT_WAIT, PoolFloor, RollOptions},
        orders,
        protocol::{Request, RollAnswer, RollEndpoint, RollStep, RollTerms, RollVerdict},
        show::{clean, span},
    },
    report::{Failure, Report},
    shell::{self, ShellCommand},
};

const DEFAULT_STEADY: Duration = Duration::from_secs(10);
/// The interval at which commands are polled.
const TICK: Duration = Duration::from_millis(25);
/// The longest wait before the first turn. The claim of a roll whose agent is lost has expired by
/// then.
const BEGINS_WITHIN: Duration = Duration::from_secs(45);
const OLDER_AGENT: &str = "the agent is older than this command: it does not follow a backend to a new address, and cannot \
    drain one again that fails under traffic; upgrade it";
const NO_TERMINAL: &str =
    "a roll's commands have no terminal, so they cannot ask for a password or confirm a host key";

pub(super) async fn roll(
    options: &RollOptions,
    socket: Option<PathBuf>,
    json: bool,
) -> Result<Report, Failure> {
    let request = request(options)?;
    for (option, line) in [("--run", &options.run), ("--ready", &options.ready)] {
        if let Err(error) = shell::check(line).await {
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
        lost: None,
        commands,
        console: Console::open(json),
        began: clock::now(),
    };

    let mut plan = runner.begin(&request).await?;
    if options.dry_run {
        return Ok(outcome::plan(&plan, options));
    }

    for warning in &plan.warnings {
        runner.console.warn(warning);
    }
    if !plan.can_review {
        runner.console.warn(OLDER_AGENT);
    }

    runner
        .order_by_readiness(&mut plan.turns, &options.ready)
        .await?;

    let default_timeout = DEFAULT_WAIT + options.then_close.unwrap_or_default();
    let pace = Pace {
        at_once: options.at_once.map_or(1, usize::from),
        steady: options.steady.unwrap_or(DEFAULT_STEADY),
        limit: options.wait.unwrap_or(default_timeout),
        can_review: plan.can_review,
    };
    let mut roll = Roll::new(plan.turns.into_iter().map(|turn| turn.backend), pace);
    runner.drive(&mut roll, options).await;

    outcome::of(&roll, options, &global_options)
}

/// The first request of a roll.
pub(super) fn request(options: &RollOptions) -> Result<Request, Failure> {
    let mut floors = BTreeMap::<Option<String>, MinReady>::new();
    for PoolFloor { pool, floor } in &options.min_ready {
        if floors.insert(pool.clone(), *floor).is_some() {
            return Err(Failure::usage(
                "--min-ready is given twice for the same pools; give it once, and once for each POOL=COUNT",
            ));
        }
    }

    let mut params = RollTerms::default();
    params.pool.clone_from(&options.pool);
    params.backends.clone_from(&options.backends);
    params.zone.clone_from(&options.zone);
    params.min_ready = floors.remove(&None);
    params.min_ready_in = floors
        .into_iter()
        .filter_map(|(pool, floor)| Some((pool?, floor)))
        .collect();
    params.strict = options.strict;
    params.then_close = options
        .then_close
        .map(|time| u64::try_from(time.as_millis()).unwrap_or(u64::MAX));
    params.why = options.why.clone().unwrap_or_default();
    params.who = orders::who();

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
    lost: Option<Failure>,
    commands: Commands,
    console: Console,
    began: Instant,
}

impl Runner {
    /// Repeats the first request until it passes.
    async fn begin(&mut self, request: &Request) -> Result<RollAnswer, Failure> {
        loop {
            let answer = self.ask(request).await?;
            let reason = clean(&answer.why);
            match answer.verdict {
                _ if self.commands.is_interrupted => {
                    return Err(Failure::no("interrupted; nothing was changed"));
                }
                RollVerdict::Passed => return Ok(answer),
                RollVerdict::Waiting if self.began.elapsed() < BEGINS_WITHIN => {
                    self.console.show_wait(&reason, self.began.elapsed());
                    self.commands.passing_signals(sleep(TICK * 4)).await;
                }
                RollVerdict::Waiting => {
                    let timeout = span(BEGINS_WITHIN);
                    return Err(Failure::no(format!(
                        "the roll cannot begin within {timeout}: {reason}; nothing was changed"
                    )));
                }
                _ => return Err(Failure::no(reason)),
            }
        }
    }

    async fn drive(&mut self, roll: &mut Roll, options: &RollOptions) {
        loop {
            let now = self.began.elapsed();
            if self.commands.is_interrupted {
                roll.interrupt();
            }

            for (index, result) in self.commands.take_ended() {
                let has_run_failed = result.is_err() && roll.turns[index].stage == Stage::Run;
                roll.on_exit(index, result, now);
                if has_run_failed && !self.commands.is_interrupted && shell::has_terminal() {
                    self.console.warn(NO_TERMINAL);
                }
            }

            let action = roll.next(now);
            let running = &mut self.commands.running;
            running.retain(|index, _| roll.turns[*index].is_busy);
            self.console.show(roll, now);

            match action {
                Action::Ask(index, step) => {
                    let answer = self.take_step(step, &roll.turns[index].backend).await;
                    roll.on_answer(index, step, answer, self.began.elapsed());
                }
                Action::Renew => {
                    let answer = self.take_step(RollStep::Renew, "").await;
                    roll.on_renewal(answer, self.began.elapsed());
                }
                Action::Run(index, endpoint) => self.start(roll, index, &options.run, &endpoint),
                Action::Check(index, endpoint) => {
                    self.start(roll, index, &options.ready, &endpoint);
                }
                Action::Pause => self.commands.passing_signals(sleep(TICK)).await,
                Action::End => return,
            }
        }
    }

    async fn take_step(&mut self, step: RollStep, backend: &str) -> Result<RollAnswer, Failure> {
        let backend = backend.into();
        self.ask(&Request::RollStep { step, backend }).await
    }

    async fn ask(&mut self, request: &Request) -> Result<RollAnswer, Failure> {
        if let Some(failure) = &self.lost {
            return Err(failure.clone());
        }

        let response = self.agent.ask_for(request);
        let answer = self.commands.passing_signals(response).await;
        if let Err(failure) = &answer
            && failure.is_unheard()
        {
            self.lost = Some(failure.clone());
        }
        answer
    }

    fn start(&mut self, roll: &mut Roll, index: usize, line: &str, endpoint: &RollEndpoint) {
        match self.spawn(line, endpoint) {
            Ok(command) => {
                self.commands.running.insert(index, command);
            }
            Err(error) => {
                let reason = format!("cannot be started ({error})");
                roll.on_exit(index, Err(reason), self.began.elapsed());
            }
        }
    }

    fn spawn(&self, line: &str, endpoint: &RollEndpoint) -> io::Result<ShellCommand> {
        let stdout = self.console.command_output()?;
        let stderr = self.console.command_output()?;
        commands::start(line, endpoint, stdout, stderr)
    }
}
