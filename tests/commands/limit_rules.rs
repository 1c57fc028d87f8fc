//! Networks, exemptions, dry runs and resets, ordered through an agent that has no port for limits.

use std::net::SocketAddr;

use serde_json::json;

use crate::support::{
    agents::{Agent, Desk},
    balancers::request::{Request, allowed},
    ports::reserved_port,
    wait::until,
};

struct Site {
    agent: Agent,
    operator: Agent,
    port: SocketAddr,
    desk: Desk,
}

impl Site {
    async fn start() -> Self {
        let (desk, port) = (Desk::new(), reserved_port());
        desk.configure(
            "lb-1",
            "bind-port = 0",
            &format!("limits-http = '{port}'\nlimits-wait = '2s'"),
        );
        let agent = desk.start_configured("lb-1").await;
        let operator = desk.start("operator", &[&agent]).await;
        Self {
            agent,
            operator,
            port,
            desk,
        }
    }

    async fn order(&self, line: &str) -> String {
        let text = self
            .desk
            .ok(&self.operator, &line.split(' ').collect::<Vec<_>>());
        let rules =
            |agent: &Agent| agent.connect().ask(&json!({ "command": "limits" }))["rules"].take();
        until("the rules arrive", || {
            rules(&self.agent) == rules(&self.operator)
        })
        .await;
        text
    }

    async fn allows(&self, client: &str, expected: u32) {
        assert_eq!(
            allowed(&check(client), &[self.port], expected).await,
            expected,
            "{client}"
        );
    }
}

fn check(client: &str) -> Request {
    Request::get("/check/edge").header("X-Forwarded-For", client)
}

#[tokio::test]
async fn a_network_can_be_exempt_and_a_dry_run_only_counts() {
    let site = Site::start().await;
    site.order("limits set all edge/remote_address=* 3/d").await;
    let set = site
        .order("limits set office edge/remote_address=192.0.2.9/25 unlimited")
        .await;
    assert_eq!(
        set,
        "office: unlimited for each key matching edge/remote_address=192.0.2.0/25\n"
    );
    site.order("limits set trial edge/remote_address=192.0.2.0/24 1/d --dry-run")
        .await;
    for _ in 0..5 {
        let reply = check("192.0.2.1").send(site.port).await;
        assert_eq!(
            (reply.status, reply.header("x-ratelimit-limit")),
            (200, None)
        );
    }
    site.allows("192.0.2.200", 3).await;
    until("the dry run is listed", || {
        let list = site.desk.ok(&site.operator, &["limits"]);
        list.lines().any(|line| {
            line.starts_with("trial edge/remote_address=192.0.2.200") && line.contains("(dry run)")
        })
    })
    .await;

    let fails = |rest: &[&str], code| {
        site.desk.fails(
            &site.operator,
            &[&["limits", "set", "a"], rest].concat(),
            code,
        )
    };
    assert!(fails(&["edge/remote_address=192.0.2.0/33", "1/s"], 3).contains("can never match"));
    assert!(fails(&["*", "unlimited", "--shared"], 2).contains("counts nothing"));
}

#[tokio::test]
async fn a_key_keeps_its_use_under_a_changed_rule_until_it_is_reset() {
    let (site, key) = (Site::start().await, "edge/remote_address=2001:db8::1");
    site.order("limits set all edge/remote_address=* 3/d").await;
    site.order("limits set total edge/* 12/d --shared").await;
    site.allows("2001:db8::2", 3).await;
    site.order("limits set all edge/remote_address=* 5/d").await;
    site.allows("2001:db8::3", 2).await;
    let used = || {
        let shown = site
            .desk
            .ok(&site.operator, &["limits", "show", key, "--json"]);
        let shown: serde_json::Value = serde_json::from_str(&shown).unwrap();
        [0, 1].map(|rule| shown["rules"][rule]["usage"]["used"].as_u64())
    };
    until("both rules show the use", || used() == [Some(5); 2]).await;

    site.order(&format!("limits reset {key}")).await;
    assert_eq!(used(), [Some(0), Some(5)], "the total is everybody's");
    site.allows("2001:db8::2", 5).await;
    let line = "order: limits reset edge/remote_address=2001:db8::/64";
    for agent in [&site.agent, &site.operator] {
        until(line, || {
            site.desk.log(&agent.name).matches(line).count() == 1
        })
        .await;
    }
    site.order(&format!("limits reset {key} --rule total"))
        .await;
    assert_eq!(used(), [Some(5), Some(0)]);
    assert!(
        site.desk
            .fails(&site.operator, &["limits", "show", "api/user=ann"], 1)
            .contains("no rule applies")
    );
}
