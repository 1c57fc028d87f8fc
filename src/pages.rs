//! Runs the manual's code as doc tests.

#[doc = include_str!("../README.md")]
struct Readme;
#[cfg(all(feature = "lb", feature = "testing", unix))]
#[doc = include_str!("../docs/library.md")]
struct Library;
#[doc = include_str!("../docs/members.md")]
struct Members;
#[cfg(feature = "lb")]
#[doc = include_str!("../docs/maps.md")]
struct Maps;
#[doc = include_str!("../docs/messages.md")]
struct Messages;
#[cfg(feature = "testing")]
#[doc = include_str!("../docs/testing.md")]
struct Testing;
#[cfg(all(feature = "control", feature = "tower", unix))]
#[doc = include_str!("../docs/balancer.md")]
struct Balancer;
#[doc = include_str!("../docs/jobs.md")]
struct Jobs;
#[doc = include_str!("../docs/leases.md")]
struct Leases;
#[cfg(feature = "testing")]
#[doc = include_str!("../docs/records.md")]
struct Records;
#[cfg(feature = "lb")]
#[doc = include_str!("../docs/tables.md")]
struct Tables;
#[cfg(feature = "authority")]
#[doc = include_str!("../certs/README.md")]
struct CertificatesReadme;
