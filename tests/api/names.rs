//! Certificates that a company's authority has issued for other purposes, and the rule that takes
//! node ids from them.

use std::fs;

use phalanx::{Cluster, Config, TlsOptions, certs::Identity};

use crate::support::{
    nodes::{config, id, started},
    openssl::{AUTHORITY, OpenSsl},
    wait::until,
};

/// A root, an intermediate, and a certificate for each host with these alternative names.
fn company(hosts: &[(&str, &str)]) -> Option<OpenSsl> {
    let ssl = OpenSsl::new()?;
    ssl.issue("root", "root", AUTHORITY);
    ssl.issue("issuing", "root", AUTHORITY);
    for (host, names) in hosts {
        ssl.issue(
            host,
            "issuing",
            &format!("subjectAltName={names}\nextendedKeyUsage=serverAuth,clientAuth\n"),
        );
        fs::write(
            ssl.path(&format!("{host}.chain")),
            ssl.read(&[&format!("{host}.pem"), "issuing.pem"]),
        )
        .unwrap();
    }
    Some(ssl)
}

fn settings(ssl: &OpenSsl, host: &str, rule: &str, seeds: &[&Cluster]) -> Config {
    let [chain, key] = ["chain", "key"].map(|end| format!("{host}.{end}"));
    let mut config = config(
        crate::support::nodes::authority()
            .issue(&id("unused"))
            .unwrap(),
        seeds,
    );
    config.identity = None;
    config.set_tls(
        TlsOptions::from_files(ssl.path("root.pem"), ssl.path(&chain), ssl.path(&key))
            .with_names(rule),
    );
    config.sign = phalanx::Sign::All;
    config
}

#[tokio::test]
async fn a_rule_admits_the_names_within_it_and_keeps_staging_out() {
    let dns = [
        "DNS:LB-1.lb.example.com,DNS:www.example.com",
        "DNS:lb-2.lb.example.com",
        "DNS:db-3.lb.example.com",
    ];
    let spiffe = [
        "URI:spiffe://corp/ns/prod/sa/lb-1",
        "URI:spiffe://corp/ns/prod/sa/lb-2",
        "URI:spiffe://corp/ns/staging/sa/lb-3",
    ];
    for (names, production, staging) in [
        (dns, "lb-*.lb.example.com", "*.lb.example.com"),
        (
            spiffe,
            "spiffe://corp/ns/prod/sa",
            "spiffe://corp/ns/staging/sa/*",
        ),
    ] {
        let Some(ssl) = company(&[("one", names[0]), ("two", names[1]), ("other", names[2])])
        else {
            return;
        };
        let one = started(settings(&ssl, "one", production, &[])).await;
        let two = started(settings(&ssl, "two", production, &[&one])).await;
        two.broadcast("routes", "web", "up").unwrap();
        until("a signed record arrives", || {
            one.get(&"routes".into(), "web").is_some()
        })
        .await;
        assert_eq!(one.alive_nodes(), [id("lb-1"), id("lb-2")].into());
        let again = Identity::from_pem_named(
            &ssl.read(&["root.pem"]),
            &ssl.read(&["two.chain"]),
            &ssl.read(&["two.key"]),
            production,
        );
        two.reload_identity(again.unwrap()).unwrap();

        let other = started(settings(&ssl, "other", staging, &[])).await;
        let address = |node: &Cluster| [node.local_node().address.to_string()];
        assert_eq!(
            (
                other.join(&address(&one)).await.unwrap(),
                one.join(&address(&other)).await.unwrap()
            ),
            (0, 0)
        );
        let error = Cluster::new(settings(&ssl, "other", production, &[]))
            .unwrap_err()
            .to_string();
        assert!(error.contains("outside of tls.names"), "{error}");
    }
}

#[test]
fn a_certificate_that_names_no_single_node_is_refused_with_the_cause() {
    let hosts = [
        ("both", "DNS:a.lb.example.com,DNS:b.lb.example.com"),
        ("wildcard", "DNS:*.lb.example.com"),
    ];
    let Some(ssl) = company(&hosts) else { return };
    let error = |config| Cluster::new(config).unwrap_err().to_string();
    assert!(
        error(settings(&ssl, "both", "*.lb.example.com", &[])).contains("names no single node")
    );
    assert!(
        error(settings(&ssl, "wildcard", "*.lb.example.com", &[]))
            .contains("tls.shared-certificate")
    );
    let mut without_rule = settings(&ssl, "both", "", &[]);
    assert!(error(without_rule.clone()).contains("tls.names"));
    without_rule.names = None;
    assert!(error(without_rule).contains("or set tls.names"));
}

#[tokio::test]
async fn a_missing_intermediate_is_named_as_the_cause() {
    let Some(ssl) = company(&[("lb-1", "URI:spiffe://test/node/lb-1")]) else {
        return;
    };
    let node = Cluster::new(config(ssl.identity("lb-1", &[], &["root"]), &[])).unwrap();
    let error = node.start().await.unwrap_err().to_string();
    assert!(
        error.contains("\"CN=issuing\" is missing") && !error.contains("serverAuth"),
        "{error}"
    );
}
