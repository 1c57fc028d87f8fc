//! Tests of an authority and its directory.

use super::*;

#[test]
fn an_authority_is_restored_from_its_directory() {
    let dir = tempfile::tempdir().unwrap();
    let first = authority();
    let revoked_first = first.issue(&id("gone")).unwrap();
    first.revoke(&revoked_first).unwrap();
    first.write_to(dir.path()).unwrap();

    let second = Authority::load(dir.path()).unwrap();
    assert_eq!(second.cluster_name(), "edge");
    assert_eq!(second.crl_pem(), first.crl_pem());

    let revoked_second = second.issue(&id("kept")).unwrap();
    assert_revoked(&trust(&revoked_second), revoked_first.chain());

    second.revoke(&revoked_second).unwrap();
    second.write_to(dir.path()).unwrap();

    let third = Authority::load(dir.path()).unwrap();
    let local = trust(&third.issue(&id("here")).unwrap());
    for revoked in [&revoked_first, &revoked_second] {
        assert_revoked(&local, revoked.chain());
    }

    let error = error_text(first.write_to(dir.path()));
    assert!(error.contains("holds a newer revocation list"), "{error}");

    let error = error_text(authority().write_to(dir.path()));
    assert!(
        error.contains("holds the key of another authority"),
        "{error}"
    );
}

fn crl_number(authority: &Authority) -> u64 {
    let list = first_crl(&authority.crl_pem());
    x509::parse_crl(&list).unwrap().number_u64().unwrap()
}

#[test]
fn list_numbers_only_grow() {
    let dir = tempfile::tempdir().unwrap();
    let mut authority = authority();
    let mut before = crl_number(&authority);
    let now = unix_time(clock::wall_now()).as_secs();
    assert!(before <= now, "numbers start at the current time");
    assert!(now - before < 60, "numbers start at the current time");

    for index in 0..4 {
        let identity = authority.issue(&id(&format!("n{index}"))).unwrap();
        authority.revoke(&identity).unwrap();
        let after = crl_number(&authority);
        assert!(after > before);

        authority.revoke(&identity).unwrap();
        assert_eq!(
            crl_number(&authority),
            after,
            "revoking twice changes nothing"
        );
        before = after;

        authority.write_to(dir.path()).unwrap();
        authority = Authority::load(dir.path()).unwrap();
    }
}

#[test]
fn an_authority_revokes_only_its_own_certificates() {
    let foreign = authority().issue(&id("a")).unwrap();

    let error = error_text(authority().revoke(&foreign));

    assert!(error.contains("this authority did not issue it"), "{error}");
}

/// Replaces the contents of `dir` with a new authority.
fn reset_authority(dir: &Path) {
    let _ = fs::remove_dir_all(dir);
    authority().write_to(dir).unwrap();
}

fn assert_load_fails(dir: &Path, expected: &str) {
    let error = error_text(Authority::load(dir));
    assert!(error.contains(expected), "{expected}: {error}");
}

#[test]
fn a_damaged_directory_does_not_load() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path().join("ours");
    let other_dir = temp.path().join("theirs");
    authority().write_to(&other_dir).unwrap();

    for file in ["ca.pem", "ca.key", "crl.pem"] {
        reset_authority(&dir);
        fs::remove_file(dir.join(file)).unwrap();
        assert_load_fails(&dir, "cannot read");
    }

    reset_authority(&dir);
    fs::copy(other_dir.join("ca.key"), dir.join("ca.key")).unwrap();
    assert_load_fails(&dir, "it does not belong to the CA file");

    reset_authority(&dir);
    fs::copy(other_dir.join("crl.pem"), dir.join("crl.pem")).unwrap();
    assert_load_fails(
        &dir,
        "one of the authority's roots has signed none of the lists in it",
    );

    reset_authority(&dir);
    fs::write(dir.join("ca.pem"), TestCa::new("one").pem()).unwrap();
    assert_load_fails(&dir, "does not name its cluster");

    #[cfg(unix)]
    {
        use std::os::unix::fs::PermissionsExt;

        reset_authority(&dir);
        let key = dir.join("ca.key");
        let mode = fs::metadata(&key).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o600);

        fs::set_permissions(&key, fs::Permissions::from_mode(0o604)).unwrap();
        assert_load_fails(&dir, "run: chmod 600");
    }
}

