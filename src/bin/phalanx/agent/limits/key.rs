//! The key that rules are matched against: `DOMAIN/NAME=VALUE`, with a pair for each property of the request.
//!
//! All balancers get the same form, so one rule and one bucket cover a fleet of different ones.

/// Joins a domain and its entries. Values may come from clients, so `=` is escaped: no value can pose as an entry.
pub(super) fn of<'a>(domain: &str, entries: impl IntoIterator<Item = (&'a str, impl AsRef<[u8]>)>) -> String {
    let mut key = domain.to_owned();
    for (name, value) in entries {
        key.extend(["/", name, "="]);
        for c in String::from_utf8_lossy(value.as_ref()).chars() {
            match c {
                '=' => key.push_str("%3D"),
                '%' => key.push_str("%25"),
                c => key.push(c),
            }
        }
    }
    key
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_cannot_pose_as_another_entry_or_value() {
        assert_eq!(of("edge", [("user", "a"), ("plan", "gold")]), "edge/user=a/plan=gold");
        assert_eq!(of("edge", [("user", "a/plan=gold")]), "edge/user=a/plan%3Dgold");
        assert_eq!(of("edge", [("user", "a/plan%3Dgold")]), "edge/user=a/plan%253Dgold");
    }
}
