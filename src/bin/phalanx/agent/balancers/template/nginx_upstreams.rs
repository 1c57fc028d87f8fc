//! Reads from the files of nginx to which addresses it passes requests. Does no I/O.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::{Path, PathBuf},
};

const HTTP_PORT: u16 = 80;
const HTTPS_PORT: u16 = 443;

/// Addresses as `HOST:PORT`, each with a file that has it.
pub(super) type AddressUses = BTreeSet<(String, PathBuf)>;

/// The most destinations that are derived from variables, and the most variables in one.
const EXPANSIONS_MAX: usize = 100_000;
const VARIABLES_MAX: usize = 4;

/// The upstreams of a configuration, and the places to which its sites pass requests.
#[derive(Default)]
pub(super) struct Upstreams {
    /// The servers that are not `down`, by their upstream's name in lower case. Those of a file
    /// that an upstream includes have the empty name.
    servers: BTreeMap<String, AddressUses>,
    /// The arguments of `proxy_pass` and its like.
    destinations: BTreeMap<String, PathBuf>,
    /// The values that `set`, `map` and its like give each variable.
    values: BTreeMap<String, BTreeSet<String>>,
}

impl Upstreams {
    pub(super) fn add_file(&mut self, path: &Path, text: &str) {
        let mut blocks: Vec<Vec<&str>> = Vec::new();

        for (words, end) in statements(text) {
            match end {
                '{' => blocks.push(words),
                ';' => self.add_directive(path, &words, blocks.last().map_or(&[], Vec::as_slice)),
                _ => drop(blocks.pop()),
            }
        }
    }

    fn add_directive(&mut self, path: &Path, words: &[&str], block: &[&str]) {
        match (block, words) {
            (["map" | "geo" | "split_clients", .., variable], [_, value])
            | (_, ["set", variable, value]) => {
                let name = variable.trim_start_matches('$').into();
                self.values.entry(name).or_default().insert((*value).into());
            }
            (_, ["server", address, options @ ..]) if !options.contains(&"down") => {
                let name = match block {
                    ["upstream", name] => name.to_lowercase(),
                    _ => String::new(),
                };
                let servers = self.servers.entry(name).or_default();
                servers.extend(host_and_port(address).map(|address| (address, path.into())));
            }
            (_, [directive, destination]) if directive.ends_with("_pass") => {
                self.destinations.insert((*destination).into(), path.into());
            }
            _ => {}
        }
    }

    /// The addresses of all servers that are not `down`.
    pub(super) fn into_servers(self) -> BTreeSet<String> {
        let servers = self.servers.into_values().flatten();
        servers.map(|(address, _)| address).collect()
    }

    /// The addresses that a site names, itself or through an upstream.
    pub(super) fn into_uses(mut self) -> AddressUses {
        let mut uses = self.servers.remove("").unwrap_or_default();

        for (destination, path) in &self.destinations {
            for destination in self.expand(destination) {
                let upstreams = self.upstreams_at(authority(&destination));
                if upstreams.is_empty() {
                    uses.extend(host_and_port(&destination).map(|address| (address, path.clone())));
                }
                uses.extend(upstreams.into_iter().flatten().cloned());
            }
        }
        uses
    }

    /// The destinations that result from the known values of the variables in a destination's host.
    fn expand(&self, destination: &str) -> BTreeSet<String> {
        let mut expanded = BTreeSet::from([destination.to_owned()]);

        for _ in 0..VARIABLES_MAX {
            let next = expanded.iter().flat_map(|text| self.expand_first(text));
            expanded = next.take(EXPANSIONS_MAX).collect();
        }
        expanded
    }

    fn expand_first(&self, destination: &str) -> Vec<String> {
        if authority(destination).contains('$')
            && let Some((before, name, after)) = split_at_variable(destination)
            && let Some(values) = self.values.get(name)
        {
            let with_value = |value| format!("{before}{value}{after}");
            return values.iter().map(with_value).collect();
        }

        vec![destination.into()]
    }

    /// The servers of the upstreams that a host may name. A variable whose values are unknown
    /// begins the path in `web$request_uri`, and ends the name in `web_$cookie_colour`.
    fn upstreams_at(&self, host: &str) -> Vec<&AddressUses> {
        let host = host.to_lowercase();
        let (start, has_variable) = match host.split_once('$') {
            Some((start, _)) => (start, true),
            None => (host.as_str(), false),
        };

        if let Some(servers) = self.servers.get(start) {
            return vec![servers];
        }
        if !has_variable || start.is_empty() {
            return Vec::new();
        }

        let named_alike = self
            .servers
            .iter()
            .filter(|(name, _)| name.starts_with(start));
        named_alike.map(|(_, servers)| servers).collect()
    }
}

/// The text before the first variable, the variable's name, and the text after it.
fn split_at_variable(text: &str) -> Option<(&str, &str, &str)> {
    let (before, rest) = text.split_once('$')?;
    let (name, after) = match rest.strip_prefix('{') {
        Some(braced) => braced.split_once('}')?,
        None => split_word(rest, |c| !c.is_ascii_alphanumeric() && c != '_'),
    };
    Some((before, name, after))
}

