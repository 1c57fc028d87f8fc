//! The addresses that an enrolled node saves beside its certificate: issuers to renew at, and
//! members to join through. They need no trust, since whoever answers there must authenticate
//! itself. Until the node has started, the file also has the roles of its issuer.

use std::{
    fmt::Write as _,
    net::SocketAddr,
    path::{Path, PathBuf},
};

use super::issuer::address_fault;
use crate::{
    Error, Roles,
    identity::file::{self, PEM_LEN_MAX, fault},
    types::roles::FleetRoles,
};

/// The most addresses of each kind. Members can advertise any, and each costs a dial while no
/// issuer answers.
const ADDRESSES_MAX: usize = 16;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Contacts {
    /// `HOST:PORT`, in the order in which they are tried.
    pub(crate) issuers: Vec<String>,
    pub(crate) seeds: Vec<SocketAddr>,
    pub(crate) roles: Option<FleetRoles>,
}

impl Contacts {
    /// Keeps the first valid addresses, each once.
    pub(crate) fn new(
        issuers: impl IntoIterator<Item = String>,
        seeds: impl IntoIterator<Item = SocketAddr>,
    ) -> Self {
        let issuers = issuers
            .into_iter()
            .filter(|address| address_fault(address).is_none());
        let seeds = seeds
            .into_iter()
            .filter(|seed| !seed.ip().is_unspecified() && seed.port() != 0);
        Self {
            issuers: first_distinct(issuers),
            seeds: first_distinct(seeds),
            roles: None,
        }
    }

    /// Reads the contacts beside a certificate file. Without them, a node still knows the issuer of
    /// its certificate.
    pub(crate) fn beside(cert: &Path) -> Self {
        let bytes = file::read(&path_beside(cert), "contacts", PEM_LEN_MAX).unwrap_or_default();
        let text = String::from_utf8_lossy(&bytes);
        let of = |kind| {
            text.lines()
                .filter_map(move |line| line.trim().strip_prefix(kind))
                .map(str::trim)
        };
        let addresses = Self::new(
            of("issuer ").map(Into::into),
            of("seed ").filter_map(|seed| seed.parse().ok()),
        );
        let mode = of("roles ").find_map(Roles::named);
        let guard_types = of("guard-type ").map(Into::into).collect();
        Self {
            roles: mode.map(|mode| FleetRoles { mode, guard_types }),
            ..addresses
        }
    }

    /// Refuses the first start of a node with roles off, if its issuer enforces them.
    pub(crate) fn check_roles(&self, local_mode: Roles) -> Result<(), Error> {
        if local_mode != Roles::Off
            || self
                .roles
                .as_ref()
                .is_none_or(|fleet| fleet.mode != Roles::Enforce)
        {
            return Ok(());
        }
        let text = "its cluster enforces roles, and this node would obey any member";
        Err(fault(
            "new node",
            text,
            "set roles = \"enforce\" under [cluster], and start it again",
        ))
    }

    pub(crate) fn write_beside(&self, cert: &Path) -> Result<(), Error> {
        let mut text =
            "# phalanx writes this file: where the node renews, and where it joins if it has no seeds.\n"
                .to_owned();
        let mut lines: Vec<_> = self
            .issuers
            .iter()
            .map(|address| format!("issuer {address}"))
            .collect();
        lines.extend(self.seeds.iter().map(|address| format!("seed {address}")));
        if let Some(FleetRoles { mode, guard_types }) = &self.roles {
            lines.push(format!("roles {mode}"));
            let names = guard_types
                .iter()
                .filter(|name| !name.contains(char::is_control));
            lines.extend(names.map(|name| format!("guard-type {name}")));
        }
        for line in lines {
            let _ = writeln!(text, "{line}"); // writing to a `String` cannot fail
        }
        file::write(&path_beside(cert), "contacts", text.into(), false)
    }
}

fn path_beside(cert: &Path) -> PathBuf {
    cert.with_extension("contacts")
}

fn first_distinct<T: PartialEq>(items: impl Iterator<Item = T>) -> Vec<T> {
    let mut distinct = Vec::new();
    for item in items {
        if distinct.len() < ADDRESSES_MAX && !distinct.contains(&item) {
            distinct.push(item);
        }
    }
    distinct
}
