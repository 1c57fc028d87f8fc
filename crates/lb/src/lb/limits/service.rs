//! Connects keepers and escrow to a cluster: share claims travel as records, and the rest as direct
//! messages on two channels.
//!
//! A node that starts is *seeded* once its peers have sent it initial snapshots of the buckets that
//! it is to keep.
//!
//! The service has a thread, so that a busy runtime does not delay its timers. On paused time it is
//! a task.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex, Weak};
use std::{future::poll_fn, pin::Pin, task::Context, task::Poll, time::Duration};

use futures_core::Stream as _;
use phalanx_node::{
    DirectMessage, DirectMessages,
    driver::{
        ANY_RECORD, Driver, LifecycleReply, LifecycleRequest, LifecycleRequests, StateStream,
        core_clock,
    },
    internals::StateStreamInternals,
    util::{
        clock,
        sync::lock,
        task::{boxed, inherit, race},
    },
};
use phalanx_proto::{Error, NodeId, types::error::OneLine, wire::decoder};
use tokio::{
    runtime::Builder,
    sync::{Notify, watch},
    task::JoinSet,
    time::sleep_until,
};

use super::escrow::broker::{ANSWER_TIMEOUT, Broker};
use super::escrow::message::{LoanGrants, LoanRequests, NodeNumber};
use super::escrow::{buckets::Buckets, shares::ShareAllocator};
use super::keeper::call::{KeeperCall, PendingCall};
use super::keeper::message::{self, KeeperMessage, TokenReply};
use super::keeper::placement::{Candidate, RunId};
use super::keeper::{bucket::BUCKETS_MAX, protocol::KeeperProtocol, store::BucketStore};
use super::registry::{self, ClaimRegistry, claim_type};
use super::{clock::LimitClock, limited_keys};
use crate::lb::live_nodes::MonoTime;

/// The channel of loan requests. Their fields are encoded by position, so a new format needs a new
/// channel number.
pub(super) const CHANNEL: &str = "phalanx.limits.1";
/// The indices of the two channels in a node's inbox.
const LOAN_INBOX: usize = 0;
const KEEPER_INBOX: usize = 1;
/// The number of the escrow's shards. With so many, rebuilding one shard's table of rarely used
/// keys delays few requests, and only briefly.
const SHARDS: usize = 1_024;
/// The delay between readings of the share claims, for each node: a change makes every node write
/// its claim.
const READ_DELAY_PER_NODE: Duration = Duration::from_millis(1);
/// The extra delay between readings while the node waits for its peers and their initial snapshots.
const SEEDING_READ_DELAY: Duration = Duration::from_millis(100);
/// The longest that a leave waits for the peers to get this node's buckets.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(10);
/// The capacity of the queue of changes to share claims and members.
const CHANGES_QUEUED_MAX: usize = 1_024;
/// The run of a node with clustering disabled, which has no epoch.
const STANDALONE_RUN: RunId = 0;

/// The state that requests and the service share.
pub(super) struct LimitState {
    pub(super) store: Arc<BucketStore>,
    pub(super) escrow: Arc<Buckets>,
    /// The round trip to the farthest keeper, in microseconds.
    pub(super) round_trip: AtomicU64,
    /// Notified when a peer's message may have decided requests that wait.
    pub(super) progress: Notify,
    pub(super) is_ready: watch::Sender<bool>,
    pub(super) messages: AtomicU64,
    pub(super) unanswered: AtomicU64,
    pub(super) clock: LimitClock,
    driver: Weak<Driver>,
    wake: Arc<Notify>,
    /// The channels of loan requests and of keepers; `None` once detached. Locked while the share
    /// claim is written, so that no write follows its withdrawal.
    inbox: Mutex<Option<[DirectMessages; 2]>>,
}

impl LimitState {
    pub(super) fn now(&self) -> MonoTime {
        self.clock.now()
    }

    /// Waits for a message on one of the two channels. Returns `None` once detached.
    async fn receive(&self, channel: usize) -> Option<DirectMessage> {
        poll_fn(|cx| self.poll_inbox(channel, cx)).await
    }

    fn poll_inbox(&self, channel: usize, cx: &mut Context<'_>) -> Poll<Option<DirectMessage>> {
        match lock(&self.inbox).as_mut() {
            Some(inbox) => Pin::new(&mut inbox[channel]).poll_next(cx),
            None => Poll::Ready(None),
        }
    }
}

