//! Tests of how much a node writes, and of how large its state file gets.

use std::{
    fs,
    sync::atomic::{AtomicU64, Ordering::SeqCst},
};

use super::*;

const PAGE_LEN: u64 = 50_000;

fn write_page(node: &Cluster, number: u64) {
    let page = "x".repeat(usize::try_from(PAGE_LEN).unwrap());
    node.broadcast("routes", format!("page-{number}"), &page)
        .unwrap();
}

/// Counts the bytes by which the files of the folder grow, also those of drafts.
fn count_written_bytes(site: &TestSite) -> Arc<AtomicU64> {
    let dir = site.dir.path().to_owned();
    let folder_len = move || -> u64 {
        let entries = fs::read_dir(&dir).unwrap().map(Result::unwrap);
        entries.map(|entry| entry.metadata().unwrap().len()).sum()
    };

    let written = Arc::new(AtomicU64::new(0));
    let counter = Arc::clone(&written);
    let last_len = AtomicU64::new(folder_len());
    disk::set_observer(site.dir.path(), move |_| {
        let len = folder_len();
        counter.fetch_add(len.saturating_sub(last_len.swap(len, SeqCst)), SeqCst);
    });
    written
}

#[tokio::test(start_paused = true)]
async fn an_idle_cluster_writes_nothing() {
    let (site, _fleet) = TestSite::with_records().await;
    let before = disk::read_all(site.dir.path());

    sleep(Duration::from_secs(120)).await;
    assert_eq!(disk::read_all(site.dir.path()), before);
}

#[tokio::test(start_paused = true)]
async fn no_minute_has_more_than_ten_bytes_written_for_each_byte_of_change() {
    const PAGES: u64 = 100;
    const PAGES_PER_MINUTE: u64 = 4;

    let site = TestSite::new();
    let node = site.node(1, &[]).await;
    (0..PAGES).for_each(|number| write_page(&node, number));
    node.stop().await.unwrap();

    // The restart is part of the first minute.
    let written = count_written_bytes(&site);
    let node = site.node(1, &[]).await;
    let mut has_shrunk = false;
    while !has_shrunk {
        let len_before = site.file_len(1);
        for number in 0..PAGES_PER_MINUTE {
            write_page(&node, number);
            sleep(Duration::from_secs(60 / PAGES_PER_MINUTE)).await;
        }

        let bound = 10 * PAGES_PER_MINUTE * PAGE_LEN + 60 * 8_000;
        let written = written.swap(0, SeqCst);
        assert!(written <= bound, "{written} bytes");
        assert!(
            site.file_len(1) < 3 * PAGES * PAGE_LEN,
            "no compaction ends"
        );
        has_shrunk = site.file_len(1) < len_before;
    }
}

#[tokio::test(start_paused = true)]
async fn a_compaction_ends_although_all_records_change_during_each_of_its_writes() {
    const PAGES: u64 = 10;

    let site = TestSite::new();
    let node = site.node(1, &[]).await;
    let dir = site.dir.path().to_owned();
    let largest = Arc::new(AtomicU64::new(0));

    let writer = node.clone();
    let observed_len = Arc::clone(&largest);
    disk::set_observer(site.dir.path(), move |_| {
        for entry in fs::read_dir(&dir).unwrap() {
            observed_len.fetch_max(entry.unwrap().metadata().unwrap().len(), SeqCst);
        }
        (0..PAGES).for_each(|number| write_page(&writer, number));
    });

    write_page(&node, 0);
    sleep(Duration::from_secs(12)).await;
    disk::remove_observer(site.dir.path());

    let largest = largest.load(SeqCst);
    assert!((1 << 20..3 << 20).contains(&largest), "{largest} bytes");
    drop(node);
    assert_eq!(keys(&site.node(1, &[]).await).len() as u64, PAGES);
}
