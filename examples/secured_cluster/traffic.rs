//! The last phase drains a backend under traffic and shuts it down. The backends count the requests
//! that arrive, and the balancers those that they send and lose.

use crate::{
    Fault,
    backend::Backend,
    balancer::{BACKENDS, POOL},
    fleet::{Journal, Mark},
    notes::{Note, now, span},
    report::Check,
    story::{SOON, Story},
};

/// The number of requests for each balancer that web-2 must receive before a stage ends.
const STAGE: usize = 10;

/// The request counts of this phase.
#[derive(Debug)]
pub(crate) struct Counts {
    sent: usize,
    /// The requests that reached any backend.
    arrived: usize,
    /// The requests that reached web-1 after its drain was confirmed.
    late: usize,
    lost: usize,
}

impl Story {
    pub(crate) async fn traffic(&mut self) -> Result<Counts, Fault> {
        self.report.act("A backend is drained under traffic");
        let position = self.fleet.journal.mark();
        let stage_requests = STAGE * self.alive.len();

        let mut web_1 = self.add_backend(BACKENDS[0]).await?;
        let web_2 = self.add_backend(BACKENDS[1]).await?;
        let web_3 = self.add_backend(BACKENDS[2]).await?;

        let is_sending = |message: &Note| matches!(message, Note::Sends);
        self.command_all("pool send", is_sending).await?;
        let text = format!(
            "all {} nodes send requests through the pool {POOL}",
            self.alive.len()
        );
        self.report.tell(&text, "");
        web_2.wait_for_requests(stage_requests).await?;

        let confirmed_at = self.drain(&web_1).await?;
        // web-1 listens for one more stage, so that it would count a late request.
        web_2.wait_for_requests(stage_requests).await?;

        web_1.shut_down().await;
        let text = "web-1 is shut down, and the traffic goes on";
        self.report.tell(text, "");
        web_2.wait_for_requests(stage_requests).await?;

        let has_stopped = |message: &Note| matches!(message, Note::Sent { .. });
        self.command_all("pool stop", has_stopped).await?;

        let counts = self.count_requests(position, [&web_1, &web_2, &web_3], confirmed_at);
        self.judge(position, &counts);
        Ok(counts)
    }

    /// Starts a backend in this process, and has lb-1 list it.
    async fn add_backend(&mut self, name: &'static str) -> Result<Backend, Fault> {
        let backend = Backend::start(name).await?;
        let address = backend.address;

        let command = format!("pool add {name} {address}");
        self.fleet.command("lb-1", &command).await;

        let text = format!("{name} serves at {address}; lb-1 lists it in the pool {POOL}");
        self.report.tell(&text, "");
        Ok(backend)
    }

    /// Sends a command to every node, and waits until each has replied.
    async fn command_all(
        &mut self,
        command: &str,
        is_reply: fn(&Note) -> bool,
    ) -> Result<(), Fault> {
        let position = self.fleet.journal.mark();
        for name in &self.alive {
            self.fleet.command(name, command).await;
        }

        let all_reply = |journal: &Journal| journal.everywhere(position, &self.alive, is_reply);
        let reply_times = self.fleet.until(SOON, all_reply).await;
        reply_times.ok_or_else(|| format!("a node has not replied to `{command}`"))?;
        Ok(())
    }

    /// Has lb-1 drain web-1, and returns the time of the confirmation.
    async fn drain(&mut self, web_1: &Backend) -> Result<u64, Fault> {
        // The stall makes sure that the order meets open requests, however slow the machine is.
        web_1.stall();
        web_1.wait_for_requests(1).await?;

        let position = self.fleet.journal.mark();
        let ordered_at = now();
        self.fleet.command("lb-1", "pool drain web-1").await;
        let all_know = |journal: &Journal| journal.everywhere(position, &self.alive, is_order);
        let order_times = self.fleet.until(SOON, all_know).await;
        order_times.ok_or("the order to drain web-1 has not reached every node")?;

        let open_requests = web_1.open_requests();
        let text =
            format!("lb-1 drains web-1; all know; requests still open there: {open_requests}");
        self.report.tell(&text, &span(ordered_at, now()));

        web_1.resume();
        let drain_ends = |journal: &Journal| journal.first(position, "lb-1", drain_outcome);
        let outcome = self.fleet.until(SOON * 2, drain_ends).await;
        let (confirmed_at, outcome) = outcome.ok_or("the drain of web-1 is not confirmed")?;
        let confirmations = outcome?;

        let (arrived, _) = web_1.requests_around(confirmed_at);
        let has_waited = open_requests > 0 && web_1.answers_by(confirmed_at) == arrived;
        let passed = has_waited && confirmations == self.alive.len();
        let text = format!("web-1 has answered them, and {confirmations} nodes confirm the drain");
        let measured = format!("{} after the order", span(ordered_at, confirmed_at));
        self.report
            .check(Check::Confirmed, passed, &text, &measured);
        Ok(confirmed_at)
    }

