//! Drains through a program that the agent knows only by its template's table.

use std::process::Command;

use tokio::io::AsyncWriteExt as _;

use crate::support::{
    agents::Desk,
    balancers::{
        Program,
        host::{Host, REST, end_request},
        http::{Load, message},
    },
    ports::reserved_port,
    wait::until,
};

/// HAProxy as a plain TCP relay without a runtime socket. Debian's nginx lacks the stream module.
const RELAY: &str = "global\n maxconn 200\n nbthread 1\n\
    defaults\n timeout connect 60s\n timeout client 120s\n timeout server 120s\n\
    frontend loaded\n mode http\n bind @LOADED\n\
    http-request return content-type text/plain string {{ revision }}\n\
    listen web\n bind @FRONT\n\
    {% for backend in backends if not backend.down %}\n server {{ backend.name }} {{ backend.address }}\n{% endfor %}\n";

/// Ends the processes whose ids a file has.
struct Daemons<'a>(&'a Desk);

impl Daemons<'_> {
    fn ids(&self) -> Vec<String> {
        std::fs::read_to_string(self.0.path("daemons"))
            .unwrap_or_default()
            .lines()
            .map(Into::into)
            .collect()
    }
}

impl Drop for Daemons<'_> {
    fn drop(&mut self) {
        let _ = Command::new("kill").args(self.ids()).output(); // there may be none
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_half_closed_stream_holds_a_drain() {
    let Some(mut host) =
        Host::new(|desk, _| Program::new("relay", "haproxy", desk.dir.path())).await
    else {
        return;
    };
    let loaded = reserved_port();
    host.write("relay.tmpl", &RELAY.replace("@LOADED", &loaded.to_string()));
    host.program.rename("relay");
    host.program.arguments = "-W -p relay.pid -f relay.cfg".into();
    host.program.generated = Some(host.desk.path("relay.cfg"));
    // A master that is still reloading misses the signal, so the command's success is no evidence.
    host.program.table = format!(
        "[[template]]\nname = 'relay'\nprocess = 'relay'\npid-file = 'relay.pid'\n\
         source = 'relay.tmpl'\ntarget = 'relay.cfg'\ncommand = 'kill -USR2 $(cat relay.pid)'\n\
         loaded = 'http://{loaded}/'\n"
    );
    host.start(2).await;
    host.settle().await;
    // To a TCP relay, a client with keep-alive is one more open stream.
    host.load = Some(Load::paced(REST, || {
        host.client().with_header("Connection: close")
    }));

    let backend = &host.backends[0];
    let gate = backend.gate.lock().await;
    let stream = loop {
        let mut stream = host.begin_request("GET /slow HTTP/1.1\r\n\r\n").await;
        stream.shutdown().await.unwrap();
        tokio::select! {
            _ = message(&mut stream) => {} // another backend has answered
            () = until("the request arrives", || backend.slow_requests() > 0) => break stream,
        }
    };
    host.waits("web-1", &["1 open"]);
    drop(gate);
    assert_eq!(end_request(stream, "").await.as_deref(), Some("web-1"));
    host.drain(&["web-1"], &[0]).await;
}

#[tokio::test]
async fn a_command_that_starts_a_daemon_is_done_at_once_and_runs_once() {
    let desk = Desk::new();
    let daemons = Daemons(&desk);
    std::fs::write(
        desk.path("in"),
        "db: {% if not backends[\"db\"].down %}up{% endif %}\n",
    )
    .unwrap();
    let table =
        "[[template]]\nsource = 'in'\ntarget = 'out'\ncommand = 'sleep 100 & echo $! >>daemons'";
    desk.configure("lb-1", "bind-port = 0", table);
    let agent = desk.start_configured("lb-1").await;
    until("the command has run", || daemons.ids().len() == 1).await;
    until("the agent reports", || {
        desk.ok(&agent, &["balancers"]).contains("all answer, obey")
    })
    .await;
    desk.ok(&agent, &["drain", "db"]);
    let limit = std::time::Duration::from_secs(20); // below a command's time limit
    let wait = crate::support::wait::Wait::within(limit);
    while !desk
        .run(&agent, &["backends", "show", "db"], "")
        .out
        .contains("sees no process")
    {
        wait.pause("the command has ended").await;
    }
    let ids = daemons.ids();
    assert_eq!(ids.len(), 2, "one run for each file");
    for id in ids {
        let status = std::fs::read_to_string(format!("/proc/{id}/stat")).unwrap();
        assert!(!status.contains(") Z "), "the daemon has ended");
    }
}
