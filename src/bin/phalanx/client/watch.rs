//! Commands that run until interrupted: `watch`, and those with `--watch`.

use std::{
    io::{Write, stdout},
    path::PathBuf,
    pin::pin,
    time::Duration,
};

use serde::Deserialize as _;

use crate::{
    client::{
        connection::{Agent, AnswerLine, GREETING_TIMEOUT},
        event_line::format_item,
        format::stale_view_notice,
        one_shot::{report, request},
        options::ClientCommand,
        protocol::{Request, StatsAnswer},
        screen::Screen,
        stop_signal,
    },
    report::{Failure, has_reader},
};

/// Prints each item of a watch on one line.
pub(super) async fn watch(
    request: Request,
    socket: Option<PathBuf>,
    json: bool,
) -> Result<(), Failure> {
    let mut agent = Agent::connect(socket).await?;
    agent.send(&request).await?;

    loop {
        let answer = agent.next().await?;
        let AnswerLine::Item(item) = answer else {
            return Err(Failure::no_agent(
                "the agent has ended; watch again once it is back",
            ));
        };

        let line = if json {
            item.to_string()
        } else {
            format_item(&item)
        };
        let written = writeln!(stdout(), "{line}");
        if !has_reader(written)? {
            return Ok(());
        }
    }
}

/// Repeats a command and redraws its output. With `json`, prints one object per line.
pub(super) async fn refresh(
    command: &ClientCommand,
    name: &str,
    interval: Duration,
    socket: Option<PathBuf>,
    json: bool,
) -> Result<(), Failure> {
    let request = request(command, json)?;
    let mut stop = stop_signal();
    let mut screen = if json { None } else { Some(Screen::open()) };
    let mut ticks = tokio::time::interval(interval);
    let mut previous_stats = None;
    let mut lines: Vec<String> = Vec::new();

    loop {
        tokio::select! {
            _ = ticks.tick() => {}
            () = &mut stop => return Ok(()),
        }

        let is_first = previous_stats.is_none();
        let response = async {
            // Reconnect each time: the agent closes connections that are idle for a minute.
            let mut agent = if is_first {
                Agent::connect(socket.clone()).await?
            } else {
                Agent::connect_without_timeout(socket.clone()).await?
            };
            agent.request(&request).await
        };
        let mut response = pin!(response);

        let mut unanswered_for = Duration::ZERO;
        let (items, end) = loop {
            tokio::select! {
                answer = &mut response => break answer?,
                () = &mut stop => return Ok(()),
                () = tokio::time::sleep(GREETING_TIMEOUT) => {
                    unanswered_for += GREETING_TIMEOUT;
                    if let Some(screen) = &mut screen
                        && !lines.is_empty()
                    {
                        let stale_view = [&lines[..], &[stale_view_notice(unanswered_for)]].concat();
                        // If the reader is gone, the next regular frame ends the loop.
                        let _is_output_open = has_reader(screen.draw(&stale_view))?;
                    }
                }
            }
        };

        let stats = StatsAnswer::deserialize(&end).unwrap_or_default().stats;
        let report = report(command, items, end, previous_stats.as_ref(), json)?;
        previous_stats = Some(stats);

        let written = match &mut screen {
            Some(screen) => {
                lines = report.text().to_vec();
                screen.draw(&lines)
            }
            None => writeln!(stdout(), "{}", report.into_json(name)),
        };
        if !has_reader(written)? {
            return Ok(());
        }
    }
}