/// The text after a block of Lua, whose opening brace has been read. Its quotes and comments are
/// not those of nginx.
fn after_lua_block(text: &str) -> &str {
    let mut depth = 1_usize;

    for (index, brace) in text.match_indices(['{', '}']) {
        depth = if brace == "{" { depth + 1 } else { depth - 1 };
        if depth == 0 {
            return &text[index + 1..];
        }
    }
    ""
}

/// The words of each statement, and the character that ends it: `;`, `{` or `}`.
fn statements(text: &str) -> Vec<(Vec<&str>, char)> {
    let mut statements = Vec::new();
    let mut words = Vec::new();

    let mut rest = text.trim_start();
    while let Some(first) = rest.chars().next() {
        let after_first = &rest[first.len_utf8()..];
        rest = match first {
            '{' if words
                .first()
                .is_some_and(|word: &&str| word.ends_with("_by_lua_block")) =>
            {
                words.clear();
                after_lua_block(after_first)
            }
            ';' | '{' | '}' => {
                statements.push((std::mem::take(&mut words), first));
                after_first
            }
            '#' => after_first.split_once('\n').map_or("", |(_, rest)| rest),
            '"' | '\'' => {
                let (word, rest) = split_word(after_first, |character| character == first);
                words.push(word);
                rest.strip_prefix(first).unwrap_or(rest)
            }
            _ => {
                let (word, rest) = split_word(rest, |c| c.is_whitespace() || c == ';' || c == '{');
                words.push(word);
                rest
            }
        };
        rest = rest.trim_start();
    }

    statements
}

/// Splits before the first character that `is_end` accepts. A backslash escapes the next character,
/// and `${` begins a variable.
fn split_word(text: &str, is_end: impl Fn(char) -> bool) -> (&str, &str) {
    let mut previous = None;

    for (index, character) in text.char_indices() {
        let is_escaped = previous == Some('\\') || (previous == Some('$') && character == '{');
        if is_end(character) && !is_escaped {
            return text.split_at(index);
        }
        previous = (!is_escaped).then_some(character);
    }

    (text, "")
}

/// A destination without its scheme and path.
fn authority(destination: &str) -> &str {
    let after_scheme = destination.split_once("://");
    let rest = after_scheme.map_or(destination, |(_, rest)| rest);
    rest.split('/').next().unwrap_or_default()
}

/// The `HOST:PORT` of a server or a destination; `None` for a variable or a Unix socket.
pub(super) fn host_and_port(destination: &str) -> Option<String> {
    let address = authority(destination).split('$').next()?;
    if address.is_empty() || address.starts_with("unix:") {
        return None;
    }

    let has_port = address.contains(':') && !address.ends_with(']');
    if has_port {
        return Some(address.into());
    }

    let has_tls = destination.starts_with("https:") || destination.starts_with("grpcs:");
    let port = if has_tls { HTTPS_PORT } else { HTTP_PORT };
    Some(format!("{address}:{port}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    const SHOP: &str =
        "upstream shop { server 10.0.0.1; server web-2:8080 backup; server 10.0.0.3 down; }\n";

    fn uses(text: &str) -> String {
        let mut upstreams = Upstreams::default();
        upstreams.add_file(Path::new("site"), &format!("{SHOP}{text}"));
        let uses = upstreams.into_uses().into_iter();
        Vec::from_iter(uses.map(|(address, _)| address)).join(" ")
    }

    #[test]
    fn an_upstream_counts_only_if_a_site_passes_requests_to_it() {
        for unused in [
            "server { server_name shop; }",
            "# proxy_pass http://shop;",
            "map $host $to { default http://shop; } return 301 $to; proxy_pass http://$other;",
            "set $name shop; return 200 'proxy_pass http://shop;';",
        ] {
            assert_eq!(uses(unused), "", "{unused}");
        }

        for used in [
            "location ~ \"^/a{2}\" { proxy_pass http://shop/path#part; }",
            "proxy_pass \"http://shop$request_uri\";\r\n",
            "fastcgi_pass SHOP;",
            "proxy_pass http://sh$cookie_rest;",
            "access_by_lua_block { -- it's {} \n } proxy_pass http://shop;",
            "map $host $site { default shop; } proxy_pass http://${site};",
        ] {
            assert_eq!(uses(used), "10.0.0.1:80 web-2:8080", "{used}");
        }
    }

    #[test]
    fn a_site_can_name_an_address_itself() {
        for (site, address) in [
            ("proxy_pass http://10.0.0.9:81/api;", "10.0.0.9:81"),
            ("proxy_pass https://[fd00::9];", "[fd00::9]:443"),
            ("set $to http://web-9; proxy_pass $to;", "web-9:80"),
            ("set $h 10.0.0.9; proxy_pass http://$h:81;", "10.0.0.9:81"),
            ("set $h $h$h; proxy_pass http://$h;", ""),
            ("proxy_pass http://unix:/run/app.sock:/;", ""),
        ] {
            assert_eq!(uses(site), address, "{site}");
        }
    }
}
