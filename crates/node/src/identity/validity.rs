//! Certificate validity periods, and the schedule of expiry warnings for events, logs, metrics and
//! `doctor`.

use std::time::{Duration, SystemTime};

use super::{
    CHAIN_MAX, Identity,
    x509::{self, ParsedCertificate},
};

const DAY: Duration = Duration::from_hours(24);

/// A warning gives the remaining time in hours from this many minutes on.
const SHOW_HOURS_FROM_MINUTES: u64 = 120;
/// The usual lifetimes of certificates in days, in ascending order.
const USUAL_LIFETIME_DAYS: [u64; 2] = [90, 400];

/// The time remaining at each of the three warnings: a divisor of the lifetime, and a cap.
///
/// Automatic renewal comes before the first warning: cert-manager and `step ca renew` act with a
/// third of the lifetime remaining, the kubelet with at least a tenth, Vault Agent with 8 to 13 %.
/// The first warning comes six days before a 90-day certificate expires, and 96 minutes before a
/// 24-hour one does.
const WARNING_THRESHOLDS: [(u32, Duration); 3] = [
    (15, DAY.saturating_mul(30)),
    (60, DAY.saturating_mul(7)),
    (360, DAY),
];

/// A validity period.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ValidityPeriod {
    pub(crate) start: SystemTime,
    pub(crate) end: SystemTime,
}

/// How close a certificate is to its expiry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ExpiryPhase {
    Valid,
    /// The certificate expires soon. Holds the number of warnings that are due.
    Expiring(usize),
    Expired,
}

impl ParsedCertificate {
    pub(super) fn validity(&self) -> ValidityPeriod {
        ValidityPeriod {
            start: self.not_before,
            end: self.not_after,
        }
    }
}

impl ValidityPeriod {
    /// The time of the first warning.
    pub(crate) fn renew_by(&self) -> SystemTime {
        let [first_threshold, ..] = self.warning_thresholds();
        self.end.checked_sub(first_threshold).unwrap_or(self.end)
    }

    fn warning_thresholds(&self) -> [Duration; 3] {
        let lifetime = self.end.duration_since(self.start).unwrap_or_default();
        WARNING_THRESHOLDS.map(|(divisor, max)| (lifetime / divisor).min(max))
    }

    /// The phase at `now`, and the time until the next one.
    pub(crate) fn phase(&self, now: SystemTime) -> (ExpiryPhase, Option<Duration>) {
        // A certificate is valid up to and including its last moment.
        let Ok(remaining) = self.end.duration_since(now) else {
            return (ExpiryPhase::Expired, None);
        };

        let thresholds = self.warning_thresholds();
        let warnings_due = thresholds
            .iter()
            .filter(|threshold| remaining <= **threshold)
            .count();
        let until_next_phase = match thresholds.get(warnings_due) {
            Some(threshold) => remaining.saturating_sub(*threshold),
            None => remaining,
        };

        let phase = match warnings_due {
            0 => ExpiryPhase::Valid,
            count => ExpiryPhase::Expiring(count),
        };
        (phase, Some(until_next_phase))
    }
}

/// The validity of a node's certificate or of one of its issuers. When either expires, peers refuse
/// the node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct CertificateExpiry {
    /// The authority's subject on one line; `None` for the node's own certificate.
    authority: Option<String>,
    pub(crate) validity: ValidityPeriod,
}

impl CertificateExpiry {
    pub(crate) fn authority(&self) -> Option<&str> {
        self.authority.as_deref()
    }

