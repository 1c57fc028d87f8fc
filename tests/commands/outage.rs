//! The summary and the list of backends agree in an outage, at a balancer's agent and at an
//! operator's.

use serde_json::json;

use crate::support::{agents::Desk, ports::reserved_port, wait::until};

#[tokio::test]
async fn dead_backends_that_the_floor_keeps_are_counted_as_ready_nowhere() {
    let desk = Desk::new();
    desk.write(
        "list.tmpl",
        "{% for backend in backends %}{{ backend.name }}\n{% endfor %}",
    );
    let balancer = "[[check]]\ntcp = true\ninterval = 0.2\n\
        [[template]]\nsource = 'list.tmpl'\ntarget = 'list.conf'\ncommand = 'true'";
    desk.configure("lb-1", "bind-port = 0", balancer);
    let lb = desk.start_configured("lb-1").await;
    let ops = desk.start("ops", &[&lb]).await;
    for name in ["web-1", "web-2"] {
        let added = desk.run(
            &lb,
            &[
                "backends",
                "add",
                name,
                &reserved_port().to_string(),
                "--pool",
                "web",
            ],
            "",
        );
        assert_eq!(added.code, Some(0), "{}", added.err);
    }
    for agent in [&lb, &ops] {
        until("the summary and the pool count none as ready", || {
            let top = desk.ok(agent, &["top"]);
            let is_kept = top.contains("kept by the floor") && top.contains("  failing  ");
            is_kept
                && top.contains("0 of 2 backends ready")
                && top.contains("pool web: 0 of 2 ready")
        })
        .await;
        for command in ["backends", "members"] {
            until("the outage leads", || {
                let summary = agent.connect().ask(&json!({ "command": command }))["summary"].take();
                summary["headline"] == "All 2 backends are down"
                    && summary["text"].to_string().contains("0 of 2")
            })
            .await;
        }
    }
}
