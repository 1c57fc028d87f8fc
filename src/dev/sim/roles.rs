//! The scenario of `simulate roles`: two operators, four plain members and a liar, with roles
//! enforced.
//!
//! Each round has orders, and may have a partition, a restart and the revocation of an operator.
//! Besides its usual lies, the liar replays old orders, gives its own, and signs with the keys of
//! the operators that were revoked in earlier rounds. It is never revoked, and the honest nodes
//! must agree at the end of every round.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;

use super::{World, authority::ISSUER, fault_kinds::Lie, micros};
use crate::proto::store::lamport;
use crate::util::sync::lock;
use crate::wire::{Packet, RecordBatch, WireRecord, kind};
use crate::{Grants, NodeId, Options, Roles, StateType, Value};

const KEYS: u32 = 16;
const PLAIN: usize = 4;
const LEASE: Duration = Duration::from_secs(20);
const AGREE_WITHIN: Duration = Duration::from_secs(300);

/// The values by key.
pub(super) type OrderView = BTreeMap<String, String>;

pub(super) fn backend() -> StateType {
    StateType::shared("backend")
}

#[derive(Debug, Default)]
pub(crate) struct RolesOutcome {
    pub(crate) orders: u64,
    pub(crate) revocations: u64,
    /// The longest time from the end of a round's faults to agreement.
    pub(crate) slowest: Duration,
}

/// The orders that operators have given.
#[derive(Debug, Default)]
pub(super) struct OrderLedger {
    /// Every key and value, with the world time at which it has certainly expired.
    pub(super) given: BTreeMap<(String, String), u64>,
    /// The lasting orders at the end of the last round.
    pub(super) settled: OrderView,
    /// The keys written in this round, each once, with the writer and the lasting value.
    pub(super) written: BTreeMap<String, (NodeId, Option<String>)>,
}

impl OrderLedger {
    /// Checks a node's orders. One that has just lost its state may have synced with the liar
    /// alone, and lack some.
    pub(super) fn check(
        &self,
        view: &OrderView,
        is_complete: bool,
        now: u64,
    ) -> Result<(), String> {
        for (key, value) in view {
            match self.given.get(&(key.clone(), value.clone())) {
                None => return Err(format!("no operator has given {key} = {value}")),
                Some(expires_at) if *expires_at < now => {
                    return Err(format!("{key} = {value} has outlasted its lease"));
                }
                Some(_) => {}
            }
        }
        let lasting = lasting(view);
        let mut untouched = lasting
            .keys()
            .chain(self.settled.keys())
            .filter(|key| !self.written.contains_key(*key));
        match untouched.find(|key| is_complete && lasting.get(*key) != self.settled.get(*key)) {
            Some(key) => Err(format!(
                "{key} went from {:?} to {:?} without an order",
                self.settled.get(key),
                view.get(key)
            )),
            None => Ok(()),
        }
    }
}

fn lasting(view: &OrderView) -> OrderView {
    view.clone()
        .into_iter()
        .filter(|(_, value)| !value.starts_with("lease"))
        .collect()
}

impl World {
    /// Starts a node that has the current revocation list.
    pub(super) fn start_granted(&mut self, grants: Grants) -> NodeId {
        let id = NodeId::new(format!("n{:02}", self.names.len()))
            .expect("a short name of letters and digits");
        lock(&self.authority).grants.insert(id.clone(), grants);
        self.start(1);
        self.give_revocations(&id);
        id
    }

    pub(super) fn give_revocations(&mut self, node: &NodeId) {
        let number = lock(&self.authority).revoked.len() as u64;
        self.give_list(node, ISSUER, number);
    }

    /// Revokes a node, and gives the list to one other. Its connections stay, as if it used a
    /// second member's.
    pub(super) fn revoke_at(&mut self, revoked: &NodeId, first: &NodeId) {
        self.note(revoked, "is revoked");
        lock(&self.authority).revoked.push(revoked.clone());
        self.give_revocations(first);
    }

    pub(super) fn orders_at(&self, node: &NodeId) -> OrderView {
        let records = self.process(node).core.states(&backend()).into_iter();
        records
            .map(|record| (record.key, record.value.decode().unwrap_or_default()))
            .collect()
    }

    /// Whether these nodes are synced, know all revocations, and hold the same orders, all of which
    /// count.
    pub(super) fn agree_on_orders(&self, nodes: &[NodeId]) -> bool {
        let digests: BTreeSet<_> = nodes
            .iter()
            .map(|node| self.process(node).core.settled_digest(&backend()))
            .collect();
        let authority = lock(&self.authority);
        let knows_all = |node| {
            authority
                .revoked
                .last()
                .is_none_or(|last| authority.is_revoked_at(node, last))
        };
        digests.len() == 1 && !digests.contains(&None) && nodes.iter().all(knows_all)
    }

