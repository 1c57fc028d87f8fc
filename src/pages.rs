//! Runs the manual's code as doc tests.

#[doc = include_str!("../README.md")]
struct Readme;
#[cfg(all(feature = "lb", feature = "testing", unix))]
#[doc = include_str!("../docs/library.md")]
struct Library;
#[cfg(all(feature = "control", feature = "tower", unix))]
#[doc = include_str!("../docs/balancer.md")]
struct Balancer;
#[cfg(feature = "lb")]
#[doc = include_str!("../docs/limits.md")]
struct RateLimits;
#[doc = include_str!("../docs/jobs.md")]
struct Jobs;
#[doc = include_str!("../docs/leases.md")]
struct Leases;
#[doc = include_str!("../docs/sessions.md")]
struct Sessions;
#[cfg(feature = "testing")]
#[doc = include_str!("../docs/records.md")]
struct Records;
#[cfg(feature = "lb")]
#[doc = include_str!("../docs/tables.md")]
struct Tables;
#[cfg(feature = "authority")]
#[doc = include_str!("../certs/README.md")]
struct CertificatesReadme;