/// The service's owner. Dropping it ends the service and gives up the node's share.
pub(super) struct LimitService {
    pub(super) state: Arc<LimitState>,
    #[cfg(feature = "metrics")]
    pub(super) node_id: NodeId,
    /// The number of the worker's job, with which it can be cancelled while it waits for its
    /// thread.
    job: Option<u64>,
}

impl LimitService {
    pub(super) fn attach(driver: &Arc<Driver>) -> Result<Self, Error> {
        let _process = driver.process().enter();
        let clock = LimitClock::new(core_clock::paused_runtime());
        driver.attach(&[claim_type()], ANY_RECORD)?;
        let loan_channel = read_channel_or_detach(driver, CHANNEL)?;
        let keeper_channel = read_channel_or_detach(driver, message::CHANNEL)?;
        let inbox = [loan_channel, keeper_channel];

        let wake = Arc::new(Notify::new());
        let store = BucketStore::new(BUCKETS_MAX, clock::entropy(), waker(&wake));
        let secret = [clock::entropy(), clock::entropy()];
        let escrow = Buckets::new(SHARDS, secret, waker(&wake));
        let state = Arc::new(LimitState {
            store: Arc::new(store),
            escrow: Arc::new(escrow),
            round_trip: AtomicU64::new(0),
            progress: Notify::new(),
            is_ready: watch::Sender::new(false),
            messages: AtomicU64::new(0),
            unanswered: AtomicU64::new(0),
            driver: Arc::downgrade(driver),
            clock,
            wake,
            inbox: Mutex::new(Some(inbox)),
        });

        let worker = Worker::new(Arc::clone(&state), driver);

        // If this function returns early, dropping the service detaches it.
        let mut service = Self {
            #[cfg(feature = "metrics")]
            node_id: driver.node_id(),
            state,
            job: None,
        };

        if let Some(runtime) = core_clock::paused_runtime() {
            runtime.spawn(boxed(worker.run())); // it ends with the service
            return Ok(service);
        }

        let job = driver
            .threads()
            .run("phalanx-limits", move || worker.run_blocking());
        service.job = job.map_err(|source| Error::NoThread { source })?;
        Ok(service)
    }
}

impl Drop for LimitService {
    fn drop(&mut self) {
        *lock(&self.state.inbox) = None;
        self.state.wake.notify_one();

        if let Some(driver) = self.state.driver.upgrade() {
            driver.threads().cancel_deferred(self.job);
            registry::withdraw(&driver);
            driver.detach(&[claim_type()]);
        }
    }
}

fn read_channel_or_detach(driver: &Arc<Driver>, channel: &str) -> Result<DirectMessages, Error> {
    driver
        .read_channel(channel)
        .inspect_err(|_| driver.detach(&[claim_type()]))
}

fn waker(wake: &Arc<Notify>) -> Box<dyn Fn() + Send + Sync> {
    let wake = Arc::clone(wake);
    Box::new(move || wake.notify_one())
}

struct Worker {
    state: Arc<LimitState>,
    /// Changes of share claims and members. They only prompt a reading, so it does not matter if
    /// some are dropped.
    changes: StateStream,
    has_changes: bool,
    next_read_at: MonoTime,
    next_report_at: MonoTime,
    registry: ClaimRegistry,
    allocator: ShareAllocator,
    broker: Broker,
    /// Each message's lender, sequence number and answer.
    loan_answers: JoinSet<(NodeNumber, u64, LoanGrants)>,
    keeper: KeeperProtocol,
    /// The run (from a start of the node to its stop) in which this node was seeded.
    seeded_run: Option<RunId>,
    keeper_replies: JoinSet<(PendingCall, Option<Vec<TokenReply>>)>,
    lifecycle_requests: LifecycleRequests,
    /// Delays the node's sync until the node is seeded.
    pending_sync: Option<LifecycleReply>,
    /// Delays the node's leave until the flush has ended, or until the deadline.
    pending_leave: Option<(LifecycleReply, MonoTime)>,
    rng: fastrand::Rng,
}

enum LimitEvent {
    LoanRequests(DirectMessage),
    KeeperRequests(DirectMessage),
    KeeperReply(PendingCall, Option<Vec<TokenReply>>),
    LoanAnswer(NodeNumber, u64, LoanGrants),
    Lifecycle(LifecycleRequest, LifecycleReply),
    /// A share claim or a member has changed.
    Changed,
    /// Work may be due.
    Due,
    Closed,
}

