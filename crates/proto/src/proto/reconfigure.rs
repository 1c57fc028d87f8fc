//! Applies new settings to a running node. Its identity, address, signed types and roles stay
//! fixed.

use crate::proto::{Context, Now, Protocol, ProtocolConfig, Timer};
use crate::types::state::StateType;

impl Protocol {
    /// Starts or stops replicating a type. After stopping, the caller must run `drop_page` to its
    /// end.
    pub fn set_sync(&mut self, state_type: &StateType, is_enabled: bool, now: Now) {
        self.enter(now);

        // A running exchange would mark dots as known whose records were skipped.
        self.sync.reset_all(&mut self.cx.io);
        self.set_replicated(state_type, is_enabled);
        if is_enabled {
            self.push_pull(); // informs the peer and fetches missed records
        }
    }

    /// Signs the claim and the records again after a certificate change.
    pub fn on_new_certificate(&mut self, now: Now) {
        self.enter(now);
        self.on_roots_changed();
        self.re_sign_claim();
        self.re_sign_records();
        self.on_trust_changed();
    }

    /// Applies new intervals and limits immediately. For types see `set_sync`, for tags `set_tags`.
    pub fn reconfigure(&mut self, new: &ProtocolConfig, now: Now) {
        self.enter(now);

        let old_timers = self.cx.config.periodic_timers();
        let old = self.cx.config.clone();
        self.cx.config = ProtocolConfig {
            node_id: old.node_id,
            cluster: old.cluster,
            epoch: old.epoch,
            address: old.address,
            zone: old.zone,
            tags: old.tags,
            disabled: old.disabled,
            signed: old.signed,
            roles: old.roles,
            ..*new
        };

        let config = &self.cx.config;
        self.store.reconfigure(config);

        let new_timers = config.periodic_timers();
        for ((timer, interval), (_, old_interval)) in new_timers.into_iter().zip(old_timers) {
            if interval != old_interval {
                // A longer interval takes effect after the tick that is already scheduled.
                let phase = self.cx.io.jitter(interval);
                self.cx.io.timers.set_at_latest(timer, now.time + phase);
            }
        }

        retime_suspicions(&mut self.cx);

        // No port was tested while port probes were off.
        if !old.port_probes {
            for id in self.cx.members.ids_where(|member| member.is_connected) {
                self.swim.port_tests.schedule(&mut self.cx, &id);
            }
        }

        let new_config = &self.cx.config;
        let has_new_connection_limits = old.overlay_degree != new_config.overlay_degree
            || old.max_connections != new_config.max_connections;
        if has_new_connection_limits {
            self.plan_overlay();
        }
    }
}

/// Recomputes the timeouts of running suspicions, so that a shorter ping interval shortens them
/// too.
fn retime_suspicions(cx: &mut Context) {
    let live_count = cx.members.live_count();

    for id in cx.members.ids_where(|member| member.suspicion.is_some()) {
        let mut deadlines = None;
        cx.members.update_local(&id, |member| {
            if let Some(suspicion) = &mut member.suspicion {
                let old_deadline = suspicion.deadline();
                suspicion.reconfigure(&cx.config, live_count);
                deadlines = Some((old_deadline, suspicion.deadline()));
            }
        });
        let Some((old_deadline, new_deadline)) = deadlines else {
            continue;
        };

        // A suspicion that already timed out keeps the timer for its next check.
        let timer = Timer::Suspicion(id);
        if cx.io.timers.deadline(&timer) == Some(old_deadline) {
            cx.io.timers.set(timer, new_deadline.max(cx.now.time));
        }
    }
}
