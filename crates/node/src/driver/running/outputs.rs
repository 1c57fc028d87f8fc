//! Performs the core's outputs under its lock. Log lines are deferred until the lock is released.

use std::time::Duration;

use phalanx_proto::{
    proto::{Output, Protocol},
    types::{error::OneLine, node::ProbeOutcome},
};

use super::{Core, Running};
use crate::{
    driver::{Driver, TableInput, delivery::operator_writes, monitoring::log},
    util::{
        clock, debug_log,
        sync::{AfterUnlock, lock},
    },
};

/// How long the timer task sleeps if the core has no deadline.
const IDLE_TIMER_DELAY: Duration = Duration::from_hours(1);

impl Running {
    /// Performs the core's outputs and rearms the timer.
    pub(super) fn flush_outputs(&self, core: &mut Core) -> AfterUnlock<'_> {
        let mut after_unlock = AfterUnlock::default();
        if let Some(driver) = self.driver.upgrade() {
            self.perform_all(core, &driver, &mut after_unlock);

            // Never the last reference, whose drop would lock again: the caller holds a handle or
            // the run.
            drop(driver);
        }

        self.publish_oldest_unsent(&core.protocol);
        if let Some(result) = self.crypto.take_unlogged_change() {
            after_unlock.push(move || log_signing_result(result));
        }

