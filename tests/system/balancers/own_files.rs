//! The balancer's own files keep their meaning beside an agent.

use std::{collections::BTreeSet, fs, sync::atomic::Ordering::SeqCst};

use crate::support::{
    agents::Desk,
    balancers::{HAPROXY_CFG, Program, UPSTREAM_TEMPLATE, host::Host},
    wait::until,
};

impl Host {
    /// Starts an HAProxy with these servers, and then its agent. Nothing is listed, and there is no
    /// traffic.
    async fn with_servers(settings: &str, servers: &str) -> Option<Self> {
        let mut host =
            Self::new(|desk, backends| Program::haproxy(desk, "haproxy", backends)).await?;
        host.set_servers(servers);
        host.program.start().await;
        host.start_agent(settings).await;
        until("the agent reports", || {
            host.run(&["backends", "--json"])
                .contains("\"balancer\":\"haproxy\"")
        })
        .await;
        Some(host)
    }

    fn set_servers(&self, servers: &str) {
        let (head, _) = HAPROXY_CFG.split_once("frontend").unwrap();
        let head = head.replace("@NAME", "haproxy");
        let section =
            "listen web\n bind @FRONT\n balance roundrobin\n option httpchk GET /health\n";
        self.write("haproxy.cfg", &format!("{head}{section}{servers}\n"));
    }

    fn state_file(&self) -> String {
        self.read("haproxy.state")
    }

    /// A column of a server's row in `show servers state`.
    fn field(&self, server: &str, column: usize) -> String {
        let rows = self.program.ask_haproxy("show servers state web");
        let row = rows
            .lines()
            .map(|row| row.split(' ').collect::<Vec<_>>())
            .find(|row| row.get(3) == Some(&server));
        row.map_or_default(|row| row[column].into())
    }

    async fn has_port_of(&self, server: &str, backend: usize) {
        let port = self.backends[backend].address.port().to_string();
        until(&format!("{server} has the port {port}"), || {
            self.field(server, 18) == port
        })
        .await;
    }

