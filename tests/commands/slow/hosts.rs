//! The later days of a fleet: hosts join under roles, are revoked and readmitted, and issuers are
//! replaced.

use std::{
    fs,
    time::{Duration, SystemTime},
};

use rcgen::{
    CertificateRevocationListParams, KeyIdMethod, KeyPair, RevokedCertParams, date_time_ymd,
};

use crate::support::{
    agents::{Agent, Desk},
    ports::reserved_udp_port,
    process::outcome,
    wait::until,
};

const ANY_PORT: &str = "127.0.0.1:0";

fn office() -> Desk {
    let desk = Desk::new();
    desk.line("ca init edge", 0);
    desk
}

/// Creates an issuer in the directory of its name, with further options of the command.
fn create_issuer(desk: &Desk, name: &str, options: &str) -> String {
    desk.line(
        &format!(
            "issuer create {name} --address {} --out {name} {options}",
            reserved_udp_port()
        ),
        0,
    )
}

async fn start(desk: &Desk, name: &str) -> Agent {
    desk.start_in(name, &[], &reserved_udp_port().to_string())
        .await
}

/// An issuer that is also the operator, with that setting of roles.
async fn operator(desk: &Desk, settings: &str) -> Agent {
    create_issuer(desk, "fra", "--operator");
    desk.add_settings("fra", settings);
    start(desk, "fra").await
}

/// The id of a host that was configured by `Desk::joiner`.
fn id_of(desk: &Desk, host: &str) -> String {
    desk.identity(&format!("{host}/state/tls"))
        .node_id()
        .unwrap()
        .to_string()
}

fn is_alive(desk: &Desk, at: &Agent, node: &str) -> bool {
    desk.status(at, &[node]) == ["alive"]
}

fn serials_of_issuers(desk: &Desk) -> Vec<String> {
    let listed = desk.line("issuer list", 0);
    listed
        .lines()
        .skip(1)
        .map(|line| line.split_whitespace().next().unwrap().into())
        .collect()
}

#[tokio::test]
async fn a_new_host_takes_the_roles_of_its_fleet_or_refuses_to_start() {
    let desk = office();
    let operator = operator(&desk, "roles = 'enforce'\nguard-types = ['routes']").await;
    let by_one_line = desk.enrolled("lb-1").await;
    assert!(
        desk.fails(&by_one_line, &["set", "routes", "web", "up"], 3)
            .contains("lacks the grant")
    );

    desk.line("token lb-2 --out token", 0);
    desk.joiner("lb-2", "token");
    for _start in 0..2 {
        let ran = outcome(&desk.agent_in("lb-2", &[], ANY_PORT).output().unwrap());
        assert!(
            ran.code == Some(3) && ran.err.contains("set roles = \"enforce\""),
            "{}",
            ran.err
        );
    }
    assert!(
        desk.line("doctor --config lb-2/agent.toml", 1)
            .contains("its cluster enforces roles")
    );
    desk.add_settings("lb-2", "roles = 'enforce'\nguard-types = ['routes']");
    let _configured = start(&desk, "lb-2").await;
    until("all enforce", || {
        desk.run(&operator, &["roles"], "")
            .out
            .contains("all members enforce")
    })
    .await;
    until("it may go back later", || {
        !desk
            .read("lb-2/state/tls/cert.contacts")
            .contains("\nroles")
    })
    .await;
}

#[tokio::test]
async fn a_member_with_roles_off_is_named_and_its_orders_are_no_success() {
    let desk = office();
    let operator = operator(&desk, "roles = 'enforce'").await;
    desk.line("node issue lax --out lax", 0);
    desk.configure(
        "lax",
        &format!("bind-port = 0\nseeds = ['{}']", operator.address),
        "",
    );
    let lax = desk.start_configured("lax").await;
    for agent in [&lax, &operator] {
        until("it is named", || {
            desk.summary(agent)
                .contains("roles off, which others enforce: lax")
        })
        .await;
    }
    let orders: [&[&str]; 2] = [
        &["backends", "add", "web-1", "127.0.0.1:1"],
        &["forget", "issuer-fra"],
    ];
    for order in orders {
        let refusal = desk.fails(&lax, order, 3);
        assert!(
            refusal.contains("would ignore the order: issuer-fra"),
            "{refusal}"
        );
    }
}

