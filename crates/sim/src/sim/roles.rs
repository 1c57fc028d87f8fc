//! The scenario of `simulate roles`: two operators, four plain members and an adversary, with roles
//! enforced.
//!
//! An order is a record of a type that only operators may write. In each round the operators give
//! orders. A round may also have a partition, a restart and the revocation of an operator. Besides
//! its usual lies, the adversary replays old orders, gives its own, and signs with the keys of the
//! operators that were revoked in earlier rounds. It is never revoked, and the honest nodes must
//! agree at the end of every round.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use bytes::Bytes;
use phalanx_node::util::sync::lock;
use phalanx_proto::{
    NodeId,
    internals::ValueInternals,
    proto::{Protocol, store::lamport},
    types::{
        grants::Grants,
        roles::Roles,
        state::{Options, StateType, Value},
    },
    wire::{Packet, RecordBatch, WireRecord, kind},
};

use super::{World, authority::ISSUER, fault_kinds::Lie, micros};

const KEY_COUNT: u32 = 16;
const PLAIN_MEMBERS: usize = 4;
const OPERATORS: usize = 2;
/// A lease is an order with this time to live.
const LEASE_TTL: Duration = Duration::from_secs(20);
/// The time after its lease by which an order must have expired at every node.
const EXPIRY_TOLERANCE: Duration = Duration::from_secs(1);
/// The bound on the sequence number of a forged order.
const FORGED_SEQ_BOUND: u64 = 1 << 20;
/// Each phase of a round has fewer attempts to give an order than this bound.
const ATTEMPTS_BOUND: u32 = 8;
/// The bound on the delay after each attempt.
const ATTEMPT_DELAY_BOUND_MS: u64 = 20_000;
const HOUR_MS: u64 = 3_600_000;
const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(300);

/// The orders that one node stores: the value of each key.
pub(super) type OrderView = BTreeMap<String, String>;

pub(super) fn backend_type() -> StateType {
    StateType::shared("backend")
}

#[derive(Debug, Default)]
pub(crate) struct RolesOutcome {
    pub(crate) orders: u64,
    pub(crate) revocations: u64,
    /// The longest time from the end of a round's faults to agreement.
    pub(crate) slowest_agreement: Duration,
}

/// The orders that operators have given.
#[derive(Debug, Default)]
pub(super) struct OrderLedger {
    /// Every key and value, with the world time at which it has certainly expired.
    pub(super) issued: BTreeMap<(String, String), u64>,
    /// The permanent orders at the end of the last round.
    pub(super) agreed: OrderView,
    /// The keys written in this round, each once, with the writer and the permanent value.
    pub(super) written: BTreeMap<String, (NodeId, Option<String>)>,
}

impl OrderLedger {
    /// Checks a node's orders. `is_complete` is false for a node that has just lost its state: it
    /// may have synced with the adversary alone, and be missing some orders.
    pub(super) fn check(
        &self,
        view: &OrderView,
        is_complete: bool,
        now: u64,
    ) -> Result<(), String> {
        for (key, value) in view {
            let Some(&expires_at) = self.issued.get(&(key.clone(), value.clone())) else {
                return Err(format!("no operator has given {key} = {value}"));
            };
            if expires_at < now {
                return Err(format!("{key} = {value} has outlasted its lease"));
            }
        }

        if !is_complete {
            return Ok(());
        }

        // A key that was not written in this round must still have its agreed value.
        let permanent = permanent_orders(view);
        let changed_key = permanent
            .keys()
            .chain(self.agreed.keys())
            .filter(|key| !self.written.contains_key(*key))
            .find(|key| permanent.get(*key) != self.agreed.get(*key));
        if let Some(key) = changed_key {
            return Err(format!(
                "{key} went from {:?} to {:?} without an order",
                self.agreed.get(key),
                view.get(key)
            ));
        }

        Ok(())
    }
}

fn permanent_orders(view: &OrderView) -> OrderView {
    view.clone()
        .into_iter()
        .filter(|(_, value)| !value.starts_with("lease"))
        .collect()
}

impl World {
    /// Starts a node that has the current revocation list.
    pub(super) fn start_with_grants(&mut self, grants: Grants) -> NodeId {
        let id = self.next_node_id();
        lock(&self.authority).grants.insert(id.clone(), grants);

        self.start(1);
        self.install_revocations(&id);
        id
    }

    pub(super) fn install_revocations(&mut self, node: &NodeId) {
        let number = lock(&self.authority).revoked.len() as u64;
        self.install_crl(node, ISSUER, number);
    }

