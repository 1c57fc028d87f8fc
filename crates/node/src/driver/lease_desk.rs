//! A node's part in leases that outlasts the program's handles: its votes, its clock and its
//! counts.

use std::{
    array,
    collections::BTreeSet,
    sync::{Arc, Mutex, atomic::AtomicU64},
    time::Duration,
};

use bytes::Bytes;
use phalanx_proto::{
    Error, NodeId,
    internals::ValueInternals,
    lease::{LeaseAnswer, LeaseNow, LeaseRequest, ROUND, Voter},
    proto::{Time, time::wall_ms},
    types::{members::owner_hash, state::Value},
};
use tokio::{
    sync::Notify,
    time::{Instant, timeout},
};

use super::{Driver, HandlerFuture, lifecycle::exit_gate::ExitGate};
use crate::util::{clock, sync::lock};

const CHANNEL: &str = "phalanx.lease";

pub(crate) struct LeaseDesk {
    origin: Instant,
    seat: Mutex<Option<VoterSeat>>,
    /// By the hash of a name, so that a release wakes few candidates of other leases.
    releases: [Notify; 64],
    /// Each bid holds this gate, which a stop and a hand-over request.
    pub(crate) gate: ExitGate,
    pub(crate) gained_count: AtomicU64,
    pub(crate) lost_count: AtomicU64,
}

struct VoterSeat {
    voter: Voter,
    /// The run that the votes belong to.
    run_id: Option<u64>,
}

impl LeaseDesk {
    pub(super) fn new() -> Self {
        Self {
            origin: clock::monotonic(),
            seat: Mutex::default(),
            releases: array::from_fn(|_| Notify::new()),
            gate: ExitGate::default(),
            gained_count: AtomicU64::new(0),
            lost_count: AtomicU64::new(0),
        }
    }

    /// Notified when a release arrives, which may bring a candidate's turn forward.
    pub(crate) fn releases_of(&self, name: &str) -> &Notify {
        let [index, ..] = owner_hash(name.as_bytes()).to_le_bytes();
        &self.releases[usize::from(index) % self.releases.len()]
    }
}

impl Driver {
    pub(crate) const fn leases(&self) -> &LeaseDesk {
        &self.leases
    }

    /// The clock of leases. It counts a suspend, after which a host must hold none.
    pub(crate) fn lease_time(&self) -> Duration {
        let _process = self.process.enter();
        self.leases.origin.elapsed() + clock::time_asleep()
    }

    fn lease_now(&self) -> LeaseNow {
        let _process = self.process.enter();
        LeaseNow {
            time: self.lease_time(),
            wall_ms: wall_ms(clock::wall_now()),
        }
    }

    /// Votes by this list from now on.
    pub(crate) fn seat_voter(self: &Arc<Self>, voters: &BTreeSet<NodeId>) -> Result<(), Error> {
        let mut seat = lock(&self.leases.seat);
        let run_id = self.run().map(|run| run.run_id);

        match &mut *seat {
            Some(seat) if seat.voter.voters() == voters => {}
            Some(seat) => seat.voter.restart(voters.clone(), self.lease_now()),
            None => {
                let driver = Arc::downgrade(self);
                let handler = move |from, request: Bytes| -> HandlerFuture {
                    let driver = driver.upgrade().ok_or(Error::NotRunning);
                    let answer = driver.and_then(|driver| driver.answer_peer(&from, request));
                    Box::pin(async { Ok(answer?) })
                };
                self.handle_internal_channel(CHANNEL, Box::new(handler))?;

                let voter = Voter::new(self.node_id(), voters.clone(), self.lease_now());
                *seat = Some(VoterSeat { voter, run_id });
            }
        }
        Ok(())
    }

    /// Calls `action` while the node runs. A process that has handed its node over must not vote
    /// beside its successor.
    pub(crate) fn with_voter<R>(
        &self,
        action: impl FnOnce(&mut Voter, LeaseNow) -> R,
    ) -> Result<R, Error> {
        let mut seat = lock(&self.leases.seat);
        let seat = seat.as_mut().ok_or(Error::NotRunning)?;
        let now = self.lease_now();
        if !self.is_enabled() {
            return Ok(action(&mut seat.voter, now));
        }

        let run = self.run().ok_or(Error::NotRunning)?;
        if seat.run_id != Some(run.run_id) {
            let _process = self.process.enter();
            let run_age = run.clock.now().time.since(Time::ZERO);
            let started = LeaseNow {
                time: self.lease_time().saturating_sub(run_age),
                wall_ms: run.clock.started_wall_ms(),
            };
            seat.voter.restart(seat.voter.voters().clone(), started);
            seat.run_id = Some(run.run_id);
        }
        Ok(action(&mut seat.voter, now))
    }

    pub(crate) fn round_trip_to(&self, peer: &NodeId) -> Option<Duration> {
        let connection = self.run()?.transport()?.connection_info(peer)?;
        Some(connection.rtt)
    }

    pub(crate) fn remove_candidate(&self, name: &str) {
        if let Some(seat) = &mut *lock(&self.leases.seat) {
            seat.voter.remove_candidate(name);
        }
    }

    /// Asks a node, which may be this one. Returns `None` unless it answers within a round.
    pub(crate) async fn ask_voter(
        &self,
        voter: &NodeId,
        request: &LeaseRequest,
    ) -> Option<LeaseAnswer> {
        if *voter == self.node_id {
            return self.vote(voter, request).ok();
        }

        let exchange = async {
            let message = Value::encode(request)?.into_bytes();
            let permit = self.enter_lane(voter, CHANNEL, request.name()).await;
            let answer = self.request_in_lane(&permit, message, ROUND).await?;
            Value::from_bytes(answer)?.decode()
        };
        timeout(ROUND, exchange).await.ok()?.ok()
    }

    fn answer_peer(&self, from: &NodeId, request: Bytes) -> Result<Bytes, Error> {
        let request = Value::from_bytes(request)?.decode()?;
        let answer = self.vote(from, &request)?;
        Ok(Value::encode(&answer)?.into_bytes())
    }

    fn vote(&self, from: &NodeId, request: &LeaseRequest) -> Result<LeaseAnswer, Error> {
        let answer = self.with_voter(|voter, now| voter.answer(from, request, now))?;
        if request.is_release() {
            self.leases.releases_of(request.name()).notify_waiters();
        }
        Ok(answer)
    }
}