#[tokio::test]
async fn the_check_of_roles_names_a_source_that_enforcing_would_stop() {
    let desk = office();
    let operator = operator(&desk, "roles = 'report'").await;
    desk.line("token lb-1 --out token", 0);
    desk.joiner("lb-1", "token");
    desk.add_settings("lb-1", "roles = 'report'");
    desk.append(
        "lb-1/agent.toml",
        "[[source]]\npool = 'web'\ncommand = 'echo web-1 127.0.0.1:1'\n",
    );
    let _runner = start(&desk, "lb-1").await;
    until("it is an obstacle", || {
        desk.run(&operator, &["roles"], "")
            .out
            .contains("source web: no node")
    })
    .await;
    desk.fails(&operator, &["roles", "--check"], 1);
}

#[tokio::test]
async fn a_revoked_host_enrols_again_with_a_new_token_and_a_new_key_while_it_runs() {
    let desk = office();
    let issuer = desk.issuer("fra", &[], "").await;
    let node = desk.enrolled("lb-1").await;
    until("it is a member", || is_alive(&desk, &issuer, "lb-1")).await;
    let old_key = desk.read("lb-1/key.pem");
    desk.line("node revoke lb-1", 0);
    desk.publish_at(&issuer);
    until("it says what to do", || {
        desk.log("lb-1").contains("phalanx token, and put it into")
    })
    .await;
    until("its summary says why", || {
        desk.summary(&node).contains("certificate is revoked")
    })
    .await;
    until("its old token leaves it outside", || {
        !is_alive(&desk, &issuer, "lb-1")
    })
    .await;

    desk.line("token lb-1 --out lb-1.token", 0);
    until("it is back", || {
        is_alive(&desk, &issuer, "lb-1") && desk.summary(&node) == "All 2 nodes alive"
    })
    .await;
    assert_ne!(desk.read("lb-1/key.pem"), old_key);
    assert!(!desk.log("lb-1").contains(&desk.read("lb-1.token")[40..80]));
}

#[tokio::test]
async fn a_revoked_node_of_a_group_restarts_under_a_new_id_once_it_has_a_later_token() {
    let desk = office();
    let issuer = desk.issuer("fra", &[], "").await;
    desk.line("token --group pods --out token", 0);
    desk.joiner("pod", "token");
    let mut pod = start(&desk, "pod").await;
    let old_id = id_of(&desk, "pod");
    desk.line("token revoke pods --with-nodes", 0);
    desk.publish_at(&issuer);
    until("its token is refused", || {
        desk.log("pod").contains("cannot enrol again")
    })
    .await;

    desk.line("token --group pods --out token", 0);
    until("it serves again", || {
        desk.log("pod").matches("the node serves").count() == 2
    })
    .await;
    let new_id = id_of(&desk, "pod");
    assert!(new_id != old_id && !pod.process.has_ended());
    until("it is a member", || is_alive(&desk, &issuer, &new_id)).await;
}

#[tokio::test]
async fn a_revoked_node_of_a_group_stays_out_with_every_token_from_before_its_revocation() {
    let desk = office();
    let issuer = desk.issuer("fra", &[], "").await;
    desk.line("token --group pods --out token", 0);
    desk.joiner("pod", "token");
    let _pod = start(&desk, "pod").await;
    let old_id = id_of(&desk, "pod");
    desk.line("token --group pods --out token", 0);
    let said = desk.line(&format!("node revoke {old_id}"), 0);
    assert!(
        said.contains("phalanx token revoke pods") && !said.contains("and its tokens"),
        "{said}"
    );
    desk.publish_at(&issuer);
    until("it refrains", || {
        desk.log("pod").contains("was revoked after it was made")
    })
    .await;
    assert_eq!(id_of(&desk, "pod"), old_id);

    desk.line("token --group pods --out token", 0);
    until("a later token admits it", || {
        desk.log("pod").matches("the node serves").count() == 2
    })
    .await;
    assert_ne!(id_of(&desk, "pod"), old_id);
}