impl Worker {
    fn new(state: Arc<LimitState>, driver: &Arc<Driver>) -> Self {
        let mut worker = Self {
            changes: driver.watch_for_table(&claim_type(), CHANGES_QUEUED_MAX),
            has_changes: false,
            next_read_at: MonoTime::ZERO,
            next_report_at: limited_keys::PUBLISH_INTERVAL,
            registry: ClaimRegistry::default(),
            allocator: ShareAllocator::new(clock::entropy()),
            broker: Broker::new(Arc::clone(&state.escrow)),
            loan_answers: JoinSet::new(),
            keeper: KeeperProtocol::new(Arc::clone(&state.store)),
            seeded_run: None,
            keeper_replies: JoinSet::new(),
            lifecycle_requests: driver.participate(),
            pending_sync: None,
            pending_leave: None,
            rng: fastrand::Rng::with_seed(clock::entropy()),
            state,
        };

        worker.read_claims(driver);
        worker
    }

    /// Runs the worker on a runtime of its own, on the calling thread.
    fn run_blocking(self) {
        match Builder::new_current_thread().enable_time().build() {
            Ok(runtime) => runtime.block_on(self.run()),
            Err(error) => {
                tracing::warn!(
                    target: "phalanx::lb::limits::service",
                    error = %OneLine(&error),
                    advice = "raise TasksMax or LimitNOFILE (ulimit -u, -n), and restart the process",
                    "no runtime for the limits; they are not shared"
                );
            }
        }
    }

    /// Works until the service or the cluster is dropped.
    async fn run(mut self) {
        let state = Arc::clone(&self.state);
        while let Some(driver) = state.driver.upgrade() {
            let next_timeout = self.run_due_work(&driver);
            drop(driver); // a service that waits must not keep the cluster alive

            match self.next_event(next_timeout).await {
                LimitEvent::LoanRequests(message) => self.answer_loan_requests(message),
                LimitEvent::KeeperRequests(message) => self.answer_keeper(message),
                LimitEvent::KeeperReply(pending, replies) => self.on_keeper_reply(pending, replies),
                LimitEvent::LoanAnswer(lender, sequence, grants) => {
                    self.broker.on_answer(lender, sequence, grants, state.now());
                    state.progress.notify_waiters();
                }
                LimitEvent::Lifecycle(request, reply) => self.on_lifecycle_request(request, reply),
                LimitEvent::Changed => self.has_changes = true,
                LimitEvent::Due => {}
                LimitEvent::Closed => return,
            }
        }
    }

    /// Peers can keep either inbox full, so neither may always go before the other events.
    async fn next_event(&mut self, next_timeout: MonoTime) -> LimitEvent {
        let state = &self.state;
        let loan_requests = async {
            let message = state.receive(LOAN_INBOX).await;
            message.map_or(LimitEvent::Closed, LimitEvent::LoanRequests)
        };
        let keeper_requests = async {
            let message = state.receive(KEEPER_INBOX).await;
            message.map_or(LimitEvent::Closed, LimitEvent::KeeperRequests)
        };
        let mut inbox_rng = self.rng.fork();
        let requests = race(&mut inbox_rng, loan_requests, keeper_requests);

        let other = async {
            tokio::select! {
                biased;
                Some((request, reply)) = self.lifecycle_requests.recv() => {
                    LimitEvent::Lifecycle(request, reply)
                }
                Some(Ok((pending, replies))) = self.keeper_replies.join_next() => {
                    LimitEvent::KeeperReply(pending, replies)
                }
                Some(Ok((lender, sequence, grants))) = self.loan_answers.join_next() => {
                    LimitEvent::LoanAnswer(lender, sequence, grants)
                }
                change = poll_fn(|cx| self.changes.poll_input(cx)) => match change {
                    Some(_) => LimitEvent::Changed,
                    None => LimitEvent::Closed,
                },
                () = state.wake.notified() => LimitEvent::Due,
                () = sleep_until(state.clock.instant(next_timeout)) => LimitEvent::Due,
            }
        };
        race(&mut self.rng, requests, other).await
    }

    /// Does the work that is due, and returns the time at which more is due.
    fn run_due_work(&mut self, driver: &Arc<Driver>) -> MonoTime {
        let now = self.state.now();

        if self.read_deadline().is_some_and(|deadline| deadline <= now) {
            self.read_claims(driver);
        }
        if self.next_report_at <= now {
            self.next_report_at = now + limited_keys::PUBLISH_INTERVAL;
            self.sweep_and_report(driver, now);
        }

        for requests in self.broker.poll(now) {
            self.send_loan_requests(Arc::clone(driver), requests);
        }
        for call in self.keeper.poll(now) {
            self.call_keeper(Arc::clone(driver), call);
        }

        // Dropping a reply lets the node's sync or leave proceed.
        if self.is_seeded() {
            self.pending_sync = None;
        }
        if let Some((_, deadline)) = &self.pending_leave
            && (*deadline <= now || self.keeper.is_flushed())
        {
            self.pending_leave = None;
        }

        let timeouts = [
            self.read_deadline(),
            self.broker.next_timeout(),
            self.keeper.next_timeout(),
        ];
        timeouts
            .into_iter()
            .flatten()
            .fold(self.next_report_at, MonoTime::min)
    }

