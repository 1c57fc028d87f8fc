//! Tests of the rule for drains, and of what it remembers between process snapshots.

use std::net::SocketAddr;

use super::*;

const SECOND: Duration = Duration::from_secs(1);
const OLD_WORKER: u32 = 7;
const POLLS_MAX: usize = 100;

fn address(port: u16) -> SocketAddr {
    ([10, 0, 0, 1], port).into()
}

/// A balancer with web-1 at port 1 and web-2 at port 2. Each poll takes a second.
struct Model {
    tracker: DrainTracker,
    now: Instant,
    /// The id of the serving process.
    current: u32,
    /// The ids of the old workers.
    old: Vec<u32>,
    /// The port and the id of each connection.
    open: Vec<(u16, u64)>,
    error: Option<String>,
}

impl Model {
    fn new() -> Self {
        let now = crate::agent::clock::now();
        let mut model = Self {
            tracker: DrainTracker::default(),
            now,
            current: 1,
            old: Vec::new(),
            open: Vec::new(),
            error: None,
        };
        model.list(&[(1, "web-1"), (2, "web-2")]);
        model
    }

    fn list(&mut self, backends: &[(u16, &str)]) {
        let listed = backends
            .iter()
            .map(|(port, name)| (address(*port), (*name).into()))
            .collect();
        self.tracker.ledger.set_listed(listed);
    }

    fn reload(&mut self) {
        self.old.push(self.current);
        self.current += 1;
    }

    fn poll(&mut self, target: &str, gate: Gate) -> DrainStatus {
        self.now += SECOND;

        let connections = self.open.iter().map(|(port, id)| UpstreamConnection {
            remote: address(*port),
            id: *id,
        });
        let snapshot = ProcessSnapshot {
            current: [self.current].into(),
            old: self.old.iter().copied().collect(),
            open: connections.collect(),
            error: self.error.clone(),
            hidden_reason: None,
        };
        let is_loaded = true;
        self.tracker.on_snapshot(snapshot, is_loaded, self.now);

        let mut evidence = DrainEvidence {
            gate,
            open: self.tracker.ledger.open_count(target),
            old_worker: None,
        };
        self.tracker.complete_evidence(target, &mut evidence);
        evaluate_drain(evidence)
    }

    /// Polls web-1 behind a closed gate, and returns the name of the status.
    fn poll_status(&mut self) -> String {
        let status = format!("{:?}", self.poll("web-1", Gate::Closed));
        status.split([' ', '(']).next().unwrap().into()
    }

    /// Counts the polls for which the status stays unknown, up to `POLLS_MAX`.
    fn count_unknown_polls(&mut self) -> usize {
        for count in 0..POLLS_MAX {
            let status = self.poll_status();
            if status != "Unknown" {
                return count;
            }
        }
        POLLS_MAX
    }
}

#[test]
fn a_backend_is_drained_only_if_all_three_conditions_are_met() {
    let gates = [
        Gate::Closed,
        Gate::Unproven("weak".into()),
        Gate::Open(None),
        Gate::Unknown("silent".into()),
    ];

    let old_workers = [
        None,
        Some((OLD_WORKER, Duration::ZERO)),
        Some((OLD_WORKER, OLD_WORKER_IDLE_TIMEOUT)),
    ];

    let gates_and_open_counts = gates.iter().flat_map(|gate| [(gate, 0), (gate, 1)]);
    for (gate, open) in gates_and_open_counts {
        for old_worker in old_workers {
            let is_idle = gate.is_closed() && open == 0;
            let status = evaluate_drain(DrainEvidence {
                gate: gate.clone(),
                open,
                old_worker,
            });

            let is_drained = matches!(status, DrainStatus::Drained { .. });
            assert_eq!(is_drained, is_idle && old_worker.is_none());

            let is_excepted = match &status {
                DrainStatus::DrainedExceptOldWorker(text) => text.contains("old worker 7"),
                _ => false,
            };
            assert_eq!(
                is_excepted,
                is_idle && old_worker == Some((OLD_WORKER, OLD_WORKER_IDLE_TIMEOUT)),
                "{status:?}"
            );
        }
    }

    let unproven = DrainEvidence {
        gate: Gate::Unproven("weak".into()),
        ..DrainEvidence::default()
    };
    let caveat = Some("weak".into());
    assert_eq!(evaluate_drain(unproven), DrainStatus::Drained { caveat });
}