/// A revocation list that names a certificate, and that the issuer in the directory `issuer` has
/// signed instead of the root.
fn list_of_issuer(desk: &Desk, issuer: &str, serial: &str) -> String {
    let key = KeyPair::from_pem(&desk.read(&format!("{issuer}/issuer.key"))).unwrap();
    let signer =
        rcgen::Issuer::from_ca_cert_pem(&desk.read(&format!("{issuer}/issuer.pem")), key).unwrap();
    let revoked = RevokedCertParams {
        serial_number: u128::from_str_radix(serial, 16)
            .unwrap()
            .to_be_bytes()
            .to_vec()
            .into(),
        revocation_time: date_time_ymd(2020, 1, 1),
        reason_code: None,
        invalidity_date: None,
    };
    let list = CertificateRevocationListParams {
        this_update: date_time_ymd(2020, 1, 1),
        next_update: date_time_ymd(2120, 1, 1),
        crl_number: u64::MAX.into(),
        issuing_distribution_point: None,
        revoked_certs: vec![revoked],
        key_identifier_method: KeyIdMethod::Sha256,
    };
    list.signed_by(&signer).unwrap().pem().unwrap()
}

#[tokio::test]
async fn an_issuer_that_calls_a_node_revoked_without_the_roots_list_does_not_stop_its_renewal_at_another()
 {
    let desk = office();
    let _fra = desk.issuer("fra", &[], "lifetime = '12s'").await;
    create_issuer(&desk, "lon", &format!("--seed {}", reserved_udp_port())); // it meets nobody
    desk.line("token lb-1 --issuer fra --out token", 0);
    desk.joiner("lb-1", "token");
    desk.line("enrol --token-file token --out lb-1/state/tls", 0);
    fs::remove_file(desk.path("token")).unwrap(); // only a renewal may bring the next certificate
    let first = desk.identity("lb-1/state/tls");
    desk.append("lon/crl.pem", &list_of_issuer(&desk, "fra", first.serial()));
    let _lon = start(&desk, "lon").await;
    until("the second issuer serves", || {
        desk.log("lon").contains("the issuer serves")
    })
    .await;

    let _node = start(&desk, "lb-1").await;
    until("it has renewed", || {
        desk.identity("lb-1/state/tls").serial() != first.serial()
    })
    .await;
}

#[tokio::test]
async fn an_issuer_that_requires_lists_starts_and_enrols_with_the_roots_list_alone() {
    let desk = office();
    create_issuer(&desk, "fra", "");
    desk.add_settings("fra", "tls.crl-required = true");
    let publish_roots_list = |file: &str| {
        let authority = phalanx::certs::Authority::load(desk.path("ca")).unwrap();
        authority.write_crl(desk.path(file)).unwrap();
    };
    publish_roots_list("fra/crl.pem");
    let issuer = start(&desk, "fra").await;
    desk.line("token lb-1 --out token", 0);
    desk.joiner("lb-1", "token");
    desk.add_settings("lb-1", "tls.crl-required = true");
    let mut node = start(&desk, "lb-1").await;
    until("it is a member", || is_alive(&desk, &issuer, "lb-1")).await;
    desk.line("crl publish --with-issuers --out fra/crl.pem", 0);
    desk.ok(&issuer, &["reload"]);

    node.kill();
    publish_roots_list("lb-1/state/tls/crl.pem");
    let doctor = "doctor --config lb-1/agent.toml";
    assert!(desk.line(doctor, 1).contains("phalanx crl publish"));

    desk.line("crl publish --out lb-1/state/tls/crl.pem", 0);
    desk.line(doctor, 0);
}

