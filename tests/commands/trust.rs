//! Tests of peer admission with authorities and revocation lists made by other tools.

use std::{
    fs,
    time::{Duration, SystemTime},
};

use phalanx::{
    Cluster, Sign,
    certs::{Authority, Identity},
};
use rcgen::{CertificateParams, CustomExtension, date_time_ymd};

use crate::support::{
    agents::Desk,
    mint::{Certificate, Mint, knock},
    nodes::{config, id, started, text},
    openssl::{AUTHORITY, OpenSsl},
    process::outcome,
    wait::until,
};

const ALPN: &str = "phalanx/1";

/// Whether a node with that identity gets into the cluster of `member`, whichever of them dials.
async fn is_let_in(identity: Identity, member: &Cluster) -> bool {
    let address = |node: &Cluster| node.local_node().address.to_string();
    let node = started(config(identity, &[])).await;
    let dials = node.join(&[address(member)]).await.unwrap() == 1;
    let is_dialled = member.join(&[address(&node)]).await.unwrap() == 1;
    assert_eq!(dials, is_dialled, "{}", node.node_id());
    node.stop().await.unwrap();
    dials
}

fn connected(node: &Cluster, peer: &str) -> bool {
    node.explain(&id(peer))
        .is_some_and(|why| why.connection.is_some())
}

#[tokio::test]
async fn the_list_of_another_issuing_authority_reaches_those_who_know_only_the_root() {
    let Some(openssl) = OpenSsl::new() else {
        return;
    };
    openssl.issue("root", "root", AUTHORITY);
    for (issuer, nodes) in [("one", ["a", "b"]), ("two", ["lost", "kept"])] {
        openssl.issue(issuer, "root", AUTHORITY);
        for node in nodes {
            openssl.node(node, issuer, "");
        }
    }
    openssl.list(
        "two.crl",
        "two",
        &["lost"],
        "authorityKeyIdentifier=keyid:always\n",
    );
    let identity = |name: &str, issuer: &str| openssl.identity(name, &[issuer], &["root"]);
    let given = identity("a", "one")
        .with_crl_file(openssl.path("two.crl"))
        .unwrap();
    let a = started(config(given, &[])).await;
    let b = started(config(identity("b", "one"), &[&a])).await;
    // It gets in where nobody has heard of that list, nor of its authority.
    let lost = started(config(identity("lost", "two"), &[&b])).await;
    let has_list = |node: &Cluster| !node.stats().identity.revocation_lists.is_empty();
    until("both go by the list", || has_list(&a) && has_list(&b)).await;
    until("nobody is connected to it", || {
        !connected(&a, "lost") && !connected(&b, "lost")
    })
    .await;
    assert_eq!(
        lost.join(&[b.local_node().address.to_string()])
            .await
            .unwrap(),
        0
    );
    assert!(is_let_in(identity("kept", "two"), &b).await);
}

/// The identity of `name`, certified by the last of `issuers`, which follow one another from below
/// `roots`.
fn identity(name: &str, issuers: &[&Mint], roots: &[&Mint]) -> Identity {
    let shown =
        issuers[issuers.len() - 1].certificate(&format!("spiffe://test/node/{name}"), |_| {});
    identity_of(&shown, issuers, roots).unwrap()
}

fn identity_of(
    shown: &Certificate,
    issuers: &[&Mint],
    roots: &[&Mint],
) -> Result<Identity, phalanx::Error> {
    let pem = |mints: &[&Mint]| mints.iter().map(|mint| mint.roots()).collect::<String>();
    let chain = shown.pem.clone() + &pem(issuers);
    Identity::from_pem(
        pem(roots).as_bytes(),
        chain.as_bytes(),
        shown.key.serialize_pem().as_bytes(),
    )
}

fn expired(authority: &mut CertificateParams) {
    authority.not_before = date_time_ymd(2016, 1, 1);
    authority.not_after = date_time_ymd(2026, 1, 1);
}

#[tokio::test]
async fn nobody_is_let_in_by_an_authority_that_has_expired() {
    let (root, old) = (Mint::new("root"), Mint::root("old", expired));
    let old_below = root.below("below", expired);
    let roots = [&root, &old, &old_below];
    let member = started(config(identity("a", &[&root], &roots), &[])).await;
    for authority in [&old, &old_below] {
        let shown = authority.certificate("spiffe://test/node/b", |_| {});
        let (code, _, reason) = knock(member.local_node().address, Some(&shown), ALPN).await;
        assert_eq!(code, 0x12d, "certificate_expired: {reason}");
        // Nor does such a node start.
        let node = Cluster::new(config(
            identity_of(&shown, &[authority], &roots).unwrap(),
            &[],
        ))
        .unwrap();
        let error = node.start().await.unwrap_err().to_string();
        assert!(error.contains("it expired at"), "{error}");
    }
    assert!(is_let_in(identity("c", &[&root], &roots), &member).await);
}

