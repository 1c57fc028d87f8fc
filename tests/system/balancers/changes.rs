//! Changes to the shared list, and changes that an operator makes at a balancer.

use std::{fs, time::Instant};

use crate::support::{
    agents::Desk,
    balancers::{
        http::Backend,
        site::{FRA, LON, OPERATOR, STATE_LOST, Site, all_balancers},
    },
    wait::until,
};

#[tokio::test]
async fn templates_see_unlisted_backends_and_a_failed_check_keeps_the_old_file() {
    let desk = Desk::new();
    fs::write(desk.path("in"), "{{ backends[\"db\"].state }}").unwrap();
    let tables = "[[template]]\nsource = 'in'\ntarget = 'a'\nbalancer = false\n\
        [[template]]\nsource = 'in'\ntarget = 'b'\nbalancer = false\ncheck = '! grep disabled b'\ncommand = 'cat b >>loaded'";
    desk.configure("lb-1", "bind-port = 0", tables);
    let agent = desk.start_configured("lb-1").await;
    let read = |name| fs::read_to_string(desk.path(name)).unwrap_or_default();
    desk.ok(&agent, &["drain", "db", "--force", "--wait", "120"]);
    until("both files say so", || {
        read("a") == "drained" && read("loaded").ends_with("drained")
    })
    .await;
    desk.ok(&agent, &["disable", "db"]);
    until("the check fails", || {
        desk.log("lb-1").contains("the old file stays")
    })
    .await;
    until("only one file changes", || {
        read("a") == "disabled" && read("b") == "drained"
    })
    .await;
    assert!(!read("loaded").contains("disabled"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn weights_are_obeyed_and_backends_with_odd_names_come_and_go() {
    let Some(site) = Site::start(&all_balancers()).await else {
        return;
    };
    site.order(&["weight", "web-1", "8"]);
    site.gets_share(&site.backends[0], 75..=85).await;
    site.order(&["weight", "web-1", "0"]);
    site.none_uses(&site.backends[0]).await;
    site.order(&["weight", "web-1", "default"]);
    site.gets_share(&site.backends[0], 28..=38).await;
    site.order(&["disable", "web-2"]);
    site.none_uses(&site.backends[1]).await;
    site.order(&["enable", "web-2"]);
    site.all_use(&site.backends[1]).await;

    // The second reuses HAProxy's last free slot.
    for name in ["é \"a\"; }\n$(touch ran) {{ zone }}", "web-5"] {
        let backend = Backend::start(name).await;
        let address = backend.address.to_string();
        site.order(&[
            "backends", "add", name, &address, "--pool", "web", "--zone", name,
        ]);
        site.all_use(&backend).await;
        site.order(&["backends", "remove", name]);
        site.none_uses(&backend).await;
    }
    assert!(!site.desk.path("ran").exists());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn manual_edits_of_files_are_shown_and_survive_an_agent_restart() {
    let Some(mut site) = Site::start(&["envoy", "nginx"]).await else {
        return;
    };
    for index in 0..site.programs.len() {
        let (path, agent) = (
            site.programs[index].0.generated.clone().unwrap(),
            site.programs[index].1.unwrap(),
        );
        let name = path.file_name().unwrap().to_str().unwrap();
        // A disabled backend's entry does not depend on checks, so nothing else rewrites the file.
        for backend in &site.backends {
            site.order(&["disable", backend.name, "--below-floor"]);
        }
        let last = path.with_file_name(format!(".{name}.phalanx-last"));
        until("the file is written", || {
            let text = fs::read_to_string(&last).unwrap_or_default();
            text.contains("\"endpoints\": []") || text.matches("weight=1 down").count() == 3
        })
        .await;
        let edited = fs::read_to_string(&path).unwrap() + "\n\n";
        fs::write(site.desk.path("edited"), &edited).unwrap();
        fs::rename(site.desk.path("edited"), &path).unwrap();
        let difference = format!("{name} was changed by hand");
        site.shows(&difference).await;
        site.restart_agent(agent).await;
        until("the new agent sees the edit", || {
            site.view(agent).to_string().contains(&difference)
        })
        .await;
        assert_eq!(fs::read_to_string(&path).unwrap(), edited);

        site.order(&["enable", "web-1"]);
        site.all_use(&site.backends[0]).await;
        let backup = path.with_file_name(format!(".{name}.phalanx-old"));
        until("the edit is backed up", || {
            fs::read_to_string(&backup).is_ok_and(|text| text == edited)
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn manual_states_in_haproxy_are_shown_and_survive_restarts() {
    let Some(mut site) = Site::start(&["haproxy-1"]).await else {
        return;
    };
    site.order(&["weight", "web-1", "8"]);
    site.gets_share(&site.backends[0], 75..=85).await;
    site.programs[0]
        .0
        .ask_haproxy("set server web/web-2 state maint; set server web/slot1 state maint");
    let since = Instant::now();
    site.shows("web/web-2 is in maintenance by hand").await;
    site.shows("web/slot1 is in maintenance by hand").await;
    site.agents[FRA].kill();
    site.order(&["weight", "web-1", "default"]);
    site.programs[0].0.restart().await;
    site.restart_agent(FRA).await;
    let weight = || site.programs[0].0.ask_haproxy("get weight web/web-1");
    until("the new agent reverts the weight", || {
        weight().starts_with("1 ")
    })
    .await;
    site.shows("web/slot1 is in maintenance by hand").await;
    for backend in &site.backends[1..] {
        site.is_unused(backend, since, "in maintenance").await;
    }
    for name in ["web-4", "web-5"] {
        site.order(&[
            "backends",
            "add",
            name,
            &Backend::start(name).await.address.to_string(),
        ]);
    }
    site.shows("web has no free slot").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn haproxy_without_a_shared_list_follows_its_configuration_and_a_missed_undrain() {
    let Some(mut site) = Site::start(&["haproxy-1"]).await else {
        return;
    };
    for backend in &site.backends {
        site.order(&["backends", "remove", backend.name]);
    }
    let (notes, config) = (
        site.desk.path(".haproxy-1.state.phalanx-notes"),
        site.desk.path("haproxy-1.cfg"),
    );
    until("no address is noted", || {
        !fs::read_to_string(&notes)
            .unwrap()
            .contains("\"address\":\"")
    })
    .await;
    site.drain(&site.backends[0]);
    let moved = Backend::start("web-2").await;
    let text = fs::read_to_string(&config).unwrap();
    fs::write(
        config,
        text.replace(
            &site.backends[1].address.to_string(),
            &moved.address.to_string(),
        ),
    )
    .unwrap();
    site.programs[0].0.reload_haproxy().await;
    site.all_use(&moved).await;

    // The cluster is left without any order, which must not be taken for lost state.
    until("the marker has spread", || {
        site.desk
            .run(
                &site.agents[OPERATOR],
                &["get", "lb-agent", "had-orders"],
                "",
            )
            .code
            == Some(0)
    })
    .await;
    site.agents[FRA].kill();
    site.order(&["undrain", "web-1"]);
    site.restart_agent(FRA).await;
    site.all_use(&site.backends[0]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn balancers_stay_as_they_are_when_all_agents_lose_their_state() {
    let Some(mut site) = Site::start(&["haproxy-1", "envoy", "nginx"]).await else {
        return;
    };
    let drained = site.drain(&site.backends[0]);
    for agent in [LON, FRA, OPERATOR] {
        site.agents[agent].kill();
        site.desk.lose_state(&site.agents[agent].name);
    }
    for agent in [LON, FRA, OPERATOR] {
        site.restart_agent(agent).await;
    }
    site.logs_for_each(FRA, STATE_LOST).await;
    site.logs_for_each(LON, STATE_LOST).await;
    site.is_unused(&site.backends[0], drained, "after the state was lost")
        .await;
    site.all_use(&site.backends[2]).await;

    site.order(&[
        "backends",
        "add",
        "web-1",
        &site.backends[0].address.to_string(),
        "--pool",
        "web",
    ]);
    site.all_use(&site.backends[0]).await;
}

#[tokio::test]
async fn a_restarted_agent_keeps_backends_that_are_listed_by_host_name() {
    let desk = Desk::new();
    let (admin, backend) = (
        crate::support::ports::reserved_port(),
        crate::support::ports::reserved_port(),
    );
    let table = format!("[envoy]\nendpoints = 'eds'\npools = ['web']\nadmin = '{admin}'");
    desk.configure(
        "lb-1",
        "bind-port = 0\nstate-dir = 'state'\npersist-state = true",
        &table,
    );
    let mut agent = desk.start_configured("lb-1").await;
    let has =
        |text| fs::read_to_string(desk.path("eds/web.json")).is_ok_and(|file| file.contains(text));
    desk.ok(
        &agent,
        &[
            "backends",
            "add",
            "web-1",
            &format!("localhost:{}", backend.port()),
        ],
    );
    until("the name is resolved", || has("HEALTHY")).await;
    agent.signal("TERM");
    agent.ended().await;
    let mut agent = desk.start_configured("lb-1").await;
    until("the agent is synced", || {
        desk.json(&agent, &["backends"])["current"] == true
    })
    .await;
    desk.ok(&agent, &["disable", "web-1"]);
    until("the file changes", || has("\"endpoints\": []")).await;
    agent.signal("TERM");
    agent.ended().await;
    assert_eq!(
        desk.log("lb-1").matches("wrote Envoy's endpoints").count(),
        1,
        "{}",
        desk.log("lb-1")
    );
}