    /// The text of the expiry warning for a node.
    pub(crate) fn explain(&self, identity: &Identity, now: SystemTime) -> String {
        let end = x509::format_time(self.validity.end);
        let remaining = self.validity.end.duration_since(now);
        let when = match remaining.map(|remaining| remaining.as_secs() / 60) {
            Ok(minutes @ SHOW_HOURS_FROM_MINUTES..) => {
                format!("ends at {end}, in {} hours", minutes / 60)
            }
            Ok(minutes) => format!("ends at {end}, in {minutes} minutes"),
            Err(_) => format!("expired at {end}"),
        };

        match &self.authority {
            None => format!(
                "the certificate {when}, and peers refuse it from then on: {}",
                identity.renewal_remedy()
            ),
            Some(name) if self.is_of_limiting_issuer(identity) => {
                format!(
                    "the certificate authority {name} {when}, and with it this certificate: {}",
                    identity.renewal_remedy()
                )
            }
            Some(name) => format!(
                "the certificate authority {name} {when}, and with it every certificate that it issued: renew it, or \
                 move to another authority"
            ),
        }
    }

    /// Whether this is the expiry of an enrolment issuer that limits the node's certificate.
    fn is_of_limiting_issuer(&self, identity: &Identity) -> bool {
        identity.limiting_issuer().is_some() && self.validity.end == identity.not_after()
    }
}

/// The instructions for an issuer's yearly renewal, which also renews the certificate of its agent.
pub(crate) fn issuer_remedy(name: &str) -> String {
    format!(
        "run phalanx issuer renew {name} --out DIR at the CA, copy the files to the issuer, and restart it"
    )
}

impl Identity {
    /// The instructions for getting the node its next certificate.
    pub(crate) fn renewal_remedy(&self) -> String {
        if let Some(issuer) = self.limiting_issuer() {
            return issuer_remedy(&issuer);
        }
        if self.is_enrolled() {
            return "an issuer must renew it, and the log says why none has".into();
        }

        let Some(node) = self.node_id() else {
            return "renew it".into();
        };
        if let Some(issuer) = node.as_str().strip_prefix("issuer-") {
            return issuer_remedy(issuer);
        }

        let lifetime = self
            .certificate
            .not_after
            .duration_since(self.certificate.not_before);
        let lifetime = lifetime.unwrap_or_default();

        // The authority shortens each lifetime at random. Round up, or every renewal would be
        // shorter than the last.
        let days = lifetime.as_secs() / DAY.as_secs();
        let days = USUAL_LIFETIME_DAYS
            .into_iter()
            .find(|usual_days| days <= *usual_days)
            .unwrap_or(days);
        format!(
            "renew it, with phalanx's own CA by phalanx node renew {node} --days {days} --out DIR"
        )
    }

    /// The name of the node's issuer, if the certificate expires with that issuer.
    fn limiting_issuer(&self) -> Option<String> {
        if !self.is_enrolled() {
            return None;
        }

        let issuer = self.chain().get(1)?;
        let uri = x509::only_uri(issuer).ok()?;
        let (_, name) = uri.split_once("/issuer/")?;

        let issuer_not_after = x509::parse_certificate(issuer).ok()?.not_after;
        if issuer_not_after > self.certificate.not_after {
            return None;
        }
        Some(name.escape_debug().to_string())
    }
}

/// A chain's first certificate and its issuers, as far as the chain and the CA file have them, up
/// to the root.
pub(super) fn path_to_root<'a>(
    chain: &'a [ParsedCertificate],
    ca_file: &'a [ParsedCertificate],
    has_issued: fn(&ParsedCertificate, &ParsedCertificate) -> bool,
) -> Vec<&'a ParsedCertificate> {
    let mut path: Vec<_> = chain.first().into_iter().collect();
    while let Some(&last) = path.last() {
        let is_root = has_issued(last, last);
        if is_root || path.len() > CHAIN_MAX {
            break;
        }

        let issuers = chain[1..]
            .iter()
            .chain(ca_file)
            .filter(|issuer| has_issued(issuer, last));

        // If an issuer was renewed with the same name and key, its latest expiry counts.
        let Some(issuer) = issuers.max_by_key(|issuer| issuer.not_after) else {
            break;
        };
        path.push(issuer);
    }

    path
}

