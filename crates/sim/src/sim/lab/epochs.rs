//! `simulate epochs`: restarts the writers of one cluster very many times. Only push-pulls and
//! sweeps run.

use std::{collections::BTreeMap, time::Duration};

use phalanx_proto::{proto::testing::lockstep::Lockstep, types::state::StateType};

use super::{Args, Command, Failure, table::Table};

pub(super) const COMMAND: Command = Command {
    name: "epochs",
    about: "restarts each writer of one cluster daily, without probes; nothing may grow, be lost or come back",
    options: &[
        ("nodes", "100", "size of the cluster"),
        ("restarts", "10000", "restarts in all"),
    ],
    run,
};

const DAY: Duration = Duration::from_hours(24);
/// The number of keys that are overwritten and removed.
const KEYS: u32 = 16;
/// The number of rows in the printed table.
const ROWS: u64 = 10;
/// The version vector entries that a store may have for each node, and for each key.
const ENTRIES_PER_NODE_MAX: usize = 3;
const ENTRIES_PER_KEY_MAX: usize = 2;

fn run(args: &Args) -> Result<(), Failure> {
    let node_count: u32 = args.get("nodes")?;
    let restarts: u64 = args.get("restarts")?;
    if node_count < 3 || restarts < ROWS {
        return Err("there must be three nodes and ten restarts at least".into());
    }

    let nodes = node_count as usize;
    let state_type = StateType::shared("routes");
    let mut cluster = Lockstep::new(nodes, |_| ());
    let mut rng = fastrand::Rng::with_seed(restarts);
    let mut table = Table::new(&[
        "restarts",
        "vector entries",
        "records",
        "state file, B",
        "join, B",
    ]);
    let mut model = BTreeMap::new();
    let mut peer = nodes - 1;
    let restarts_per_row = restarts / ROWS;
    let entries_max = ENTRIES_PER_NODE_MAX * nodes + ENTRIES_PER_KEY_MAX * KEYS as usize;

    // The nodes restart in turn.
    let restarting_nodes = (0..nodes).cycle();
    for (restart, node) in (1..=restarts).zip(restarting_nodes) {
        cluster.advance(DAY / node_count);
        cluster.restart(node);
        let join_bytes = cluster.exchange(node, peer);
        check_against_model(&cluster, node, &state_type, &model)?;

        let key = format!("k{}", rng.u32(..KEYS));
        let is_removal = rng.u8(..4) == 0;
        let value = if is_removal { None } else { Some(restart) };

        cluster.write(node, &state_type, &key, Some(restart));
        cluster.write(node, &state_type, &key, value);
        model.insert(key, value);
        cluster.sweep(node);

        if rng.u8(..8) == 0 {
            // Another node, up to a day behind, sends data that has since been retired or deleted.
            let lagging_node = (node + rng.usize(1..nodes)) % nodes;
            cluster.exchange(lagging_node, node);
            check_against_model(&cluster, lagging_node, &state_type, &model)?;
        }
        peer = node;

        if restart % restarts_per_row == 0 {
            let size = cluster.cores[node].footprint(cluster.now());
            if size.entries > entries_max {
                return Err(format!("{size:?} after {restart} restarts").into());
            }

            let mut cells = vec![restart.to_string()];
            for value in [size.entries, size.stored, size.file_bytes, join_bytes] {
                cells.push(value.to_string());
            }
            table.add_row(cells);
        }
    }

    println!("{}", table.to_markdown());
    Ok(())
}

fn check_against_model(
    cluster: &Lockstep,
    node: usize,
    state_type: &StateType,
    model: &BTreeMap<String, Option<u64>>,
) -> Result<(), Failure> {
    for (key, expected) in model {
        let record = cluster.cores[node].get(state_type, key);
        let stored = record.map(|record| record.value.decode()).transpose()?;
        if stored != *expected {
            return Err(format!("node {node} has {stored:?} under {key}, not {expected:?}").into());
        }
    }

    Ok(())
}