    /// Prints each backend's requests, and adds up those of backends and balancers.
    fn count_requests(&self, position: Mark, backends: [&Backend; 3], confirmed_at: u64) -> Counts {
        let (_, late) = backends[0].requests_around(confirmed_at);
        let mut counts = Counts {
            sent: 0,
            arrived: 0,
            late,
            lost: 0,
        };

        for backend in backends {
            let (before, after) = backend.requests_around(confirmed_at);
            let text = format!(
                "{} got {before:>3} requests before the confirmation, {after:>3} after",
                backend.name
            );
            self.report.tell(&text, "");
            counts.arrived += before + after;
        }

        for entry in self.fleet.journal.since(position) {
            match entry.note {
                Note::Sent { requests } => counts.sent += requests,
                Note::Lost { .. } => counts.lost += 1,
                _ => {}
            }
        }

        counts
    }

    fn judge(&self, position: Mark, counts: &Counts) {
        let Counts {
            sent,
            arrived,
            late,
            lost,
        } = *counts;

        let text = "no request reached web-1 after the confirmation";
        let measured = format!("{late} late");
        self.report
            .check(Check::NoneLate, late == 0, text, &measured);

        let measured = format!("{sent} sent, {arrived} arrived, {lost} lost");
        let passed = lost == 0 && arrived == sent;
        let text = "no request was lost, and none was repeated";
        self.report.check(Check::NoneLost, passed, text, &measured);

        for entry in self.fleet.journal.since(position) {
            if let Note::Lost { error } = &entry.note {
                self.report.quote(&entry.node, error);
                break;
            }
        }
    }
}

fn is_order(message: &Note) -> bool {
    let Note::Record { record, .. } = message else {
        return false;
    };

    record.state_type == "drain" && record.key.starts_with("web-1")
}

/// Reads the end of a drain from a message: the number of nodes that confirmed it, or the library's
/// error.
fn drain_outcome(message: &Note) -> Option<Result<usize, String>> {
    match message {
        Note::Drained { confirmations } => Some(Ok(*confirmations)),
        Note::Refused { error } => Some(Err(error.clone())),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use std::{env, io, path::Path};

    use tokio::process::Command;

    use super::*;
    use crate::{node, report::Report, runtime};

    const NODE_CONFIG: &str = "DEMO_NODE_CONFIG";

    #[test]
    fn a_drained_backend_is_shut_down_and_no_request_is_lost() -> Result<(), Fault> {
        // This process is one of the nodes if the variable is set: see `this_test_as_a_node`.
        if let Some(config) = env::var_os(NODE_CONFIG) {
            runtime()?.block_on(node::run(config.as_ref(), true));
            return Ok(());
        }

        let dir = tempfile::tempdir()?;
        let report = Report::new(3, dir.path(), false);
        let counts = runtime()?.block_on(async {
            let mut demo = Story::new(report.clone(), 3, dir.path().into());
            demo.fleet.node_command = this_test_as_a_node;
            demo.begin().await?;
            demo.traffic().await
        })?;

        assert!(report.has_seen(Check::Confirmed));
        assert!(counts.sent >= 3 * 3 * STAGE, "{counts:?}");
        assert_eq!(counts.arrived, counts.sent);
        assert_eq!(counts.late, 0);
        assert_eq!(counts.lost, 0);
        Ok(())
    }

    /// The test harness takes no `--node`, so each node is another run of the test above.
    fn this_test_as_a_node(config: &Path) -> io::Result<Command> {
        let mut command = Command::new(env::current_exe()?);
        command.args([
            "--quiet",
            "a_drained_backend_is_shut_down_and_no_request_is_lost",
        ]);
        command.env(NODE_CONFIG, config);
        Ok(command)
    }
}