/// The expiries that limit a path. The leaf is omitted unless it expires first, since renewing it
/// would not help.
pub(super) fn expiries(path: &[&ParsedCertificate]) -> Vec<CertificateExpiry> {
    let Some((leaf, issuers)) = path.split_first() else {
        return Vec::new();
    };

    let mut expiries = Vec::with_capacity(issuers.len());
    for issuer in issuers {
        // The name is untrusted, so it is escaped.
        let name = format!("{:?}", x509::format_name(&issuer.subject));
        expiries.push(CertificateExpiry {
            authority: Some(name),
            validity: issuer.validity(),
        });
    }

    let leaf_expires_first = issuers
        .iter()
        .all(|issuer| issuer.not_after > leaf.not_after);
    if leaf_expires_first {
        expiries.push(CertificateExpiry {
            authority: None,
            validity: leaf.validity(),
        });
    }

    expiries
}

#[cfg(test)]
mod tests {
    use super::*;

    const MINUTE: Duration = Duration::from_secs(60);
    const HOUR: Duration = Duration::from_hours(1);

    fn period(lifetime: Duration) -> ValidityPeriod {
        #[expect(clippy::duration_suboptimal_units, reason = "a Unix time")]
        let start = SystemTime::UNIX_EPOCH + Duration::from_secs(1_800_000_000);
        ValidityPeriod {
            start,
            end: start + lifetime,
        }
    }

    #[test]
    fn an_expiry_is_reported_three_times_at_most_30_7_and_1_days_ahead() {
        for (lifetime, thresholds) in [
            (3_650 * DAY, [30 * DAY, 7 * DAY, DAY]),
            (90 * DAY, [6 * DAY, 36 * HOUR, 6 * HOUR]),
            (DAY, [96 * MINUTE, 24 * MINUTE, 4 * MINUTE]),
        ] {
            let validity = period(lifetime);
            let millisecond = Duration::from_millis(1);
            let phase_with = |remaining: Duration| validity.phase(validity.end - remaining);

            assert_eq!(validity.renew_by(), validity.end - thresholds[0]);
            let until_first_warning = lifetime.checked_sub(thresholds[0]);
            assert_eq!(
                phase_with(lifetime),
                (ExpiryPhase::Valid, until_first_warning)
            );

            let mut phase = ExpiryPhase::Valid;
            for (index, threshold) in thresholds.into_iter().enumerate() {
                assert_eq!(
                    phase_with(threshold + millisecond),
                    (phase, Some(millisecond))
                );
                phase = ExpiryPhase::Expiring(index + 1);
                let (phase_at_threshold, _) = phase_with(threshold);
                assert_eq!(phase_at_threshold, phase);
            }

            let last_phase = (ExpiryPhase::Expiring(3), Some(Duration::ZERO));
            assert_eq!(phase_with(Duration::ZERO), last_phase);
            assert_eq!(
                validity.phase(validity.end + millisecond),
                (ExpiryPhase::Expired, None)
            );
        }
    }

    #[test]
    fn no_warning_comes_before_automatic_renewal() {
        for hours in [1, 24, 7 * 24, 90 * 24, 365 * 24, 3_650 * 24] {
            let lifetime = hours * HOUR;
            let validity = period(lifetime);

            for (tool, remaining) in [
                ("cert-manager, step", lifetime / 3),
                ("kubelet", lifetime / 10),
                ("Vault", lifetime * 8 / 100),
            ] {
                let (phase, _) = validity.phase(validity.end - remaining);
                assert_eq!(phase, ExpiryPhase::Valid, "{tool}, {hours} h");
            }
        }
    }

    #[test]
    fn a_period_that_ends_before_it_starts_does_not_panic() {
        let now = SystemTime::UNIX_EPOCH;
        let backwards = ValidityPeriod {
            start: now + DAY,
            end: now,
        };

        assert_eq!(backwards.renew_by(), now);
        let (phase, _) = backwards.phase(now);
        assert_eq!(phase, ExpiryPhase::Expiring(3));
    }
}
