//! Tests of root rotation: admission under both roots, finishing, and interrupted writes.

use std::path::Path;

use super::*;

/// The files of an authority, without the records of issued certificates.
const FILES: [&str; 4] = ["ca.pem", "ca.key", "next.key", "crl.pem"];

/// Copies the named files, and removes those from `to` that are missing in `from`.
fn mirror_files(from: &Path, to: &Path, names: &[&str]) {
    for name in names {
        if from.join(name).exists() {
            fs::copy(from.join(name), to.join(name)).unwrap();
        } else {
            let _ = fs::remove_file(to.join(name));
        }
    }
}

fn new_dir(root: &Path, name: &str) -> std::path::PathBuf {
    let dir = root.join(name);
    fs::create_dir(&dir).unwrap();
    dir
}

#[test]
fn nodes_of_the_old_and_the_new_root_admit_each_other_while_both_are_trusted() {
    let mut authority = authority();
    let old = authority.issue(&id("before")).unwrap();

    authority.begin_rotation().unwrap();
    let a = authority.issue(&id("a")).unwrap();
    let b = authority.issue(&id("b")).unwrap();

    // The old certificate, with the CA file that has both roots.
    let both = with_ca_file(&old, &authority.ca_pem());

    for (local, peer) in [(&both, &a), (&a, &both), (&a, &b)] {
        assert!(authenticate(&trust(local), peer.chain()).is_ok());
    }
    assert_unknown_issuer(&trust(&old), a.chain());

    // Both the old root and the new one revoke their certificates.
    authority.revoke(&old).unwrap();
    authority.revoke(&b).unwrap();
    let local = trust(&authority.issue(&id("c")).unwrap());
    for revoked in [&old, &b] {
        assert_revoked(&local, revoked.chain());
    }
    assert!(authenticate(&local, a.chain()).is_ok());

    authority.finish_rotation(&Shown::default()).unwrap();
    let local = trust(&authority.issue(&id("d")).unwrap());
    assert_unknown_issuer(&local, old.chain());
    assert!(authenticate(&local, a.chain()).is_ok());
}

/// The nodes whose old certificates block the end of the rotation. `None` is a shared certificate.
fn waiting_nodes(authority: &Authority, presented: &Shown) -> Vec<Option<NodeId>> {
    let rotation = authority.rotation(presented).unwrap();
    rotation
        .waiting
        .into_iter()
        .map(|leaf| leaf.node_id)
        .collect()
}

#[test]
fn an_old_certificate_that_may_be_in_use_blocks_the_end_of_a_rotation() {
    let mut authority = authority();
    let now = clock::wall_now();
    authority.issue(&id("a")).unwrap();
    issue_between(&authority, "expired", now - DAY, now - HOUR);
    let revoked = authority.issue(&id("gone")).unwrap();
    let shared = authority.issue_shared().unwrap();

    authority.begin_rotation().unwrap();
    authority.revoke(&revoked).unwrap();

    let waiting = waiting_nodes(&authority, &Shown::default());
    assert_eq!(waiting, [None, Some(id("a"))]);
    let error = error_text(authority.finish_rotation(&Shown::default()));
    assert!(
        error.contains("nodes may still show the shared "),
        "{error}"
    );
    assert!(error.contains("a's "), "{error}");

    let renewed = authority.renew(&id("a")).unwrap();
    let mut presented = Shown::default();
    presented.add_der(&renewed.chain()[0]).unwrap();
    presented.add_pem(&authority.ca_pem()).unwrap(); // an authority's certificate does not count
    assert_eq!(presented.len(), 1);
    assert_eq!(
        waiting_nodes(&authority, &presented),
        [None],
        "other nodes may still use the shared certificate"
    );

    authority.revoke(&shared).unwrap();
    assert_eq!(
        waiting_nodes(&authority, &Shown::default()),
        [Some(id("a"))],
        "an issued renewal is not necessarily in use"
    );

    // Another authority's certificate with the right name in it.
    let foreign = super::authority().issue(&id("a")).unwrap();
    let mut forged = Shown::default();
    forged.add_der(&foreign.chain()[0]).unwrap();
    assert_eq!(waiting_nodes(&authority, &forged), [Some(id("a"))]);

    authority.finish_rotation(&presented).unwrap();
    assert!(authority.rotation(&presented).is_none());

    let error = error_text(authority.finish_rotation(&presented));
    assert!(error.contains("none is under way"), "{error}");
}

