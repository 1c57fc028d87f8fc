//! Finds cycles in the boot order of the agent's systemd unit.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::{Path, PathBuf},
};

use super::{AGENT_UNIT, UNIT_DIRS, unit_file};

/// Returns a warning for each unit that is ordered both before and after the agent.
pub(crate) fn ordering_cycles(root: &Path) -> Vec<String> {
    let after = ordered_units(root, AGENT_UNIT, "After");
    let mut warnings = Vec::new();

    for unit in ordered_units(root, AGENT_UNIT, "Before") {
        let remedy = if after.contains(&unit) {
            format!("remove After={unit} from {AGENT_UNIT}")
        } else if ordered_units(root, &unit, "Before").contains(AGENT_UNIT) {
            format!("remove Before={AGENT_UNIT} from {unit}")
        } else {
            continue;
        };
        warnings.push(format!(
            "systemd: the agent is ordered both before and after {unit}, so one of the two will not start at boot; {remedy}"
        ));
    }

    warnings
}

/// A unit's drop-ins. Among drop-ins with the same name, the first hides the others.
fn drop_ins(root: &Path, unit: &str) -> impl Iterator<Item = PathBuf> {
    let mut by_name = BTreeMap::new();
    for dir in UNIT_DIRS {
        let Ok(entries) = fs::read_dir(root.join(dir).join(format!("{unit}.d"))) else {
            continue;
        };

        for entry in entries.filter_map(Result::ok) {
            by_name.entry(entry.file_name()).or_insert(entry.path());
        }
    }

    let is_conf = |file: &PathBuf| {
        file.extension()
            .is_some_and(|extension| extension == "conf")
    };
    by_name.into_values().filter(is_conf)
}

/// The units that `unit` names under `key`. No drop-in can remove a name from the list.
fn ordered_units(root: &Path, unit: &str, key: &str) -> BTreeSet<String> {
    let files = unit_file(root, unit)
        .into_iter()
        .chain(drop_ins(root, unit));
    let mut units = BTreeSet::new();

    for file in files {
        let text = fs::read_to_string(file).unwrap_or_default();
        // A backslash at the end of a line continues it.
        let joined = text.replace("\r\n", "\n").replace("\\\n", " ");
        for (name, value) in joined.lines().filter_map(|line| line.split_once('=')) {
            if name.trim() == key {
                units.extend(value.split_whitespace().map(str::to_owned));
            }
        }
    }

    units
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::systemd_unit::root_with_unit;

    /// The warnings for the shipped unit beside one more file.
    fn cycles_with(file: &str, text: &str) -> Vec<String> {
        let root = root_with_unit();
        let shipped_unit = include_str!("../../../../contrib/phalanx-agent.service");
        fs::write(unit_file(root.path(), AGENT_UNIT).unwrap(), shipped_unit).unwrap();

        let path = root.path().join("etc/systemd/system").join(file);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, text).unwrap();
        ordering_cycles(root.path())
    }

    #[test]
    fn a_drop_in_that_creates_an_ordering_cycle_is_reported() {
        let agent_drop_in = "phalanx-agent.service.d/order.conf";
        let cases = [
            (
                agent_drop_in,
                "[Unit]\nAfter=haproxy.service\n",
                "After=haproxy.service",
            ),
            (
                agent_drop_in,
                "[Unit]\r\nAfter = a.service \\\r\n nginx.service\r\n",
                "After=nginx.service",
            ),
            (
                "nginx.service.d/order.conf",
                "Before=phalanx-agent.service",
                "from nginx.service",
            ),
        ];

        for (file, text, remedy) in cases {
            let warnings = cycles_with(file, text);
            assert!(
                warnings.len() == 1 && warnings[0].contains(remedy),
                "{warnings:?}"
            );
        }
    }

    #[test]
    fn a_line_that_systemd_ignores_or_accepts_is_no_cycle() {
        let cases = [
            (
                "phalanx-agent.service.d/a.conf",
                "#After=haproxy.service\nAfter=consul.service",
            ),
            (
                "phalanx-agent.service.d/a.conf.old",
                "After=haproxy.service",
            ),
            ("haproxy.service.d/a.conf", "After=phalanx-agent.service"),
        ];

        for (file, text) in cases {
            assert_eq!(cycles_with(file, text), [""; 0], "{file}");
        }
    }
}