#[tokio::test]
async fn nodes_of_two_issuing_authorities_meet_whatever_else_their_ca_files_have() {
    let Some(openssl) = OpenSsl::new() else {
        return;
    };
    openssl.issue("root", "root", AUTHORITY);
    for (node, issuer) in [("a", "one"), ("b", "two")] {
        openssl.issue(issuer, "root", AUTHORITY);
        openssl.node(node, issuer, "");
    }
    for issuers in [[&["one"][..], &["two"]], [&[], &[]]] {
        // Each has its own issuing authority in its CA file, as many tools write it.
        let a = started(config(
            openssl.identity("a", issuers[0], &["root", "one"]),
            &[],
        ))
        .await;
        assert!(
            is_let_in(openssl.identity("b", issuers[1], &["root", "two"]), &a).await,
            "{issuers:?}"
        );
    }
}

#[tokio::test]
async fn the_longest_chain_that_an_error_names_makes_a_node_like_any_other() {
    let root = Mint::new("root");
    let mut issuers = vec![root.below("1", |_| {})];
    while issuers.len() < 6 {
        let next = issuers[issuers.len() - 1].below(&(issuers.len() + 1).to_string(), |_| {});
        issuers.push(next);
    }
    let chain: Vec<_> = issuers.iter().collect();
    let mut fleet: Vec<Cluster> = Vec::new();
    for name in ["a", "b", "c"] {
        // The last is as long in bytes as well.
        let filler = |leaf: &mut CertificateParams| {
            let filler = vec![0; if name == "c" { 12_800 } else { 1 }];
            leaf.custom_extensions = vec![CustomExtension::from_oid_content(&[2, 25, 1], filler)];
        };
        let shown = chain[5].certificate(&format!("spiffe://test/node/{name}"), filler);
        let mut config = config(
            identity_of(&shown, &chain, &[&root]).unwrap(),
            &fleet.iter().take(1).collect::<Vec<_>>(),
        );
        config.sign = Sign::All;
        fleet.push(started(config).await);
    }
    until("all see all", || {
        fleet.iter().all(|node| node.cluster_size() == 3)
    })
    .await;
    fleet[2].broadcast("routes", "x", "signed").unwrap();
    until("it arrives", || {
        fleet
            .iter()
            .all(|node| text(node, &"routes".into(), "x").is_some())
    })
    .await;
    let seventh = chain[5].below("7", |_| {});
    let shown = seventh.certificate("spiffe://test/node/d", |_| {});
    let longer: Vec<_> = chain.iter().copied().chain([&seventh]).collect();
    let error = identity_of(&shown, &longer, &[&root])
        .unwrap_err()
        .to_string();
    assert!(
        error.contains("its chain has 8 certificates") && error.contains("at most 7"),
        "{error}"
    );
}

#[tokio::test]
async fn the_list_of_an_authority_that_has_gone_keeps_no_agent_from_starting_or_reloading() {
    let Some(openssl) = OpenSsl::new() else {
        return;
    };
    let desk = Desk::new();
    desk.configure("lb-1", "bind-port = 0\ntls.crl = \"lists.pem\"", "");
    for name in ["old", "new"] {
        openssl.issue(name, name, AUTHORITY);
        openssl.list(
            &format!("{name}.crl"),
            name,
            &[],
            "authorityKeyIdentifier=keyid:always\n",
        );
    }
    fs::write(
        desk.path("lists.pem"),
        openssl.read(&["old.crl", "new.crl"]),
    )
    .unwrap();
    let told = outcome(
        &desk
            .command(&["doctor", "--config", "lb-1.toml"])
            .output()
            .unwrap(),
    );
    assert_eq!(told.code, Some(0), "{}{}", told.out, told.err);
    assert!(
        told.out
            .contains("the revocation list of \"CN=old\" has an unknown issuer"),
        "{}",
        told.out
    );
    let agent = desk.start_configured("lb-1").await;
    fs::write(desk.path("lists.pem"), openssl.read(&["old.crl"])).unwrap();
    desk.ok(&agent, &["reload"]);
    assert!(desk.log("lb-1").contains("has an unknown issuer"));
}

