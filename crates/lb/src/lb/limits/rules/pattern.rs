//! Matches keys against patterns, and ranks the patterns.
//!
//! The key `edge/user=ann/path=/a` has the segments `edge`, `user=ann` and `path=/a`. A value may
//! have a `/` but no `=`, so a segment begins after the last `/` before each `=`.

use super::address::{AddressBlock, CLIENT_NAME};

/// A parsed pattern.
#[derive(Debug)]
pub(super) struct KeyPattern {
    text: String,
    /// Empty unless the pattern has the form `DOMAIN/NAME=VALUE`. A pattern without segments is
    /// matched as plain text.
    segments: Vec<PatternSegment>,
}

#[derive(Debug)]
struct PatternSegment {
    /// In lower case; empty for the domain.
    name: String,
    value: String,
    network: Option<AddressBlock>,
}

/// The rank of a pattern; the greater is more specific. The fields are compared in order.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Specificity {
    /// The length of the text that is not a wildcard.
    literal_len: usize,
    /// Whether the pattern has no wildcard.
    is_exact: bool,
    /// The sum over the pattern's networks of their prefix length plus one.
    network_bits: u32,
}

/// A key, parsed once for all patterns.
pub(super) struct SplitKey<'a> {
    text: &'a str,
    segments: Vec<KeySegment<'a>>,
}

struct KeySegment<'a> {
    name: String,
    value: &'a str,
    client: Option<AddressBlock>,
}

impl<'a> SplitKey<'a> {
    pub(super) fn new(text: &'a str) -> Self {
        let segments = segments(text)
            .into_iter()
            .map(|(name, value)| KeySegment::new(name, value))
            .collect();
        Self { text, segments }
    }
}

impl<'a> KeySegment<'a> {
    fn new(name: &str, value: &'a str) -> Self {
        let client = AddressBlock::parse(value).filter(|block| block.is_one_client());
        Self {
            name: name.to_ascii_lowercase(),
            value,
            client,
        }
    }
}

impl KeyPattern {
    pub(super) fn new(text: &str) -> Self {
        let mut pairs = segments(text);
        let has_only_domain = pairs.len() == 1;
        let has_stray_equals = pairs.iter().any(|(_, value)| value.contains('='));
        if has_only_domain || has_stray_equals {
            pairs.clear();
        }

        let segments = pairs
            .into_iter()
            .map(|(name, value)| PatternSegment::new(name, value))
            .collect();
        Self {
            text: text.into(),
            segments,
        }
    }

    pub(super) fn matches(&self, key: &SplitKey<'_>) -> bool {
        if self.segments.is_empty() {
            return wildcard_matches(&self.text, key.text);
        }

        let mut failed_positions = Vec::new();
        self.matches_from(0, key, 0, &mut failed_positions)
    }

    /// Whether the segments from `index` on match those of the key from `key_index` on.
    ///
    /// `failed_positions` has the positions that were tried after a `/*`. Without it, several such
    /// wildcards would take exponential time.
    fn matches_from(
        &self,
        index: usize,
        key: &SplitKey<'_>,
        key_index: usize,
        failed_positions: &mut Vec<[usize; 2]>,
    ) -> bool {
        let segment = self.segments.get(index);
        let key_segment = key.segments.get(key_index);
        let (Some(segment), Some(key_segment)) = (segment, key_segment) else {
            let are_both_consumed = index == self.segments.len() && key_index == key.segments.len();
            return are_both_consumed;
        };

        if !wildcard_matches(&segment.name, &key_segment.name) {
            return false;
        }
        if segment.matches_value(key_segment)
            && self.matches_from(index + 1, key, key_index + 1, failed_positions)
        {
            return true;
        }

        // A `/*` after the domain or a value also matches further pairs.
        let Some(value) = segment.value.strip_suffix("/*") else {
            return false;
        };
        if !wildcard_matches(value, key_segment.value) {
            return false;
        }

        // The wildcard takes at least one further pair.
        let first_wildcard_pair = key_index + 1;
        for next_key_index in first_wildcard_pair + 1..=key.segments.len() {
            let position = [index, next_key_index];
            if failed_positions.contains(&position) {
                continue;
            }

            // Recording it before the attempt is safe, since a match ends the search.
            failed_positions.push(position);
            if self.matches_from(index + 1, key, next_key_index, failed_positions) {
                return true;
            }
        }

        false
    }

    /// The string with which every matching key begins, in lower case.
    pub(super) fn prefix(&self) -> Vec<u8> {
        let text = self.replace_networks(prefix_text);
        text.bytes()
            .take_while(|byte| *byte != b'*')
            .map(|byte| byte.to_ascii_lowercase())
            .collect()
    }

