//! The addresses that an enrolled node saves beside its certificate: issuers to renew at, and
//! members to join through. They need no trust, since whoever answers there must authenticate
//! itself. Until the node has started, the file also has the roles of its issuer.

use std::{
    fmt::Write as _,
    net::SocketAddr,
    path::{Path, PathBuf},
};

use phalanx_proto::{
    Error,
    internals::RolesInternals,
    types::roles::{FleetRoles, Roles},
};

use super::issuer::address_problem;
use crate::identity::file::{self, PEM_LEN_MAX, identity_error};

/// The maximum number of addresses of each kind. Members can advertise any address, and each costs
/// a dial while no issuer answers.
const ADDRESSES_MAX: usize = 16;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Contacts {
    /// `HOST:PORT`, in the order in which they are tried.
    pub(crate) issuers: Vec<String>,
    pub(crate) seeds: Vec<SocketAddr>,
    pub(crate) roles: Option<FleetRoles>,
}

impl Contacts {
    /// Keeps the first `ADDRESSES_MAX` valid addresses of each kind, without duplicates.
    pub(crate) fn new(
        issuers: impl IntoIterator<Item = String>,
        seeds: impl IntoIterator<Item = SocketAddr>,
    ) -> Self {
        let issuers = issuers
            .into_iter()
            .filter(|address| address_problem(address).is_none());
        let seeds = seeds.into_iter().filter(is_dialable);

        Self {
            issuers: first_distinct(issuers),
            seeds: first_distinct(seeds),
            roles: None,
        }
    }

    /// Reads the contacts beside a certificate file. Without them, a node still knows the issuer of
    /// its certificate.
    pub(crate) fn read_beside(cert: &Path) -> Self {
        let bytes = file::read(&path_beside(cert), "contacts", PEM_LEN_MAX).unwrap_or_default();
        let text = String::from_utf8_lossy(&bytes);

        let issuers = values(&text, "issuer ").map(Into::into);
        let seeds = values(&text, "seed ").filter_map(|seed| seed.parse().ok());
        let contacts = Self::new(issuers, seeds);

        let mode = values(&text, "roles ").find_map(Roles::from_name);
        let guard_types = values(&text, "guard-type ").map(Into::into).collect();
        Self {
            roles: mode.map(|mode| FleetRoles { mode, guard_types }),
            ..contacts
        }
    }

    /// Refuses the first start of a node with roles off, if its issuer enforces them.
    pub(crate) fn check_roles(&self, local_mode: Roles) -> Result<(), Error> {
        let is_enforced_by_fleet = self
            .roles
            .as_ref()
            .is_some_and(|fleet| fleet.mode == Roles::Enforce);
        let is_unprotected = is_enforced_by_fleet && local_mode == Roles::Off;
        if !is_unprotected {
            return Ok(());
        }

        let reason = "its cluster enforces roles, and this node would obey any member";
        let remedy = "set roles = \"enforce\" under [cluster], and start it again";
        Err(identity_error("new node", reason, remedy))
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

        let is_secret = false;
        file::write(&path_beside(cert), "contacts", text.into(), is_secret)
    }
}

fn is_dialable(address: &SocketAddr) -> bool {
    !address.ip().is_unspecified() && address.port() != 0
}

fn path_beside(cert: &Path) -> PathBuf {
    cert.with_extension("contacts")
}

/// The values of the lines that begin with `prefix`.
fn values<'a>(text: &'a str, prefix: &'a str) -> impl Iterator<Item = &'a str> {
    text.lines()
        .filter_map(move |line| line.trim().strip_prefix(prefix))
        .map(str::trim)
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
