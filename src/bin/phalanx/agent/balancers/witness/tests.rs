//! Tests of the rule for drains, and of what it remembers between process snapshots.

use std::net::SocketAddr;

use super::*;

const SECOND: Duration = Duration::from_secs(1);

fn address(port: u16) -> SocketAddr {
    ([10, 0, 0, 1], port).into()
}

/// A balancer with web-1 at port 1 and web-2 at port 2. Each poll takes a second.
struct Model {
    witness: Witness,
    now: Instant,
    current: u32,
    old: Vec<u32>,
    /// The port and the id of each connection.
    open: Vec<(u16, u64)>,
    fault: Option<String>,
}

impl Model {
    fn new() -> Self {
        let now = crate::agent::clock::now();
        let mut model = Self {
            witness: Witness::default(),
            now,
            current: 1,
            old: Vec::new(),
            open: Vec::new(),
            fault: None,
        };
        model.list(&[(1, "web-1"), (2, "web-2")]);
        model
    }

    fn list(&mut self, backends: &[(u16, &str)]) {
        let listed = backends
            .iter()
            .map(|(port, name)| (address(*port), (*name).into()))
            .collect();
        self.witness.ledger.set_listed(listed);
    }

    fn reload(&mut self) {
        self.old.push(self.current);
        self.current += 1;
    }

    fn look(&mut self, target: &str, gate: Gate) -> Testimony {
        self.now += SECOND;

        let connections = self.open.iter().map(|(port, id)| UpstreamConnection {
            remote: address(*port),
            id: *id,
        });
        let snapshot = Census {
            current: [self.current].into(),
            old: self.old.iter().copied().collect(),
            open: connections.collect(),
            fault: self.fault.clone(),
            unseen: None,
        };
        self.witness.count(snapshot, true, self.now);

        let mut evidence = DrainFacts {
            gate,
            open: self.witness.ledger.open(target),
            old_worker: None,
        };
        self.witness.complete(target, &mut evidence);
        decide(evidence)
    }

    /// Polls web-1 behind a closed gate, and returns the name of the status.
    fn answer(&mut self) -> String {
        let status = format!("{:?}", self.look("web-1", Gate::Closed));
        status.split([' ', '(']).next().unwrap().into()
    }

    /// Counts the polls for which the status stays unknown, up to 100.
    fn unknown_for(&mut self) -> usize {
        (0..100).take_while(|_| self.answer() == "Unknown").count()
    }
}

#[test]
fn a_backend_is_drained_only_if_all_three_facts_hold() {
    let gates = [
        Gate::Closed,
        Gate::Unproven("weak".into()),
        Gate::Open(None),
        Gate::Unknown("silent".into()),
    ];

    for (gate, open) in gates.iter().flat_map(|gate| [(gate, 0), (gate, 1)]) {
        for old_worker in [None, Some((7, Duration::ZERO)), Some((7, QUIET))] {
            let is_idle = gate.is_closed() && open == 0;
            let status = decide(DrainFacts {
                gate: gate.clone(),
                open,
                old_worker,
            });

            let is_drained = matches!(status, Testimony::Drained { .. });
            assert_eq!(is_drained, is_idle && old_worker.is_none());

            let is_excepted =
                matches!(&status, Testimony::DrainedButFor(text) if text.contains("old worker 7"));
            assert_eq!(
                is_excepted,
                is_idle && old_worker == Some((7, QUIET)),
                "{status:?}"
            );
        }
    }

    let weak = DrainFacts {
        gate: gates[1].clone(),
        ..DrainFacts::default()
    };
    let caveat = Some("weak".into());
    assert_eq!(decide(weak), Testimony::Drained { caveat });
}

#[test]
fn an_old_worker_is_passed_after_30_s_without_a_connection_to_this_backend() {
    let mut balancer = Model::new();
    balancer.reload();
    balancer.open = vec![(2, 1), (2, 2)];

    assert_eq!(balancer.unknown_for(), 30);
    assert_eq!(balancer.answer(), "DrainedButFor");

    balancer.open.push((1, 3));
    assert_eq!(balancer.answer(), "Open");

    balancer.open.pop();
    assert_eq!(
        balancer.unknown_for(),
        29,
        "the time counts from the last connection"
    );

    balancer.old.clear();
    assert_eq!(balancer.answer(), "Drained");
}

#[test]
fn a_worker_that_had_the_order_before_it_was_replaced_holds_no_drain_until_that_ends() {
    let mut balancer = Model::new();
    assert_eq!(balancer.answer(), "Drained");

    balancer.fault = Some("a reload is under way".into());
    assert_eq!(balancer.answer(), "Unknown");

    balancer.fault = None;
    balancer.reload();
    assert_eq!(balancer.answer(), "Drained");

    balancer.witness.keep_drains(|_| false);
    assert_eq!(balancer.answer(), "Unknown");
}

#[test]
fn a_worker_that_was_never_read_back_or_was_opened_again_is_not_told() {
    let mut never_read = Model::new();
    never_read.answer();
    never_read.reload();
    never_read.reload();
    assert_eq!(never_read.answer(), "Unknown");

    let mut reopened = Model::new();
    reopened.answer();
    reopened.look("web-1", Gate::Open(None));
    reopened.reload();
    assert_eq!(reopened.answer(), "Unknown");
}

#[test]
fn time_without_a_census_does_not_count_as_quiet() {
    let mut balancer = Model::new();
    balancer.reload();
    balancer.answer();

    balancer.now += QUIET;
    assert_eq!(balancer.unknown_for(), 30);
}

#[test]
fn a_connection_stays_its_backends_when_another_gets_the_address() {
    let mut balancer = Model::new();
    balancer.open = vec![(1, 1)];
    balancer.list(&[(3, "web-1"), (1, "web-2")]);
    assert_eq!(balancer.answer(), "Open");

    balancer.open = vec![(1, 2)];
    assert_eq!(balancer.answer(), "Drained");

    let open = ["web-2", "api/web-2", "10.0.0.1:1", "10.0.0.1:2"]
        .map(|target| balancer.witness.ledger.open(target));
    assert_eq!(open, [1, 1, 1, 0]);
}

#[test]
fn a_former_address_counts_while_an_old_worker_lives_and_across_a_restart_of_the_agent() {
    let mut balancer = Model::new();
    balancer.list(&[(3, "web-1")]);
    balancer.reload();
    balancer.answer();

    balancer.open = vec![(1, 1)];
    assert_eq!(balancer.answer(), "Open");

    balancer.old.clear();
    balancer.answer();

    let saved = balancer.witness.ledger.saved();
    assert_eq!(
        String::from_utf8_lossy(&saved),
        r#"[1,[["10.0.0.1:1","web-1"],["10.0.0.1:3","web-1"]]]"#
    );

    balancer.witness.ledger = AddressLedger::restored(&saved);
    balancer.list(&[(3, "web-1")]);
    assert_eq!(balancer.answer(), "Open");

    balancer.open.clear();
    assert_eq!(balancer.answer(), "Drained");
    assert!(!balancer.witness.ledger.has_history());
}
