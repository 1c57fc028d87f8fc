//! The parameters of one case, drawn from a sim seed.

use std::time::Duration;

use fastrand::Rng;

/// The rate, in kbit/s, below which a link counts as low-bandwidth.
pub(super) const LOW_BANDWIDTH_KBIT: u64 = 2_000;

/// The form in which nodes get their seeds. Every form lists all nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SeedForm {
    Addresses,
    Name,
    /// A name that gains each address when its node starts, as a headless Service of Kubernetes
    /// does.
    GrowingName,
    /// SRV records, with one priority for each zone.
    #[cfg(feature = "srv")]
    Service,
    File,
    Source,
    /// One call of `Cluster::join` with a name.
    Join,
}

pub(super) const SEED_FORMS: &[SeedForm] = &[
    SeedForm::Addresses,
    SeedForm::Name,
    SeedForm::GrowingName,
    #[cfg(feature = "srv")]
    SeedForm::Service,
    SeedForm::File,
    SeedForm::Source,
    SeedForm::Join,
];

/// The bursts of random cases: the number of values, and the bytes of each.
const BURSTS: &[(usize, usize)] = &[
    (300, 300),
    (50, 2_000),
    (1, 100_000),
    (20, 20_000),
    (4, 250_000),
];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum StartOrder {
    /// The nodes start in a random order, with at most this delay between two starts.
    Shuffled(Duration),
    /// The first zone runs and has a record. Then all other nodes start together.
    NewSites,
    /// The first zone is partitioned from the others until all nodes have run for a while.
    BehindFirewall,
}

#[derive(Clone, Debug)]
pub(super) struct LinkCase {
    pub(super) sim_seed: u64,
    /// The number of nodes in each zone.
    pub(super) zones: Vec<usize>,
    /// The round trip between the first two zones. Other pairs have between half of it and all of
    /// it.
    pub(super) round_trip: Duration,
    /// The rate between any two zones, in each direction.
    pub(super) kbit: u64,
    /// The capacity of such a link's queue, in packets.
    pub(super) queue: usize,
    pub(super) seeds: SeedForm,
    pub(super) order: StartOrder,
    /// The bytes of each value of the steady writes.
    pub(super) value_len: usize,
    /// The number of values in the burst, and the bytes of each.
    pub(super) burst: (usize, usize),
    /// The time for which one zone is partitioned from the others after the burst.
    pub(super) partition_duration: Duration,
}

impl LinkCase {
    /// Two zones of two nodes on a short, fast link. Named tests override the fields that they
    /// test.
    pub(super) fn baseline() -> Self {
        Self {
            sim_seed: 0,
            zones: vec![2, 2],
            round_trip: Duration::from_millis(20),
            kbit: 100_000,
            queue: 1_000,
            seeds: SeedForm::Addresses,
            order: StartOrder::Shuffled(Duration::ZERO),
            value_len: 2_000,
            burst: (50, 2_000),
            partition_duration: Duration::ZERO,
        }
    }

    pub(super) fn random(sim_seed: u64) -> Self {
        let rng = &mut Rng::with_seed(sim_seed);
        let seeds = one_of(rng, SEED_FORMS);
        let max_delay = Duration::from_millis(one_of(rng, &[0, 100, 2_000]));
        let orders = [
            StartOrder::Shuffled(max_delay),
            StartOrder::NewSites,
            StartOrder::BehindFirewall,
        ];

        // `join` tries each address once, so it would not retry after the firewall opens.
        let orders = if seeds == SeedForm::Join {
            &orders[..2]
        } else {
            &orders
        };

        Self {
            sim_seed,
            zones: (0..rng.usize(2..=4)).map(|_| rng.usize(1..=3)).collect(),
            round_trip: Duration::from_millis(one_of(rng, &[20, 80, 150, 300, 450, 600])),
            kbit: one_of(rng, &[256, 512, 1_000, 10_000, 100_000]),
            queue: one_of(rng, &[20, 100, 1_000]),
            seeds,
            order: one_of(rng, orders),
            value_len: one_of(rng, &[100, 800, 1_300, 2_000, 10_000]),
            burst: one_of(rng, BURSTS),
            partition_duration: Duration::from_secs(one_of(rng, &[0, 0, 1, 4, 12, 40])),
        }
    }

    /// Below 2 Mbit/s, phalanx may be slow and send copies.
    pub(super) fn is_low_bandwidth(&self) -> bool {
        self.kbit < LOW_BANDWIDTH_KBIT
    }

    /// The time that a link needs for these bytes.
    pub(super) fn transfer_time(&self, bytes: usize) -> Duration {
        let bits = bytes as u64 * 8;
        let micros_per_ms = 1_000;
        Duration::from_micros(bits * micros_per_ms / self.kbit) // a kbit/s is a bit per millisecond
    }

    /// The interval between steady writes: ten a second, or as many as use half of the link.
    pub(super) fn write_interval(&self) -> Duration {
        let interval_at_half_rate = self.transfer_time(self.value_len) * 2;
        interval_at_half_rate.max(Duration::from_millis(100))
    }
}

pub(super) fn one_of<T: Copy>(rng: &mut Rng, choices: &[T]) -> T {
    choices[rng.usize(..choices.len())]
}