#[tokio::test]
async fn a_list_revokes_even_if_it_encodes_its_issuers_name_differently() {
    let Some(openssl) = OpenSsl::new() else {
        return;
    };
    openssl.issue("root", "root", AUTHORITY);
    openssl.node("good", "root", "");
    openssl.node("lost", "root", "");
    // The root's name and key again, as a PrintableString instead of a UTF8String.
    fs::write(
        openssl.path("twin.conf"),
        "[req]\nstring_mask=nombstr\ndistinguished_name=dn\n[dn]\n",
    )
    .unwrap();
    fs::copy(openssl.path("root.key"), openssl.path("twin.key")).unwrap();
    let twin = "req -x509 -config twin.conf -key twin.key -out twin.pem -subj /CN=root";
    openssl.run(&twin.split(' ').collect::<Vec<_>>());
    openssl.list("crl.pem", "twin", &["lost"], "");
    let identity = |name| openssl.identity(name, &[], &["root"]);
    let with_list = |name| {
        config(
            identity(name)
                .with_crl_file(openssl.path("crl.pem"))
                .unwrap(),
            &[],
        )
    };
    assert!(!is_let_in(identity("lost"), &started(with_list("good")).await).await);
    let error = Cluster::new(with_list("lost"))
        .unwrap()
        .start()
        .await
        .unwrap_err()
        .to_string();
    assert!(
        error.contains("revoked it") && error.contains("; issue a new certificate"),
        "{error}"
    );
}

#[test]
fn a_list_with_unsupported_signature_parameters_is_refused_not_ignored() {
    let Some(openssl) = OpenSsl::new() else {
        return;
    };
    let run = |line: &str| openssl.run(&line.split(' ').collect::<Vec<_>>());
    run("req -x509 -newkey rsa:2048 -nodes -keyout root.key -out root.pem -subj /CN=root");
    openssl.node("a", "root", "");
    let load = |salt: &str| {
        let pss = format!("-sigopt rsa_padding_mode:pss -sigopt rsa_pss_saltlen:{salt}");
        run(&format!(
            "ca -config ca.conf -keyfile root.key -cert root.pem -gencrl -out crl.pem {pss}"
        ));
        openssl
            .identity("a", &[], &["root"])
            .with_crl_file(openssl.path("crl.pem"))
    };
    load("digest").unwrap();
    let error = load("max").unwrap_err().to_string();
    assert!(error.contains("it is signed with RSA-PSS"), "{error}");
}

mod slow {
    use super::*;

    #[tokio::test]
    async fn all_lists_of_an_authority_reach_all_nodes_and_close_the_connections_of_whom_they_revoke()
     {
        let Some(openssl) = OpenSsl::new() else {
            return;
        };
        openssl.issue("root", "root", AUTHORITY);
        for name in ["a", "b", "x", "y"] {
            openssl.node(name, "root", "");
        }
        let identity = |name: &str| openssl.identity(name, &[], &["root"]);
        let a = started(config(identity("a"), &[])).await;
        let mut others = Vec::new();
        for name in ["b", "x", "y"] {
            others.push(started(config(identity(name), &[&a])).await);
        }
        let b = &others[0];
        until("all are connected", || {
            ["x", "y"]
                .iter()
                .all(|name| connected(&a, name) && connected(b, name))
        })
        .await;
        // Half of the certificates in each; `openssl` writes all that it knows into one list, so
        // each half has a database.
        let part = |number: u8| {
            format!(
                "authorityKeyIdentifier=keyid:always\nissuingDistributionPoint=critical,@at\n[at]\n\
                 fullname=URI:http://ca.example.com/{number}.crl\nonlyuser=TRUE\n"
            )
        };
        openssl.list("1.crl", "root", &["x"], &part(1));
        fs::remove_file(openssl.path("root.txt")).unwrap();
        openssl.list("2.crl", "root", &["y"], &part(2));
        for list in ["1.crl", "2.crl"] {
            a.reload_identity(identity("a").with_crl_file(openssl.path(list)).unwrap())
                .unwrap();
        }
        until("neither is connected", || {
            ["x", "y"]
                .iter()
                .all(|name| !connected(&a, name) && !connected(b, name))
        })
        .await;
        for name in ["x", "y"] {
            assert!(
                !is_let_in(identity(name), b).await,
                "{name} at the node that was given no list"
            );
        }
        assert!(connected(&a, "b"));
    }

