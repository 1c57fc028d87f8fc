//! Finds the settings that contradict one another, and validates the settings of signing and roles.

use std::time::Duration;

use phalanx_proto::{
    types::{built_in::BuiltIn, roles::Roles, state::StateType},
    util::display,
    wire::limits,
};

use crate::config::{Config, Profile, Sign, errors::ConfigErrors};

/// Each guarded type counts permanently against the cluster's limit of types, so guarded types may
/// take only half of it.
const GUARDED_TYPES_MAX: usize = limits::TYPES_MAX / 2;

impl Config {
    pub(super) fn validate_combinations(&self, errors: &mut ConfigErrors) {
        if self.ping_timeout >= self.ping_interval {
            let interval = self.ping_interval.as_millis();
            errors.add(
                "ping-timeout-ms",
                self.ping_timeout.as_millis(),
                format!("it is not below ping-interval-ms = {interval}"),
                "use about half of the interval",
            );
        }

        // Assigning the `profile` field in code does not apply the profile's presets.
        if self.profile != Profile::Lan && self.timings() == Self::default().timings() {
            let name = format!("{:?}", self.profile).to_lowercase();
            let reason = "the intervals are still those of lan";
            errors.add("profile", name, reason, "begin with Config::for_profile");
        }

        if self.fast_detection {
            self.validate_fast_detection(errors);
        }
    }

    fn timings(&self) -> [Duration; 4] {
        [
            self.gossip_interval,
            self.push_pull_interval,
            self.ping_interval,
            self.ping_timeout,
        ]
    }

    /// Reports each setting that `fast-detection` overrides, if it differs from the profile's
    /// preset.
    fn validate_fast_detection(&self, errors: &mut ConfigErrors) {
        let preset = Self::for_profile(self.profile);
        let reason = "fast-detection = true sets it";
        let remedy = "leave one of the two out";

        if self.ping_interval != preset.ping_interval {
            let millis = self.ping_interval.as_millis();
            errors.add("ping-interval-ms", millis, reason, remedy);
        }
        if self.ping_timeout != preset.ping_timeout {
            let millis = self.ping_timeout.as_millis();
            errors.add("ping-timeout-ms", millis, reason, remedy);
        }
        if self.suspicion_mult != preset.suspicion_mult {
            errors.add("suspicion-mult", self.suspicion_mult, reason, remedy);
        }
    }

    pub(super) fn validate_signing(&self, errors: &mut ConfigErrors) {
        let count = self.sign_types.len();
        if count > limits::TYPES_MAX {
            let remedy = format!("use at most {}, or sign = \"all\"", limits::TYPES_MAX);
            errors.add(
                "sign-types",
                format_args!("{count} types"),
                "there are too many",
                remedy,
            );
        }

        validate_type_names("sign-types", &self.sign_types, errors);
        validate_type_names("guard-types", &self.guard_types, errors);

        let signs_all = self.sign == Sign::All;
        if signs_all && count > 0 {
            errors.add(
                "sign-types",
                format_args!("{count} types"),
                "sign = \"all\" signs every type",
                "leave one of the two out",
            );
        }

        if self.tls.shared_certificate {
            let reason = "with tls.shared-certificate = true any node could sign as any other";
            let remedy = "give each node a certificate of its own, or leave signing off";
            if signs_all {
                errors.add("sign", "all", reason, remedy);
            } else if count > 0 {
                errors.add("sign-types", format_args!("{count} types"), reason, remedy);
            }
        }
    }

    pub(super) fn validate_roles(&self, errors: &mut ConfigErrors) {
        let count = self.guard_types.len();
        if count > GUARDED_TYPES_MAX {
            errors.add(
                "guard-types",
                format_args!("{count} types"),
                "there are too many",
                format!("use at most {GUARDED_TYPES_MAX}"),
            );
        }

        for name in &self.guard_types {
            // Of the built-in types, only limit rules may be listed.
            if name == BuiltIn::LimitRule.name() {
                continue;
            }

            let is_built_in =
                name.starts_with("lb-") || StateType::shared(name.clone()).is_per_node();
            if is_built_in {
                errors.add(
                    "guard-types",
                    display::quoted(name),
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

fn validate_type_names(key: &str, names: &[String], errors: &mut ConfigErrors) {
    for name in names {
        let has_valid_length = (1..=limits::TYPE_LEN_MAX).contains(&name.len());
        if has_valid_length && !name.chars().any(char::is_control) {
            continue;
        }

        let reason = "no type can have that name";
        let remedy = format!(
            "use names of 1 to {} bytes without control characters",
            limits::TYPE_LEN_MAX
        );
        errors.add(key, display::quoted(name), reason, remedy);
    }
}
