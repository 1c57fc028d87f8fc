//! Decides when the agent may replace a file that the user has written.
//!
//! The user's file stays until the generated one would serve all its backends. Otherwise the first
//! backend that is listed would get all requests.

use std::{
    collections::BTreeSet,
    io::ErrorKind,
    net::{SocketAddr, TcpStream},
    sync::Mutex,
    time::Duration,
};

use phalanx_proto::util::display::{escaped, short_list};

use super::{
    TemplateDriver,
    nginx_upstreams::{Upstreams, host_and_port},
    source::addresses_in,
};
use crate::agent::{balancers::desired_backend::DesiredBackend, sync::lock};

const CONNECT_TIMEOUT: Duration = Duration::from_millis(100);

impl TemplateDriver {
    /// Describes what must happen before the file is replaced by the `contents` for these
    /// `backends`, as a clause that can follow "until". `None` if the file may be replaced now.
    pub(super) fn takeover_precondition(
        &self,
        backends: &[DesiredBackend],
        contents: &str,
    ) -> Option<String> {
        // With the marker, the file is the agent's own, from a write that was interrupted.
        if !self.file.is_foreign() || self.pending_marker().exists() {
            return None;
        }
        if let Some(precondition) = self.source.missing_backends(backends) {
            return Some(precondition);
        }

        // Only in a balancer's file are the addresses known to be backends.
        if !self.settings.balancer || !self.settings.names_a_program() {
            return None;
        }

        let users_file = self.file.read().ok()??;
        let mut missing = self.addresses_used_by(&String::from_utf8_lossy(&users_file));

        let kept = self.addresses_used_by(contents);
        missing.retain(|address| !kept.contains(address) && !self.is_listed(address, backends));
        missing.retain(|address| !self.placeholders.contains(address));
        if missing.is_empty() {
            return None;
        }

        let missing = short_list(missing.iter().map(|address| escaped(address)));
        Some(format!(
            "the shared list or the template has {missing}, or you remove that from the file"
        ))
    }

    /// The addresses in a file, as `HOST:PORT`.
    fn addresses_used_by(&self, text: &str) -> BTreeSet<String> {
        if self.finder.is_nginx {
            let mut upstreams = Upstreams::default();
            upstreams.add_file(&self.settings.target, text);
            return upstreams.into_servers();
        }

        let lines = text.lines().filter_map(|line| line.split('#').next());
        let mut addresses = addresses_in(lines.clone());
        addresses.retain(|address| address.contains(':'));

        let without_port = lines.flat_map(destinations_in).filter_map(host_and_port);
        let with_port = addresses.into_iter().map(String::from);
        with_port.chain(without_port).collect()
    }

    /// Whether the template selects a backend for each machine of a `HOST:PORT`.
    fn is_listed(&self, host_port: &str, backends: &[DesiredBackend]) -> bool {
        let pools = self.source.pools();
        let selected = backends.iter().filter(|backend| {
            let pool = backend.pool.as_deref().unwrap_or_default();
            pools.as_ref().is_none_or(|pools| pools.contains(pool))
        });

        let mut listed = BTreeSet::new();
        for backend in selected {
            let Some(address) = backend.address else {
                continue;
            };

            let name = backend.host.as_ref();
            if name.is_some_and(|name| format!("{name}:{}", address.port()) == host_port) {
                return true;
            }
            listed.insert(address);
        }

        // A name with both versions of IP has each machine twice.
        let resolved = self
            .bridge
            .node
            .names
            .lookup(host_port)
            .into_iter()
            .flatten();
        let (ipv4, ipv6): (BTreeSet<_>, _) = resolved.partition(SocketAddr::is_ipv4);
        [ipv4, ipv6]
            .iter()
            .any(|addresses| !addresses.is_empty() && addresses.is_subset(&listed))
    }
}

/// Tells the servers on this host that are only there because a balancer refuses an empty list.
#[derive(Default)]
pub(super) struct Placeholders {
    /// The addresses that have accepted a connection, and so get no further one.
    serving: Mutex<BTreeSet<SocketAddr>>,
}

impl Placeholders {
    fn contains(&self, host_port: &str) -> bool {
        let Ok(address) = host_port.parse::<SocketAddr>() else {
            return false;
        };
        if !address.ip().is_loopback() || lock(&self.serving).contains(&address) {
            return false;
        }

        let result = TcpStream::connect_timeout(&address, CONNECT_TIMEOUT);
        let is_refused = result.is_err_and(|error| error.kind() == ErrorKind::ConnectionRefused);
        if !is_refused {
            lock(&self.serving).insert(address);
        }
        is_refused
    }
}

/// The backends on a line of Caddy or Traefik. They need no port there.
fn destinations_in(line: &str) -> impl Iterator<Item = &str> {
    let words = line.split(|c: char| c.is_whitespace() || "\"',=".contains(c));
    let is_keyword = |word: &str| ["reverse_proxy", "to", "url", "url:"].contains(&word);

    words
        .skip_while(move |word| !is_keyword(word))
        .skip(1)
        .filter(|word| !word.is_empty())
        .take_while(|word| !word.ends_with(':') && !word.starts_with(['{', '}']))
        .filter(|word| word.starts_with(char::is_alphanumeric))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_backends_of_caddy_and_traefik_need_no_port() {
        for (line, expected) in [
            ("\treverse_proxy /api/* web-1 web-2 {", "web-1 web-2"),
            ("  - { url: \"http://web-1/\", weight: 2 }", "http://web-1/"),
            ("url = \"http://web-1\"", "http://web-1"),
            ("redir https://example.com", ""),
        ] {
            assert_eq!(Vec::from_iter(destinations_in(line)).join(" "), expected);
        }
    }
}