#[tokio::test]
async fn a_node_that_requires_lists_renews_at_a_later_issuer_and_starts_again() {
    let desk = office();
    let old = desk.issuer("old", &[], "lifetime = '12s'").await;
    desk.line("token lb-1 --out token", 0);
    desk.joiner("lb-1", "token");
    desk.add_settings("lb-1", "tls.crl-required = true");
    let mut node = start(&desk, "lb-1").await;
    // It outlasts the old one, so nodes prefer it.
    create_issuer(&desk, "new", &format!("--days 500 --seed {}", old.address));
    let new = start(&desk, "new").await;
    let tomorrow = SystemTime::now() + Duration::from_hours(24);
    until("it has a certificate of the new one", || {
        desk.identity("lb-1/state/tls").not_after() > tomorrow
    })
    .await;
    node.kill();
    let _node = desk.start_in("lb-1", &[], &node.address).await;
    until("it is a member", || is_alive(&desk, &new, "lb-1")).await;
}

#[tokio::test]
async fn a_revoked_issuer_enrols_nobody_and_its_nodes_move_to_another() {
    let desk = office();
    let fra = desk.issuer("fra", &[], "").await;
    create_issuer(&desk, "lon", &format!("--seed {}", fra.address));
    desk.line("token --group pods --zone fra --out token", 0);
    desk.joiner("pod", "token");
    let _pod = start(&desk, "pod").await;
    let lon = start(&desk, "lon").await; // had it run before, it might have enrolled the pod
    let id = id_of(&desk, "pod");
    until("it is a member", || is_alive(&desk, &lon, &id)).await;
    let first = desk.read("pod/state/tls/cert.pem");
    desk.line("token lb-1 --issuer fra --out bound", 0);

    let revoked = desk.line("issuer revoke fra", 0);
    assert!(
        revoked.contains("lb-1") && !revoked.contains("pods"),
        "it names the token that it ends: {revoked}"
    );
    desk.publish_at(&lon);
    until("the issuer knows", || {
        desk.log("fra").contains("enrols and renews nobody")
    })
    .await;
    assert!(
        desk.line("doctor --config pod/agent.toml", 0)
            .contains("no faults")
    );
    until("the node has moved", || {
        desk.read("pod/state/tls/cert.pem") != first
    })
    .await;
    until("it is back under its id", || is_alive(&desk, &lon, &id)).await;
    assert!(
        desk.line("enrol --token-file bound --out lb-1", 3)
            .contains("that issuer is revoked")
    );
}

#[tokio::test]
async fn an_issuer_that_is_given_its_own_revocation_stops() {
    let desk = office();
    let issuer = desk.issuer("fra", &[], "").await;
    desk.line("issuer revoke fra", 0);
    desk.line("crl publish --out fra/crl.pem", 0);
    desk.fails(&issuer, &["reload"], 3);
    until("it knows", || {
        desk.log("fra").contains("enrols and renews nobody")
    })
    .await;
}

#[tokio::test]
async fn an_ending_issuer_quotes_its_cure_and_nodes_renew_at_the_one_that_lasts_longest() {
    let desk = office();
    create_issuer(&desk, "old", "--days 50");
    desk.append("old/agent.toml", "lifetime = '12s'");
    let mut old = start(&desk, "old").await;
    let new = desk.issuer("new", &[&old], "").await;
    let cure = "phalanx issuer renew old --out DIR";
    until("every summary has it", || {
        desk.summary(&old).contains(cure) && desk.summary(&new).contains(cure)
    })
    .await;
    until("the log has it", || desk.log("old").contains(cure)).await;
    assert!(
        desk.line("doctor --config old/agent.toml", 0)
            .contains(cure)
    );

    desk.line("token lb-1 --issuer old --out token", 0);
    let _node = desk
        .start_in("lb-1", &["--token-file", "token"], ANY_PORT)
        .await;
    let tomorrow = SystemTime::now() + Duration::from_hours(24);
    until("it has a certificate of the new one", || {
        desk.identity("lb-1").not_after() > tomorrow
    })
    .await;

    desk.line("issuer renew old --out old", 0);
    old.kill();
    let _successor = desk.start_in("old", &[], &old.address).await;
    until("the warning ends", || {
        desk.summary(&new) == "All 3 nodes alive"
    })
    .await;
}

