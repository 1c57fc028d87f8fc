//! An exhaustive model of the revocation of an operator, for one key. It compares three rules for a
//! record of the revoked signer that a peer holds and the remaining operator lacks.
//! `records/roles/disputes.rs` implements the third.
//!
//! All nodes know of the revocation. Partitions have left each with any record, and a liar has the
//! revoked key.

use std::collections::BTreeSet;

#[derive(Clone, Copy, PartialEq, Eq)]
enum OnReport {
    /// The operator writes its own value above the reported version.
    WriteAbove,
    /// The operator adopts the reported record.
    Believe,
    /// The operator adopts a record that most members hold, and has the holders of any other drop
    /// it.
    Vote,
}

/// A version, a value, and whether the signer is revoked.
type Register = (u8, char, bool);
/// The operator, then three plain members.
type Replicas = [Register; 4];

const HELD: [Register; 4] = [
    (0, '-', false),
    (10, 'a', false),
    (20, 'b', true),
    (30, 'c', true),
];
const FORGED: Register = (40, 'x', true);

fn adopted((version, value, _): Register) -> Register {
    (version + 1, value, false)
}

fn steps(rule: OnReport, nodes: Replicas, liar_acts: bool) -> Vec<Replicas> {
    let with = |at: usize, record| {
        std::array::from_fn(|node| if node == at { record } else { nodes[node] })
    };
    let (own, mut next) = (nodes[0], Vec::new());
    for record in nodes.into_iter().filter(|record| !record.2) {
        next.extend(
            (0..4)
                .filter(|at| record > nodes[*at])
                .map(|at| with(at, record)),
        );
    }
    next.extend(own.2.then(|| with(0, adopted(own))));
    for record in nodes
        .into_iter()
        .chain(liar_acts.then_some(FORGED))
        .filter(|it| it.2 && *it > own)
    {
        let holders = || (1..4).filter(|at| nodes[*at] == record);
        match rule {
            OnReport::WriteAbove => next.push(with(0, (record.0 + 1, own.1, false))),
            OnReport::Believe => next.push(with(0, adopted(record))),
            OnReport::Vote => {
                for liars_vote in 0..=usize::from(liar_acts) {
                    if holders().count() + liars_vote > 2 {
                        next.push(with(0, adopted(record)));
                    } else if !own.2 {
                        next.extend(holders().map(|at| with(at, own)));
                    }
                }
            }
        }
    }
    next
}

/// The properties that a rule breaks in some reachable state.
fn violations(rule: OnReport) -> Vec<&'static str> {
    let mut found = BTreeSet::new();
    for number in 0..256 {
        let first: Replicas = std::array::from_fn(|node| HELD[number >> (2 * node) & 3]);
        let is_settled =
            first[1..].iter().all(|record| *record == first[1]) && first[0] <= first[1];
        let (mut seen, mut pending) = (BTreeSet::from([first]), vec![first]);
        while let Some(nodes) = pending.pop() {
            let calm = std::iter::successors(Some(nodes), |nodes| steps(rule, *nodes, false).pop());
            let last = calm.take(100).last().unwrap();
            let faults = [
                (
                    "replicas differ",
                    last.iter().any(|record| *record != last[0] || record.2),
                ),
                (
                    "the liar gives an order",
                    nodes.iter().any(|record| record.1 == FORGED.1),
                ),
                (
                    "a view changes",
                    is_settled && nodes[1..].iter().any(|record| record.1 != first[1].1),
                ),
            ];
            found.extend(
                faults
                    .into_iter()
                    .filter_map(|(name, is_there)| is_there.then_some(name)),
            );
            pending.extend(
                steps(rule, nodes, true)
                    .into_iter()
                    .filter(|next| seen.insert(*next)),
            );
        }
    }
    found.into_iter().collect()
}

#[test]
fn only_a_vote_keeps_every_view_and_keeps_a_revoked_key_out() {
    assert_eq!(violations(OnReport::WriteAbove), ["a view changes"]);
    assert_eq!(
        violations(OnReport::Believe),
        ["a view changes", "the liar gives an order"]
    );
    assert_eq!(violations(OnReport::Vote), [""; 0]);
}