    /// Ranks the pattern. A network counts like the wildcard for its whole octets, so that it ranks
    /// between that wildcard and its addresses.
    pub(super) fn specificity(&self) -> Specificity {
        let text = self.replace_networks(specificity_text);
        let literal_len = text.split('*').map(str::len).sum();
        let is_exact = !text.contains('*');

        // Each network counts one more than its bits, so that even a /0 outranks no network.
        let networks = self.segments.iter().filter_map(|segment| segment.network);
        let network_bits = networks.map(|network| network.bits() + 1).sum();

        Specificity {
            literal_len,
            is_exact,
            network_bits,
        }
    }

    /// The pattern, with each network replaced by the string that `replace` returns for it.
    fn replace_networks(&self, replace: fn(AddressBlock) -> String) -> String {
        let has_networks = self
            .segments
            .iter()
            .any(|segment| segment.network.is_some());
        if !has_networks {
            return self.text.clone();
        }

        let pairs = segments(&self.text).into_iter().zip(&self.segments);
        let replaced = pairs.map(|((name, value), segment)| {
            let replacement = segment.network.map(replace);
            (name, replacement.unwrap_or_else(|| value.into()))
        });
        joined(replaced)
    }
}

/// The wildcard that replaces a network in a pattern's prefix.
/// An IPv6 network becomes a bare `*`, since a key may write its groups of zeros as `::`.
fn prefix_text(network: AddressBlock) -> String {
    if network.is_ipv4() {
        network.common_prefix() + "*"
    } else {
        "*".into()
    }
}

/// The string that replaces a network when the literal text of a pattern is counted.
fn specificity_text(network: AddressBlock) -> String {
    let prefix = network.common_prefix();
    if network.is_one_client() {
        let client = network.to_client_block().to_string();
        if client.len() > prefix.len() {
            return client;
        }
    }

    prefix + "*"
}

impl PatternSegment {
    fn new(name: &str, value: &str) -> Self {
        let name = name.to_ascii_lowercase();
        let block = if name.is_empty() {
            None
        } else {
            AddressBlock::parse(value)
        };

        // Keys have the /64 of an IPv6 client, so a rule for one of its addresses applies to the
        // /64.
        let network = block.filter(|block| {
            let is_network = !block.is_one_client();
            let is_ipv6_client = name == CLIENT_NAME && !block.is_ipv4();
            is_network || is_ipv6_client
        });

        Self {
            name,
            value: value.into(),
            network,
        }
    }

    fn matches_value(&self, key: &KeySegment<'_>) -> bool {
        match (self.network, key.client) {
            (Some(network), Some(client)) => network.overlaps(client),
            _ => wildcard_matches(&self.value, key.value),
        }
    }
}

/// Whether two patterns differ at most in the case of their names.
pub(super) fn is_same_pattern(a: &str, b: &str) -> bool {
    let values = |text| segments(text).into_iter().map(|(_, value)| value);
    a == b || (a.eq_ignore_ascii_case(b) && values(a).eq(values(b)))
}

/// Splits a key or a pattern into names and values. The first is the domain, which has no name.
pub(super) fn segments(text: &str) -> Vec<(&str, &str)> {
    let mut pairs = Vec::new();
    let mut name = "";
    let mut value_offset = 0;
    let mut search_offset = 0;

    for (equals_offset, _) in text.match_indices('=') {
        if let Some(slash_offset) = text[search_offset..equals_offset].rfind('/') {
            let slash_offset = search_offset + slash_offset;
            pairs.push((name, &text[value_offset..slash_offset]));
            name = &text[slash_offset + 1..equals_offset];
            value_offset = equals_offset + 1;
        }
        search_offset = equals_offset + 1;
    }

    pairs.push((name, &text[value_offset..]));
    pairs
}

/// Reverses [`segments`].
pub(super) fn joined(
    segments: impl IntoIterator<Item = (impl AsRef<str>, impl AsRef<str>)>,
) -> String {
    let mut text = String::new();
    for (index, (name, value)) in segments.into_iter().enumerate() {
        if index > 0 {
            text.extend(["/", name.as_ref(), "="]);
        }
        text.push_str(value.as_ref());
    }
    text
}

/// Whether `text` matches a pattern in which `*` matches any string.
fn wildcard_matches(pattern: &str, text: &str) -> bool {
    let Some((prefix, rest)) = pattern.split_once('*') else {
        return text == pattern;
    };

    let (middle, suffix) = rest.rsplit_once('*').unwrap_or(("", rest));
    let Some(text) = text.strip_prefix(prefix) else {
        return false;
    };
    let Some(mut unmatched) = text.strip_suffix(suffix) else {
        return false;
    };

    for literal in middle.split('*') {
        let Some((_, after)) = unmatched.split_once(literal) else {
            return false;
        };
        unmatched = after;
    }
    true
}
