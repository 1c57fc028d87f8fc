//! The last phase drains a backend under traffic and shuts it down. The backends count the requests
//! that arrive, and the balancers those that they send and lose.

use crate::{
    BoxError,
    backend::Backend,
    balancer::{BACKENDS, POOL},
    demo::{Demo, STEP_TIMEOUT},
    fleet::{Journal, JournalPosition},
    messages::{NodeMessage, format_elapsed, now},
    report::Check,
};

/// A stage ends once web-2 has received this number of requests per balancer. The three stages
/// are: before the drain, after the drain, and after the shutdown.
const STAGE_REQUESTS: usize = 10;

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

impl Demo {
    pub(crate) async fn drain_under_traffic(&mut self) -> Result<Counts, BoxError> {
        self.report.heading("A backend is drained under traffic");
        let position = self.fleet.journal.position();
        let stage_requests = STAGE_REQUESTS * self.alive.len();

        let mut web_1 = self.add_backend(BACKENDS[0]).await?;
        let web_2 = self.add_backend(BACKENDS[1]).await?;
        let web_3 = self.add_backend(BACKENDS[2]).await?;

        let is_sending = |message: &NodeMessage| matches!(message, NodeMessage::Sending);
        self.send_command_to_all("pool send", is_sending).await?;

        let text = format!(
            "all {} nodes send requests through the pool {POOL}",
            self.alive.len()
        );
        self.report.event(&text, "");
        web_2.wait_for_requests(stage_requests).await?;

        let confirmed_at = self.drain(&web_1).await?;

        // web-1 listens for one more stage, so that it would count a late request.
        web_2.wait_for_requests(stage_requests).await?;

        web_1.shut_down().await;
        let text = "web-1 is shut down, and the traffic goes on";
        self.report.event(text, "");
        web_2.wait_for_requests(stage_requests).await?;

        let has_stopped = |message: &NodeMessage| matches!(message, NodeMessage::Sent { .. });
        self.send_command_to_all("pool stop", has_stopped).await?;

        let counts = self.count_requests(position, [&web_1, &web_2, &web_3], confirmed_at);
        self.check_counts(position, &counts);
        Ok(counts)
    }

    /// Starts a backend in this process, and has lb-1 list it.
    async fn add_backend(&mut self, name: &'static str) -> Result<Backend, BoxError> {
        let backend = Backend::start(name).await?;
        let address = backend.address;

        let command = format!("pool add {name} {address}");
        self.fleet.send_command("lb-1", &command).await;

        let text = format!("{name} serves at {address}; lb-1 lists it in the pool {POOL}");
        self.report.event(&text, "");
        Ok(backend)
    }

    /// Sends a command to every node, and waits until each has replied.
    async fn send_command_to_all(
        &mut self,
        command: &str,
        is_reply: fn(&NodeMessage) -> bool,
    ) -> Result<(), BoxError> {
        let position = self.fleet.journal.position();
        for name in &self.alive {
            self.fleet.send_command(name, command).await;
        }

        let all_reply =
            |journal: &Journal| journal.times_at_all_nodes(position, &self.alive, is_reply);
        let reply_times = self.fleet.wait_for(STEP_TIMEOUT, all_reply).await;
        if reply_times.is_none() {
            return Err(format!("a node has not replied to `{command}`").into());
        }

        Ok(())
    }

    /// Has lb-1 drain web-1, and returns the time of the confirmation.
    async fn drain(&mut self, web_1: &Backend) -> Result<u64, BoxError> {
        // The stall makes sure that the order meets open requests, however slow the machine is.
        // The pools avoid a backend that holds requests already, so no further one may come.
        web_1.stall();
        if web_1.open_requests() == 0 {
            web_1.wait_for_requests(1).await?;
        }

        let position = self.fleet.journal.position();
        let ordered_at = now();
        self.fleet.send_command("lb-1", "pool drain web-1").await;

        let all_have_order =
            |journal: &Journal| journal.times_at_all_nodes(position, &self.alive, is_drain_order);
        let order_times = self.fleet.wait_for(STEP_TIMEOUT, all_have_order).await;
        if order_times.is_none() {
            return Err("the order to drain web-1 has not reached every node".into());
        }

        let open_requests = web_1.open_requests();
        let text =
            format!("lb-1 drains web-1; all know; requests still open there: {open_requests}");
        self.report.event(&text, &format_elapsed(ordered_at, now()));

        web_1.resume();
        let drain_ends = |journal: &Journal| journal.find_first(position, "lb-1", drain_outcome);
        let outcome = self.fleet.wait_for(STEP_TIMEOUT * 2, drain_ends).await;
        let (confirmed_at, outcome) = outcome.ok_or("the drain of web-1 is not confirmed")?;
        let confirmations = outcome?;

        let (arrived, _) = web_1.count_requests_around(confirmed_at);
        let has_answered_all = web_1.count_answers_by(confirmed_at) == arrived;
        // Without an open request, the drain had nothing to wait for.
        let has_drain_waited = open_requests > 0 && has_answered_all;

        let passed = has_drain_waited && confirmations == self.alive.len();
        let text = format!("web-1 has answered them, and {confirmations} nodes confirm the drain");
        let detail = format!(
            "{} after the order",
            format_elapsed(ordered_at, confirmed_at)
        );
        self.report
            .check(Check::DrainConfirmed, passed, &text, &detail);
        Ok(confirmed_at)
    }