    #[tokio::test]
    async fn a_revoked_node_is_refused_whatever_its_certificate_and_the_list_say_of_where_lists_are()
     {
        let Some(openssl) = OpenSsl::new() else {
            return;
        };
        openssl.issue("root", "root", AUTHORITY);
        let at = |place: &str| format!("crlDistributionPoints=URI:{place}\n");
        openssl.node("good", "root", &at("http://ca.example.com/1.0/crl"));
        openssl.node("plain", "root", "");
        openssl.node("pointed", "root", &at("http://ca.example.com/1.0/crl"));
        let published = "authorityKeyIdentifier=keyid:always\nissuingDistributionPoint=critical,@at\n[at]\n\
            fullname=URI:https://ca.example.com/1.0/crl\n";
        for extensions in ["", "authorityKeyIdentifier=keyid:always\n", published] {
            openssl.list("crl.pem", "root", &[], extensions);
            let revoked = if extensions.is_empty() {
                &["plain", "pointed"][..]
            } else {
                &[]
            };
            openssl.list("crl.pem", "root", revoked, extensions);
            let identity = openssl
                .identity("good", &[], &["root"])
                .with_crl_file(openssl.path("crl.pem"))
                .unwrap();
            let mut strict = config(identity, &[]);
            strict.tls.crl_required = true;
            let member = started(strict).await;
            openssl.node("other", "root", &at("ldap://dir.example.com/cn=edge"));
            assert!(is_let_in(openssl.identity("other", &[], &["root"]), &member).await);
            for name in ["plain", "pointed"] {
                assert!(
                    !is_let_in(openssl.identity(name, &[], &["root"]), &member).await,
                    "{name} {extensions:?}"
                );
            }
            let refused = member.stats().net.refused;
            assert!(refused["certificate_revoked"] >= 4, "{refused:?}");
            member.stop().await.unwrap();
        }
    }

    #[tokio::test]
    async fn a_connection_ends_with_the_authority_above_its_certificate() {
        let now = || {
            SystemTime::now()
                .duration_since(SystemTime::UNIX_EPOCH)
                .unwrap()
        };
        let end = now() + Duration::from_secs(10);
        let ends = |authority: &mut CertificateParams| {
            let day = Duration::from_hours(24);
            authority.not_before = (SystemTime::UNIX_EPOCH + end - day).into();
            authority.not_after = (SystemTime::UNIX_EPOCH + end).into();
        };
        let (root, other) = (Mint::new("root"), Mint::root("other", ends));
        let below = root.below("below", ends);
        let roots = [&root, &other];
        let member = started(config(identity("a", &[&root], &roots), &[])).await;
        let mut nodes = Vec::new();
        for (name, issuer) in [("stays", &root), ("of-root", &other), ("of-below", &below)] {
            nodes.push(started(config(identity(name, &[issuer], &roots), &[&member])).await);
        }
        until("all are connected", || {
            nodes
                .iter()
                .all(|node| connected(&member, node.node_id().as_str()))
        })
        .await;
        until("two are not any more", || {
            !connected(&member, "of-root") && !connected(&member, "of-below")
        })
        .await;
        assert!(now() + Duration::from_secs(1) > end, "not before its end");
        for name in ["of-root", "of-below"] {
            let why = member.explain(&id(name)).unwrap().last_close.unwrap();
            assert_eq!(why.name, "no-longer-trusted", "{}", why.reason);
        }
        assert!(connected(&member, "stays"));
    }
}

#[test]
fn doctor_names_the_anchors_and_the_intermediate_that_is_at_fault() {
    let Some(openssl) = OpenSsl::new() else {
        return;
    };
    openssl.issue("root", "root", AUTHORITY);
    for (issuer, extension) in [
        ("sound", ""),
        ("policies", "certificatePolicies=critical,2.5.29.32.0"),
        ("servers", "extendedKeyUsage=serverAuth"),
    ] {
        openssl.issue(issuer, "root", &format!("{AUTHORITY}{extension}\n"));
    }

    let desk = Desk::new();
    let doctor = |issuer: &str, trusted: &[&str]| {
        openssl.node("a", issuer, "");
        desk.write("ca.pem", openssl.read(trusted));
        desk.write(
            "cert.pem",
            openssl.read(&["a.pem", &format!("{issuer}.pem")]),
        );
        fs::copy(openssl.path("a.key"), desk.path("key.pem")).unwrap();
        desk.write(
            "a.toml",
            "[cluster]\nenabled = true\nbind-address = '127.0.0.1'\nbind-port = 0\n\
             tls = { ca = 'ca.pem', cert = 'cert.pem', key = 'key.pem' }\n",
        );
        desk.run_line("doctor --config a.toml").out
    };

    let said = doctor("sound", &["sound.pem", "root.pem"]);
    assert!(said.contains("trusts \"CN=root\""), "{said}");
    assert!(!said.contains("CN=sound"), "{said}");

    for issuer in ["policies", "servers"] {
        let said = doctor(issuer, &["root.pem"]);
        let blame = format!("the intermediate \"CN={issuer}\" is at fault");
        assert!(said.contains(&blame), "{said}");

        let said = doctor(issuer, &[&format!("{issuer}.pem")]);
        assert!(said.contains("no faults found"), "the remedy works: {said}");
    }
}