        self.rearm_timer(core);
        after_unlock
    }

    /// Performs the pending outputs, and publishes any change of the members.
    fn perform_all<'a>(
        &'a self,
        core: &mut Core,
        driver: &Driver,
        after_unlock: &mut AfterUnlock<'a>,
    ) {
        let revision = core.protocol.presence_revision();
        let have_members_changed = core.presence_revision != revision;

        // Before the outputs, so that the snapshot has an event's change, and tables see a node
        // revive before they see its records.
        if have_members_changed {
            core.presence_revision = revision;
            let lifecycle = &driver.lifecycle;
            lifecycle.update_members(self.run_id, |previous| core.protocol.live_members(previous));
            driver.watchers.notify_tables(&TableInput::Members);
        }

        while let Some(output) = core.protocol.poll_output() {
            self.perform(core, driver, output, after_unlock);
        }

        // After the outputs, so that this node's entries have moved to a new epoch before the old
        // one is hidden.
        if have_members_changed {
            driver.map_queues().notify_members_changed();
        }
    }

    /// Updates the number of the oldest local write in the outbox, if it has a receiver.
    fn publish_oldest_unsent(&self, protocol: &Protocol) {
        if self.oldest_unsent.receiver_count() == 0 {
            return;
        }

        let (_last_written, oldest_unsent) = protocol.outbox_positions();
        self.oldest_unsent.send_if_modified(|published| {
            let has_changed = *published != oldest_unsent;
            *published = oldest_unsent;
            has_changed
        });
    }

    fn rearm_timer(&self, core: &mut Core) {
        let next_timeout = core.protocol.poll_timeout();
        if core.timer_deadline == next_timeout {
            return;
        }
        core.timer_deadline = next_timeout;

        let deadline = next_timeout
            .and_then(|time| self.clock.instant(time))
            .unwrap_or_else(|| clock::monotonic() + IDLE_TIMER_DELAY);
        clock::move_timer(core.timer.as_mut(), deadline);
    }

    #[expect(clippy::too_many_lines, reason = "one arm for each output")]
    fn perform<'a>(
        &'a self,
        core: &mut Core,
        driver: &Driver,
        output: Output,
        after_unlock: &mut AfterUnlock<'a>,
    ) {
        let transport = &core.transport;
        match output {
            Output::Send { to, bytes } => {
                transport.send(&to, bytes); // drops are counted
            }
            Output::SendOnStream { to, bytes } => {
                transport.send_on_stream(&to, bytes);
            }
            Output::Dial { to, address } => transport.dial(&to, address),
            Output::Redial { to, address } => transport.redial(&to, address),
            Output::DialMissing { to, address } => transport.reconnect(&to, address),
            Output::ProbePort {
                member,
                address,
                probe,
            } => transport.probe_port(member, address, probe),
            Output::ContactSeed { number } => lock(&self.seed_wakers).wake(number),
            Output::SeenAt { by: peer, address } => {
                after_unlock.push(move || self.on_observed_address(&peer, address));
            }
            Output::ClockDiffers {
                node,
                difference,
                is_ahead,
            } => {
                let node_id = &self.node_id;
                after_unlock
                    .push(move || log::warn_of_wrong_clock(node_id, &node, difference, is_ahead));
            }
            Output::OldState(age) => {
                after_unlock.push(move || log::warn_of_old_state(&self.node_id, age));
            }
            Output::Orders(decision) => {
                after_unlock.push(move || log::log_order_decision(&self.node_id, &decision));
            }
            Output::Decided(decision) => {
                if debug_log::is_on() {
                    after_unlock.push(move || self.decisions.log(&self.node_id, decision));
                }
            }
            Output::OpenStream { to, stream } => transport.open_stream(&to, stream),
            Output::Frame { stream, bytes } => transport.send_frame(stream, bytes),
            Output::Finish { stream } => transport.finish(stream),
            Output::Reset { stream } => transport.reset(stream),
            Output::Close { peer, code, reason } => transport.close(&peer, code, reason),
            Output::Release { peer } => transport.release(&peer),
            Output::Probed {
                peer,
                probe,
                elapsed,
                outcome,
            } => {
                // Only an indirect ping has reached the peer, so it may be impossible to dial.
                if outcome == ProbeOutcome::Reached {
                    let peer = peer.clone();
                    after_unlock.push(move || self.warn_if_unreachable(&peer));
                }

                if debug_log::is_on() {
                    let zone = core.protocol.node(&peer).and_then(|node| node.zone);
                    let node_id = &self.node_id;
                    after_unlock.push(move || {
                        log::log_probe(node_id, &peer, zone.as_deref(), probe, elapsed, outcome);
                    });
                }
            }
            Output::Event(event) => {
                let logged = event.clone();
                after_unlock.push(move || log::log_event(&self.node_id, &logged));
                driver.subscribers.publish(event);
            }
            Output::Apply(delivery) => {
                // Woken under the lock, the thread could preempt this one and then wait for it.
                if let Some(worker) = driver.providers.queue_delivery(delivery) {
                    after_unlock.push_first(move || worker.wake());
                }
            }
            Output::Mapped(batch) => {
                self.work_budget.charge_changes(batch.records.len());
                let queues = driver.map_queues();
                for map in queues.publish(&core.protocol, self.clock, batch) {
                    after_unlock.push_first(move || map.wake());
                }
            }
            Output::Change(change) => {
                self.work_budget.charge_changes(1);
                driver.publish_change(&change);

                if let Some(record) = operator_writes::operator_write(&core.protocol, &change)
                    && let Some(worker) = driver.providers.queue_delivery(record.into())
                {
                    after_unlock.push_first(move || worker.wake());
                }
            }
            Output::Stored(change, epoch) => driver.watchers.publish_stored(&change, epoch),
            Output::Arrived {
                source,
                written_ms,
                records,
            } => {
                driver.arrivals.record_batch(source, written_ms, records);
            }
            Output::NodeFailed(node) => driver.providers.queue_node_failure(&node),
            Output::Forgotten(node) => after_unlock.push(move || {
                lock(&self.link_histories).remove(&node);
            }),
            Output::PollProviders => driver.providers.request_changed_records(),
            Output::Confirmed { ticket, holders } => {
                if let Some(sender) = core.pending_confirmations.remove(&ticket) {
                    let _ = sender.send(holders); // the caller may be gone
                }
            }
            Output::Unverified { node, reason } => {
                let must_warn = lock(&self.unverified).update(&node, reason.as_deref());
                if must_warn && let Some(reason) = reason {
                    after_unlock.push(move || self.warn_of_unverified(&node, &reason));
                }
            }
            Output::SigningDiffers(peer) => after_unlock.push(move || self.warn_of_signing(&peer)),
            Output::UnknownSigner { writer, state_type } => {
                after_unlock.push(move || self.warn_of_unknown_signer(&writer, &state_type));
            }
            Output::Founded => {
                let silent_seeds = lock(&self.seed_tracker).on_founded(&core.protocol);
                if let Some(silent_seeds) = silent_seeds {
                    after_unlock.push(move || self.warn_of_seeds(&silent_seeds));
                }
            }
            Output::Synced { peers } => {
                lock(&self.seed_tracker).on_synced();
                self.finish_sync(driver, peers);
            }
            // If the queue is full, the next announcement brings the CRL again.
            Output::List { from, list } => {
                let _ = self.unverified_crls.try_send((from, list));
            }
            Output::LeaveSpread => {
                self.leave_disseminated.send_replace(true);
            }
        }
    }
}

/// Logs that the private key has begun to fail, or works again.
fn log_signing_result(result: Result<(), String>) {
    match result {
        Ok(()) => {
            tracing::info!(
                target: "phalanx::driver::running::outputs",
                "the private key signs again"
            );
        }
        Err(error) => tracing::warn!(
            target: "phalanx::driver::running::outputs",
            error = %OneLine(&error),
            advice = "check the signing device, and that the certificate matches its key",
            "the private key refuses to sign"
        ),
    }
}
