//! Agents that are killed or suspended, which the system's answer to a port probe tells apart.

use crate::support::{agents::Desk, wait::until};

#[tokio::test]
async fn a_killed_agent_is_dead_by_its_closed_port_and_a_suspended_one_is_only_suspect() {
    let desk = Desk::new();
    let (mut agents, mut seeds) = (Vec::new(), Vec::new());
    let names = ["lb-1", "lb-2", "lb-3", "lb-4"];
    for name in names {
        // No suspicion ends during this test.
        desk.configure(name, &format!("bind-port = 0\nseeds = {seeds:?}"), "");
        let file = format!("{name}.toml");
        desk.write(
            &file,
            desk.read(&file)
                .replace("suspicion-mult = 15", "suspicion-mult = 100"),
        );
        let agent = desk.start_configured(name).await;
        seeds.push(agent.address.clone());
        agents.push(agent);
    }
    let (victim, others) = agents.split_last().unwrap();
    let all_see = |status: &str| {
        others
            .iter()
            .all(|agent| desk.status(agent, &["lb-4"]) == [status])
    };
    until("all see it", || all_see("alive")).await;

    victim.signal("STOP");
    until("all suspect it", || all_see("suspect")).await;
    victim.signal("CONT");
    until("it is back", || all_see("alive")).await;
    let has_seen_it_closed = |name: &&str| desk.log(name).contains("its port is closed");
    assert!(!names.iter().any(has_seen_it_closed));

    victim.signal("KILL");
    until("all know", || all_see("dead")).await;
    until("the log has the cause", || {
        names[..3].iter().all(has_seen_it_closed)
    })
    .await;
}