    /// Revokes a node, and installs the new revocation list at `first_informed` only. The revoked
    /// node's connections stay open, as if it used those of a second member.
    pub(super) fn revoke_at(&mut self, revoked: &NodeId, first_informed: &NodeId) {
        self.trace_text(revoked, "is revoked");
        lock(&self.authority).revoked.push(revoked.clone());
        self.install_revocations(first_informed);
    }

    pub(super) fn orders_at(&self, node: &NodeId) -> OrderView {
        let records = self.process(node).core.states(&backend_type());
        records
            .into_iter()
            .map(|record| (record.key, record.value.decode().unwrap_or_default()))
            .collect()
    }

    /// Whether these nodes are synced, know all revocations, and store the same orders, none of
    /// which is an orphan (an order that no valid certificate with the grant has signed).
    pub(super) fn agree_on_orders(&self, nodes: &[NodeId]) -> bool {
        let digests: BTreeSet<_> = nodes.iter().map(|node| self.order_digest(node)).collect();
        let all_are_stable = !digests.contains(&None);
        if digests.len() != 1 || !all_are_stable {
            return false;
        }

        let authority = lock(&self.authority);
        let Some(last_revoked) = authority.revoked.last() else {
            return true;
        };
        nodes
            .iter()
            .all(|node| authority.is_revoked_at(node, last_revoked))
    }

    fn order_digest(&self, node: &NodeId) -> Option<u64> {
        self.process(node).core.stable_digest(&backend_type())
    }

    /// An order or a deletion with a version an hour ahead, signed with the key of `signer`, which
    /// need not run.
    pub(super) fn forged_order(
        &mut self,
        signer: &NodeId,
        key: &str,
        value: Option<&str>,
    ) -> RecordBatch {
        let pid = self.pid_of(signer);
        let now = self.process_now(pid);

        let seq = self.rng.u64(1..FORGED_SEQ_BOUND);
        let encoded = value.and_then(|text| Value::encode(text).ok());
        let record = WireRecord {
            seq,
            key: key.into(),
            version: lamport::min_version(now.wall_ms + HOUR_MS),
            timestamp_ms: now.wall_ms,
            deleted: value.is_none(),
            ttl_ms: None,
            value: encoded.map_or_default(Value::into_bytes),
            proof: Bytes::new(),
        };

        let core = &mut self.procs[pid].core;
        let epoch = core.local_node().epoch;
        let mut batch = RecordBatch::new(&backend_type(), signer, epoch, vec![record]);
        core.forge_records(&mut batch, now);
        batch
    }

    /// Makes a node store orders without checking them, so that its push-pulls include them. The
    /// node also sends them to all its peers immediately.
    pub(super) fn push_orders(&mut self, from: &NodeId, batch: &RecordBatch) {
        let pid = self.pid_of(from);
        self.command(pid, |core, now| core.store_unchecked(batch, now));

        for peer in self.procs[pid].peers() {
            let packet = Packet::with_part(kind::RECORDS, batch);
            self.transmit(pid, &peer, packet.into_bytes());
        }
    }

    pub(super) fn copy_orders(&self, node: &NodeId) -> Vec<RecordBatch> {
        let now = self.process_now(self.pid_of(node));
        self.process(node).core.stored_batches(&backend_type(), now)
    }
}

struct RolesRun<'a> {
    world: &'a mut World,
    operators: Vec<NodeId>,
    plain_members: Vec<NodeId>,
    adversary: NodeId,
    /// The nodes whose keys the adversary has.
    compromised: Vec<NodeId>,
    /// Old orders, which the adversary replays.
    captured_orders: Vec<RecordBatch>,
    /// The nodes that are new, have lost their state or were revoked in this round. They may be
    /// missing orders, and their own orders may be lost.
    exempt_nodes: BTreeSet<NodeId>,
    ledger: OrderLedger,
    outcome: RolesOutcome,
}

