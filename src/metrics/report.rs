//! Exports `Stats` as counters and gauges. Remembers the last values, because the facade takes
//! increments.

use std::{
    collections::BTreeSet,
    time::{SystemTime, UNIX_EPOCH},
};

use metrics::{Label, Unit, counter, gauge, with_recorder};

use super::{HISTOGRAMS, Levels, Queue};
use crate::{NodeStatus, ProviderStats, Stats, util::small_map::SmallMap};

/// Distinct values of a label that peers choose. Recorders keep every series for ever.
const NAMES_MAX: usize = 64;
const OTHER: &str = "other";
/// Fields of `ProtoCounters` that are gauges.
const LEVELS: [&str; 2] = ["health_score", "records_held"];

type Labels<'a> = &'a [(&'static str, &'a str)];
type Count = fn(&ProviderStats) -> u64;
type Series = (String, Vec<(&'static str, String)>);

#[derive(Default)]
pub(crate) struct Reporter {
    node_id: String,
    counters: SmallMap<Series, u64>,
    /// Whether each gauge was set in this update; the others fall to zero.
    gauges: SmallMap<Series, bool>,
    zones: Names,
    types: Names,
}

impl Reporter {
    /// Reports to the current recorder. Repeats the descriptions, since it may have been installed
    /// late.
    pub(crate) fn update(&mut self, stats: &Stats, values: &Levels) {
        self.node_id = stats.membership.node_id.to_string();
        self.count_protocol(stats);
        self.count_net(stats);
        self.count_rest(stats);
        self.measure_members(stats);
        self.measure_identity(stats);
        self.measure_levels(stats, values);
        for (name, unit, description) in HISTOGRAMS {
            with_recorder(|recorder| {
                recorder.describe_histogram(name.into(), Some(unit), description.into());
            });
        }
        self.drop_gone();
    }

    fn count_protocol(&mut self, stats: &Stats) {
        stats.gossip.counters.for_each(|field, description, value| {
            if !LEVELS.contains(&field) {
                let name = counter_name("phalanx", field);
                describe_counter(&name, description);
                self.count(&name, &[], value);
            }
        });
    }

    fn count_net(&mut self, stats: &Stats) {
        stats.net.for_each(|field, description, value| {
            let name = counter_name("phalanx_net", field);
            describe_counter(&name, description);
            self.count(&name, &[], value);
        });
        let refused = "Connections refused by either side.";
        let closed = "Established connections that ended.";
        for (name, description, causes) in [
            ("phalanx_net_refused_total", refused, &stats.net.refused),
            ("phalanx_net_closed_total", closed, &stats.net.closed),
        ] {
            describe_counter(name, description);
            for (reason, count) in causes {
                self.count(name, &[("reason", reason)], *count);
            }
        }
    }

    fn count_rest(&mut self, stats: &Stats) {
        let identity = &stats.identity;
        for (name, description, value) in [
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
        ] {
            describe_counter(name, description);
            self.count(name, &[], value);
        }
        let counts: [(&str, &str, Count); 6] = [
            ("calls", "Calls to a provider.", |of| of.calls),
            ("applied", "Records a provider applied.", |of| of.applied),
            ("conflicts", "Conflicts a provider resolved.", |of| {
                of.conflicts
            }),
            (
                "rejected",
                "Records a provider rejected, or invalid ones it offered.",
                |of| of.rejected,
            ),
            ("panics", "Panics in a provider.", |of| of.panics),
            (
                "quarantined",
                "Records quarantined after a provider's panic.",
                |of| of.quarantined,
            ),
        ];
        for (field, description, count) in counts {
            let name = counter_name("phalanx_provider", field);
            describe_counter(&name, description);
            for (state_type, provider) in &stats.providers {
                self.count(&name, &[("type", state_type)], count(provider));
            }
        }
    }

    fn measure_members(&mut self, stats: &Stats) {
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
        let mut members = SmallMap::<_, usize>::new();
        let mut is_unreachable = SmallMap::<_, bool>::new();
        for (zone, zone_stats) in &stats.membership.zones {
            let zone = self.zones.bounded(zone);
            for (status, count) in [
                (NodeStatus::Alive, zone_stats.alive_count),
                (NodeStatus::Suspect, zone_stats.suspected_count),
                (NodeStatus::Dead, zone_stats.dead_count),
                (NodeStatus::Left, zone_stats.left_count),
            ] {
                *members.entry((zone, status.as_str())).or_default() += count;
            }
            *is_unreachable.entry(zone).or_default() |= zone_stats.unreachable;
        }
        for ((zone, status), count) in members {
            self.measure(
                "phalanx_members",
                &[("zone", zone), ("status", status)],
                count,
            );
        }
        for (zone, is_unreachable) in is_unreachable {
            self.measure(
                "phalanx_zone_unreachable",
                &[("zone", zone)],
                usize::from(is_unreachable),
            );
        }
    }

    fn measure_identity(&mut self, stats: &Stats) {
        let identity = &stats.identity;
        for (name, description, time) in [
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
        ] {
            describe_gauge(name, Unit::Seconds, description);
            self.measure(name, &[], time.map_or(0, unix_seconds));
        }
        let lists = &identity.revocation_lists;
        let stale = lists.iter().filter(|list| list.stale).count();
        let entries = lists.iter().map(|list| list.entries).sum();
        for (name, description, value) in [
            (
                "phalanx_revocation_lists",
                "Revocation lists in force.",
                lists.len(),
            ),
            (
                "phalanx_revocation_lists_stale",
                "Revocation lists overdue for an update.",
                stale,
            ),
            (
                "phalanx_revoked_certificates",
                "Certificates on the revocation lists.",
                entries,
            ),
        ] {
            describe_gauge(name, Unit::Count, description);
            self.measure(name, &[], value);
        }
    }

    fn measure_levels(&mut self, stats: &Stats, values: &Levels) {
        let score = usize::try_from(stats.gossip.counters.health_score).unwrap_or(usize::MAX);
        let running = usize::from(stats.gossip.running);
        let isolated = usize::from(values.is_isolated);
        for (name, unit, description, value) in [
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
                values.unspread_bytes,
            ),
        ] {
            describe_gauge(name, unit, description);
            self.measure(name, &[], value);
        }
        self.measure_store(values);
        self.measure_queues(stats, values);
    }

    fn measure_store(&mut self, values: &Levels) {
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
        let mut sums = SmallMap::<_, usize>::new();
        for (of, size) in values.sizes.iter().filter(|(_, size)| size.bytes > 0) {
            let of = self.types.bounded(of.as_str());
            *sums.entry(("phalanx_records", of)).or_default() += size.records;
            *sums.entry(("phalanx_tombstones", of)).or_default() += size.tombstones;
            *sums.entry(("phalanx_stored_bytes", of)).or_default() += size.bytes;
            sums.entry(("phalanx_unreadable_entries", of)).or_default();
        }
        for (of, count) in &values.unreadable {
            *sums
                .entry((
                    "phalanx_unreadable_entries",
                    self.types.bounded(of.as_str()),
                ))
                .or_default() += count;
        }
        for ((name, of), sum) in sums {
            self.measure(name, &[("type", of)], sum);
        }
    }

    fn measure_queues(&mut self, stats: &Stats, values: &Levels) {
        let length_help =
            "Length of an internal queue; the longest, if each peer or reader has one.";
        let peak_help = "Peak queue length in the last one to two minutes.";
        describe_gauge("phalanx_queue_length", Unit::Count, length_help);
        describe_gauge("phalanx_queue_length_max", Unit::Count, peak_help);
        for Queue {
            name,
            length,
            longest,
        } in &values.queues
        {
            self.measure("phalanx_queue_length", &[("queue", name)], *length);
            self.measure("phalanx_queue_length_max", &[("queue", name)], *longest);
        }
        describe_gauge(
            "phalanx_provider_pending",
            Unit::Count,
            "Records waiting for a provider.",
        );
        for (state_type, provider) in &stats.providers {
            self.measure(
                "phalanx_provider_pending",
                &[("type", state_type)],
                provider.pending,
            );
        }
    }

    fn count(&mut self, name: &str, labels: Labels<'_>, value: u64) {
        let last = self.counters.entry(series(name, labels)).or_default();
        // The node's counters restart at zero with each run.
        let increase = value.checked_sub(*last).unwrap_or(value);
        *last = value;
        counter!(name.to_owned(), self.labels(labels)).increment(increase);
    }

    fn measure(&mut self, name: &str, labels: Labels<'_>, value: usize) {
        self.gauges.insert(series(name, labels), true);
        #[expect(
            clippy::cast_precision_loss,
            reason = "a gauge's value; exact up to 2^53"
        )]
        gauge!(name.to_owned(), self.labels(labels)).set(value as f64);
    }

    /// Sets the gauges that this update has not measured to zero, and forgets them.
    fn drop_gone(&mut self) {
        for ((name, labels), was_set) in std::mem::take(&mut self.gauges) {
            if was_set {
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
struct Names(BTreeSet<String>);

impl Names {
    fn bounded<'a>(&mut self, name: &'a str) -> &'a str {
        if !self.0.contains(name) {
            if self.0.len() >= NAMES_MAX {
                return OTHER;
            }
            self.0.insert(name.to_owned());
        }
        name
    }
}

fn series(name: &str, labels: Labels<'_>) -> Series {
    (
        name.to_owned(),
        labels
            .iter()
            .map(|(key, value)| (*key, (*value).to_owned()))
            .collect(),
    )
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
        recorder.describe_counter(
            name.to_owned().into(),
            Some(unit),
            description.trim().into(),
        );
    });
}

fn describe_gauge(name: &'static str, unit: Unit, description: &'static str) {
    with_recorder(|recorder| recorder.describe_gauge(name.into(), Some(unit), description.into()));
}

fn unix_seconds(time: SystemTime) -> usize {
    time.duration_since(UNIX_EPOCH)
        .ok()
        .and_then(|since_epoch| since_epoch.as_secs().try_into().ok())
        .unwrap_or(0)
}