    /// Prints each backend's requests, and sums the counts of backends and balancers.
    fn count_requests(
        &self,
        position: JournalPosition,
        backends: [&Backend; 3],
        confirmed_at: u64,
    ) -> Counts {
        let [web_1, ..] = backends;
        let (_, late) = web_1.count_requests_around(confirmed_at);
        let mut counts = Counts {
            sent: 0,
            arrived: 0,
            late,
            lost: 0,
        };

        for backend in backends {
            let (before, after) = backend.count_requests_around(confirmed_at);
            let text = format!(
                "{} got {before:>3} requests before the confirmation, {after:>3} after",
                backend.name
            );
            self.report.event(&text, "");
            counts.arrived += before + after;
        }

        for entry in self.fleet.journal.since(position) {
            match entry.message {
                NodeMessage::Sent { requests } => counts.sent += requests,
                NodeMessage::Lost { .. } => counts.lost += 1,
                _ => {}
            }
        }

        counts
    }

    fn check_counts(&self, position: JournalPosition, counts: &Counts) {
        let Counts {
            sent,
            arrived,
            late,
            lost,
        } = *counts;

        let text = "no request reached web-1 after the confirmation";
        let detail = format!("{late} late");
        self.report
            .check(Check::NoLateRequest, late == 0, text, &detail);

        let detail = format!("{sent} sent, {arrived} arrived, {lost} lost");
        let passed = lost == 0 && arrived == sent;
        let text = "no request was lost, and none was repeated";
        self.report
            .check(Check::NoLostRequest, passed, text, &detail);

        for entry in self.fleet.journal.since(position) {
            if let NodeMessage::Lost { error } = &entry.message {
                self.report.quote(&entry.node, error);
                break;
            }
        }
    }
}

fn is_drain_order(message: &NodeMessage) -> bool {
    let NodeMessage::Record { record, .. } = message else {
        return false;
    };

    record.state_type == "drain" && record.key.starts_with("web-1")
}

/// Reads the end of a drain from a message: the number of nodes that confirmed it, or the library's
/// error.
fn drain_outcome(message: &NodeMessage) -> Option<Result<usize, String>> {
    match message {
        NodeMessage::Drained { confirmations } => Some(Ok(*confirmations)),
        NodeMessage::CommandFailed { error } => Some(Err(error.clone())),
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
    const NODE_COUNT: usize = 3;
    const STAGE_COUNT: usize = 3;

    #[test]
    fn a_drained_backend_is_shut_down_and_no_request_is_lost() -> Result<(), BoxError> {
        // This process is one of the nodes if the variable is set: see `this_test_as_a_node`.
        if let Some(config) = env::var_os(NODE_CONFIG) {
            let is_child = true;
            let code = runtime()?.block_on(node::run(config.as_ref(), is_child));
            assert_eq!(code, std::process::ExitCode::SUCCESS);
            return Ok(());
        }

        let dir = tempfile::tempdir()?;
        let keeps_files = false;
        let report = Report::new(NODE_COUNT, dir.path(), keeps_files);
        let counts = runtime()?.block_on(async {
            let mut demo = Demo::new(report.clone(), NODE_COUNT, dir.path().into());
            demo.fleet.node_command = this_test_as_a_node;
            demo.start_cluster().await?;
            demo.drain_under_traffic().await
        })?;

        assert!(report.has_passed(Check::DrainConfirmed));
        let sent_min = STAGE_COUNT * NODE_COUNT * STAGE_REQUESTS;
        assert!(counts.sent >= sent_min, "{counts:?}");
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
