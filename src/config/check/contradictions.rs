//! Finds the settings that contradict one another, and the faults in those of signing and roles.

use crate::{
    Roles, StateType,
    config::{Config, Profile, Sign, faults::FaultList},
    types::built_in::BuiltIn,
    util::shown,
    wire::limits,
};

impl Config {
    pub(super) fn find_contradictions(&self, errors: &mut FaultList) {
        if self.ping_timeout >= self.ping_interval {
            let interval = self.ping_interval.as_millis();
            errors.add(
                "ping-timeout-ms",
                self.ping_timeout.as_millis(),
                format!("it is not below ping-interval-ms = {interval}"),
                "use about half of the interval",
            );
        }
        let plain = Self::for_profile(self.profile);
        if self.persist_state && self.state_dir.is_none() {
            let remedy = "set state-dir, or leave it out";
            errors.add(
                "persist-state",
                true,
                "there is no directory to write to",
                remedy,
            );
        }
        let intervals = |of: &Self| {
            (
                of.gossip_interval,
                of.push_pull_interval,
                of.ping_interval,
                of.ping_timeout,
            )
        };
        if self.profile != Profile::Lan && intervals(self) == intervals(&Self::default()) {
            let name = format!("{:?}", self.profile);
            let remedy = "begin with Config::for_profile";
            errors.add(
                "profile",
                name.to_lowercase(),
                "the intervals are still those of lan",
                remedy,
            );
        }
        for (key, value, set) in [
            (
                "ping-interval-ms",
                self.ping_interval.as_millis(),
                self.ping_interval != plain.ping_interval,
            ),
            (
                "ping-timeout-ms",
                self.ping_timeout.as_millis(),
                self.ping_timeout != plain.ping_timeout,
            ),
            (
                "suspicion-mult",
                self.suspicion_mult.into(),
                self.suspicion_mult != plain.suspicion_mult,
            ),
        ] {
            if self.fast_detection && set {
                errors.add(
                    key,
                    value,
                    "fast-detection = true sets it",
                    "leave one of the two out",
                );
            }
        }
    }

    pub(super) fn find_faulty_signing(&self, errors: &mut FaultList) {
        let types = self.sign_types.len();
        if types > limits::TYPES_MAX {
            let remedy = format!("use at most {}, or sign = \"all\"", limits::TYPES_MAX);
            errors.add(
                "sign-types",
                format_args!("{types} types"),
                "there are too many",
                remedy,
            );
        }
        let signed = self.sign_types.iter().map(|name| ("sign-types", name));
        for (key, name) in signed.chain(self.guard_types.iter().map(|name| ("guard-types", name))) {
            if !(1..=limits::TYPE_LEN_MAX).contains(&name.len())
                || name.chars().any(char::is_control)
            {
                let remedy = format!(
                    "use names of 1 to {} bytes without control characters",
                    limits::TYPE_LEN_MAX
                );
                errors.add(
                    key,
                    shown::quoted(name),
                    "no type can have that name",
                    remedy,
                );
            }
        }
        let all = self.sign == Sign::All;
        if all && types > 0 {
            let remedy = "leave one of the two out";
            errors.add(
                "sign-types",
                format_args!("{types} types"),
                "sign = \"all\" signs every type",
                remedy,
            );
        }
        if (all || types > 0) && self.tls.shared_certificate {
            errors.add(
                if all { "sign" } else { "sign-types" },
                if all {
                    "all".into()
                } else {
                    format!("{types} types")
                },
                "with tls.shared-certificate = true any node could sign as any other",
                "give each node a certificate of its own, or leave signing off",
            );
        }
    }

    pub(super) fn find_faulty_roles(&self, errors: &mut FaultList) {
        // Each takes one of the cluster's types for good.
        let types = self.guard_types.len();
        let most = limits::TYPES_MAX / 2;
        if types > most {
            errors.add(
                "guard-types",
                format_args!("{types} types"),
                "there are too many",
                format!("use at most {most}"),
            );
        }
        for name in self
            .guard_types
            .iter()
            .filter(|name| *name != BuiltIn::LimitRule.name())
        {
            if name.starts_with("lb-") || StateType::shared(name.clone()).is_per_node() {
                errors.add(
                    "guard-types",
                    shown::quoted(name),
                    "phalanx writes that type itself",
                    "list only your own types",
                );
            }
        }
        if self.roles != Roles::Off && self.tls.shared_certificate {
            errors.add(
                "roles",
                format_args!("\"{}\"", self.roles),
                "with tls.shared-certificate = true any node could sign as any other",
                "give each node a certificate of its own, or leave roles off",
            );
        }
    }
}