    fn on_keeper_reply(&mut self, pending: PendingCall, replies: Option<Vec<TokenReply>>) {
        self.keeper.handle_reply(pending, replies, self.state.now());

        let round_trip_us = u64::try_from(self.keeper.round_trip().as_micros()).unwrap_or(0);
        self.state.round_trip.store(round_trip_us, Relaxed);
    }

    fn on_lifecycle_request(&mut self, request: LifecycleRequest, reply: LifecycleReply) {
        let now = self.state.now();

        // The last reading may be from before the node's start, or before the leave of a peer.
        self.has_changes = true;
        self.next_read_at = now;

        match request {
            LifecycleRequest::BecomeReady => self.pending_sync = Some(reply),
            LifecycleRequest::Flush => {
                self.keeper.flush(now);
                self.pending_leave = Some((reply, now + FLUSH_TIMEOUT));
            }
            LifecycleRequest::Export => {
                let buckets = self.state.store.export(now);
                _ = reply.send(buckets.encode());
            }
            LifecycleRequest::Import(bytes) => {
                if let Some(message) = KeeperMessage::decode(&bytes) {
                    let sender = None;
                    self.keeper.answer(sender, message, now);
                }
            }
        }
    }

    fn sweep_and_report(&mut self, driver: &Driver, now: MonoTime) {
        let LimitState { escrow, store, .. } = &*self.state;
        escrow.sweep(now);
        store.sweep(now);
        self.keeper.sweep(now);

        let limited = [store.limited_keys(now), escrow.limited_keys(now)].concat();
        limited_keys::publish(driver, limited);

        // No event reports that a path has become indirect, or direct again. So the claims are read
        // again while a peer does not answer, or is reached only through others.
        if self.keeper.has_down_peer() || self.registry.has_indirect_peers() {
            self.has_changes = true;
        }
    }

    fn run_id(&self) -> Option<RunId> {
        self.registry.run(self.allocator.claim().node)
    }

    /// Whether this node has received the buckets that it is to keep, or does not run.
    fn is_seeded(&self) -> bool {
        self.run_id().is_none_or(|run| self.seeded_run == Some(run))
    }

    fn read_deadline(&self) -> Option<MonoTime> {
        let after_change = self.has_changes.then_some(self.next_read_at);
        let while_seeding = if self.is_seeded() {
            None
        } else {
            Some(self.next_read_at + SEEDING_READ_DELAY)
        };

        let deadlines = [
            after_change,
            while_seeding,
            self.allocator.next_timeout(),
            self.registry.next_timeout(),
        ];
        deadlines.into_iter().flatten().min()
    }

    fn read_claims(&mut self, driver: &Driver) {
        let claims = self.registry.read(driver);
        let now = self.state.now();
        self.has_changes = false;
        let members = u32::try_from(claims.members).unwrap_or(u32::MAX);
        self.next_read_at = now + READ_DELAY_PER_NODE * members;

        let allocation = self.allocator.update(claims, now);
        self.broker.set_allocation(&allocation, now);

        self.update_candidates(driver, now);
        if !self.is_seeded() && self.keeper.has_received_buckets(now) {
            self.seeded_run = self.run_id();
            self.update_candidates(driver, now);
        }

        // The lock stays held during the write, so that no write follows the claim's withdrawal.
        if let Some(_inbox) = &*lock(&self.state.inbox) {
            let claim = self.allocator.claim();
            let candidacy = self.registry.candidacy(self.is_seeded());
            self.registry.publish(driver, claim, candidacy, now);
        }

        let is_ready = self.allocator.is_ready() && self.is_seeded();
        self.state.is_ready.send_replace(is_ready);
        self.state.progress.notify_waiters();
    }

