//! Routes the clients' packets, and checks that each flow keeps its backend and has one owner.

use std::{collections::BTreeMap, net::SocketAddr, time::Duration};

#[cfg(test)]
use super::Defect;
use super::{CLIENTS, Host, SimFleet, check, flow_ttl, is_active};
use crate::dev::sim::{World, micros, process::Pid};

/// The time in microseconds after which the network reroutes the packets of a silent balancer.
const REROUTE_DELAY: u64 = 3_000_000;
/// The time after a partition in which each side learns of the other one's flows and takeovers.
const CATCH_UP_DELAY: Duration =
    check::PROPAGATION_TIMEOUT.saturating_add(check::DOUBLE_OWNER_TIMEOUT);

/// The ground truth of one client's flow. Times are in microseconds.
#[derive(Clone, Default)]
pub(super) struct ClientFlow {
    /// `None` before the first packet.
    backend: Option<SocketAddr>,
    opened_at: u64,
    /// The number of times that the flow was opened. Each time has a backend of its own.
    openings: u16,
    /// The last packet of which each process must have learnt.
    known_packets: BTreeMap<Pid, u64>,
    /// The number of owners, and the first check that found that number.
    owners: (usize, u64),
}

impl SimFleet {
    /// Sends each client's packet to the balancer that the network has chosen.
    pub(super) fn route_packets(&mut self, world: &mut World) {
        let now = world.now;
        for number in 0..CLIENTS {
            let client = usize::from(number);
            let (receiver, _) = self.clients[client];

            // A host's path to itself is open while its balancer is active.
            let path = self.paths[receiver][receiver];
            let should_reroute = !path.is_open && now - path.since >= REROUTE_DELAY;
            if should_reroute && let Some(other) = self.random_active_host(world) {
                self.clients[client] = (other, now);
            }

            let (receiver, _) = self.clients[client];
            if is_active(world, &self.hosts[receiver].id) {
                let result = self.deliver_packet(world, number, receiver);
                let result = result.map_err(|error| format!("client {client}: {error}"));
                world.require("fleet", result);
            } else {
                self.clients[client] = (receiver, now);
            }

            #[cfg(test)]
            for host in &mut self.hosts {
                if let Some(balancer) = &mut host.balancer
                    && balancer.has_defect(Defect::StealsFlows)
                {
                    balancer.route(number, now);
                }
            }
        }
    }

    /// Passes a packet to a balancer. A balancer that cannot know the flow opens it anew.
    fn deliver_packet(&mut self, world: &World, client: u16, host: usize) -> Result<(), String> {
        let now = world.now;
        let Some(balancer) = &mut self.hosts[host].balancer else {
            return Ok(());
        };
        let flow = &mut self.flows[usize::from(client)];

        let routed_to = balancer.route(client, now);
        if let Some(backend) = flow.backend
            && let Some(packet_at) = flow.known_packets.get(&balancer.tables.pid)
        {
            let idle_for = Duration::from_micros(now - packet_at);
            check::flow_keeps_its_backend(backend, routed_to, idle_for, flow_ttl(world))?;
        }

        let backend = routed_to.unwrap_or_else(|| flow.next_backend());
        if routed_to.is_none() {
            balancer.open_flow(client, backend, now);
        }
        if flow.backend != Some(backend) {
            flow.backend = Some(backend);
            flow.opened_at = now;
            flow.known_packets.clear();
        }

        flow.known_packets.insert(balancer.tables.pid, now);
        self.track_copies(world, client, host);
        Ok(())
    }

    /// Records the processes that have been connected to the receiver of a packet for long enough
    /// to have a copy of its flow.
    fn track_copies(&mut self, world: &World, client: u16, receiver: usize) {
        let client = usize::from(client);
        let shareable_since = self.flows[client].opened_at.max(self.hosts[receiver].since);

        for index in 0..self.hosts.len() {
            let host = &self.hosts[index];
            let path = self.paths[receiver][index];
            let connected_since = path.since.max(host.since).max(shareable_since);
            let has_caught_up = world.now - connected_since > micros(CATCH_UP_DELAY);

            if path.is_open && has_caught_up && self.is_synced(world, index) {
                let pid = world.pid_of(&host.id);
                self.flows[client].known_packets.insert(pid, world.now);
            }
        }
    }

    pub(super) fn check_owners(&mut self, world: &World, client: u16) -> Result<(), String> {
        let (receiver, routed_since) = self.clients[usize::from(client)];
        if !is_active(world, &self.hosts[receiver].id) {
            return Ok(());
        }

        let mut owners = 0;
        for (index, (host, path)) in self.paths_from(receiver).enumerate() {
            let has_caught_up = path.is_open && world.now - path.since > micros(CATCH_UP_DELAY);
            if (index == receiver || has_caught_up) && host.owns_client_flow(client) {
                owners += 1;
            }
        }

        // Two owners and three are the same fault.
        let (previous_owners, since) = &mut self.flows[usize::from(client)].owners;
        let is_skipped = self.skips_ownerless_flows && owners == 0;
        if is_skipped || owners.min(2) != (*previous_owners).min(2) {
            *since = world.now;
        }
        *previous_owners = owners;
        let unchanged_for = Duration::from_micros(world.now - *since);

        let active_since = self.paths[receiver][receiver].since;
        let stable_since = routed_since.max(active_since).max(self.last_fault_at);
        let routed_for = Duration::from_micros(world.now - stable_since);
        let is_receiver_owner = self.hosts[receiver].owns_client_flow(client);
        let ttl = flow_ttl(world);
        check::flow_has_one_owner(owners, is_receiver_owner, routed_for, unchanged_for, ttl)
    }
}

impl ClientFlow {
    fn next_backend(&mut self) -> SocketAddr {
        self.openings += 1;
        ([10, 0, 0, 1], self.openings).into()
    }
}

impl Host {
    fn owns_client_flow(&self, client: u16) -> bool {
        let balancer = self.balancer.as_ref();
        balancer.is_some_and(|balancer| balancer.owns_flow(client))
    }
}