#[test]
fn a_successor_keeps_the_grants_and_makes_the_name_ambiguous() {
    let desk = office();
    create_issuer(
        &desk,
        "fra",
        "--operator --zone fra --grant writes:drain --days 30",
    );
    desk.line("token lb-1 --out token", 0);
    let renewed = desk.line("issuer renew fra --out next", 0);
    assert!(
        renewed.contains("(grants writes:drain)") && renewed.contains("lb-1"),
        "{renewed}"
    );
    let agent = desk.identity("next");
    assert!(
        agent.grants().is_operator()
            && agent.zone() == Some("fra")
            && !desk.path("next/agent.toml").exists()
    );
    assert!(
        desk.line("issuer renew lon --out lon", 3)
            .contains("none has that name")
    );
    desk.line("node issue lb-2 --out lb-2", 0);
    assert!(
        desk.line("issuer renew fra --out lb-2", 3)
            .contains("not issuer-fra's")
    );

    let serials = serials_of_issuers(&desk);
    let refusal = desk.line("issuer revoke fra", 3);
    assert!(
        serials.iter().all(|serial| refusal.contains(serial)),
        "{refusal}"
    );
    desk.line(&format!("issuer revoke {}", serials[0]), 0);
    assert_eq!(desk.line("issuer list", 0).matches("revoked").count(), 1);
}

#[test]
fn a_new_root_names_the_tokens_that_it_ends() {
    let desk = office();
    create_issuer(&desk, "fra", "");
    desk.line("token --group pods --for 90d --out token", 0);
    for line in [
        "ca rotate begin",
        "ca rotate status",
        "issuer renew fra --out next",
    ] {
        assert!(desk.line(line, 0).contains("group pods"), "{line}");
    }
    assert!(desk.line("token list", 0).contains("under the old root"));
}

#[test]
fn a_new_root_asks_for_its_crl_and_doctor_misses_that() {
    let desk = office();
    desk.line("node issue ops --out ops", 0);
    desk.line("crl publish --out crl.pem", 0);
    desk.write(
        "ops.toml",
        "[cluster]\nenabled = true\nbind-address = '127.0.0.1'\nbind-port = 0\n[cluster.tls]\n\
         ca = 'ca/ca.pem'\ncert = 'ops/cert.pem'\nkey = 'ops/key.pem'\n\
         crl = 'crl.pem'\ncrl-required = true\n",
    );
    let misses_list = || {
        desk.line("doctor --config ops.toml", 0)
            .contains("tls.crl has no list of")
    };
    assert!(!misses_list());

    assert!(desk.line("ca rotate begin", 0).contains("crl publish"));
    assert!(misses_list());

    desk.line("crl publish --out crl.pem", 0);
    assert!(!misses_list());
}

#[tokio::test]
async fn the_summary_of_a_node_that_has_not_synced_warns() {
    let desk = Desk::new();
    let settings = format!("bind-port = 0\nseeds = ['{}']", reserved_udp_port());
    desk.configure("lb-1", &settings, "");
    let agent = desk.start_configured("lb-1").await;

    let summary = &desk.json(&agent, &["top"])["summary"];
    assert_eq!(summary["level"], "warn", "{summary}");
}

#[test]
fn doctor_names_an_issuer_that_does_not_answer() {
    let desk = office();
    create_issuer(&desk, "fra", "");
    desk.line("token lb-1 --out token", 0);
    desk.joiner("lb-1", "token");
    desk.add_settings("lb-1", "bind-port = 0");
    assert!(
        desk.line("doctor --config lb-1/agent.toml", 1)
            .contains("cannot be reached")
    );
}