    /// An order or a deletion with a version an hour ahead, signed with the key of `signer`, which
    /// need not run.
    pub(super) fn forged_order(
        &mut self,
        signer: &NodeId,
        key: &str,
        value: Option<&str>,
    ) -> RecordBatch {
        let (pid, seq) = (self.pid_of(signer), self.rng.u64(1..1 << 20));
        let now = self.now_of(pid);
        let record = WireRecord {
            seq,
            key: key.into(),
            version: lamport::least(now.wall_ms + 3_600_000),
            timestamp_ms: now.wall_ms,
            deleted: value.is_none(),
            ttl_ms: None,
            value: value
                .and_then(|text| Value::encode(text).ok())
                .map(Value::into_bytes)
                .unwrap_or_default(),
            proof: Bytes::new(),
        };
        let core = &mut self.procs[pid].core;
        let mut batch = RecordBatch::new(&backend(), signer, core.local_node().epoch, vec![record]);
        core.forge_records(&mut batch, now);
        batch
    }

    /// Has a node store orders unchecked, so that it offers them in push-pulls, and send them to
    /// all its peers.
    pub(super) fn push_orders(&mut self, from: &NodeId, batch: &RecordBatch) {
        let pid = self.pid_of(from);
        self.command(pid, |core, now| core.store_unchecked(batch, now));
        for peer in self.procs[pid].conns.keys().cloned().collect::<Vec<_>>() {
            self.transmit(pid, &peer, Packet::of(kind::RECORDS, batch).into_bytes());
        }
    }

    pub(super) fn copy_orders(&self, node: &NodeId) -> Vec<RecordBatch> {
        self.process(node)
            .core
            .stored_batches(&backend(), self.now_of(self.pid_of(node)))
    }
}

struct RolesRun<'a> {
    world: &'a mut World,
    operators: Vec<NodeId>,
    plain: Vec<NodeId>,
    liar: NodeId,
    /// The nodes whose keys the liar has.
    stolen: Vec<NodeId>,
    hoard: Vec<RecordBatch>,
    /// The nodes that have lost their state in this round, or were revoked in it.
    exempt: BTreeSet<NodeId>,
    ledger: OrderLedger,
    outcome: RolesOutcome,
}

/// Runs rounds for `span`.
///
/// # Panics
/// If an order counts that no operator gave, an order is lost, or the honest nodes do not agree
/// after a round.
pub(crate) fn give_orders(world: &mut World, duration: Duration) -> RolesOutcome {
    world.checked = false; // the checkers of each step assume that only its writer repeats a record
    world.settings.roles.mode = Roles::Enforce;
    if world.rng.bool() {
        world.settings.tombstone_ttl = Duration::from_secs(30);
    }
    let (plain, liar) = (world.start(PLAIN), world.start_granted(Grants::default()));
    let operators = [(); 2]
        .map(|()| world.start_granted(Grants::operator()))
        .into();
    world.run_to_agreement(Duration::from_secs(60));
    world.run(Duration::from_secs(10));
    let lies = world.draw_lies(&Lie::all().collect());
    world.make_liar(&liar, &lies);
    let (end, stolen) = (world.now + micros(duration), vec![liar.clone()]);
    let (hoard, exempt, ledger, outcome) = Default::default();
    let mut run = RolesRun {
        world,
        operators,
        plain,
        liar,
        stolen,
        hoard,
        exempt,
        ledger,
        outcome,
    };
    while run.world.now < end {
        run.round();
    }
    run.outcome
}

