//! Runs the openssl commands of certs/README.md.

#![cfg(unix)]

use std::process::Command;

use super::*;

/// The code blocks for the CA, a node, an operator and a revocation list.
fn recipes() -> [&'static str; 4] {
    let readme = include_str!("../../../certs/README.md");
    let chapter = readme
        .split("\n## openssl\n")
        .nth(1)
        .unwrap()
        .split("\n## ")
        .next()
        .unwrap();
    let blocks = chapter
        .split("```sh\n")
        .skip(1)
        .map(|block| block.split("```").next().unwrap());
    blocks.collect::<Vec<_>>().try_into().unwrap()
}

fn run_in(dir: &Path, script: &str) {
    let output = Command::new("sh")
        .arg("-ec")
        .arg(script)
        .current_dir(dir)
        .output()
        .unwrap();
    assert!(
        output.status.success(),
        "{script}\n{}",
        String::from_utf8_lossy(&output.stderr)
    );
}

#[test]
fn the_openssl_commands_of_the_readme_make_identities_that_trust_one_another() {
    if !skip::require_openssl() {
        return;
    }
    let ([ca, node, _, list], dir) = (recipes(), tempfile::tempdir().unwrap());
    let run = |script: &str| run_in(dir.path(), script);
    // A repeated attribute must survive in the certificates and lists of the authority that takes
    // over.
    run(&ca.replace("/CN=", "/OU=a/OU=b/CN="));
    run(node);
    run(&node.replace("lb-1", "lb-2"));
    let path = |name: &str| dir.path().join(name);
    let load = |node: &str| {
        let (cert, key) = (path(&format!("{node}.pem")), path(&format!("{node}.key")));
        Identity::from_pem_files(path("ca.pem"), cert, key).unwrap()
    };
    let (a, b) = (load("lb-1"), load("lb-2"));
    assert_eq!((a.cluster_name(), a.node_id()), ("edge", Some(id("lb-1"))));
    for (local, peer) in [(&a, &b), (&b, &a)] {
        local
            .check_usable(Policy::default(), clock::wall_now())
            .unwrap();
        assert_eq!(
            judged(&trust(local), peer.chain()).unwrap().node,
            peer.node_id()
        );
    }
    run(list);
    let a = a.with_crl_file(path("crl.pem")).unwrap();
    refused(
        judged(&trust(&a), b.chain()),
        RejectionKind::Revoked,
        44,
        &[],
    );

    let authority = Authority::load(dir.path()).unwrap();
    let c = authority.issue(&id("lb-3")).unwrap();
    assert!(judged(&trust(&a), c.chain()).is_ok());
    refused(
        judged(&trust(&c), b.chain()),
        RejectionKind::Revoked,
        44,
        &[],
    );
    authority.revoke(&c).unwrap();
    let a = a.with_crl_pem(&authority.crl_pem()).unwrap();
    refused(
        judged(&trust(&a), c.chain()),
        RejectionKind::Revoked,
        44,
        &[],
    );
    refused(
        judged(&trust(&a), b.chain()),
        RejectionKind::Revoked,
        44,
        &[],
    );
}

#[test]
fn the_openssl_commands_grant_by_the_subject_that_they_set_and_never_by_the_request() {
    if !skip::require_openssl() {
        return;
    }
    let ([ca, node, operator, _], dir) = (recipes(), tempfile::tempdir().unwrap());
    let grants_after = |script: &str, node: &str| {
        run_in(dir.path(), script);
        let path = |name: &str, extension| dir.path().join(name).with_extension(extension);
        let identity =
            Identity::from_pem_files(path("ca", "pem"), path(node, "pem"), path(node, "key"))
                .unwrap();
        identity
            .check_usable(Policy::default(), clock::wall_now())
            .unwrap();
        identity.grants().to_string()
    };
    run_in(dir.path(), ca);
    let asking = node.replace("-subj \"/CN=$node\"", "-subj /OU=phalanx:operator");
    assert_ne!(asking, node);
    assert_eq!(grants_after(&asking, "lb-1"), "none");
    let operator = format!("{operator}{}", &node[node.find("openssl").unwrap()..]);
    assert_eq!(grants_after(&operator, "ops-1"), "operator");
    for (units, effective) in [
        ("", "none"),
        (
            "/OU=phalanx:writes:a/OU=x/OU=phalanx:writes:b",
            "writes:a, writes:b",
        ),
    ] {
        let intermediate = ca.replace(" ca.", " sub.").replace(
            "edge CA 1\"",
            &format!("sub{units}\" -CA ca.pem -CAkey ca.key"),
        );
        let script = format!(
            "{intermediate}{}cat sub.pem >>ops-1.pem",
            operator.replace(" ca.", " sub.")
        );
        assert_eq!(grants_after(&script, "ops-1"), effective);
    }
}
