//! Exports `Stats` as counters and gauges. The last values are remembered, because the facade
//! expects increments.

use std::{
    collections::BTreeSet,
    time::{SystemTime, UNIX_EPOCH},
};

use metrics::{Label, Unit, counter, gauge, with_recorder};
use phalanx_proto::{NodeStatus, internals::ProtoCountersInternals, util::small_map::SmallMap};

use super::{GaugeValues, HISTOGRAMS};
use crate::statistics::{ProviderStats, Stats};

/// The maximum number of distinct values of a label that peers choose. Recorders keep every series
/// indefinitely.
const LABEL_VALUES_MAX: usize = 64;
const OTHER: &str = "other";
/// Fields of `ProtoCounters` that are gauges.
const GAUGE_FIELDS: [&str; 2] = ["health_score", "records_held"];

type Labels<'a> = &'a [(&'static str, &'a str)];
type ProviderCounter = fn(&ProviderStats) -> u64;
type Series = (String, Vec<(&'static str, String)>);

/// The field, description and accessor of each counter of a provider.
const PROVIDER_COUNTERS: [(&str, &str, ProviderCounter); 6] = [
    ("calls", "Calls to a provider.", |stats| stats.calls),
    ("applied", "Records a provider applied.", |stats| {
        stats.applied
    }),
    ("conflicts", "Conflicts a provider resolved.", |stats| {
        stats.conflicts
    }),
    (
        "rejected",
        "Records a provider rejected, or invalid ones it offered.",
        |stats| stats.rejected,
    ),
    ("panics", "Panics in a provider.", |stats| stats.panics),
    (
        "quarantined",
        "Records quarantined after a provider's panic.",
        |stats| stats.quarantined,
    ),
];

#[derive(Default)]
pub(crate) struct Reporter {
    node_id: String,
    counters: SmallMap<Series, u64>,
    /// Whether each gauge was set in this update. The other gauges are reset to zero.
    gauges: SmallMap<Series, bool>,
    zones: LabelValues,
    types: LabelValues,
}

impl Reporter {
    /// Reports to the current recorder. The descriptions are repeated each time, since the recorder
    /// may have been installed late.
    pub(crate) fn update(&mut self, stats: &Stats, values: &GaugeValues) {
        self.node_id = stats.membership.node_id.to_string();

        self.report_protocol_counters(stats);
        self.report_net_counters(stats);
        self.report_node_counters(stats);
        self.report_provider_counters(stats);

        self.report_members(stats);
        self.report_identity(stats);
        self.report_revocation_lists(stats);
        self.report_node_gauges(stats, values);

        for (name, unit, description) in HISTOGRAMS {
            with_recorder(|recorder| {
                recorder.describe_histogram(name.into(), Some(unit), description.into());
            });
        }

        self.reset_stale_gauges();
    }

    fn report_protocol_counters(&mut self, stats: &Stats) {
        stats.gossip.counters.for_each(|field, description, value| {
            if !GAUGE_FIELDS.contains(&field) {
                let name = counter_name("phalanx", field);
                describe_counter(&name, description);
                self.update_counter(&name, &[], value);
            }
        });
    }

    fn report_net_counters(&mut self, stats: &Stats) {
        stats.net.for_each(|field, description, value| {
            let name = counter_name("phalanx_net", field);
            describe_counter(&name, description);
            self.update_counter(&name, &[], value);
        });

        let refused_help = "Connections refused by either side.";
        let closed_help = "Established connections that ended.";
        let counters = [
            (
                "phalanx_net_refused_total",
                refused_help,
                &stats.net.refused,
            ),
            ("phalanx_net_closed_total", closed_help, &stats.net.closed),
        ];
        for (name, description, counts_by_reason) in counters {
            describe_counter(name, description);
            for (reason, count) in counts_by_reason {
                self.update_counter(name, &[("reason", reason)], *count);
            }
        }
    }

    fn report_node_counters(&mut self, stats: &Stats) {
        let identity = &stats.identity;
        let counters = [
            (
                "phalanx_identity_looks_total",
                "Checks of watched certificate files.",
                identity.looks,
            ),
            (
                "phalanx_identity_renewals_total",
                "Successful identity reloads.",
                identity.renewals,
            ),
            (
                "phalanx_identity_failed_renewals_total",
                "Failed identity reloads.",
                identity.failed_renewals,
            ),
            (
                "phalanx_subscriber_panics_total",
                "Panics in event callbacks.",
                stats.subscriber_panics,
            ),
            (
                "phalanx_handler_panics_total",
                "Panics in message handlers.",
                stats.handler_panics,
            ),
            (
                "phalanx_leases_gained_total",
                "Leases that this node has acquired.",
                stats.leases_gained,
            ),
            (
                "phalanx_leases_lost_total",
                "Leases of this node that no majority renewed in time.",
                stats.leases_lost,
            ),
        ];

        for (name, description, value) in counters {
            describe_counter(name, description);
            self.update_counter(name, &[], value);
        }
    }

    fn report_provider_counters(&mut self, stats: &Stats) {
        for (field, description, count) in PROVIDER_COUNTERS {
            let name = counter_name("phalanx_provider", field);
            describe_counter(&name, description);
            for (state_type, provider) in &stats.providers {
                self.update_counter(&name, &[("type", state_type)], count(provider));
            }
        }
    }

    fn report_members(&mut self, stats: &Stats) {
        describe_gauge(
            "phalanx_members",
            Unit::Count,
            "Known nodes, including this one.",
        );
        describe_gauge(
            "phalanx_zone_unreachable",
            Unit::Count,
            "1 while no node of the zone answers.",
        );

        // Several zones can share the label `other`, so the values are summed first.
        let mut members = SmallMap::<_, usize>::new();
        let mut unreachable_zones = SmallMap::<_, bool>::new();
        for (zone, zone_stats) in &stats.membership.zones {
            let zone = self.zones.register(zone);
            let counts = [
                (NodeStatus::Alive, zone_stats.alive_count),
                (NodeStatus::Suspect, zone_stats.suspected_count),
                (NodeStatus::Dead, zone_stats.dead_count),
                (NodeStatus::Left, zone_stats.left_count),
            ];
            for (status, count) in counts {
                *members.entry((zone, status.as_str())).or_default() += count;
            }

            // A label counts as unreachable if any of its zones is.
            let is_unreachable = unreachable_zones.entry(zone).or_default();
            if zone_stats.unreachable {
                *is_unreachable = true;
            }
        }

        for ((zone, status), count) in members {
            let labels = [("zone", zone), ("status", status)];
            self.set_gauge("phalanx_members", &labels, count);
        }
        for (zone, is_unreachable) in unreachable_zones {
            let value = usize::from(is_unreachable);
            self.set_gauge("phalanx_zone_unreachable", &[("zone", zone)], value);
        }
    }

    fn report_identity(&mut self, stats: &Stats) {
        let identity = &stats.identity;
        let timestamps = [
            (
                "phalanx_certificate_expiry_timestamp_seconds",
                "Expiry of the node's certificate.",
                identity.not_after,
            ),
            (
                "phalanx_certificate_renew_by_timestamp_seconds",
                "When renewal of the certificate or its CA is overdue.",
                identity.renew_by,
            ),
            (
                "phalanx_issuer_expiry_timestamp_seconds",
                "Expiry of the issuer that the node serves, or 0.",
                identity.issuer_not_after,
            ),
            (
                "phalanx_identity_last_renewal_timestamp_seconds",
                "Time of the last identity reload, or 0.",
                identity.last_renewal,
            ),
        ];

        for (name, description, time) in timestamps {
            describe_gauge(name, Unit::Seconds, description);
            self.set_gauge(name, &[], time.map_or(0, unix_seconds));
        }
    }

    fn report_revocation_lists(&mut self, stats: &Stats) {
        let crls = &stats.identity.revocation_lists;
        let stale_count = crls.iter().filter(|crl| crl.stale).count();
        let revoked_count = crls.iter().map(|crl| crl.entries).sum();
        let gauges = [
            (
                "phalanx_revocation_lists",
                "Revocation lists in force.",
                crls.len(),
            ),
            (
                "phalanx_revocation_lists_stale",
                "Revocation lists overdue for an update.",
                stale_count,
            ),
            (
                "phalanx_revoked_certificates",
                "Certificates on the revocation lists.",
                revoked_count,
            ),
        ];

        for (name, description, value) in gauges {
            describe_gauge(name, Unit::Count, description);
            self.set_gauge(name, &[], value);
        }
    }

    fn report_node_gauges(&mut self, stats: &Stats, values: &GaugeValues) {
        let score = usize::try_from(stats.gossip.counters.health_score).unwrap_or(usize::MAX);
        let running = usize::from(stats.gossip.running);
        let isolated = usize::from(values.is_isolated);
        let gauges = [
            (
                "phalanx_running",
                Unit::Count,
                "1 while the node runs.",
                running,
            ),
            (
                "phalanx_isolated",
                Unit::Count,
                "1 while cut off from most of the cluster.",
                isolated,
            ),
            (
                "phalanx_health_score",
                Unit::Count,
                "Local health (Lifeguard): 0 healthy, 8 worst.",
                score,
            ),
            (
                "phalanx_connections",
                Unit::Count,
                "Connections to peers.",
                values.connections,
            ),
            (
                "phalanx_unspread_bytes",
                Unit::Bytes,
                "Local writes not yet sent; the limit is 16 MiB.",
                values.unsent_bytes,
            ),
            (
                "phalanx_store_size_bytes",
                Unit::Bytes,
                "The size of the store, as its limit counts it.",
                values.store_size,
            ),
            (
                "phalanx_store_limit_bytes",
                Unit::Bytes,
                "The size of the store beyond which the writes of programs are refused.",
                values.store_limit,
            ),
        ];

        for (name, unit, description, value) in gauges {
            describe_gauge(name, unit, description);
            self.set_gauge(name, &[], value);
        }

        self.report_store(values);
        self.report_queues(stats, values);
    }

    fn report_store(&mut self, values: &GaugeValues) {
        describe_gauge(
            "phalanx_records",
            Unit::Count,
            "Stored records, without tombstones.",
        );
        describe_gauge("phalanx_tombstones", Unit::Count, "Stored tombstones.");
        describe_gauge(
            "phalanx_stored_bytes",
            Unit::Bytes,
            "Keys and values of the records and tombstones.",
        );
        describe_gauge(
            "phalanx_unreadable_entries",
            Unit::Count,
            "Records that a map of this node cannot decode.",
        );

        let mut totals = SmallMap::<_, usize>::new();
        for (state_type, size) in &values.sizes {
            if size.bytes == 0 {
                continue;
            }

            let label = self.types.register(state_type.as_str());
            *totals.entry(("phalanx_records", label)).or_default() += size.records;
            *totals.entry(("phalanx_tombstones", label)).or_default() += size.tombstones;
            *totals.entry(("phalanx_stored_bytes", label)).or_default() += size.bytes;

            // A type without unreadable entries still gets that gauge.
            let series = ("phalanx_unreadable_entries", label);
            totals.entry(series).or_default();
        }

        for (state_type, count) in &values.unreadable {
            let label = self.types.register(state_type.as_str());
            let series = ("phalanx_unreadable_entries", label);
            *totals.entry(series).or_default() += count;
        }

        for ((name, label), total) in totals {
            self.set_gauge(name, &[("type", label)], total);
        }
    }

    fn report_queues(&mut self, stats: &Stats, values: &GaugeValues) {
        let length_help =
            "Length of an internal queue; the longest, if each peer or reader has one.";
        let peak_help = "Peak queue length in the last one to two minutes.";
        describe_gauge("phalanx_queue_length", Unit::Count, length_help);
        describe_gauge("phalanx_queue_length_max", Unit::Count, peak_help);

        for queue in &values.queues {
            let labels = [("queue", queue.name)];
            self.set_gauge("phalanx_queue_length", &labels, queue.length);
            self.set_gauge("phalanx_queue_length_max", &labels, queue.peak_length);
        }

        describe_gauge(
            "phalanx_provider_pending",
            Unit::Count,
            "Records waiting for a provider.",
        );
        for (state_type, provider) in &stats.providers {
            let labels = [("type", state_type.as_str())];
            self.set_gauge("phalanx_provider_pending", &labels, provider.pending);
        }
    }

    fn update_counter(&mut self, name: &str, labels: Labels<'_>, value: u64) {
        let last_value = self.counters.entry(series(name, labels)).or_default();
        // The node's counters restart at zero with each run.
        let increase = value.checked_sub(*last_value).unwrap_or(value);
        *last_value = value;

        counter!(name.to_owned(), self.labels(labels)).increment(increase);
    }

    fn set_gauge(&mut self, name: &str, labels: Labels<'_>, value: usize) {
        let was_set = true;
        self.gauges.insert(series(name, labels), was_set);

        #[expect(
            clippy::cast_precision_loss,
            reason = "a gauge's value; exact up to 2^53"
        )]
        gauge!(name.to_owned(), self.labels(labels)).set(value as f64);
    }

    /// Zeroes and forgets the gauges that this update has not set.
    fn reset_stale_gauges(&mut self) {
        for ((name, labels), was_set) in std::mem::take(&mut self.gauges) {
            if was_set {
                // The next update must set the gauge again, or it is reset then.
                self.gauges.insert((name, labels), false);
            } else {
                let labels: Vec<_> = labels
                    .iter()
                    .map(|(key, value)| (*key, value.as_str()))
                    .collect();
                gauge!(name, self.labels(&labels)).set(0.0);
            }
        }
    }

    fn labels(&self, labels: Labels<'_>) -> Vec<Label> {
        let node_label = [("node_id", self.node_id.as_str())];
        node_label
            .iter()
            .chain(labels)
            .map(|(key, value)| Label::new(*key, (*value).to_owned()))
            .collect()
    }
}