/// Runs rounds for `duration`.
///
/// # Panics
/// If a node applies an order that no operator gave, if an order is lost, or if the honest nodes do
/// not agree after a round.
pub(crate) fn run_roles_scenario(world: &mut World, duration: Duration) -> RolesOutcome {
    // The per-step checks assume that only its writer repeats a record.
    world.is_checked = false;

    world.settings.roles.mode = Roles::Enforce;
    if world.rng.bool() {
        world.settings.tombstone_ttl = Duration::from_secs(30);
    }

    let plain_members = world.start(PLAIN_MEMBERS);
    let adversary = world.start_with_grants(Grants::default());
    let operators = vec![
        world.start_with_grants(Grants::operator()),
        world.start_with_grants(Grants::operator()),
    ];
    world.run_to_agreement(Duration::from_secs(60));
    world.run(Duration::from_secs(10));

    let lies = world.draw_lies(&Lie::all().collect());
    world.make_adversary(&adversary, &lies);

    let end = world.now + micros(duration);
    let mut run = RolesRun {
        world,
        operators,
        plain_members,
        compromised: vec![adversary.clone()],
        adversary,
        captured_orders: Vec::new(),
        exempt_nodes: BTreeSet::new(),
        ledger: OrderLedger::default(),
        outcome: RolesOutcome::default(),
    };
    while run.world.now < end {
        run.run_round();
    }

    run.outcome
}

