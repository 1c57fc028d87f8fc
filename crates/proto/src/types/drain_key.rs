//! The key of a drain order, `target#name`. The table of drains writes it, and `Cluster::remove`
//! finds a target's orders by it.

use crate::wire::limits;

/// Separates target and order name in a key.
const SEPARATOR: char = '#';

/// The length of an order's name in hexadecimal digits. It has 128 random bits, so that a restarted
/// node does not reuse one.
const NAME_LEN: usize = 32;

/// The maximum length of a target's name, so that its orders' keys are within the key limit.
pub const TARGET_LEN_MAX: usize = limits::KEY_LEN_MAX - SEPARATOR.len_utf8() - NAME_LEN;

pub fn order_name(random_bits: (u64, u64)) -> String {
    format!("{:016x}{:016x}", random_bits.0, random_bits.1)
}

pub fn order_key(target: &str, name: &str) -> String {
    format!("{target}{SEPARATOR}{name}")
}

/// Splits a key into target and order name. The name is empty for an order written as a plain
/// record.
pub fn split_key(key: &str) -> (&str, &str) {
    match key.rsplit_once(SEPARATOR) {
        Some((target, name)) if !target.is_empty() && is_order_name(name) => (target, name),
        _ => (key, ""),
    }
}

pub fn is_order_name(name: &str) -> bool {
    name.len() == NAME_LEN && name.bytes().all(|byte| byte.is_ascii_hexdigit())
}

/// Whether `key` is a named drain order for `target`. An operator who removes orders knows only the
/// target.
pub fn is_order_for(target: &str, key: &str) -> bool {
    let (key_target, _) = split_key(key);
    let has_order_name = key != target;
    has_order_name && key_target == target
}