    /// The backends that answer six requests.
    async fn answers(&self) -> Vec<String> {
        let mut names = BTreeSet::new();
        for _ in 0..6 {
            names.insert(
                self.client()
                    .get("/")
                    .await
                    .unwrap_or_else(|error| error.to_string()),
            );
        }
        names.into_iter().collect()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_edit_of_a_drained_server_takes_effect_at_the_next_reload() {
    let Some(host) = Host::with_servers("", "server one @0 check port 1\nserver two @1").await
    else {
        return;
    };
    host.run(&[
        "backends",
        "add",
        "one",
        &host.backends[0].address.to_string(),
        "--pool",
        "web",
    ]);
    host.run(&["drain", "one", "--wait", "120"]);
    host.run(&["drain", "two", "--wait", "120", "--below-floor"]);
    host.set_servers("server one @0 ssl verify none check port 2\nserver two @2");
    host.program.reload_haproxy().await;
    // Both workers answer on the socket for a moment.
    until("the old worker has exited", || {
        host.program.children().len() == 1
    })
    .await;
    // The administrative state, `ssl`, and the port of checks.
    assert_eq!(
        [6, 20, 21].map(|column| host.field("one", column)),
        ["8", "1", "2"]
    );
    host.has_port_of("two", 2).await;
    assert_eq!(host.field("two", 6), "8");

    fs::remove_file(host.desk.path("haproxy.state")).unwrap();
    until("the state file is written again", || {
        host.state_file().contains(" two ")
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_reload_keeps_a_failure_that_haproxy_saw_until_the_server_is_corrected() {
    let servers = "default-server check inter 100ms\nserver one @0\nserver two @1";
    let Some(host) = Host::with_servers("", servers).await else {
        return;
    };
    host.backends[1].is_healthy.store(false, SeqCst);
    until("the failure is saved", || {
        host.state_file().contains(" two ")
    })
    .await;
    host.set_servers(&servers.replace("100ms", "1h"));
    host.program.reload_haproxy().await;
    assert_eq!(host.answers().await, ["web-1"]);
    host.set_servers(&servers.replace("@1", "@2"));
    host.program.reload_haproxy().await;
    host.has_port_of("two", 2).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn removing_an_entry_restores_the_configured_address_and_weights_scale_within_a_section() {
    let Some(host) = Host::with_servers("", "server one @0").await else {
        return;
    };
    host.run(&[
        "backends",
        "add",
        "cache",
        "127.0.0.1:1",
        "--pool",
        "cache",
        "--weight",
        "10000",
    ]);
    host.run(&[
        "backends",
        "add",
        "one",
        &host.backends[1].address.to_string(),
        "--pool",
        "web",
        "--weight",
        "100",
    ]);
    host.has_port_of("one", 1).await;
    until("the weight is not scaled", || host.field("one", 7) == "100").await;
    host.program.reload_haproxy().await;
    host.run(&["backends", "remove", "one"]);
    host.has_port_of("one", 0).await;
    until("nothing is saved", || !host.state_file().contains(" one ")).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn working_servers_are_no_slots_and_a_slot_without_an_address_is_not_ready() {
    let servers = "server slot1 @0\nserver slot2 @1\nserver off @2 disabled\nserver slot3 unused.invalid:80 init-addr none disabled";
    let Some(host) = Host::with_servers("", servers).await else {
        return;
    };
    host.run(&[
        "backends",
        "add",
        "new",
        &host.backends[2].address.to_string(),
        "--pool",
        "web",
    ]);
    let shown = || host.run(&["backends", "show", "new"]);
    until("it is not shown as ready", || {
        shown().starts_with("new is down: web has slots that HAProxy cannot use")
    })
    .await;
    assert_eq!(host.answers().await, ["web-1", "web-2"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backend_in_a_new_slot_gets_no_request_before_its_first_good_check() {
    let servers = "server one @0\nserver slot1 unused.invalid:80 init-addr last,127.0.0.1 check inter 500ms disabled";
    let Some(host) = Host::with_servers("", servers).await else {
        return;
    };
    host.backends[1].is_healthy.store(false, SeqCst);
    host.run(&[
        "backends",
        "add",
        "new",
        &host.backends[1].address.to_string(),
        "--pool",
        "web",
    ]);
    while !host
        .run(&["backends", "show", "new"])
        .starts_with("new is down")
    {
        assert_eq!(host.answers().await, ["web-1"]);
    }
    host.backends[1].is_healthy.store(true, SeqCst);
    until("it is up", || {
        [5, 6].map(|column| host.field("slot1", column)) == ["2", "4"]
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_verdict_is_not_saved_and_ends_with_the_agent() {
    let check = "[[check]]\npool = 'web'\nhttp = '/health'\ninterval = 0.2";
    let Some(mut host) = Host::with_servers(check, "server one @0\nserver two @1").await else {
        return;
    };
    for (name, backend) in ["one", "two"].iter().zip(&host.backends) {
        host.run(&[
            "backends",
            "add",
            name,
            &backend.address.to_string(),
            "--pool",
            "web",
        ]);
    }
    host.backends[1].is_healthy.store(false, SeqCst);
    let notes = || fs::read_to_string(host.desk.path(".haproxy.state.phalanx-notes")).unwrap();
    until("it is out", || {
        host.field("two", 6) == "1" && notes().contains("\"is_verdict\":true")
    })
    .await;
    assert!(!host.state_file().contains(" two "));
    let mut agent = host.agent.take().unwrap();
    agent.signal("TERM");
    agent.ended().await;
    assert_eq!(host.answers().await, ["web-1", "web-2"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_observer_changes_nothing_and_shows_what_it_would_change() {
    let Some(host) = Host::with_servers("observe = true", "server one @0\nserver two @1").await
    else {
        return;
    };
    host.fails_saying(&["drain", "one", "--wait", "1"], &["only observes"])
        .await;
    until("it shows the command", || {
        host.run(&["backends"])
            .contains("would send `set server web/one state drain`")
    })
    .await;
    assert_eq!(host.answers().await, ["web-1", "web-2"]);
    let names = fs::read_dir(host.desk.dir.path())
        .unwrap()
        .map(|entry| entry.unwrap().file_name());
    assert!(
        names
            .into_iter()
            .all(|name| !name.to_string_lossy().contains("haproxy.state"))
    );
}

#[tokio::test]
async fn files_that_phalanx_did_not_write_stay_until_their_pool_has_a_backend() {
    let desk = Desk::new();
    let template = UPSTREAM_TEMPLATE;
    let recipe = include_str!("../../../contrib/nginx/upstream.conf.tmpl");
    assert_eq!(recipe.replace("/run/.phalanx", ".phalanx"), template);
    assert!(include_str!("../../../docs/nginx.md").contains(recipe));
    fs::write(desk.path("in"), template).unwrap();
    fs::create_dir(desk.path("eds")).unwrap();
    let files = ["out", "eds/web.json"].map(|name| desk.path(name));
    for file in &files {
        fs::write(file, "by hand").unwrap();
    }
    let admin = crate::support::ports::reserved_port();
    let tables = format!(
        "[[template]]\nsource = 'in'\ntarget = 'out'\n[envoy]\nendpoints = 'eds'\npools = ['web', 'api']\nadmin = '{admin}'"
    );
    desk.configure("lb-1", "bind-port = 0", &tables);
    let agent = desk.start_configured("lb-1").await;
    let read = || {
        files
            .each_ref()
            .map(|file| fs::read_to_string(file).unwrap())
    };
    desk.ok(
        &agent,
        &["backends", "add", "api-1", "127.0.0.1:2", "--pool", "api"],
    );
    until("the template waits", || {
        desk.ok(&agent, &["backends"])
            .contains("stays until pool \"web\" has a backend")
    })
    .await;
    until("Envoy's other pool is written", || {
        fs::read_to_string(desk.path("eds/api.json"))
            .unwrap()
            .contains("HEALTHY")
    })
    .await;
    assert_eq!(read(), ["by hand"; 2]);
    desk.ok(
        &agent,
        &["backends", "add", "web-1", "127.0.0.1:3", "--pool", "web"],
    );
    until("both are written", || {
        read()[0].contains(":3 weight=1 max_fails=0;") && read()[1].contains("HEALTHY")
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn doctor_names_each_section_that_lacks_what_the_agent_relies_on() {
    let Some(host) = Host::with_servers("", "server one @0").await else {
        return;
    };
    assert!(!host.doctor().contains("haproxy:"), "{}", host.doctor());
    host.set_servers(
        "server one @0\nbackend forced\n option persist\n server one @0\n\
         backend literal\n server slot1 127.0.0.1:1 disabled\n\
         backend forgetful\n server slot1 unused.invalid:1 init-addr 127.0.0.1\n\
         defaults other\n timeout connect 1s\nbackend later\n server one @0",
    );
    host.edit("haproxy.cfg", "haproxy.state", "other.state");
    host.program.reload_haproxy().await;
    let said = host.doctor();
    for text in [
        "its `server-state-file` is not",
        "section forced has `option persist`",
        "section literal has slots without a dummy host name",
        "section forgetful has slots without",
        "section later lacks `load-server-state-from-file global`, so a reload or restart forgets drains",
    ] {
        assert!(said.contains(text), "{text}:\n{said}");
    }
    assert!(!said.contains("section web"), "{said}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_drain_at_another_node_does_not_claim_that_observers_obey() {
    let Some(host) = Host::with_servers("observe = true", "server one @0\nserver two @1").await
    else {
        return;
    };
    let operator = host
        .desk
        .start("operator", &[host.agent.as_ref().unwrap()])
        .await;
    until("it observes", || {
        host.desk
            .run(&operator, &["get", "lb-balancers"], "")
            .out
            .contains("observing")
    })
    .await;
    let said = host.desk.ok(&operator, &["drain", "one"]);
    assert!(
        said.starts_with("one is ordered to drain, but no balancer obeys"),
        "{said}"
    );
    assert!(said.contains("only observes"), "{said}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn removing_a_server_of_haproxy_cfg_says_where_it_comes_from() {
    let Some(host) = Host::with_servers("", "server one @0\nserver two @1").await else {
        return;
    };
    let said = host.fails(&["backends", "remove", "two"]);
    assert!(
        said.contains("it comes from the configuration of lb-1/haproxy"),
        "{said}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn without_state_file_the_agent_writes_the_one_that_haproxy_names_also_at_a_boot() {
    let Some(mut host) =
        Host::new(|desk, backends| Program::haproxy(desk, "haproxy", backends)).await
    else {
        return;
    };
    host.set_servers("server one @0\nserver two @1\nserver three @2");
    let absolute = format!(
        "server-state-file {}",
        host.desk.path("haproxy.state").display()
    );
    host.edit("haproxy.cfg", "server-state-file haproxy.state", &absolute);
    host.program.table = "[haproxy]\nsocket = 'haproxy.sock'".into();
    host.program.start().await;
    host.start_agent("").await;
    until("the agent reports", || {
        host.run(&["backends"]).contains("three")
    })
    .await;

    let dump = host.program.ask_haproxy("show servers state");
    fs::write(host.desk.path("haproxy.state"), dump).unwrap();
    host.run(&["drain", "one", "--wait", "120"]);
    assert!(host.state_file().contains(" one - "));
    assert!(
        host.state_file().contains(" two 127.0.0.1 "),
        "`init-addr last` needs the dumped address"
    );
    until("the agent notes that the file has orders", || {
        host.desk.path(".haproxy.state.phalanx-in-use").exists()
    })
    .await;

    host.agent.take().unwrap().kill();
    host.program.stop().await;
    fs::remove_file(host.desk.path("haproxy.state")).unwrap();
    host.start_agent("").await;
    until("the file is written before HAProxy starts", || {
        host.desk.path("haproxy.state").exists() && host.state_file().contains(" one ")
    })
    .await;

    host.program.start().await;
    host.run(&["undrain", "one", "--wait", "120"]);
}