#[test]
fn openssl_accepts_our_certificates_by_its_strict_rules() {
    let Some(openssl) = OpenSsl::new() else {
        return;
    };
    let desk = Desk::new();
    for line in [
        "ca init edge",
        "node issue lb-1 --out lb-1",
        "issuer create fra --address 127.0.0.1:7947 --out fra",
    ] {
        assert_eq!(desk.run_line(line).code, Some(0), "{line}");
    }

    let path = |file: &str| desk.path(file).display().to_string();
    let roots = path("lb-1/ca.pem");
    for file in ["lb-1/cert.pem", "fra/issuer.pem"] {
        openssl.run(&["verify", "-x509_strict", "-CAfile", &roots, &path(file)]);
    }
}

#[tokio::test]
async fn the_warning_of_a_refusal_names_the_certificate_and_the_cause_once() {
    let desk = Desk::new();
    let member = desk.start("lb-1", &[]).await;
    let stranger = Mint::new("other").certificate("spiffe://edge/node/lb-2", |_| {});

    for _ in 0..3 {
        knock(member.address.parse().unwrap(), Some(&stranger), ALPN).await;
    }

    let log = desk.log("lb-1");
    let is_warning = |line: &&str| {
        line.contains("WARN")
            && line.contains("node/lb-2")
            && line.contains("no certificate authority trusted here")
    };
    assert_eq!(log.lines().filter(is_warning).count(), 1, "{log}");
}

#[test]
fn openssl_finds_the_list_that_phalanx_signs_for_a_root_made_by_openssl() {
    let Some(openssl) = OpenSsl::new() else {
        return;
    };
    let extensions = format!("{AUTHORITY}subjectAltName=URI:spiffe://test\n");
    openssl.issue("ca", "ca", &extensions);
    openssl.list("crl.pem", "ca", &[], "");

    let authority = Authority::load(openssl.path("")).unwrap();
    let kept = authority.issue(&id("kept")).unwrap();
    kept.write_to(openssl.path("kept")).unwrap();
    authority.issue(&id("lost")).unwrap();
    authority.revoke_node(&id("lost")).unwrap();
    authority.write_crl(openssl.path("new.crl")).unwrap();

    let verify = "verify -CAfile ca.pem -CRLfile new.crl -crl_check kept/cert.pem";
    openssl.run(&verify.split(' ').collect::<Vec<_>>());
}

#[test]
fn a_cas_key_is_kept_in_the_format_in_which_it_was_read() {
    let kinds = [
        ("genrsa -traditional -out ca.key 2048", "RSA PRIVATE KEY"),
        (
            "ecparam -genkey -noout -name prime256v1 -out ca.key",
            "EC PRIVATE KEY",
        ),
    ];

    for (generate, label) in kinds {
        let Some(openssl) = OpenSsl::new() else {
            return;
        };
        let run = |line: &str| openssl.run(&line.split(' ').collect::<Vec<_>>());
        run(generate);
        run(
            "req -x509 -key ca.key -out ca.pem -subj /CN=test -addext subjectAltName=URI:spiffe://test \
            -addext keyUsage=keyCertSign,cRLSign",
        );
        openssl.list("crl.pem", "ca", &[], "");

        let authority = Authority::load(openssl.path("")).unwrap();
        authority.issue(&id("lb-1")).unwrap();
        authority.write_to(openssl.path("copy")).unwrap();

        let key = std::fs::read_to_string(openssl.path("copy/ca.key")).unwrap();
        assert!(key.starts_with(&format!("-----BEGIN {label}-----")));
        run("pkey -in copy/ca.key -noout");
    }
}
