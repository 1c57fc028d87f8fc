//! Backends that are listed by a host name keep their addresses while no name server answers.

use crate::support::{
    agents::{Agent, Desk, PHALANX},
    wait::until,
};

const TEMPLATE: &str = "{% for backend in backends %}{{ backend.address }}\n{% endfor %}";

/// Starts an agent that reaches no name server, and knows only the names in the file `hosts`.
async fn start_without_name_server(desk: &Desk) -> Agent {
    let script = "ip link set lo up && mount --bind hosts /etc/hosts && exec \"$0\" agent --config lb-1.toml";
    let mut command = desk.command_of("unshare", &["--mount", "--net", "sh", "-c", script]);
    command.arg(PHALANX);

    let spawn = || desk.agent("lb-1", desk.logged("lb-1", &mut command));
    let agent = desk.serving("lb-1", spawn).await;
    until("it is synced", || {
        desk.json(&agent, &["info"])["info"]["synced"] == true
    })
    .await;
    agent
}

#[tokio::test]
async fn an_agent_that_restarts_without_a_name_server_keeps_the_addresses_of_names() {
    let desk = Desk::new();
    desk.write("in", TEMPLATE);
    desk.write("out", "");
    desk.write("hosts", "10.0.0.1 web-1.example\n");
    let template = "[[template]]\nsource = 'in'\ntarget = 'out'\nbalancer = false";
    desk.configure("lb-1", "bind-port = 0", template);

    let mut agent = start_without_name_server(&desk).await;
    desk.ok(&agent, &["backends", "add", "web-1", "web-1.example:80"]);
    until("it has web-1", || desk.read("out").contains("10.0.0.1:80")).await;
    agent.signal("TERM");
    agent.ended().await;

    desk.write("hosts", "");
    let agent = start_without_name_server(&desk).await;
    desk.ok(&agent, &["backends", "add", "web-2", "10.0.0.2:80"]);
    until("it has web-2", || desk.read("out").contains("10.0.0.2:80")).await;
    let has_web_1 = desk.read("out").contains("10.0.0.1:80");
    assert!(has_web_1, "web-1 keeps its address");
}