/// The values seen so far of a label that peers choose.
#[derive(Default)]
struct LabelValues(BTreeSet<String>);

impl LabelValues {
    /// Remembers `name` and returns it as the label's value. Returns `OTHER` instead if `name` is
    /// new and the limit has been reached.
    fn register<'a>(&mut self, name: &'a str) -> &'a str {
        if !self.0.contains(name) {
            if self.0.len() >= LABEL_VALUES_MAX {
                return OTHER;
            }
            self.0.insert(name.to_owned());
        }
        name
    }
}

fn series(name: &str, labels: Labels<'_>) -> Series {
    let labels = labels
        .iter()
        .map(|(key, value)| (*key, (*value).to_owned()))
        .collect();
    (name.to_owned(), labels)
}

/// Names a counter by the Prometheus convention: the unit comes last, before `total`.
fn counter_name(prefix: &str, field: &str) -> String {
    match field.split_once("bytes_") {
        Some((before, after)) => format!("{prefix}_{before}{after}_bytes_total"),
        None => format!("{prefix}_{field}_total"),
    }
}

fn describe_counter(name: &str, description: &'static str) {
    let unit = if name.ends_with("_bytes_total") {
        Unit::Bytes
    } else {
        Unit::Count
    };

    with_recorder(|recorder| {
        let name = name.to_owned().into();
        recorder.describe_counter(name, Some(unit), description.trim().into());
    });
}

fn describe_gauge(name: &'static str, unit: Unit, description: &'static str) {
    with_recorder(|recorder| recorder.describe_gauge(name.into(), Some(unit), description.into()));
}

fn unix_seconds(time: SystemTime) -> usize {
    let Ok(since_epoch) = time.duration_since(UNIX_EPOCH) else {
        return 0;
    };
    usize::try_from(since_epoch.as_secs()).unwrap_or(0)
}
