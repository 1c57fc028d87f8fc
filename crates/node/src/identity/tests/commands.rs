//! Runs the openssl commands of certs/README.md.

#![cfg(unix)]

use std::process::Command;

use super::*;

/// The code blocks for the CA, a node, an operator and a revocation list.
fn readme_scripts() -> [&'static str; 4] {
    let readme = include_str!("../../../../../certs/README.md");
    let (_, rest) = readme.split_once("\n## openssl\n").unwrap();
    let chapter = rest.split("\n## ").next().unwrap();

    let blocks: Vec<_> = chapter
        .split("```sh\n")
        .skip(1)
        .map(|block| block.split("```").next().unwrap())
        .collect();
    blocks.try_into().unwrap()
}

fn run_in(dir: &Path, script: &str) {
    let output = Command::new("sh")
        .arg("-ec")
        .arg(script)
        .current_dir(dir)
        .output()
        .unwrap();

    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{script}\n{stderr}");
}

/// Loads the identity that the scripts have created for `node`.
fn load_node(dir: &Path, node: &str) -> Identity {
    let cert = dir.join(format!("{node}.pem"));
    let key = dir.join(format!("{node}.key"));
    Identity::from_pem_files(dir.join("ca.pem"), cert, key).unwrap()
}

/// Runs a script that issues a certificate for `node`, and returns its effective grants.
fn grants_after(dir: &Path, script: &str, node: &str) -> String {
    run_in(dir, script);

    let identity = load_node(dir, node);
    assert_usable(&identity);
    identity.grants().to_string()
}

#[test]
fn the_openssl_commands_of_the_readme_make_identities_that_trust_one_another() {
    if !skip::require_openssl() {
        return;
    }

    let [ca_script, node_script, _, list_script] = readme_scripts();
    let dir = tempfile::tempdir().unwrap();
    let run = |script: &str| run_in(dir.path(), script);

    // A repeated attribute must survive in the certificates and lists of the authority that takes
    // over.
    run(&ca_script.replace("/CN=", "/OU=a/OU=b/CN="));
    run(node_script);
    run(&node_script.replace("lb-1", "lb-2"));

    let a = load_node(dir.path(), "lb-1");
    let b = load_node(dir.path(), "lb-2");
    assert_eq!(a.cluster_name(), "edge");
    assert_eq!(a.node_id(), Some(id("lb-1")));
    for (local, peer) in [(&a, &b), (&b, &a)] {
        assert_usable(local);
        let authenticated = authenticate(&trust(local), peer.chain()).unwrap();
        assert_eq!(authenticated.node, peer.node_id());
    }

    run(list_script);
    let a = a.with_crl_file(dir.path().join("crl.pem")).unwrap();
    assert_revoked(&trust(&a), b.chain());

    let authority = Authority::load(dir.path()).unwrap();
    let c = authority.issue(&id("lb-3")).unwrap();
    assert!(authenticate(&trust(&a), c.chain()).is_ok());
    assert_revoked(&trust(&c), b.chain());

    authority.revoke(&c).unwrap();
    let a = a.with_crl_pem(&authority.crl_pem()).unwrap();
    assert_revoked(&trust(&a), c.chain());
    assert_revoked(&trust(&a), b.chain());
}

#[test]
fn the_openssl_commands_grant_by_the_subject_that_they_set_and_never_by_the_request() {
    if !skip::require_openssl() {
        return;
    }

    let [ca_script, node_script, operator_script, _] = readme_scripts();
    let dir = tempfile::tempdir().unwrap();
    run_in(dir.path(), ca_script);

    let requesting_grant = node_script.replace("-subj \"/CN=$node\"", "-subj /OU=phalanx:operator");
    assert_ne!(requesting_grant, node_script);
    assert_eq!(grants_after(dir.path(), &requesting_grant, "lb-1"), "none");

    let commands_start = node_script.find("openssl").unwrap();
    let openssl_commands = &node_script[commands_start..];
    let operator_script = format!("{operator_script}{openssl_commands}");
    assert_eq!(
        grants_after(dir.path(), &operator_script, "ops-1"),
        "operator"
    );

    for (units, effective) in [
        ("", "none"),
        (
            "/OU=phalanx:writes:a/OU=x/OU=phalanx:writes:b",
            "writes:a, writes:b",
        ),
    ] {
        let subject_and_issuer = format!("sub{units}\" -CA ca.pem -CAkey ca.key");
        let intermediate = ca_script
            .replace(" ca.", " sub.")
            .replace("edge CA 1\"", &subject_and_issuer);
        let leaf = operator_script.replace(" ca.", " sub.");
        let script = format!("{intermediate}{leaf}cat sub.pem >>ops-1.pem");

        assert_eq!(grants_after(dir.path(), &script, "ops-1"), effective);
    }
}
