//! Tests of the certificate lifecycle: external renewal, root rotation, expiring authorities and
//! mounted secrets.

use std::{
    fs,
    time::{Duration, SystemTime},
};

use phalanx::{
    Cluster, Config, EventKind, Sign,
    certs::{Authority, Identity, Shown, Validity},
    state::StateType,
};
use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, DnType, ExtendedKeyUsagePurpose as Eku,
    IsCa, KeyPair, SanType,
};
use serde_json::Value;

use crate::support::{
    agents::Desk,
    nodes::{Log, config, fleet_of, id, node, started, text},
    openssl::{AUTHORITY, OpenSsl},
    process::outcome,
    wait::until,
};

const HOUR: Duration = Duration::from_hours(1);

fn now() -> SystemTime {
    #[expect(
        clippy::disallowed_methods,
        reason = "a certificate's time is the time of people"
    )]
    SystemTime::now()
}

fn signing(mut config: Config) -> Config {
    config.sign = Sign::All;
    config
}

/// Waits for further exchanges, in which a peer could resend refused data.
async fn compared_again(node: &Cluster) {
    let exchanges = || node.stats().gossip.counters.exchanges_completed;
    let before = exchanges();
    until("it has compared itself again", || exchanges() >= before + 3).await;
}

/// A cluster with one node that leaves and one that dies, and then another root: its first node and
/// the authority.
async fn after_a_change_of_the_root(set: fn(Config) -> Config) -> (Cluster, Authority) {
    let mut ours = Authority::generate("test").unwrap();
    let mut fleet = fleet_of(&ours, 3, set).await;
    let (died, left, stays) = (
        fleet.pop().unwrap(),
        fleet.pop().unwrap(),
        fleet.pop().unwrap(),
    );
    for (writer, key) in [(&left, "left"), (&died, "died")] {
        writer.broadcast("routes", key, &"old").unwrap();
        until("it is known", || {
            text(&stays, &"routes".into(), key).is_some()
        })
        .await;
    }
    left.stop().await.unwrap();
    drop(died);
    until("one has left and one is dead", || {
        stays.stats().membership.left_count == 1 && stays.is_dead(&id("n2"))
    })
    .await;
    ours.begin_rotation().unwrap();
    stays
        .reload_identity(ours.renew(&id("n0")).unwrap())
        .unwrap();
    for gone in ["n1", "n2"] {
        ours.revoke_node(&id(gone)).unwrap();
    }
    ours.finish_rotation(&shown(&stays, &ours)).unwrap();
    (stays, ours)
}

/// A node's certificate, as `phalanx ca rotate finish --shown` finds it.
fn shown(node: &Cluster, authority: &Authority) -> Shown {
    let dir = tempfile::tempdir().unwrap();
    authority
        .renew(&node.node_id())
        .unwrap()
        .write_to(dir.path())
        .unwrap();
    let mut shown = Shown::default();
    shown.add_path(dir.path()).unwrap();
    shown
}

#[tokio::test]
async fn what_departed_nodes_signed_under_a_root_that_has_gone_is_unknown_and_not_forged() {
    // `n0` still goes by both roots, as while the last step reaches one node after the other.
    let (stays, ours) = after_a_change_of_the_root(|config| config).await;
    let late = started(node(&ours, "late", &[&stays])).await;
    let log = Log::of(&late);
    compared_again(&late).await;
    let counters = || late.stats().gossip.counters;
    assert_eq!(
        (counters().claims_forged, counters().claims_unknown),
        (0, 2),
        "one left, one died"
    );
    compared_again(&late).await;
    assert_eq!(
        (counters().claims_forged, counters().claims_unknown),
        (0, 2),
        "each counts once"
    );
    assert_eq!(late.cluster_size(), 2);
    // With the new root alone nobody remembers who has left any more.
    stays
        .reload_identity(ours.renew(&id("n0")).unwrap())
        .unwrap();
    assert!(!stays.all_nodes().contains_key(&id("n1")) && stays.is_alive(&id("late")));
    assert!(!log.kinds().contains(&EventKind::NodeConflict));
}

#[tokio::test]
async fn records_signed_under_a_root_that_has_gone_name_nobody_a_forger() {
    let (stays, ours) = after_a_change_of_the_root(signing).await;
    stays
        .reload_identity(ours.renew(&id("n0")).unwrap())
        .unwrap();
    stays.broadcast("routes", "new", &"new").unwrap();
    let late = started(signing(node(&ours, "late", &[&stays]))).await;
    let log = Log::of(&late);
    let of: StateType = "routes".into();
    until("what can be proved arrives", || {
        text(&late, &of, "new").is_some()
    })
    .await;
    compared_again(&late).await;
    let counters = || late.stats().gossip.counters;
    let (counted, came) = (counters().records_unknown, counters().records_synced);
    assert!(counted > 0);
    compared_again(&late).await;
    assert_eq!(
        (counters().records_forged, counters().records_unknown),
        (0, counted),
        "each counts once"
    );
    assert_eq!(
        counters().records_synced,
        came,
        "what was refused is not sent again and again"
    );
    assert!(!log.kinds().contains(&EventKind::RecordForged));
}