    /// Passes the candidates to the keeper protocol. This node's entry shows its current state, not
    /// its published record.
    fn update_candidates(&mut self, driver: &Driver, now: MonoTime) {
        let mut candidates = self.registry.candidates().clone();
        let node = driver.node_id();
        let config = driver.config();
        let local_run = if config.enabled {
            self.run_id()
        } else {
            Some(STANDALONE_RUN)
        };
        let candidacy = self.registry.candidacy(self.is_seeded());

        candidates.is_complete = self.allocator.knows_all_claims();
        candidates.live.retain(|candidate| candidate.node != node);
        if let Some(run) = local_run {
            candidates.live.push(Candidate {
                node,
                run,
                zone: config.zone.clone(),
                candidacy,
            });
        }

        self.keeper.set_candidates(local_run, candidates, now);
    }

    fn call_keeper(&mut self, driver: Arc<Driver>, call: KeeperCall) {
        let KeeperCall {
            message,
            timeout,
            pending,
        } = call;
        if !message.is_ping() {
            self.state.messages.fetch_add(1, Relaxed);
        }

        let candidates = &self.registry.candidates().live;
        let node = candidates
            .iter()
            .find(|candidate| candidate.run == pending.to)
            .map(|candidate| candidate.node.clone());

        self.keeper_replies.spawn(inherit(async move {
            let replies = request_replies(&driver, node, &message, timeout).await;
            (pending, replies)
        }));
    }

    fn answer_keeper(&mut self, message: DirectMessage) {
        if !message.wants_answer() {
            return; // its sender has given up, and sends it again or elsewhere
        }

        let Some(decoded) = KeeperMessage::decode(message.bytes()) else {
            message.refuse("the message is not one for a keeper of limits");
            return;
        };

        let candidates = &self.registry.candidates().live;
        let from = candidates
            .iter()
            .find(|candidate| candidate.node == *message.from())
            .map(|candidate| candidate.run);
        if from.is_none() && matches!(decoded, KeeperMessage::Snapshots { .. }) {
            // Initial snapshots count towards seeding only if their sender is known.
            message.refuse("the sender's seat has not arrived yet");
            return;
        }

        let now = self.state.now();
        let replies = self.keeper.answer(from, decoded, now);
        message.answer(TokenReply::encode_all(&replies));

        // The next reading of the claims marks this node as seeded.
        if !self.is_seeded() && self.keeper.has_received_buckets(now) {
            self.has_changes = true;
        }
    }

    fn send_loan_requests(&mut self, driver: Arc<Driver>, requests: LoanRequests) {
        self.state.messages.fetch_add(1, Relaxed);

        let node = self.registry.node_id(requests.to).cloned();
        self.loan_answers.spawn(inherit(async move {
            let grants = request_grants(&driver, node, &requests).await;
            (requests.to, requests.sequence, grants.unwrap_or_default())
        }));
    }

    fn answer_loan_requests(&mut self, message: DirectMessage) {
        if !message.wants_answer() {
            return; // tokens in an answer that nobody reads would be lost
        }

        if let Some(answer) = self.grant_loans(&message) {
            message.answer(answer);
        } else {
            message.refuse("the message is not a loan request of a node that shares the limits");
        }
        self.state.progress.notify_waiters();
    }

    /// Returns the encoded grants; `None` if the message is malformed, or is not from the node that
    /// it names as its sender.
    fn grant_loans(&mut self, message: &DirectMessage) -> Option<Vec<u8>> {
        let requests: LoanRequests = decoder::from_slice(message.bytes()).ok()?;
        if self.registry.node_id(requests.from) != Some(message.from()) {
            return None;
        }

        let grants = self.broker.answer(&requests, self.state.now());
        rmp_serde::to_vec(&grants).ok()
    }
}

/// Sends a message to a keeper. Returns `None` if the node is unknown, or sends no valid answer.
async fn request_replies(
    driver: &Driver,
    node: Option<NodeId>,
    message: &KeeperMessage,
    timeout: Duration,
) -> Option<Vec<TokenReply>> {
    let node = node?;
    let bytes = message.encode().into();
    let request = driver.request(&node, message::CHANNEL, bytes, timeout);
    let answer = request.await.ok()?;
    TokenReply::decode_all(&answer)
}

/// Sends loan requests to a lender. Returns `None` if the node is unknown, or sends no valid
/// answer.
async fn request_grants(
    driver: &Driver,
    node: Option<NodeId>,
    requests: &LoanRequests,
) -> Option<LoanGrants> {
    let bytes = rmp_serde::to_vec(requests).ok()?;
    let node = node?;
    let request = driver.request(&node, CHANNEL, bytes.into(), ANSWER_TIMEOUT);
    let answer = request.await.ok()?;
    decoder::from_slice(&answer).ok()
}