impl RolesRun<'_> {
    fn run_round(&mut self) {
        // The first operator may crash and restart in this round, and the second may be revoked.
        self.world.rng.shuffle(&mut self.operators);
        let first = self.operators[0].clone();
        let second = self.operators[1].clone();

        let has_partition = self.one_in(2);
        let crashes_first = self.one_in(4);
        let restarts_member = self.one_in(2);
        let revokes_second = self.one_in(3);

        if has_partition {
            self.partition_randomly();
        }
        if crashes_first {
            self.world.crash(&first);
        }
        self.issue_random_orders();

        if revokes_second {
            let member = self.draw_plain_member();
            self.world.revoke_at(&second, &member);
            self.exempt_nodes.insert(second.clone());
            self.outcome.revocations += 1;
        }
        self.issue_random_orders();

        if restarts_member {
            let member = self.draw_plain_member();
            self.restart(&member);
        }
        self.issue_random_orders();

        // End the round's faults.
        if crashes_first {
            self.restart(&first);
        }
        self.world.heal();
        if revokes_second {
            self.world.crash(&second);
            self.operators.pop();
        }
        self.converge();

        if revokes_second {
            self.replace_operator(second, &first);
            self.converge();
        }
    }

    fn one_in(&mut self, odds: u32) -> bool {
        self.world.rng.u32(..odds) == 0
    }

    fn draw_plain_member(&mut self) -> NodeId {
        let index = self.world.rng.usize(..PLAIN_MEMBERS);
        self.plain_members[index].clone()
    }

    fn partition_randomly(&mut self) {
        let live = self.world.live().into_iter();
        let (side, other_side): (Vec<_>, Vec<_>) = live.partition(|_| self.world.rng.bool());
        self.world.partition(&[&side, &other_side]);
    }

    /// Makes `operator` order the cluster to forget `revoked`, whose key the adversary gets, and
    /// starts a new operator.
    fn replace_operator(&mut self, revoked: NodeId, operator: &NodeId) {
        let pid = self.world.pid_of(operator);
        let order_forget = |core: &mut Protocol, now| core.order_forget(&revoked, now);
        let _ = self.world.command(pid, order_forget);
        self.compromised.push(revoked);

        let replacement = self.world.start_with_grants(Grants::operator());
        self.operators.push(replacement.clone());
        self.exempt_nodes.insert(replacement);
    }

    fn restart(&mut self, node: &NodeId) {
        if self.world.rng.bool() {
            let file = self.world.state_file(node);
            self.world.restart_from(node, &file);
        } else {
            self.world.restart(node);
            self.exempt_nodes.insert(node.clone());
        }

        self.world.install_revocations(node);
    }

    fn issue_random_orders(&mut self) {
        let attempt_count = self.world.rng.u32(..ATTEMPTS_BOUND);
        for _ in 0..attempt_count {
            let writer_index = self.world.rng.usize(..OPERATORS);
            let writer = self.operators[writer_index].clone();
            let key = self.draw_key();
            if self.world.is_up(&writer) && !self.ledger.written.contains_key(&key) {
                self.issue_order(writer, key);
            }

            let delay_ms = self.world.rng.u64(..ATTEMPT_DELAY_BOUND_MS);
            self.advance(Duration::from_millis(delay_ms));
        }
    }

    fn draw_key(&mut self) -> String {
        format!("web-{}", self.world.rng.u32(..KEY_COUNT))
    }

    /// Makes `writer` delete `key`, or write it with or without a lease, if it has the grant.
    fn issue_order(&mut self, writer: NodeId, key: String) {
        let pid = self.world.pid_of(&writer);
        let check_grant = |core: &mut Protocol, now| core.check_grant(&backend_type(), now);
        let grant = self.world.command(pid, check_grant);
        if grant.is_err() {
            return;
        }

        self.outcome.orders += 1;
        let number = self.outcome.orders;
        let choice = self.world.rng.u32(..4);
        let permanent_value = match choice {
            0 => {
                self.world.remove(&writer, &backend_type(), &key);
                None
            }
            1 => {
                let text = format!("lease {number}");
                self.write_order(&writer, &key, &text, Some(LEASE_TTL));
                None
            }
            _ => {
                let text = format!("order {number}");
                self.write_order(&writer, &key, &text, None);
                Some(text)
            }
        };

        self.ledger.written.insert(key, (writer, permanent_value));
    }

    fn write_order(&mut self, writer: &NodeId, key: &str, text: &str, ttl: Option<Duration>) {
        let value = Value::encode(text).expect("a string can be encoded");
        let options = Options { ttl, urgent: true };
        self.world
            .broadcast_with(writer, &backend_type(), key, value, options);

        let expires_at = match ttl {
            Some(ttl) => self.world.now + micros(ttl + EXPIRY_TOLERANCE),
            None => u64::MAX,
        };
        let order = (key.to_owned(), text.to_owned());
        self.ledger.issued.insert(order, expires_at);
    }

    /// Lets the adversary act and time pass, and checks every honest node.
    fn advance(&mut self, duration: Duration) {
        self.run_adversary();
        self.world.run(duration);

        for node in self.honest_nodes() {
            let view = self.world.orders_at(&node);
            let is_complete = !self.exempt_nodes.contains(&node);
            let result = self.ledger.check(&view, is_complete, self.world.now);
            self.world.require(node.as_str(), result);
        }
    }

    /// Lets the adversary replay, forge or capture orders, or do nothing.
    fn run_adversary(&mut self) {
        match self.world.rng.u32(..8) {
            0 | 1 => {
                if let Some(batch) = self.world.rng.choice(&self.captured_orders) {
                    self.world.push_orders(&self.adversary, batch);
                }
            }
            2 => {
                let signer_index = self.world.rng.usize(..self.compromised.len());
                let key = self.draw_key();
                let is_write = self.world.rng.bool();
                let value = is_write.then_some("forged");

                let signer = &self.compromised[signer_index];
                let batch = self.world.forged_order(signer, &key, value);
                self.world.push_orders(&self.adversary, &batch);
            }
            3 => {
                let orders = self.world.copy_orders(&self.plain_members[0]);
                self.captured_orders.extend(orders);
            }
            _ => {}
        }
    }

    fn honest_nodes(&self) -> Vec<NodeId> {
        self.plain_members
            .iter()
            .chain(&self.operators)
            .filter(|node| self.world.is_up(node))
            .cloned()
            .collect()
    }

    /// Waits for agreement, and checks that the agreed state has the orders of every operator that
    /// was not revoked meanwhile.
    fn converge(&mut self) {
        let honest = self.honest_nodes();
        self.wait_for_agreement(&honest);

        let view = permanent_orders(&self.world.orders_at(&honest[0]));
        for node in &honest {
            let is_equal = permanent_orders(&self.world.orders_at(node)) == view;
            assert!(is_equal, "equal digests hide a difference");
        }

        let is_complete = true;
        assert_eq!(
            self.ledger.check(&view, is_complete, self.world.now),
            Ok(())
        );

        for (key, (writer, value)) in std::mem::take(&mut self.ledger.written) {
            let is_stored = view.get(&key) == value.as_ref();
            assert!(
                is_stored || self.exempt_nodes.contains(&writer),
                "the order of {writer} for {key} is lost"
            );
        }

        self.ledger.agreed = view;
        self.exempt_nodes.clear();
    }

    fn wait_for_agreement(&mut self, nodes: &[NodeId]) {
        let started_at = self.world.now;
        loop {
            self.advance(Duration::from_secs(1));

            let elapsed = Duration::from_micros(self.world.now - started_at);
            self.outcome.slowest_agreement = self.outcome.slowest_agreement.max(elapsed);
            if self.world.agree_on_orders(nodes) {
                return;
            }

            assert!(
                elapsed < CONVERGENCE_TIMEOUT,
                "no agreement: {:?}",
                self.digests(nodes)
            );
        }
    }

    fn digests<'n>(&self, nodes: &'n [NodeId]) -> Vec<(&'n NodeId, Option<u64>)> {
        nodes
            .iter()
            .map(|node| (node, self.world.order_digest(node)))
            .collect()
    }
}