#[tokio::test]
async fn doctor_finds_a_revoked_token_and_spends_no_good_one() {
    let desk = office();
    let issuer = desk.issuer("fra", &[], "").await;
    for (name, code) in [("good", 0), ("revoked", 1)] {
        desk.line(&format!("token {name} --out {name}.token"), 0);
        desk.joiner(name, &format!("{name}.token"));
        desk.add_settings(name, "bind-port = 0");
        if code == 1 {
            desk.line(&format!("token revoke {name}"), 0);
            desk.publish_at(&issuer);
        }
        desk.line(&format!("doctor --config {name}/agent.toml"), code);
    }
    assert!(!desk.log("fra").contains("has refused"));
    start(&desk, "good").await;
}

#[tokio::test]
async fn a_renewal_that_cannot_be_saved_is_a_failure_until_it_is_saved() {
    let desk = office();
    let _issuer = desk.issuer("fra", &[], "lifetime = '12s'").await;
    let node = desk.enrolled("lb-1").await;
    // Not even root can replace a directory by a file.
    let cert = desk.path("lb-1/cert.pem");
    fs::remove_file(&cert).unwrap();
    fs::create_dir(&cert).unwrap();
    until("it tries again", || {
        desk.counter(&node, "identity", "failed_renewals") >= 2
    })
    .await;
    until("the log says why", || {
        desk.log("lb-1").contains("cannot be saved")
    })
    .await;
    until("the summary names the file", || {
        desk.summary(&node).contains("cert.pem")
    })
    .await;

    fs::remove_dir(&cert).unwrap();
    until("it is saved", || {
        cert.is_file() && desk.summary(&node) == "All 2 nodes alive"
    })
    .await;
}

#[tokio::test]
async fn a_mistyped_zone_and_a_host_that_never_joins_are_reported() {
    let desk = office();
    create_issuer(&desk, "fra", "--zone fra");
    let issuer = start(&desk, "fra").await;
    assert!(
        !desk
            .line("token lb-1 --zone fra --out right", 0)
            .contains("check it")
    );
    assert!(
        desk.line("token lb-2 --zone fr --out wrong", 0)
            .contains("has the zone fr, only fra")
    );
    let _mistyped = desk
        .start_in("lb-2", &["--token-file", "wrong"], ANY_PORT)
        .await;
    until("the node warns", || {
        desk.log("lb-2").contains("no other member has the zone")
    })
    .await;

    desk.line("enrol --token-file right --out lb-1", 0);
    until("it is missed", || {
        desk.summary(&issuer)
            .starts_with("Enrolled, but not joined: lb-1; all 2")
    })
    .await;
    let _late = start(&desk, "lb-1").await;
    until("it has joined", || {
        desk.summary(&issuer) == "All 3 nodes alive"
    })
    .await;
    assert!(!desk.log("lb-1").contains("no other member has the zone"));
}

#[tokio::test]
async fn the_record_of_a_balancer_lasts_while_it_runs_and_goes_after_it_is_forgotten() {
    let desk = Desk::new();
    let settings = "bind-port = 0\ndead-node-reclaim-ms = 2000";
    desk.configure("stays", settings, "");
    let stays = desk.start_configured("stays").await;
    desk.configure(
        "goes",
        &format!("{settings}\nseeds = ['{}']", stays.address),
        "[[check]]\ntcp = true",
    );
    let mut goes = desk.start_configured("goes").await;
    let record = || desk.run(&stays, &["get", "lb-balancers", "--json"], "").out;
    until("it has a record", || record().contains("goes")).await;
    let first = record();
    until("it is written again", || record() != first).await;
    assert!(record().contains("goes"));
    goes.kill();
    until("it has gone", || !record().contains("goes")).await;
    assert_eq!(desk.status(&stays, &["goes"]), ["unknown"]);
}