impl RolesRun<'_> {
    fn round(&mut self) {
        self.world.rng.shuffle(&mut self.operators);
        let [stays, goes] = [0, 1].map(|at| self.operators[at].clone());
        let [is_cut, is_away, restarts, revokes] =
            [2, 4, 2, 3].map(|odds| self.world.rng.u32(..odds) == 0);
        if is_cut {
            let (one, other): (Vec<_>, Vec<_>) = self
                .world
                .live()
                .into_iter()
                .partition(|_| self.world.rng.bool());
            self.world.partition(&[&one, &other]);
        }
        if is_away {
            self.world.crash(&stays);
        }
        self.order_for_a_while();
        if revokes {
            let first = self.plain[self.world.rng.usize(..PLAIN)].clone();
            self.world.revoke_at(&goes, &first);
            self.exempt.insert(goes.clone());
            self.outcome.revocations += 1;
        }
        self.order_for_a_while();
        if restarts {
            let node = self.plain[self.world.rng.usize(..PLAIN)].clone();
            self.restart(&node);
        }
        self.order_for_a_while();
        if is_away {
            self.restart(&stays);
        }
        self.world.heal();
        if revokes {
            self.world.crash(&goes);
            self.operators.pop();
        }
        self.settle();
        if revokes {
            let _ = self.world.command(self.world.pid_of(&stays), |core, now| {
                core.order_forget(&goes, now)
            });
            self.stolen.push(goes);
            self.operators
                .push(self.world.start_granted(Grants::operator()));
            self.exempt.extend(self.operators.last().cloned());
            self.settle();
        }
    }

    fn restart(&mut self, node: &NodeId) {
        if self.world.rng.bool() {
            let file = self.world.state_file(node);
            self.world.restart_from(node, &file);
        } else {
            self.world.restart(node);
            self.exempt.insert(node.clone());
        }
        self.world.give_revocations(node);
    }

    fn order_for_a_while(&mut self) {
        for _ in 0..self.world.rng.u32(..8) {
            let (writer, key) = (
                self.operators[self.world.rng.usize(..2)].clone(),
                self.draw_key(),
            );
            if self.world.is_up(&writer) && !self.ledger.written.contains_key(&key) {
                self.order(writer, key);
            }
            let delay_ms = self.world.rng.u64(..20_000);
            self.pass(Duration::from_millis(delay_ms));
        }
    }

    fn draw_key(&mut self) -> String {
        format!("web-{}", self.world.rng.u32(..KEYS))
    }

    fn order(&mut self, writer: NodeId, key: String) {
        let pid = self.world.pid_of(&writer);
        if self
            .world
            .command(pid, |core, now| core.check_grant(&backend(), now))
            .is_err()
        {
            return;
        }
        self.outcome.orders += 1;
        let kind = self.world.rng.u32(..4);
        let text = format!(
            "{} {}",
            if kind == 1 { "lease" } else { "order" },
            self.outcome.orders
        );
        if kind == 0 {
            self.world.remove(&writer, &backend(), &key);
        } else {
            let (value, ttl) = (
                Value::encode(&text).expect("a text can be encoded"),
                (kind == 1).then_some(LEASE),
            );
            self.world.broadcast_with(
                &writer,
                &backend(),
                &key,
                value,
                Options { ttl, urgent: true },
            );
            let end = ttl.map_or(u64::MAX, |ttl| {
                self.world.now + micros(ttl + Duration::from_secs(1))
            });
            self.ledger.given.insert((key.clone(), text.clone()), end);
        }
        self.ledger
            .written
            .insert(key, (writer, (kind > 1).then_some(text)));
    }

    /// Lets the liar act and time pass, and checks every honest node.
    fn pass(&mut self, duration: Duration) {
        let batch = match self.world.rng.u32(..8) {
            0 | 1 => self.world.rng.choice(&self.hoard).cloned(),
            2 => {
                let (signer, key) = (
                    self.stolen[self.world.rng.usize(..self.stolen.len())].clone(),
                    self.draw_key(),
                );
                let value = self.world.rng.bool().then_some("forged");
                Some(self.world.forged_order(&signer, &key, value))
            }
            3 => {
                self.hoard.extend(self.world.copy_orders(&self.plain[0]));
                None
            }
            _ => None,
        };
        if let Some(batch) = batch {
            self.world.push_orders(&self.liar, &batch);
        }
        self.world.run(duration);
        for node in self.honest() {
            let checked = self.ledger.check(
                &self.world.orders_at(&node),
                !self.exempt.contains(&node),
                self.world.now,
            );
            self.world.require(node.as_str(), checked);
        }
    }

    fn honest(&self) -> Vec<NodeId> {
        self.plain
            .iter()
            .chain(&self.operators)
            .filter(|node| self.world.is_up(node))
            .cloned()
            .collect()
    }

    /// Waits for agreement, and checks that it has the orders of every operator that was not
    /// revoked meanwhile.
    fn settle(&mut self) {
        let (begun, honest) = (self.world.now, self.honest());
        loop {
            self.pass(Duration::from_secs(1));
            let took = Duration::from_micros(self.world.now - begun);
            self.outcome.slowest = self.outcome.slowest.max(took);
            if self.world.agree_on_orders(&honest) {
                break;
            }
            let digest = |node| {
                (
                    node,
                    self.world.process(node).core.settled_digest(&backend()),
                )
            };
            assert!(
                took < AGREE_WITHIN,
                "no agreement: {:?}",
                honest.iter().map(digest).collect::<Vec<_>>()
            );
        }
        let view = lasting(&self.world.orders_at(&honest[0]));
        assert!(
            honest
                .iter()
                .all(|node| lasting(&self.world.orders_at(node)) == view),
            "equal digests hide a difference"
        );
        assert_eq!(self.ledger.check(&view, true, self.world.now), Ok(()));
        for (key, (writer, value)) in std::mem::take(&mut self.ledger.written) {
            assert!(
                self.exempt.contains(&writer) || view.get(&key) == value.as_ref(),
                "the order of {writer} for {key} is lost"
            );
        }
        self.ledger.settled = view;
        self.exempt.clear();
    }
}