/// The output of `phalanx doctor` for `lb-1`.
fn doctor(desk: &Desk) -> Value {
    desk.configure("lb-1", "bind-port = 0", "");
    let told = outcome(
        &desk
            .command(&["doctor", "--config", "lb-1.toml", "--json"])
            .output()
            .unwrap(),
    );
    serde_json::from_str(&told.out).unwrap()
}

#[test]
fn doctor_warns_of_an_end_only_after_programs_that_renew_would_have_acted() {
    let desk = Desk::new();
    let warnings = |left: Duration| {
        let validity = Validity::between(now() + left - 24 * HOUR, now() + left);
        desk.authority
            .issue_for(&id("lb-1"), validity)
            .unwrap()
            .write_to(desk.path("lb-1"))
            .unwrap();
        doctor(&desk)["warnings"].as_array().unwrap().clone()
    };
    assert_eq!(
        warnings(10 * HOUR),
        [] as [Value; 0],
        "step ca renew acts with 8 hours left"
    );
    assert_eq!(warnings(7 * HOUR), [] as [Value; 0]);
    let told = warnings(HOUR);
    assert!(
        told.len() == 1 && told[0].as_str().unwrap().contains("renew it"),
        "{told:?}"
    );
}

/// An authority's certificate for that time, of a root or below another.
fn issuer(name: &str, end: SystemTime, above: Option<&Issuer>) -> Issuer {
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, name);
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.not_before = (end - 365 * 24 * HOUR).into();
    params.not_after = end.into();
    let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
    match above {
        None => CertifiedIssuer::self_signed(params, key).unwrap(),
        Some(above) => CertifiedIssuer::signed_by(params, key, above).unwrap(),
    }
}

type Issuer = CertifiedIssuer<'static, KeyPair>;

#[tokio::test]
async fn an_authority_that_ends_soon_is_reported_by_doctor_and_by_the_node() {
    let (soon, later) = (now() + 24 * HOUR, now() + 300 * 24 * HOUR);
    let (far, near) = (
        issuer("far root", later, None),
        issuer("near root", soon, None),
    );
    let between = issuer("near intermediate", soon, Some(&far));
    for (name, root, issuer) in [
        ("near root", &near, &near),
        ("near intermediate", &far, &between),
    ] {
        let mut params = CertificateParams::default();
        params.subject_alt_names =
            vec![SanType::URI("spiffe://edge/node/lb-1".try_into().unwrap())];
        params.extended_key_usages = vec![Eku::ServerAuth, Eku::ClientAuth];
        params.not_before = (now() - HOUR).into();
        params.not_after = later.into();
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        let chain = params.signed_by(&key, issuer).unwrap().pem() + &issuer.pem();
        let desk = Desk::new();
        desk.configure("lb-1", "bind-port = 0", ""); // for a key file that only its owner may read
        for (file, text) in [
            ("ca.pem", root.pem()),
            ("cert.pem", chain.clone()),
            ("key.pem", key.serialize_pem()),
        ] {
            fs::write(desk.path("lb-1").join(file), text).unwrap();
        }
        let told = doctor(&desk);
        assert_eq!(told["faults"], Value::Array(Vec::new()), "{told}");
        let warnings = told["warnings"].as_array().unwrap();
        let says = |text: &str| text.contains(name) && text.contains("move to another authority");
        assert!(
            warnings.len() == 1 && says(warnings[0].as_str().unwrap()),
            "{told}"
        );

        let own = (root.pem(), chain, key.serialize_pem());
        let own = Identity::from_pem(own.0.as_bytes(), own.1.as_bytes(), own.2.as_bytes()).unwrap();
        assert!(own.not_after() <= soon, "it ends with the authority");
        let cluster = Cluster::new(config(own, &[])).unwrap();
        let log = Log::of(&cluster);
        cluster.start().await.unwrap();
        until("the node says so", || {
            log.told(EventKind::IdentityExpiring, "lb-1") == 1
        })
        .await;
        assert!(says(&log.reasons(EventKind::IdentityExpiring)[0]));
        assert!(cluster.local_node().must_renew(now()));
    }
}

