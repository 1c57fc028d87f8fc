//! Maps on real sockets, where their feeds are threads.

use phalanx::{Cluster, Map};

use crate::support::nodes::{authority, fleet, node, started};
use crate::support::wait::{LIMIT, until};

fn fill(map: &Map<u32>, keys: u32) {
    for key in 0..keys {
        map.insert(&key.to_string(), &key).unwrap();
    }
}

mod slow {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn concurrent_writers_read_their_own_writes_and_agree_in_the_end() {
        let nodes = fleet(&authority(), 2).await;
        let maps: Vec<Map<u32>> = nodes
            .iter()
            .map(|node| node.map("prices").unwrap())
            .collect();
        std::thread::scope(|scope| {
            for writer in 0..4 {
                let (map, own) = (&maps[writer % 2], format!("own-{writer}"));
                scope.spawn(move || {
                    for number in 0..500 {
                        map.insert(&own, &number).unwrap();
                        map.insert(&(number % 7).to_string(), &number).unwrap();
                        map.remove(&(number % 5).to_string()).unwrap();
                        assert_eq!(map.get(&own).as_deref(), Some(&number));
                    }
                });
            }
        });
        until("both maps equal a store", || {
            let stored = nodes[0].states(&"prices".into()).into_iter();
            let stored = stored
                .map(|record| (record.key, record.value.decode().unwrap()))
                .collect();
            maps.iter().all(|map| map.entries() == stored)
        })
        .await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_joiner_has_all_entries_when_it_is_synced() {
        let authority = authority();
        let first = started(node(&authority, "first", &[])).await;
        fill(&first.map("prices").unwrap(), 10_000);
        first.wait_synced(LIMIT).await.unwrap();
        let joiner = Cluster::new(node(&authority, "joiner", &[&first])).unwrap();
        let prices: Map<u32> = joiner.map("prices").unwrap();
        joiner.start().await.unwrap();
        joiner.wait_synced(LIMIT).await.unwrap();
        assert_eq!(prices.len(), 10_000);
    }

    #[cfg(unix)]
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn the_entries_pass_to_the_next_process_and_the_old_one_can_only_read() {
        let dir = tempfile::tempdir().unwrap();
        let config = node(&authority(), "lb-1", &[]);
        let processes = [0, 1].map(|_| Cluster::new(config.clone()).unwrap());
        let [old, new] = processes
            .each_ref()
            .map(|process| process.map("prices").unwrap());
        processes[0]
            .take_over(dir.path().join("upgrade"))
            .await
            .unwrap();
        processes[0].wait_synced(LIMIT).await.unwrap();
        fill(&old, 2_000);
        processes[1]
            .take_over(dir.path().join("upgrade"))
            .await
            .unwrap();
        processes[1].wait_synced(LIMIT).await.unwrap();
        std::assert_matches!(old.insert("late", &1), Err(phalanx::Error::NotRunning));
        assert_eq!((old.len(), new.len()), (2_000, 2_000));
        assert_eq!(
            processes
                .each_ref()
                .map(|process| process.members().is_mine("job")),
            [false, true]
        );
    }
}