#[test]
fn an_old_worker_is_excepted_after_30_s_without_a_connection_to_this_backend() {
    let mut balancer = Model::new();
    balancer.reload();
    // Two connections to web-2, which do not count for web-1.
    balancer.open = vec![(2, 1), (2, 2)];

    assert_eq!(balancer.count_unknown_polls(), 30);
    assert_eq!(balancer.poll_status(), "DrainedExceptOldWorker");

    balancer.open.push((1, 3));
    assert_eq!(balancer.poll_status(), "Open");

    balancer.open.pop();
    assert_eq!(
        balancer.count_unknown_polls(),
        29,
        "the time counts from the last connection"
    );

    balancer.old.clear();
    assert_eq!(balancer.poll_status(), "Drained");
}

#[test]
fn a_worker_that_had_the_order_before_a_reload_blocks_only_later_drains() {
    let mut balancer = Model::new();
    assert_eq!(balancer.poll_status(), "Drained");

    balancer.error = Some("a reload is under way".into());
    assert_eq!(balancer.poll_status(), "Unknown");

    balancer.error = None;
    balancer.reload();
    assert_eq!(balancer.poll_status(), "Drained");

    balancer.tracker.retain_drains(|_| false);
    assert_eq!(balancer.poll_status(), "Unknown");
}

#[test]
fn a_worker_that_was_never_read_back_or_was_opened_again_does_not_count_as_notified() {
    let mut never_read = Model::new();
    never_read.poll_status();
    never_read.reload();
    never_read.reload();
    assert_eq!(never_read.poll_status(), "Unknown");

    let mut reopened = Model::new();
    reopened.poll_status();
    reopened.poll("web-1", Gate::Open(None));
    reopened.reload();
    assert_eq!(reopened.poll_status(), "Unknown");
}

#[test]
fn time_without_a_snapshot_does_not_count_as_idle() {
    let mut balancer = Model::new();
    balancer.reload();
    balancer.poll_status();

    balancer.now += OLD_WORKER_IDLE_TIMEOUT;
    assert_eq!(balancer.count_unknown_polls(), 30);
}

#[test]
fn a_connection_keeps_its_backend_when_another_backend_gets_the_address() {
    let mut balancer = Model::new();
    balancer.open = vec![(1, 1)];
    balancer.list(&[(3, "web-1"), (1, "web-2")]);
    assert_eq!(balancer.poll_status(), "Open");

    balancer.open = vec![(1, 2)];
    assert_eq!(balancer.poll_status(), "Drained");

    let open = ["web-2", "api/web-2", "10.0.0.1:1", "10.0.0.1:2"]
        .map(|target| balancer.tracker.ledger.open_count(target));
    assert_eq!(open, [1, 1, 1, 0]);
}

#[test]
fn a_former_address_counts_while_an_old_worker_lives_and_across_a_restart_of_the_agent() {
    let mut balancer = Model::new();
    balancer.list(&[(3, "web-1")]);
    balancer.reload();
    balancer.poll_status();

    balancer.open = vec![(1, 1)];
    assert_eq!(balancer.poll_status(), "Open");

    balancer.old.clear();
    balancer.poll_status();

    let saved = balancer.tracker.ledger.serialize();
    assert_eq!(
        String::from_utf8_lossy(&saved),
        r#"[1,[["10.0.0.1:3","web-1"],["10.0.0.1:1","web-1"]]]"#
    );

    balancer.tracker.ledger = AddressLedger::from_saved(&saved);
    balancer.list(&[(3, "web-1")]);
    assert_eq!(balancer.poll_status(), "Open");

    balancer.open.clear();
    assert_eq!(balancer.poll_status(), "Drained");
    assert!(!balancer.tracker.ledger.has_forgettable_entries());
}