#[test]
fn a_presented_certificate_of_the_old_root_blocks_a_rotation_even_if_unrecorded() {
    let dir = tempfile::tempdir().unwrap();
    let first = authority();
    let unrecorded = first.issue(&id("u")).unwrap();
    first.write_to(dir.path()).unwrap();
    fs::remove_dir_all(dir.path().join("issued")).unwrap();

    let mut authority = Authority::load(dir.path()).unwrap();
    assert_eq!(authority.issued(), []);
    authority.begin_rotation().unwrap();
    let mut presented = Shown::default();
    presented.add_der(&unrecorded.chain()[0]).unwrap();

    let waiting = authority.rotation(&presented).unwrap().waiting;
    assert_eq!(waiting.len(), 1);
    assert!(waiting[0].seen);
    assert_eq!(waiting[0].node_id, Some(id("u")));

    assert!(authority.finish_rotation(&presented).is_err());
    authority.revoke(&unrecorded).unwrap();
    authority.finish_rotation(&presented).unwrap();
}

/// The certificates of nodes that are found below `dir`.
fn certificates_in(dir: &Path) -> Shown {
    let mut presented = Shown::default();
    presented.add_path(dir).unwrap();
    presented
}

#[test]
fn an_authoritys_own_records_are_no_evidence_of_what_nodes_use() {
    let root = tempfile::tempdir().unwrap();
    let ca_dir = root.path().join("ca");
    let node_dir = root.path().join("issued/lb-1");
    let mut authority = authority();
    let old = authority.issue(&id("lb-1")).unwrap();
    old.write_to(&node_dir).unwrap();

    authority.begin_rotation().unwrap();
    let renewed = authority.renew(&id("lb-1")).unwrap();
    authority.write_to(&ca_dir).unwrap();

    // A backup of the records does not count either.
    let backup = root.path().join("backup/issued");
    fs::create_dir_all(&backup).unwrap();
    for record in fs::read_dir(ca_dir.join("issued")).unwrap() {
        let record = record.unwrap();
        fs::copy(record.path(), backup.join(record.file_name())).unwrap();
    }

    let presented = certificates_in(root.path());
    assert_eq!(presented.len(), 1, "only the node's directory counts");
    assert!(
        authority.finish_rotation(&presented).is_err(),
        "the record of the renewal is no evidence either"
    );

    renewed.write_to(&node_dir).unwrap();
    let presented = certificates_in(root.path());
    authority.finish_rotation(&presented).unwrap();
}