#[test]
fn a_validity_that_no_certificate_can_carry_is_refused() {
    let authority = authority();
    let now = clock::wall_now();

    for (validity, expected) in [
        (Validity::between(now, now - HOUR), "ends before it begins"),
        (Validity::between(UNIX_EPOCH - HOUR, now), "1970 to 9999"),
        (Validity::days(u32::MAX), "1970 to 9999"),
    ] {
        let error = error_text(authority.issue_for(&id("a"), validity));
        assert!(error.contains(expected), "{error}");
    }

    let week_long = authority.issue_for(&id("a"), Validity::days(7)).unwrap();
    assert!(week_long.not_after() < now + 8 * DAY);
    week_long.check_usable(Policy::default(), now).unwrap();
}

#[test]
fn no_certificate_outlives_its_authority_however_it_is_made() {
    let authority = authority();
    let now = clock::wall_now();
    let request = SigningRequest::generate(&id("a")).unwrap().csr_pem();
    let millennia = Validity::between(now, now + 365_000 * DAY);
    let end = authority.not_after();

    let issued = authority.issue_for(&id("a"), millennia).unwrap();
    assert_eq!(issued.not_after(), end);

    let renewed = authority.renew_for(&id("a"), millennia).unwrap();
    assert_eq!(renewed.not_after(), end);

    let renewed = authority.renew(&id("a")).unwrap();
    assert_eq!(
        renewed.not_after(),
        end,
        "a renewal does not expire before its predecessor"
    );

    let renewed = authority.renew_certificate(&id("a"), millennia).unwrap();
    assert_eq!(renewed.not_after(), end);

    let signed = authority.sign_csr_for(&request, &id("b"), millennia);
    assert_eq!(signed.unwrap().not_after(), end);

    let after_expiry = Validity::between(end + DAY, end + 2 * DAY);
    let error = error_text(authority.issue_for(&id("a"), after_expiry));
    assert!(error.contains("it ends at"), "{error}");
    assert!(error.contains("ca rotate begin"), "{error}");
}

#[test]
fn a_renewal_expires_later_than_its_predecessor() {
    let authority = authority();
    let request = SigningRequest::generate(&id("a")).unwrap().csr_pem();
    let mut end = authority.issue(&id("a")).unwrap().not_after();

    for round in 0..40 {
        // Each expiry is drawn at random from the last tenth of 90 days.
        let next = match round % 4 {
            0 => authority.renew(&id("a")).unwrap().not_after(),
            1 => {
                let renewed = authority.renew_for(&id("a"), Validity::days(7));
                renewed.unwrap().not_after()
            }
            2 => {
                let validity = authority.validity(90).unwrap();
                let renewed = authority.renew_certificate(&id("a"), validity);
                renewed.unwrap().not_after()
            }
            _ => authority.sign_csr(&request, &id("a")).unwrap().not_after(),
        };
        assert!(next > end, "round {round}");
        end = next;
    }

    // A revoked certificate does not extend its successor.
    authority.revoke_node(&id("a")).unwrap();
    let week_long = authority
        .sign_csr_for(&request, &id("a"), Validity::days(7))
        .unwrap();
    assert!(week_long.not_after() < clock::wall_now() + 8 * DAY);
}

#[test]
fn cluster_names_are_checked() {
    for name in ["", "Edge", "a/b", "a b", &"c".repeat(256)] {
        let result = Authority::generate(name);
        assert!(
            matches!(result, Err(Error::InvalidClusterName { .. })),
            "{name:?}"
        );
    }

    let longest = Authority::generate("c".repeat(255)).unwrap();
    assert!(longest.issue(&id("a")).is_ok());
}