#[test]
fn a_rotation_is_finished_with_the_authority_beside_the_nodes() {
    let desk = Desk::new();
    let run = |line: &str| {
        let arguments: Vec<_> = line.split(' ').collect();
        let told = outcome(&desk.command(&arguments).output().unwrap());
        (told.code, told.out + &told.err)
    };
    for line in [
        "ca init edge",
        "node issue lb-1 --out lb-1",
        "ca rotate begin",
    ] {
        assert_eq!(run(line).0, Some(0), "{line}");
    }
    let (code, told) = run("ca rotate finish --shown .");
    assert!(
        code == Some(1) && told.contains("lb-1: seen in use"),
        "{told}"
    );
    assert_eq!(run("node renew lb-1 --out lb-1").0, Some(0));
    let (code, told) = run("ca rotate finish --shown .");
    assert!(
        code == Some(0) && told.contains("dropped the old root"),
        "{told}"
    );
}

#[test]
fn a_validity_capped_by_the_authority_is_reported() {
    let desk = Desk::new();
    let run = |line: &str| {
        let arguments: Vec<_> = line.split(' ').collect();
        serde_json::from_str::<Value>(&outcome(&desk.command(&arguments).output().unwrap()).out)
            .unwrap()
    };
    let end = run("ca init edge --json")["not_after"].clone();
    let issued = run("node issue lb-1 --out lb-1 --days 3650 --json");
    assert!(
        issued["not_after"].as_str().unwrap() <= end.as_str().unwrap(),
        "{issued}"
    );
    // A renewal never expires earlier, and the output says so.
    let renewed = run("node renew lb-1 --out lb-1 --days 7 --json");
    assert!(
        renewed["not_after"].as_str().unwrap() > issued["not_after"].as_str().unwrap(),
        "{renewed}"
    );
    assert!(
        renewed["note"]
            .as_str()
            .unwrap()
            .starts_with("asked for 7 days"),
        "{renewed}"
    );
}

#[tokio::test]
async fn an_authority_for_uris_of_one_cluster_is_of_use_and_one_for_others_is_refused_with_the_reason()
 {
    let Some(openssl) = OpenSsl::new() else {
        return;
    };
    let only = |host: &str| format!("{AUTHORITY}nameConstraints=critical,permitted;URI:{host}\n");
    openssl.issue("ours", "ours", &only("test"));
    openssl.issue("theirs", "theirs", &only("core"));
    openssl.issue("root", "root", AUTHORITY);
    openssl.issue("between", "root", &only("test"));
    for (name, by) in [
        ("a", "ours"),
        ("b", "ours"),
        ("c", "theirs"),
        ("d", "between"),
    ] {
        openssl.node(name, by, "");
    }
    let a = started(config(openssl.identity("a", &[], &["ours"]), &[])).await;
    let b = started(config(openssl.identity("b", &[], &["ours"]), &[&a])).await;
    until("they see one another", || {
        a.cluster_size() == 2 && b.cluster_size() == 2
    })
    .await;
    // The last one's constraints are looked at where the CA file names it.
    started(config(openssl.identity("d", &[], &["between"]), &[])).await;
    for (name, issuers, roots, says) in [
        (
            "c",
            &[][..],
            "theirs",
            r#"may certify URIs of ["core"] only (name constraints), not of "test""#,
        ),
        (
            "d",
            &["between"],
            "root",
            "name that one there, in place of the root above it",
        ),
    ] {
        let cluster = Cluster::new(config(openssl.identity(name, issuers, &[roots]), &[]));
        let error = match cluster {
            Ok(cluster) => cluster.start().await.unwrap_err(),
            Err(error) => error,
        };
        assert!(error.to_string().contains(says), "{error}");
    }
}

mod slow {
    use super::*;

    #[tokio::test]
    async fn a_renewed_certificate_is_seen_by_all_at_once() {
        let desk = Desk::new();
        let agents = desk.three().await;
        let end_of = |agent, node: &str| {
            let told = desk.json(agent, &["members"]);
            let members = told["members"].as_array().unwrap().clone();
            members
                .into_iter()
                .find(|member| member["node_id"] == node)
                .unwrap()["certificate_end"]
                .clone()
        };
        until("all know it", || {
            agents.iter().all(|agent| !end_of(agent, "lb-2").is_null())
        })
        .await;
        let before = end_of(&agents[0], "lb-2");
        desk.authority
            .renew(&id("lb-2"))
            .unwrap()
            .write_to(desk.path("lb-2"))
            .unwrap();
        desk.ok(&agents[1], &["reload"]);
        let own = end_of(&agents[1], "lb-2");
        assert_ne!(own, before);
        until("all see its new end", || {
            agents.iter().all(|agent| end_of(agent, "lb-2") == own)
        })
        .await;
        // The connection was made with the old one; of `2027-03-21T04:46:31.000Z` people read the
        // clock.
        let told = desk.ok(&agents[0], &["explain", "lb-2"]);
        let shown = told
            .lines()
            .find(|line| line.contains("certificate until"))
            .unwrap();
        assert!(
            shown.contains(&own.as_str().unwrap()[11..19]),
            "{shown}: {own}"
        );
    }
}
