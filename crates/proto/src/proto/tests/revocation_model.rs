//! An exhaustive model of the revocation of an operator, for one key. It compares three rules for a
//! record of the revoked signer that a peer stores and the remaining operator is missing.
//! `records/roles/disputes.rs` implements the third.
//!
//! All nodes know of the revocation. Partitions have left each with any record, and an attacker has
//! the revoked key.

use std::collections::BTreeSet;

#[derive(Clone, Copy, PartialEq, Eq)]
enum OnReport {
    /// The operator writes its own value above the reported version.
    WriteAbove,
    /// The operator adopts the reported record.
    Adopt,
    /// The operator adopts a record that most members store, and makes the members drop any other.
    Vote,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Register {
    version: u8,
    value: char,
    is_signer_revoked: bool,
}

impl Register {
    const fn valid(version: u8, value: char) -> Self {
        Self {
            version,
            value,
            is_signer_revoked: false,
        }
    }

    const fn revoked(version: u8, value: char) -> Self {
        Self {
            version,
            value,
            is_signer_revoked: true,
        }
    }

    /// The record that the operator writes to adopt this one.
    fn adopted(self) -> Self {
        Self::valid(self.version + 1, self.value)
    }
}

/// The operator, then three plain members.
type Replicas = [Register; 4];

const OPERATOR: usize = 0;

/// The votes that an adoption needs.
const MAJORITY: usize = 3;

/// The records with which a node can start.
const INITIAL_RECORDS: [Register; 4] = [
    Register::valid(0, '-'),
    Register::valid(10, 'a'),
    Register::revoked(20, 'b'),
    Register::revoked(30, 'c'),
];
const FORGED: Register = Register::revoked(40, 'x');

/// The state after one node has stored a record.
fn with_record(mut nodes: Replicas, node: usize, record: Register) -> Replicas {
    nodes[node] = record;
    nodes
}

/// All states that one step can reach.
fn successors(rule: OnReport, nodes: Replicas, has_attacker: bool) -> Vec<Replicas> {
    let mut next = Vec::new();

    // A record of a valid signer replaces any lesser one.
    for record in nodes {
        for (node, &stored) in nodes.iter().enumerate() {
            if !record.is_signer_revoked && record > stored {
                next.push(with_record(nodes, node, record));
            }
        }
    }

    // The operator adopts a record of the revoked signer that it stores itself.
    let own = nodes[OPERATOR];
    if own.is_signer_revoked {
        next.push(with_record(nodes, OPERATOR, own.adopted()));
    }

    // A member or the attacker reports a greater record of the revoked signer.
    let forgery = has_attacker.then_some(FORGED);
    for record in nodes.into_iter().chain(forgery) {
        if record.is_signer_revoked && record > own {
            next.extend(after_report(rule, nodes, record, has_attacker));
        }
    }

    next
}

/// The states that can follow when the operator receives a report of a record.
fn after_report(
    rule: OnReport,
    nodes: Replicas,
    record: Register,
    has_attacker: bool,
) -> Vec<Replicas> {
    match rule {
        OnReport::WriteAbove => {
            let rewritten = Register::valid(record.version + 1, nodes[OPERATOR].value);
            vec![with_record(nodes, OPERATOR, rewritten)]
        }
        OnReport::Adopt => vec![with_record(nodes, OPERATOR, record.adopted())],
        OnReport::Vote => after_vote(nodes, record, has_attacker),
    }
}

/// The states that can follow a vote on a record. The attacker may vote for it, or abstain.
fn after_vote(nodes: Replicas, record: Register, has_attacker: bool) -> Vec<Replicas> {
    let own = nodes[OPERATOR];
    let holders: Vec<_> = (1..4).filter(|node| nodes[*node] == record).collect();

    let mut next = Vec::new();
    let attacker_votes_options: &[usize] = if has_attacker { &[0, 1] } else { &[0] };
    for attacker_votes in attacker_votes_options {
        if holders.len() + attacker_votes >= MAJORITY {
            next.push(with_record(nodes, OPERATOR, record.adopted()));
        } else if !own.is_signer_revoked {
            next.extend(holders.iter().map(|node| with_record(nodes, *node, own)));
        }
    }
    next
}

/// The properties that a rule breaks in some reachable state.
fn violations(rule: OnReport) -> Vec<&'static str> {
    let mut violations = BTreeSet::new();

    for number in 0..256 {
        let initial = initial_state(number);
        let members_agree = initial[1..].iter().all(|record| *record == initial[1]);
        let is_stable = members_agree && initial[OPERATOR] <= initial[1];

        for nodes in reachable_states(rule, initial) {
            if !converges(rule, nodes) {
                violations.insert("replicas differ");
            }
            if nodes.iter().any(|record| record.value == FORGED.value) {
                violations.insert("a forgery is accepted");
            }

            let has_view_changed = nodes[1..]
                .iter()
                .any(|record| record.value != initial[1].value);
            if is_stable && has_view_changed {
                violations.insert("a view changes");
            }
        }
    }

    violations.into_iter().collect()
}

/// One of the 256 initial states. Two bits of the number select each node's record.
fn initial_state(number: usize) -> Replicas {
    std::array::from_fn(|node| {
        let record_index = (number >> (2 * node)) & 0b11;
        INITIAL_RECORDS[record_index]
    })
}

/// All states that can be reached while the attacker is active.
fn reachable_states(rule: OnReport, initial: Replicas) -> BTreeSet<Replicas> {
    let has_attacker = true;
    let mut states = BTreeSet::from([initial]);
    let mut pending = vec![initial];
    while let Some(nodes) = pending.pop() {
        for next in successors(rule, nodes, has_attacker) {
            if states.insert(next) {
                pending.push(next);
            }
        }
    }
    states
}

/// Whether all nodes end with the same record of a valid signer, once the attacker has stopped.
fn converges(rule: OnReport, nodes: Replicas) -> bool {
    let has_attacker = false;
    let step = |nodes: &Replicas| successors(rule, *nodes, has_attacker).pop();
    let steps_max = 100;
    let states = std::iter::successors(Some(nodes), step);
    let last = states.take(steps_max).last().unwrap();

    last.iter()
        .all(|record| *record == last[0] && !record.is_signer_revoked)
}

#[test]
fn only_a_vote_keeps_every_view_and_keeps_a_revoked_key_out() {
    assert_eq!(violations(OnReport::WriteAbove), ["a view changes"]);
    assert_eq!(
        violations(OnReport::Adopt),
        ["a forgery is accepted", "a view changes"]
    );
    assert_eq!(violations(OnReport::Vote), Vec::<&str>::new());
}
