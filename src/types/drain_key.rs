//! The key of a drain order, `target#name`. The table of drains writes it, and `Cluster::remove`
//! finds a target's orders by it.

use crate::wire::limits;

/// Separates target and order name in a key.
const DIVIDER: char = '#';

/// An order's name is 128 random bits, so that a restarted node does not reuse one.
const NAME_LEN: usize = 32;

/// How long a target's name may be, so that its orders' keys can be written.
pub(crate) const TARGET_LEN_MAX: usize = limits::KEY_LEN_MAX - NAME_LEN - 1;

pub(crate) fn name_of(random_bits: (u64, u64)) -> String {
    format!("{:016x}{:016x}", random_bits.0, random_bits.1)
}

pub(crate) fn key_of(target: &str, name: &str) -> String {
    format!("{target}{DIVIDER}{name}")
}

/// Splits a key into target and order name. The name is empty for an order written as a plain
/// record.
pub(crate) fn parts_of(key: &str) -> (&str, &str) {
    let is_name =
        |name: &str| name.len() == NAME_LEN && name.bytes().all(|byte| byte.is_ascii_hexdigit());
    match key.rsplit_once(DIVIDER) {
        Some((target, name)) if !target.is_empty() && is_name(name) => (target, name),
        _ => (key, ""),
    }
}

/// Whether `key` is a named drain order for `target`. An operator who removes orders knows only the
/// target.
pub(crate) fn is_order_for(target: &str, key: &str) -> bool {
    key != target && parts_of(key).0 == target
}
