//! An ordinary network: links of at least 10 Mbit/s, with everyday impairments.

use std::{sync::Arc, time::Duration};

use fastrand::Rng;

use super::{
    case::{LinkCase, one_of},
    ms, phases, secs,
    test_bed::{TestBed, address_of},
};
use crate::net::memory::Bottleneck;

/// The share of packets that is lost while the connections age.
const LOSS_WHILE_AGEING: f64 = 0.02;

/// The bursts of random scenes: the number of values, and the bytes of each.
const BURSTS: &[(usize, usize)] = &[
    (2_000, 200),
    (125, 8_000),
    (500, 8_000),
    (1, 250_000),
    (8, 250_000),
];

/// Links, and the impairments that begin once the cluster has formed.
#[derive(Clone, Debug)]
pub(super) struct Scene {
    pub(super) links: LinkCase,
    /// The share of all packets that is lost, in percent.
    pub(super) loss: u32,
    /// The maximum extra delay of a packet between zones, which reorders packets.
    pub(super) jitter: Duration,
    /// The time for which cross traffic delays packets in each queue between zones.
    pub(super) cross_traffic_delay: Duration,
    /// The time that a new route adds to the round trip.
    pub(super) detour: Duration,
    /// The time for which the connections have carried pings, of which 2 % were lost.
    pub(super) age: Duration,
    /// The number of hosts in one more zone, which has lost power.
    pub(super) dead_zone_size: usize,
    pub(super) faulty_host: Option<FaultyHost>,
}

/// The fault of the last host in the second zone.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FaultyHost {
    /// The host loses power during the updates.
    Dies,
    /// The host's own link has this rate, in kbit/s.
    LowBandwidth(u64),
}

impl Scene {
    /// Zones on links of 1 Gbit/s, without any impairment.
    pub(super) fn new(zones: &[usize], round_trip: Duration) -> Self {
        let links = LinkCase {
            zones: zones.to_vec(),
            round_trip,
            kbit: 1_000_000,
            value_len: 32,
            burst: (125, 8_000),
            partition_duration: secs(45),
            ..LinkCase::baseline()
        };
        Self {
            links,
            loss: 0,
            jitter: Duration::ZERO,
            cross_traffic_delay: Duration::ZERO,
            detour: Duration::ZERO,
            age: Duration::ZERO,
            dead_zone_size: 0,
            faulty_host: None,
        }
    }

    /// Draws links, and up to two impairments.
    pub(super) fn random(sim_seed: u64) -> Self {
        let rng = &mut Rng::with_seed(sim_seed);
        let zones: Vec<_> = (0..rng.usize(2..=3)).map(|_| rng.usize(1..=3)).collect();
        let round_trip = ms(one_of(rng, &[4, 20, 50, 100, 200, 300]));

        let mut scene = Self::new(&zones, round_trip);
        scene.links.sim_seed = sim_seed;
        scene.links.kbit = one_of(rng, &[10_000, 100_000, 1_000_000, 10_000_000]);
        scene.links.value_len = one_of(rng, &[32, 32, 700, 2_000]);
        scene.links.burst = one_of(rng, BURSTS);
        scene.links.partition_duration = secs(one_of(rng, &[4, 12, 45, 100]));

        for _ in 0..2 {
            match rng.u8(..8) {
                0 => scene.loss = one_of(rng, &[1, 2]),
                1 => scene.jitter = (scene.links.round_trip / 2).min(ms(30)),
                2 => scene.cross_traffic_delay = ms(one_of(rng, &[50, 250])),
                3 => scene.detour = ms(one_of(rng, &[50, 400])),
                4 => scene.age = secs(900),
                5 => scene.dead_zone_size = rng.usize(2..=8),
                6 => scene.faulty_host = Some(FaultyHost::Dies),
                _ => {
                    let kbit = one_of(rng, &[256, 1_000, 4_000]);
                    scene.faulty_host = Some(FaultyHost::LowBandwidth(kbit));
                }
            }
        }

        if scene.loss > 0 && scene.round_trip() > ms(50) {
            scene.links.value_len = 32; // Cubic would not carry larger updates at their pace
        }
        if scene.faulty_host.is_some() {
            scene.links.zones[1] += 1;
        }

        scene
    }

    pub(super) fn with(mut self, change: impl FnOnce(&mut Self)) -> Self {
        change(&mut self);
        self
    }

    /// The longest round trip between zones during the impairments.
    pub(super) fn round_trip(&self) -> Duration {
        let extra_one_way_delay = self.jitter + self.cross_traffic_delay;
        self.links.round_trip + self.detour + extra_one_way_delay * 2
    }

    /// How often the burst is written. Chance decides whether a low-bandwidth node relays it.
    pub(super) fn burst_count(&self) -> usize {
        if matches!(self.faulty_host, Some(FaultyHost::LowBandwidth(_))) {
            4
        } else {
            1
        }
    }

    /// The last node of the second zone.
    pub(super) fn faulty_node(&self) -> usize {
        self.links.zones[0] + self.links.zones[1] - 1
    }

    pub(super) fn bed(&self) -> TestBed {
        let mut links = self.links.clone();
        if self.dead_zone_size > 0 {
            links.zones.push(self.dead_zone_size);
        }
        TestBed::new(links)
    }

    /// Forms the cluster, begins the lasting impairments, and gives the nodes time to adapt.
    pub(super) async fn start(&self, bed: &mut TestBed) {
        let violations = phases::start(bed).await;
        assert!(violations.is_empty(), "{self:?}: {violations:?}");

        let network = Arc::clone(&bed.network);
        network.set_loss(LOSS_WHILE_AGEING);
        tokio::time::sleep(self.age).await;

        network.set_loss(f64::from(self.loss) / 100.0);
        network.set_far_jitter(self.jitter);
        network.set_bottleneck(
            bed.zone_links()
                .with_cross_traffic(self.cross_traffic_delay),
        );

        if !self.detour.is_zero() {
            bed.case.round_trip += self.detour;
            bed.set_latencies();
        }

        if let Some(FaultyHost::LowBandwidth(kbit)) = self.faulty_host {
            let host = [(address_of(self.faulty_node()), 0)].into();
            network.add_bottleneck(Bottleneck::new(host, kbit * 1_000, self.links.queue));
            bed.exempt.insert(self.faulty_node());
        }

        // The dead zone, if there is one, follows the zones of `links`.
        for node in bed.nodes_in(self.links.zones.len()) {
            bed.crash(node);
        }

        bed.run(secs(20)).await;
    }
}
