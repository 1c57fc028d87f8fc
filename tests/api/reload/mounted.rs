//! Watched certificates in a mounted secret, which is made of Unix's symbolic links.

use std::path::PathBuf;

use super::*;

/// Lays a version out.
type Writes<'a> = Box<dyn Fn(&Path) + 'a>;

/// Files as Kubernetes and Vault lay them out: links through `..data`, which is replaced as one.
struct Mount {
    dir: tempfile::TempDir,
    version: u32,
}

impl Mount {
    fn new(identity: &Identity) -> Self {
        let mut mount = Self {
            dir: tempfile::tempdir().unwrap(),
            version: 0,
        };
        mount.swap(|dir| drop(identity.write_to(dir).unwrap()));
        for name in ["ca.pem", "cert.pem", "key.pem", "crl.pem"] {
            std::os::unix::fs::symlink(format!("..data/{name}"), mount.path(name)).unwrap();
        }
        mount
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Lays out the next version and swaps it in.
    fn swap(&mut self, write: impl FnOnce(&Path)) {
        self.version += 1;
        let (next, link) = (
            self.path(&format!("..v{}", self.version)),
            self.path("..data_tmp"),
        );
        fs::create_dir(&next).unwrap();
        write(&next);
        std::os::unix::fs::symlink(next.file_name().unwrap(), &link).unwrap();
        fs::rename(&link, self.path("..data")).unwrap();
    }

    fn config(&self, seeds: &[&Cluster]) -> Config {
        let mut config = config(authority().issue(&id("unused")).unwrap(), seeds);
        config.identity = None;
        config.tls.ca = Some(self.path("ca.pem"));
        config.tls.cert = Some(self.path("cert.pem"));
        config.tls.key = Some(self.path("key.pem"));
        config.tls.watch_interval = Duration::from_millis(100);
        config
    }
}

#[tokio::test]
#[expect(clippy::too_many_lines, reason = "a table")]
async fn watched_files_that_are_swapped_are_taken_over_and_bad_ones_are_told_once() {
    let ours = authority();
    let peer = started(calm(node(&ours, "peer", &[]))).await;
    let mut mount = Mount::new(&ours.issue(&id("a")).unwrap());
    let cluster = started(calm(mount.config(&[&peer]))).await;
    until("they are connected", || connected(&peer, "a")).await;
    let (log, peers) = (Log::of(&cluster), Log::of(&peer));
    let stats = || cluster.stats().identity;
    let failed = || log.told(EventKind::IdentityReloadFailed, "a");
    let next = ours.issue_for(&id("a"), Validity::days(30)).unwrap();
    mount.swap(|dir| drop(next.write_to(dir).unwrap()));
    until("it is taken over", || stats().renewals == 1).await;
    assert_eq!(
        (stats().not_after, stats().days_left),
        (Some(next.not_after()), Some(29))
    );

    // Each has a different fault, which is reported once although the files are polled repeatedly.
    let other = ours.issue(&id("a")).unwrap();
    let far = clock() + Duration::from_hours(300 * 24);
    let early = ours
        .issue_for(
            &id("a"),
            Validity::between(far, far + Duration::from_secs(60)),
        )
        .unwrap();
    let bad: [(&str, Writes<'_>); 7] = [
        (
            "does not belong to the",
            Box::new(|dir| {
                next.write_to(dir).unwrap();
                let from = tempfile::tempdir().unwrap();
                fs::copy(
                    other.write_to(from.path()).unwrap().cert,
                    dir.join("cert.pem"),
                )
                .unwrap();
            }),
        ),
        (
            "this node runs as",
            Box::new(|dir| drop(ours.issue(&id("b")).unwrap().write_to(dir).unwrap())),
        ),
        (
            "it is for zone \"fra\"",
            Box::new(|dir| {
                ours.pin_zone(&id("a"), Some("fra")).unwrap();
                ours.issue(&id("a")).unwrap().write_to(dir).unwrap();
                ours.pin_zone(&id("a"), None).unwrap();
            }),
        ),
        (
            "it is valid from",
            Box::new(|dir| drop(early.write_to(dir).unwrap())),
        ),
        (
            "check the path",
            Box::new(|dir| fs::remove_file(other.write_to(dir).unwrap().key).unwrap()),
        ),
        (
            "not a regular file",
            Box::new(|dir| {
                let paths = other.write_to(dir).unwrap();
                fs::remove_file(&paths.ca).unwrap();
                assert!(
                    std::process::Command::new("mkfifo")
                        .arg(&paths.ca)
                        .status()
                        .unwrap()
                        .success()
                );
            }),
        ),
        (
            "its PEM is damaged",
            Box::new(|dir| {
                let paths = other.write_to(dir).unwrap();
                let cert = fs::read(&paths.cert).unwrap();
                fs::write(&paths.cert, &cert[..cert.len() / 2]).unwrap();
            }),
        ),
    ];
    for (count, (says, write)) in bad.iter().enumerate() {
        mount.swap(|dir| write(dir));
        until(says, || failed() == count + 1).await;
        let reasons = log.reasons(EventKind::IdentityReloadFailed);
        assert!(reasons[count].contains(says), "{says}: {reasons:?}");
        assert_eq!(
            stats().not_after,
            Some(next.not_after()),
            "keeping the old identity"
        );
    }
    let looks = stats().looks;
    until("the last is looked at again and again", || {
        stats().looks >= looks + 3
    })
    .await;
    assert_eq!(failed(), bad.len());
    assert_eq!(stats().failed_renewals, bad.len() as u64);
    mount.swap(|dir| drop(other.write_to(dir).unwrap()));
    until("the next good one is taken over", || stats().renewals == 2).await;
    assert_eq!(failed(), bad.len());
    assert!(undisturbed(&[peers], &["a"]));
    still_serves(&cluster, &ours, "good").await;
}

#[tokio::test]
async fn a_list_put_beside_watched_files_reaches_the_whole_cluster() {
    let ours = authority();
    ours.revoke(&ours.issue(&id("x")).unwrap()).unwrap();
    let mut mount = Mount::new(&ours.issue(&id("a")).unwrap());
    let mut config = mount.config(&[]);
    config.tls.crl = Some(mount.path("crl.pem"));
    let cluster = started(config).await;
    let peer = started(node(&ours, "peer", &[&cluster])).await;
    until("they are connected", || connected(&peer, "a")).await;
    ours.revoke(&ours.issue(&id("y")).unwrap()).unwrap();
    let entries = |node: &Cluster| {
        node.stats()
            .identity
            .revocation_lists
            .first()
            .map(|list| list.entries)
    };
    assert_eq!((entries(&cluster), entries(&peer)), (Some(1), Some(1)));
    mount.swap(|dir| drop(ours.issue(&id("a")).unwrap().write_to(dir).unwrap()));
    until("both have it", || {
        entries(&cluster) == Some(2) && entries(&peer) == Some(2)
    })
    .await;
}

#[tokio::test]
async fn a_new_list_does_not_bring_back_the_older_certificate_beside_it() {
    let ours = authority();
    ours.revoke(&ours.issue(&id("w")).unwrap()).unwrap();
    let mount = Mount::new(&ours.issue(&id("a")).unwrap());
    let mut config = mount.config(&[]);
    config.tls.crl = Some(mount.path("crl.pem"));
    let cluster = started(config).await;
    until("the files are read", || cluster.stats().identity.looks > 1).await;

    let renewed = ours.issue_for(&id("a"), Validity::days(30)).unwrap();
    cluster.reload_identity(renewed.clone()).unwrap();

    ours.revoke(&ours.issue(&id("x")).unwrap()).unwrap();
    let other = tempfile::tempdir().unwrap();
    ours.issue(&id("b"))
        .unwrap()
        .write_to(other.path())
        .unwrap();
    fs::copy(other.path().join("crl.pem"), mount.path("crl.pem")).unwrap();

    until("the list is loaded", || {
        let lists = cluster.stats().identity.revocation_lists;
        lists.iter().any(|list| list.entries == 2)
    })
    .await;
    assert_eq!(
        cluster.stats().identity.not_after,
        Some(renewed.not_after())
    );
}
