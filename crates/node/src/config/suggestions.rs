//! Suggests the setting that an unknown name probably means.

/// The number of leading characters of a name that are compared. No key has as many, and the edit
/// distance of a long name is costly.
const COMPARED_NAME_LEN_MAX: usize = 48;
/// A misspelt name has at most one edit for this number of letters.
const LETTERS_PER_EDIT: usize = 3;

/// Names that other systems use for a setting. Partial names need no entry.
const ALIASES: [(&str, &str); 28] = [
    ("host", "bind-address"),
    ("listen", "bind-address"),
    ("interface", "bind-address"),
    ("ip", "bind-address"),
    ("public-address", "advertise-address"),
    ("external-address", "advertise-address"),
    ("name", "node-id"),
    ("node-name", "node-id"),
    ("hostname", "node-id"),
    ("peers", "seeds"),
    ("nodes", "seeds"),
    ("members", "seeds"),
    ("join", "seeds"),
    ("retry-join", "seeds"),
    ("bootstrap", "seeds"),
    ("datacenter", "zone"),
    ("region", "zone"),
    ("availability-zone", "zone"),
    ("labels", "tags"),
    ("metadata", "tags"),
    ("data-dir", "state-dir"),
    ("ca-certificate", "tls.ca"),
    ("ca-cert", "tls.ca"),
    ("cacert", "tls.ca"),
    ("certificate", "tls.cert"),
    ("private-key", "tls.key"),
    ("revocation-list", "tls.crl"),
    ("signed-types", "sign-types"),
];

/// The key closest to `name`, if any is close.
pub(super) fn nearest<'a>(name: &str, keys: &[&'a str]) -> Option<&'a str> {
    let truncated: String = name.chars().take(COMPARED_NAME_LEN_MAX).collect();
    let name = truncated.to_ascii_lowercase().replace(['_', '.', ' '], "-");

    let file_stem = name
        .strip_suffix("-file")
        .or_else(|| name.strip_suffix("-path"));
    let name = file_stem.unwrap_or(&name);

    let key = by_exact_name(name, keys)
        .or_else(|| by_alias(name, keys))
        .or_else(|| by_words(name, keys))
        .or_else(|| by_spelling(name, keys))?;

    if key == "seeds" && file_stem.is_some() {
        return Some("seeds-file");
    }

    Some(key)
}

fn by_exact_name<'a>(name: &str, keys: &[&'a str]) -> Option<&'a str> {
    keys.iter().copied().find(|key| dashed(key) == name)
}

/// A key with dashes in place of its dots.
fn dashed(key: &str) -> String {
    key.replace('.', "-")
}

/// The key that other systems call `name`.
fn by_alias<'a>(name: &str, keys: &[&'a str]) -> Option<&'a str> {
    let without_prefix = name.strip_prefix("tls-").unwrap_or(name);
    let (_, key) = ALIASES
        .iter()
        .find(|(alias, _)| *alias == name || *alias == without_prefix)?;
    keys.iter().copied().find(|candidate| candidate == key)
}

/// The key that has all words of `name`, and the fewest others.
fn by_words<'a>(name: &str, keys: &[&'a str]) -> Option<&'a str> {
    keys.iter()
        .copied()
        .filter(|key| has_all_words(key, name))
        .min_by_key(|key| dashed(key).split('-').count())
}

fn has_all_words(key: &str, name: &str) -> bool {
    let key = dashed(key);
    name.split('-')
        .all(|word| key.split('-').any(|key_word| key_word == word))
}

/// The key with the smallest edit distance to `name`, if the edits change at most a third of it.
fn by_spelling<'a>(name: &str, keys: &[&'a str]) -> Option<&'a str> {
    let letters: Vec<char> = name.chars().collect();
    let distances = keys
        .iter()
        .copied()
        .map(|key| (distance(&letters, &dashed(key)), key));
    let (edits, key) = distances.min_by_key(|(edits, _)| *edits)?;

    (edits <= letters.len() / LETTERS_PER_EDIT).then_some(key)
}

/// The edit distance, counting insertions, deletions, substitutions and adjacent swaps.
///
/// Its cost is the product of both lengths, so callers truncate `from`.
pub fn distance(from: &[char], to: &str) -> usize {
    strsim::osa_distance(&from.iter().collect::<String>(), to)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_distance_is_the_fewest_edits() {
        let chars = |text: &str| text.chars().collect::<Vec<_>>();
        assert_eq!(distance(&chars("kitten"), "sitting"), 3);
        assert_eq!(distance(&chars("prot"), "port"), 1);
        assert_eq!(distance(&chars(""), "abc"), 3);
        assert_eq!(distance(&chars("abc"), ""), 3);
        assert_eq!(distance(&chars("zone"), "zone"), 0);
        assert_eq!(
            distance(&chars("ca"), "abc"),
            3,
            "a swapped pair is not edited again"
        );
    }

    #[test]
    fn a_name_suggests_the_intended_setting_or_none() {
        const KEYS: [&str; 16] = [
            "enabled",
            "node-id",
            "bind-address",
            "bind-port",
            "seeds",
            "seeds-file",
            "state-dir",
            "gossip-interval-ms",
            "zone",
            "tags",
            "advertise-address",
            "sign-types",
            "tls.ca",
            "tls.cert",
            "tls.key",
            "tls.crl",
        ];

        for (name, key) in [
            ("port", "bind-port"),
            ("bind_port", "bind-port"),
            ("BindPort", "bind-port"),
            ("bind-prot", "bind-port"),
            ("address", "bind-address"),
            ("listen", "bind-address"),
            ("ca", "tls.ca"),
            ("cert", "tls.cert"),
            ("key", "tls.key"),
            ("ca_file", "tls.ca"),
            ("tls.key-file", "tls.key"),
            ("tls.certificate", "tls.cert"),
            ("tls-ca", "tls.ca"),
            ("tls.cret", "tls.cert"),
            ("private_key", "tls.key"),
            ("seed", "seeds"),
            ("seeds_file", "seeds-file"),
            ("tls.ca-cert", "tls.ca"),
            ("peers", "seeds"),
            ("gossip-interval", "gossip-interval-ms"),
            ("Zone", "zone"),
            ("node_name", "node-id"),
            ("sign_types", "sign-types"),
        ] {
            assert_eq!(nearest(name, &KEYS), Some(key), "{name}");
        }

        let very_long_name = "x".repeat(1 << 20);
        for name in ["version", "workers", "a\nb", "x", "", &very_long_name] {
            assert_eq!(nearest(name, &KEYS), None, "{name}");
        }
    }
}