#[test]
fn an_authority_that_was_killed_at_any_step_loads() {
    let root = tempfile::tempdir().unwrap();
    let old_dir = new_dir(root.path(), "old");
    let both_dir = new_dir(root.path(), "both");
    let new_root_dir = new_dir(root.path(), "new");

    let mut authority = authority();
    let revoked = authority.issue(&id("gone")).unwrap();
    authority.revoke(&revoked).unwrap();
    authority.write_to(&old_dir).unwrap();

    mirror_files(&old_dir, &both_dir, &FILES);
    authority.begin_rotation().unwrap();
    authority.write_to(&both_dir).unwrap();
    assert!(both_dir.join("next.key").exists());

    mirror_files(&both_dir, &new_root_dir, &FILES);
    authority.finish_rotation(&Shown::default()).unwrap();
    authority.write_to(&new_root_dir).unwrap();
    assert!(!new_root_dir.join("next.key").exists());

    // The order in which `write_to` replaces the files. `ca.pem` decides which roots count, so it
    // comes last when a root is added, and first when one is removed.
    let begin_order = ["next.key", "ca.key", "crl.pem", "ca.pem"];
    let finish_order = ["ca.pem", "ca.key", "crl.pem", "next.key"];
    for (name, from, to, order) in [
        ("begun", &old_dir, &both_dir, begin_order),
        ("finished", &both_dir, &new_root_dir, finish_order),
    ] {
        for files_done in 0..=order.len() {
            let dir = new_dir(root.path(), &format!("{name}-{files_done}"));
            mirror_files(from, &dir, &FILES);
            mirror_files(to, &dir, &order[..files_done]);

            let mut loaded = Authority::load(&dir)
                .unwrap_or_else(|error| panic!("{name} {files_done}: {error}"));

            // The authority is complete, in the old state or the new one: it issues usable
            // identities.
            let root_count = pem::certificates(&loaded.ca_pem(), "x").unwrap().len();

            // `ca.pem` has both roots from the last write of `begin_order` until the first write of
            // `finish_order`.
            let has_both_roots = if name == "begun" {
                files_done == order.len()
            } else {
                files_done == 0
            };
            let expected = if has_both_roots { 2 } else { 1 };
            assert_eq!(root_count, expected, "{name} {files_done}");
            assert_usable(&loaded.issue(&id("n")).unwrap());

            // The rotation can be completed, from this state or from its start.
            loaded.write_to(&dir).unwrap();
            if loaded.rotation(&Shown::default()).is_none() {
                loaded.begin_rotation().unwrap();
                loaded.write_to(&dir).unwrap();
            }
            loaded.revoke_node(&id("n")).unwrap();
            loaded.finish_rotation(&Shown::default()).unwrap();
            loaded.write_to(&dir).unwrap();

            let mut file_names = fs::read_dir(&dir)
                .unwrap()
                .map(|entry| entry.unwrap().file_name().into_string().unwrap())
                .collect::<Vec<_>>();
            file_names.sort();
            assert_eq!(
                file_names,
                ["ca.format", "ca.key", "ca.pem", "crl.pem", "issued"],
                "{name} {files_done}"
            );
        }
    }
}

fn assert_write_fails(authority: &Authority, dir: &Path, expected: &str) {
    let error = error_text(authority.write_to(dir));
    assert!(error.contains(expected), "{expected}: {error}");
}

#[test]
fn an_older_copy_never_undoes_a_rotation_or_a_revocation() {
    let dir = tempfile::tempdir().unwrap();
    let first = authority();
    first.issue(&id("a")).unwrap();
    first.write_to(dir.path()).unwrap();
    let stale = Authority::load(dir.path()).unwrap();
    let mut fresh = Authority::load(dir.path()).unwrap();

    fresh.revoke_node(&id("a")).unwrap();
    fresh.write_to(dir.path()).unwrap();

    let other = stale.issue(&id("b")).unwrap();
    stale.revoke(&other).unwrap(); // perhaps the same list number, with other entries
    assert_write_fails(&stale, dir.path(), "holds a newer revocation list");

    fresh.begin_rotation().unwrap();
    fresh.write_to(dir.path()).unwrap();
    assert_write_fails(
        &stale,
        dir.path(),
        "a rotation of this authority was begun in it",
    );

    let stale = Authority::load(dir.path()).unwrap();
    fresh.finish_rotation(&Shown::default()).unwrap();
    fresh.write_to(dir.path()).unwrap();
    stale.revoke_node(&id("a")).unwrap();
    stale.refresh_crl().unwrap();
    assert_write_fails(
        &stale,
        dir.path(),
        "the rotation of this authority was finished in it",
    );
    let loaded = Authority::load(dir.path()).unwrap();
    assert_eq!(loaded.ca_pem(), fresh.ca_pem());

    fs::remove_file(dir.path().join("ca.pem")).unwrap();
    assert_write_fails(&fresh, dir.path(), "but not its certificate");
}
