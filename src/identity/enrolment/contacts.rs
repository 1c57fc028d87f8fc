//! The addresses that an enrolled node saves beside its certificate: issuers to renew at, and members to join through.
//! They need no trust, since whoever answers there must authenticate itself.

use std::{
    fmt::Write as _,
    net::SocketAddr,
    path::{Path, PathBuf},
};

use super::issuer::address_fault;
use crate::{
    Error,
    identity::file::{self, PEM_LEN_MAX},
};

/// The most addresses of each kind. Members can advertise any, and each costs a dial while no issuer answers.
const ADDRESSES_MAX: usize = 16;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Contacts {
    /// `HOST:PORT`, in the order in which they are tried.
    pub(crate) issuers: Vec<String>,
    pub(crate) seeds: Vec<SocketAddr>,
}

impl Contacts {
    /// Keeps the first valid addresses, each once.
    pub(crate) fn new(
        issuers: impl IntoIterator<Item = String>,
        seeds: impl IntoIterator<Item = SocketAddr>,
    ) -> Self {
        let issuers = issuers.into_iter().filter(|address| address_fault(address).is_none());
        let seeds = seeds.into_iter().filter(|seed| !seed.ip().is_unspecified() && seed.port() != 0);
        Self { issuers: first_distinct(issuers), seeds: first_distinct(seeds) }
    }

    /// Reads those beside a certificate file. Without them, a node still knows the issuer of its certificate.
    pub(crate) fn beside(cert: &Path) -> Self {
        let bytes = file::read(&path_beside(cert), "contacts", PEM_LEN_MAX).unwrap_or_default();
        let text = String::from_utf8_lossy(&bytes);
        let of = |kind| text.lines().filter_map(move |line| line.trim().strip_prefix(kind)).map(str::trim);
        Self::new(of("issuer ").map(Into::into), of("seed ").filter_map(|seed| seed.parse().ok()))
    }

    pub(crate) fn write_beside(&self, cert: &Path) -> Result<(), Error> {
        let mut text =
            "# phalanx writes this file: where the node renews, and where it joins if it has no seeds.\n"
                .to_owned();
        let issuers = self.issuers.iter().map(|address| format!("issuer {address}"));
        for line in issuers.chain(self.seeds.iter().map(|address| format!("seed {address}"))) {
            let _ = writeln!(text, "{line}"); // writing to a `String` cannot fail
        }
        file::write(&path_beside(cert), "contacts", text.into(), false)
    }
}

fn path_beside(cert: &Path) -> PathBuf {
    cert.with_extension("contacts")
}

fn first_distinct<T: PartialEq>(all: impl Iterator<Item = T>) -> Vec<T> {
    let mut kept = Vec::new();
    for item in all {
        if kept.len() < ADDRESSES_MAX && !kept.contains(&item) {
            kept.push(item);
        }
    }
    kept
}
