//! Finds the settings that are invalid by themselves, whatever the others say.

use std::{
    net::{IpAddr, Ipv4Addr},
    time::Duration,
};

use phalanx_proto::{Error, NodeId, util::display, wire::limits};

use crate::config::{
    AUTO, Config,
    address::{Advertise, Seed},
    errors::ConfigErrors,
    keys,
};

pub(super) const DAY: Duration = Duration::from_hours(24);
pub(super) const YEAR: Duration = Duration::from_hours(365 * 24);
/// The shortest value of any interval.
const INTERVAL_MIN: Duration = Duration::from_millis(1);
/// The shortest interval for watching files.
const WATCH_INTERVAL_MIN: Duration = Duration::from_millis(100);

impl Config {
    pub(super) fn validate_values(&self, errors: &mut ConfigErrors) {
        for (key, value) in keys::toml_values(self) {
            if display::is_key(&value) {
                let remedy = "take it out; tls.key names the file of the node's key";
                errors.add(key, display::HIDDEN, "it holds a private key", remedy);
            }
        }

        self.validate_intervals(errors);
        self.validate_numbers(errors);
        self.validate_metadata(errors);
        self.validate_addresses(errors);
    }

    fn validate_intervals(&self, errors: &mut ConfigErrors) {
        let day_text = "at most 86400000 (a day)";
        let year_text = "at most 31536000000 (a year)";
        for (key, interval, max, limit_text) in [
            ("gossip-interval-ms", self.gossip_interval, DAY, day_text),
            (
                "push-pull-interval-ms",
                self.push_pull_interval,
                DAY,
                day_text,
            ),
            ("ping-interval-ms", self.ping_interval, DAY, day_text),
            ("ping-timeout-ms", self.ping_timeout, DAY, day_text),
            (
                "dead-node-reclaim-ms",
                self.dead_node_reclaim,
                YEAR,
                year_text,
            ),
            ("tombstone-ttl-ms", self.tombstone_ttl, YEAR, year_text),
            (
                "tls.watch-interval-ms",
                self.tls.watch_interval,
                DAY,
                day_text,
            ),
        ] {
            let reason = if interval.is_zero() {
                "it is zero"
            } else if interval < INTERVAL_MIN {
                "it is under a millisecond"
            } else if interval > max {
                "it is too long"
            } else {
                continue;
            };
            let remedy = format!("use at least 1 and {limit_text}");
            errors.add(key, interval.as_millis(), reason, remedy);
        }

        // An interval under a millisecond has been reported above.
        let watch_interval = self.tls.watch_interval;
        if (INTERVAL_MIN..WATCH_INTERVAL_MIN).contains(&watch_interval) {
            errors.add(
                "tls.watch-interval-ms",
                watch_interval.as_millis(),
                "it is too short to read files in",
                "use at least 100 and at most 86400000 (a day)",
            );
        }
    }

    fn validate_numbers(&self, errors: &mut ConfigErrors) {
        let suspicion_mult = usize::try_from(self.suspicion_mult).unwrap_or(usize::MAX);
        for (key, number, min, max) in [
            ("gossip-fanout", self.gossip_fanout, 1, 64),
            ("max-batch-size", self.max_batch_size, 1, 10_000),
            ("ping-req-count", self.ping_req_count, 0, 64),
            ("suspicion-mult", suspicion_mult, 1, 100),
            ("max-store-mib", self.max_store_mib, 1, 1_048_576),
            ("max-connections", self.max_connections, 1, 65_536),
            ("kept-connections", self.kept_connections, 4, 65_536),
        ] {
            if !(min..=max).contains(&number) {
                let reason = if number == 0 {
                    "it is zero"
                } else if number < min {
                    "it is too small"
                } else {
                    "it is too large"
                };
                errors.add(key, number, reason, format!("use {min} to {max}"));
            }
        }
    }

    fn validate_metadata(&self, errors: &mut ConfigErrors) {
        if self.node_id != AUTO
            && let Err(Error::InvalidNodeId { fault: reason, .. }) =
                NodeId::new(self.node_id.as_str())
        {
            let remedy = "use \"auto\" or 1 to 128 of A-Z a-z 0-9 . _ -";
            errors.add("node-id", display::quoted(&self.node_id), reason, remedy);
        }

        if let Some(zone) = &self.zone {
            validate_zone(zone, errors);
        }
        self.validate_tags(errors);
    }

    fn validate_tags(&self, errors: &mut ConfigErrors) {
        let tag_count = self.tags.len();
        if tag_count > limits::TAGS_MAX {
            let remedy = format!("use at most {} tags", limits::TAGS_MAX);
            errors.add(
                "tags",
                format_args!("{tag_count} tags"),
                "there are too many",
                remedy,
            );
        }

        let total_len: usize = self
            .tags
            .iter()
            .map(|(key, value)| key.len() + value.len())
            .sum();
        if total_len > limits::TAGS_LEN_MAX {
            let remedy = format!(
                "use at most {} bytes in all, keys and values",
                limits::TAGS_LEN_MAX
            );
            errors.add(
                "tags",
                format_args!("{total_len} bytes"),
                "they are too long",
                remedy,
            );
        }

        if let Some(value) = self.tags.get("") {
            errors.add(
                "tags",
                format_args!("\"\" = {}", display::quoted(value)),
                "a tag has no name",
                "name it",
            );
        }
    }

    fn validate_addresses(&self, errors: &mut ConfigErrors) {
        let bind = self.bind_address;
        if bind.is_multicast() || bind == IpAddr::V4(Ipv4Addr::BROADCAST) {
            let remedy = "use an address of this host, or 0.0.0.0 or :: for all of them";
            errors.add("bind-address", bind, "no socket can be bound to it", remedy);
        }

        for seed in &self.seeds {
            if let Err((reason, remedy)) = Seed::parse(seed) {
                errors.add("seeds", display::quoted(seed), reason, remedy);
            }
        }

        if let Some(text) = &self.advertise_address
            && let Err((reason, remedy)) = Advertise::parse(text)
        {
            errors.add("advertise-address", display::quoted(text), reason, remedy);
        }
    }
}

fn validate_zone(zone: &str, errors: &mut ConfigErrors) {
    if zone.is_empty() {
        let remedy = "name a zone or leave the key out";
        errors.add("zone", display::quoted(zone), "it is empty", remedy);
    } else if zone.len() > limits::ZONE_LEN_MAX {
        let reason = format!("it has {} bytes", zone.len());
        let remedy = format!("use at most {} bytes", limits::ZONE_LEN_MAX);
        errors.add("zone", display::quoted(zone), reason, remedy);
    } else if let Some(invalid) = limits::find_disruptive_char(zone) {
        let reason = format!("{invalid:?} is not allowed");
        errors.add("zone", display::quoted(zone), reason, "leave it out");
    }
}
