//! Routes the clients' packets, and checks that each flow keeps its backend and has one owner.

use std::{collections::BTreeMap, mem::replace, net::SocketAddr, time::Duration};

use phalanx_lb::lb::live_nodes::LiveNode;

#[cfg(test)]
use super::Defect;
use super::{BUSY_CLIENTS, CLIENTS, Host, SimFleet, check, flow_key, flow_ttl, is_active};
use crate::sim::{World, micros, process::Pid};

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
    next_packet_at: u64,
    /// The number of times that the flow was opened. Each time has a backend of its own.
    openings: u16,
    /// The host and the process that have got the last packet, and its time.
    last_packet: Option<(usize, Pid, u64)>,
    /// The last packet of which each process must have learnt.
    known_packets: BTreeMap<Pid, u64>,
    /// The number of owners, and the first check that found that number.
    owners: (usize, u64),
}

impl SimFleet {
    /// Sends each client's packet to the balancer that the network has chosen.
    pub(super) fn route_packets(&mut self, world: &mut World) {
        let now = world.now;
        self.move_clients_to_new_hosts(world);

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
            if !is_active(world, &self.hosts[receiver].id) {
                self.clients[client] = (receiver, now);
            } else if now >= self.flows[client].next_packet_at {
                let result = self.deliver_packet(world, number, receiver);
                let result = result.map_err(|error| format!("client {client}: {error}"));
                world.require("fleet", result);

                self.flows[client].next_packet_at = now + draw_pause(world, number);
            }
            self.track_copies(world, client);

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

    /// Gives a share of the clients to each host that has just become synced, as a router does.
    fn move_clients_to_new_hosts(&mut self, world: &mut World) {
        for index in 0..self.hosts.len() {
            let is_synced = self.is_synced(world, index);
            let was_in_rotation = replace(&mut self.hosts[index].is_in_rotation, is_synced);
            if was_in_rotation || !is_synced {
                continue;
            }

            for client in &mut self.clients {
                if world.rng.usize(..self.hosts.len()) == 0 {
                    *client = (index, world.now);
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

            let is_long_pause = (flow_ttl(world) / 2..flow_ttl(world)).contains(&idle_for);
            self.stats.quiet_flow_checks += u64::from(is_long_pause);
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

        // A balancer that has just woken up may open a flow anew, and then learn its backend.
        let active_since = self.paths[host][host].since;
        let is_catching_up = now - active_since <= micros(CATCH_UP_DELAY);
        if is_catching_up && flow.opened_at >= active_since {
            flow.last_packet = None;
            return Ok(());
        }

        flow.known_packets.insert(balancer.tables.pid, now);
        flow.last_packet = Some((host, balancer.tables.pid, now));
        Ok(())
    }

    /// Records the processes that have been connected to the receiver of the last packet for long
    /// enough to have a copy of its flow.
    fn track_copies(&mut self, world: &World, client: usize) {
        let Some((receiver, receiver_pid, packet_at)) = self.flows[client].last_packet else {
            return;
        };
        if world.pid_of(&self.hosts[receiver].id) != receiver_pid {
            return;
        }
        let opened_at = self.flows[client].opened_at;

        for index in 0..self.hosts.len() {
            let has_caught_up = self.has_caught_up(world, receiver, index, opened_at);
            if has_caught_up && self.is_synced(world, index) {
                let pid = world.pid_of(&self.hosts[index].id);
                self.flows[client].known_packets.insert(pid, packet_at);
            }
        }
    }

    /// Whether `other` has been connected to `host` for long enough after `since` to have its flows.
    fn has_caught_up(&self, world: &World, host: usize, other: usize, since: u64) -> bool {
        let path = self.paths[host][other];
        let (host, other) = (&self.hosts[host], &self.hosts[other]);

        // Behind a partition, a host that has joined may not find those that have restarted.
        let live = host.balancer.as_ref().map(|balancer| &balancer.tables.live);
        let member = live.and_then(|live| live.nodes.get(&other.id));
        let have_met = member.is_some_and(LiveNode::is_present);

        let connected_since = path.since.max(host.since).max(other.since).max(since);
        path.is_open && have_met && world.now - connected_since > micros(CATCH_UP_DELAY)
    }

    pub(super) fn check_owners(&mut self, world: &World, client: u16) -> Result<(), String> {
        let (receiver, routed_since) = self.clients[usize::from(client)];
        if !is_active(world, &self.hosts[receiver].id) {
            return Ok(());
        }

        // An owner that has just come within reach is an owner, but not yet one too many.
        let mut owners = 0;
        let mut has_owner = false;
        for (index, (host, path)) in self.paths_from(receiver).enumerate() {
            let is_owner = path.is_open && host.owns_client_flow(client);
            let has_caught_up = index == receiver || self.has_caught_up(world, receiver, index, 0);
            has_owner |= is_owner;
            owners += usize::from(is_owner && has_caught_up);
        }
        let owners = owners.max(has_owner.into());

        // Two owners and three are the same fault.
        let (previous_owners, since) = &mut self.flows[usize::from(client)].owners;
        if owners.min(2) != (*previous_owners).min(2) {
            *since = world.now;
        }
        *previous_owners = owners;
        let unchanged_for = Duration::from_micros(world.now - *since);

        let active_since = self.paths[receiver][receiver].since;
        let stable_since = routed_since.max(active_since).max(self.last_fault_at);
        let is_receiver_owner = self.hosts[receiver].owns_client_flow(client);

        let balancer = self.hosts[receiver].balancer.as_ref();
        let yielded_at = balancer.and_then(|balancer| balancer.yielded_at.get(&flow_key(client)));

        // Only a former receiver's claim excuses a wait. It may itself have waited with that claim.
        let takeover_delay = micros(flow_ttl(world) / 10);
        let last_claim_at = stable_since + takeover_delay + micros(CATCH_UP_DELAY);
        let entitled_since = match yielded_at {
            Some(&time) if !is_receiver_owner && time <= last_claim_at => {
                stable_since.max(time + takeover_delay)
            }
            _ => stable_since,
        };
        let entitled_for = Duration::from_micros(world.now.saturating_sub(entitled_since));
        check::flow_has_one_owner(owners, is_receiver_owner, entitled_for, unchanged_for)
    }
}

/// The time until a client's next packet, in microseconds.
fn draw_pause(world: &mut World, client: u16) -> u64 {
    if client < BUSY_CLIENTS {
        return 0;
    }

    // Half of the pauses are nearly as long as a flow may be idle.
    let ttl = micros(flow_ttl(world));
    let shortest = if world.rng.bool() { 0 } else { ttl / 10 * 7 };
    world.rng.u64(shortest..ttl)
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
