//! A program without a control socket, while it and its agent are upgraded and downgraded.

use std::{ffi::OsStr, path::Path};

use serde_json::json;
use tokio::{sync::oneshot, task::JoinHandle};

use super::{downgrade, programs, replace, run, start};
use crate::{
    releases::program,
    support::{
        agents::{Agent, Desk},
        ports::reserved_udp_port,
        process::Process,
        wait::until,
    },
};

enum Program {
    Released(Process),
    /// This build, in the test's own process, with the sender that stops it.
    Current(JoinHandle<Result<(), phalanx::Error>>, oneshot::Sender<()>),
}

impl Program {
    /// Starts the example that was built beside the released agent.
    fn released(desk: &Desk, agent: &OsStr) -> Self {
        let example = Path::new(agent).with_file_name("examples/program");
        Self::Released(desk.logged("program", &mut desk.command_of(example, &[])))
    }

    fn current(desk: &Desk) -> Self {
        let (stop, stopped) = oneshot::channel();
        let until_stopped = async { stopped.await.unwrap_or_default() };
        let task = tokio::spawn(program::run(desk.path("program.toml"), until_stopped));
        Self::Current(task, stop)
    }

    async fn stop(self) {
        match self {
            Self::Released(mut process) => {
                process.signal("INT");
                assert_eq!(process.ended().await, Some(0));
            }
            Self::Current(task, stop) => {
                stop.send(()).unwrap();
                task.await.unwrap().unwrap();
            }
        }
    }
}

pub(super) fn configure_program(desk: &Desk, seed: &Agent) {
    desk.certify("program");
    let config = format!(
        "enabled = true\nbind-address = '127.0.0.1'\nbind-port = {}\nseeds = ['{}']\nsign = 'all'\n\
         state-dir = 'program-state'\npersist-state = true\n\
         tls = {{ ca = 'program/ca.pem', cert = 'program/cert.pem', key = 'program/key.pem' }}\n",
        reserved_udp_port().port(),
        seed.address
    );
    desk.write("program.toml", format!("[cluster]\n{config}"));
}

async fn until_used(desk: &Desk, agent: &Agent, backends: &[&str]) {
    until(&format!("the program uses {backends:?}"), || {
        let is_alive = desk.status(agent, &["program"]) == ["alive"];
        let request = json!({ "command": "get", "state_type": "program", "key": "used" });
        let mut talk = agent.connect();
        talk.say(format!("{request}\n").as_bytes());
        is_alive && talk.line()["item"]["value"] == json!(backends)
    })
    .await;
}

/// Gives orders with the agent's own command. Only a query to the program can tell of its floor.
async fn assert_orders_work(desk: &Desk, agent: &Agent, command: &OsStr) {
    until_used(desk, agent, &["web-1", "web-2", "web-3"]).await;

    let drained = run(desk, command, "drain web-1 --why update --wait 20", 0);
    assert!(drained.contains("web-1 is drained"), "{drained}");
    until_used(desk, agent, &["web-2", "web-3"]).await;

    let refusal = run(desk, command, "drain web-2 --why update", 1);
    assert!(refusal.contains("floor"), "{refusal}");

    run(desk, command, "undrain web-1", 0);
    until_used(desk, agent, &["web-1", "web-2", "web-3"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_program_without_a_control_socket_obeys_and_keeps_its_floor_at_each_step() {
    let Some([old, new]) = programs() else { return };
    let desk = Desk::new();
    let mut agent = start(&desk, &old, "lb-1", None).await;
    for number in 1..=3 {
        let line = format!("backends add web-{number} 10.0.0.{number}:80 --pool web");
        run(&desk, &old, &line, 0);
    }

    configure_program(&desk, &agent);
    let program = Program::released(&desk, &old);
    assert_orders_work(&desk, &agent, &old).await;

    replace(&desk, &mut agent, &new).await;
    assert_orders_work(&desk, &agent, &new).await;

    program.stop().await;
    let program = Program::current(&desk);
    assert_orders_work(&desk, &agent, &new).await;

    let members = desk.json(&agent, &["members"])["members"].take();
    let mut members = members.as_array().unwrap().iter();
    let peer = members.find(|member| member["node_id"] == "program");
    let peer = peer.unwrap()["address"].as_str().unwrap();
    downgrade(&desk, &mut agent, &old, peer, "").await;
    assert_orders_work(&desk, &agent, &old).await;

    program.stop().await;
    std::fs::remove_file(desk.path("program-state/program.state")).unwrap();
    let _program = Program::released(&desk, &old);
    assert_orders_work(&desk, &agent, &old).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_order_for_one_pool_is_refused_while_a_released_program_has_the_backend() {
    let Some([old, new]) = programs() else { return };
    let desk = Desk::new();
    let agent = start(&desk, &new, "lb-1", None).await;
    for number in 1..=3 {
        let line = format!("backends add web-{number} 10.0.0.{number}:80 --pool web --pool api");
        run(&desk, &new, &line, 0);
    }

    configure_program(&desk, &agent);
    let _program = Program::released(&desk, &old);
    until_used(&desk, &agent, &["web-1", "web-2", "web-3"]).await;

    let refusal = run(&desk, &new, "drain web/web-1 --wait 20", 3);
    assert!(
        refusal.contains("knows web/web-1 only as web-1"),
        "{refusal}"
    );
}
