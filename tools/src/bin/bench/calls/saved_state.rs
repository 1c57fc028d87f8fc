//! Times a node with a state file: its writes, its stop and its restart.

use std::{io::BufReader, os::unix::net::UnixStream, path::Path};

use phalanx::{Cluster, NodeId, certs::Authority, control};
use serde_json::json;
use tokio::runtime::Runtime;

use super::{library::row, once, requests};
use crate::{Fallible, LIMIT, config, until};

pub(super) fn measure(
    record_count: usize,
    runtime: &Runtime,
    program: Option<&Path>,
) -> Fallible<()> {
    let dir = tempfile::tempdir()?;
    let identity = Authority::generate("bench")?.issue(&NodeId::new("lb-1")?)?;
    let mut config = config(identity, None);
    config.state_dir = Some(dir.path().into());

    let node = Cluster::new(config.clone())?;
    runtime.block_on(node.start())?;
    runtime.block_on(node.wait_synced(LIMIT))?;
    let map = node.map::<usize>("map")?;
    let key = |number: usize| format!("{:016x}", number % record_count);

    once(&format!("{record_count} saved records are written"), || {
        for number in 0..record_count {
            map.insert(&key(number), &number)?;
        }
        runtime.block_on(map.insert_confirmed(&key(0), &0, LIMIT))?;
        Ok(())
    })?;
    row("Map::insert, saved", |n| map.insert(&key(n), &n));
    row("Map::insert_confirmed, saved", |n| {
        runtime.block_on(map.insert_confirmed(&key(n), &n, LIMIT))
    });
    confirm_through_socket(&node, &dir.path().join("control.sock"), runtime, program)?;

    once("… the node stops", || Ok(runtime.block_on(node.stop())?))?;
    drop((map, node));

    let node = Cluster::new(config)?;
    let map = node.map::<usize>("map")?;
    once("… it restarts, until its map has all", || {
        runtime.block_on(node.start())?;
        until("the map is restored", || map.len() == record_count)
    })?;
    Ok(runtime.block_on(node.stop())?)
}

fn confirm_through_socket(
    node: &Cluster,
    socket: &Path,
    runtime: &Runtime,
    program: Option<&Path>,
) -> Fallible<()> {
    let serving = runtime.block_on(control::serve(node, None, socket))?;
    let mut connection = BufReader::new(UnixStream::connect(socket)?);

    let request =
        json!({ "command": "set", "state_type": "saved", "key": "a", "value": "b", "wait": 5_000 });
    let steps = [("set saved a b --wait 5".into(), request)];
    requests::print_head();
    requests::print_row(&steps, &mut connection, socket, program)?;

    runtime.block_on(serving.close());
    Ok(())
}
