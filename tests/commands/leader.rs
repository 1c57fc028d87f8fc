//! Runs `examples/leader.rs` in real processes.

#[path = "../../examples/leader.rs"]
mod example;

use std::{env, net::SocketAddr, process::Command};

use crate::support::{
    agents::Desk,
    ports::reserved_udp_port,
    process::{Process, alone},
    wait::until,
};

#[test]
#[ignore = "the process of a node, which the tests below start"]
fn run_example() {
    if env::var_os("CERTS").is_some() {
        example::main().unwrap();
    }
}

fn node(desk: &Desk, name: &str, voters: &str, address: SocketAddr) -> Command {
    desk.certify(name);

    let mut command = alone("leader::run_example");
    command
        .env("CERTS", desk.path(name))
        .env("LISTEN", address.to_string())
        .env("VOTERS", voters)
        .env("JOURNAL", desk.path("journal"));
    command
}

/// The terms in the journal with their nodes, each once.
fn tenures(desk: &Desk) -> Vec<(u64, String)> {
    let journal = std::fs::read_to_string(desk.path("journal")).unwrap_or_default();
    let entries = journal.lines().filter_map(|line| line.split_once(' '));

    let mut tenures: Vec<_> = entries
        .map(|(term, id)| (term.parse().unwrap(), id.into()))
        .collect();
    tenures.dedup();
    tenures
}

/// Waits for a holder with a term above this one.
async fn next_tenure(desk: &Desk, term: u64) -> (u64, String) {
    let is_later = |tenure: &(u64, String)| tenure.0 > term;
    until("a later term", || {
        tenures(desk).last().is_some_and(is_later)
    })
    .await;
    tenures(desk).pop().unwrap()
}

#[tokio::test]
async fn a_frozen_leader_is_replaced_and_the_journal_refuses_its_term() {
    const NAMES: [&str; 3] = ["lb-1", "lb-2", "lb-3"];
    let desk = Desk::new();
    let addresses = NAMES.map(|_| reserved_udp_port());
    let mut processes: Vec<Process> = Vec::new();
    for (name, address) in NAMES.into_iter().zip(addresses) {
        let mut command = node(&desk, name, "lb-1,lb-2,lb-3", address);
        command.env("SEEDS", addresses[0].to_string());
        processes.push(desk.logged(name, &mut command));
    }
    let index_of = |id: &str| NAMES.iter().position(|name| *name == id).unwrap();
    let has_met_all = |name: &&str| desk.log(name).matches("node-join").count() >= 2;
    until("all have met", || NAMES.iter().all(has_met_all)).await;

    // The test takes the journal's lock, so that the leader is not frozen while it has that.
    let (first_term, first) = next_tenure(&desk, 0).await;
    let journal = std::fs::File::open(desk.path("journal")).unwrap();
    journal.lock().unwrap();
    processes[index_of(&first)].signal("STOP");
    drop(journal);

    let (second_term, second) = next_tenure(&desk, first_term).await;
    let refusal = example::append(&desk.path("journal"), first_term, &first).unwrap_err();
    assert!(refusal.to_string().contains("is deposed"), "{refusal}");

    processes[index_of(&first)].signal("CONT");
    until("it knows", || desk.log(&first).contains("has lost a lease")).await;

    processes[index_of(&second)].signal("TERM");
    assert_eq!(processes[index_of(&second)].ended().await, Some(0));
    next_tenure(&desk, second_term).await;
    assert!(tenures(&desk).is_sorted_by(|earlier, later| earlier.0 < later.0));
}

#[cfg(target_os = "linux")]
#[tokio::test]
async fn a_host_that_was_suspended_holds_no_lease_when_it_wakes() {
    use crate::support::odd_host::{self, Oddity};

    let desk = Desk::new();
    odd_host::prepare(&desk);
    let mut command = node(&desk, "lb-1", "lb-1", reserved_udp_port());
    let _process = desk.logged("lb-1", odd_host::preload(&desk, &mut command));
    let (term, _) = next_tenure(&desk, 0).await;

    odd_host::set(&desk, Oddity::WallOffset, 60);

    next_tenure(&desk, term).await;
    until("it says so", || {
        desk.log("lb-1").contains("has lost a lease")
    })
    .await;
}
