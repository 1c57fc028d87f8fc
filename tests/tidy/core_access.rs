//! Keeps the protocol core out of `lb` and `control`, which use the named methods of
//! `src/driver/table_access.rs`.

use super::{Source, none, sources};

const NAMES: [&str; 2] = ["Protocol", "Core"];
/// Calls that pass the core to a closure, which need not name its type.
const CALLS: [&str; 2] = [".command(", ".read_core("];

#[test]
fn tables_and_the_control_socket_reach_the_core_only_by_named_methods() {
    none(&sources().iter().flat_map(faults).collect::<Vec<_>>());
}

fn faults(source: &Source) -> Vec<String> {
    if !matches!(source.part(), Some("lb" | "control")) {
        return Vec::new();
    }
    let names = source
        .product
        .split(|c: char| !c.is_alphanumeric())
        .filter(|name| NAMES.contains(name));
    let joined: String = source.product.split_whitespace().collect();
    let call = CALLS.into_iter().find(|call| joined.contains(call));
    names
        .chain(call)
        .map(|found| {
            format!(
                "{}: {found}: use a method of src/driver/table_access.rs",
                source.path
            )
        })
        .collect()
}

#[test]
fn each_way_to_the_core_is_found() {
    for (path, raw, expected) in [
        ("src/lb/a.rs", "use crate::driver::Core;", 1),
        ("src/lb/a.rs", "fn f(core: &Protocol) {}", 1),
        ("src/lb/a.rs", "node.command(write);", 1),
        (
            "src/control/a.rs",
            "cluster.driver()\n    .read_core(look);",
            1,
        ),
        (
            "src/control/a.rs",
            "node.read_core(|core| core.nodes());",
            1,
        ),
        ("src/lb/a.rs", "table.read(|state| state.len());", 0),
        (
            "src/lb/a.rs",
            "registry.read(driver); KeeperProtocol::new();",
            0,
        ),
        ("src/map/a.rs", "driver.read_core(Core::is_synced);", 0),
    ] {
        assert_eq!(faults(&Source::new(path, raw)).len(), expected, "{raw}");
    }
}
