//! The calls with which a program shares jobs out by itself: `worker`, `is_mine` and `stop`.

use std::collections::BTreeMap;

use futures_util::StreamExt as _;
use phalanx::{Cluster, Config, Map, lb::Counters, testing::TestCluster};
use tokio::{task::JoinSet, time::sleep};

use super::{millis, secs};

fn jobs() -> impl Iterator<Item = String> {
    (0..60).map(|number| format!("job-{number}"))
}

/// Whether each job has one worker among these nodes, and all of them name it.
fn has_one_worker_each(nodes: &[Cluster]) -> bool {
    jobs().all(|job| {
        let mut workers = nodes.iter().filter(|node| node.members().is_mine(&job));
        let worker = workers.next().map(Cluster::node_id);
        let is_named = |node: &Cluster| node.members().worker(&job) == worker.as_ref();
        worker.is_some() && workers.next().is_none() && nodes.iter().all(is_named)
    })
}

#[tokio::test(start_paused = true)]
async fn the_heir_of_a_job_reads_what_was_written_before_stop() {
    // With five nodes or more, a relay passes the writes on.
    for (size, loss) in [(3, 0), (12, 0), (12, 3)] {
        let cluster = TestCluster::start(size).await.unwrap();
        let open = |node: &Cluster| node.map::<String>("positions").unwrap();
        let positions: Vec<Map<String>> = cluster.iter().map(open).collect();

        let mut heirs = JoinSet::new();
        for (node, positions) in cluster.iter().zip(&positions).skip(1) {
            let (mut members, positions) = (node.members(), positions.clone());
            heirs.spawn(async move {
                while members.len() == size {
                    members = members.changed().await.unwrap();
                }
                jobs().filter(|job| !positions.contains_key(job)).count()
            });
        }

        cluster.lose(loss);
        for job in jobs() {
            positions[0].insert(&job, &"x".repeat(2_000)).unwrap();
        }
        cluster[0].stop().await.unwrap();

        let stale_count: usize = heirs.join_all().await.iter().sum();
        assert_eq!(stale_count, 0, "among {size} nodes, with {loss} % loss");
    }
}

#[tokio::test(start_paused = true)]
async fn overwritten_values_do_not_hold_up_a_stop() {
    let cluster = TestCluster::start(3).await.unwrap();
    let positions: Map<u32> = cluster[0].map("positions").unwrap();
    for position in 0..1_000 {
        positions.insert("job", &position).unwrap();
    }

    let stop = async { cluster[0].stop().await.unwrap() };
    let has_left = |nodes: &[Cluster]| nodes[1].cluster_size() == 2;
    let ((), delay) = tokio::join!(stop, cluster.until("the leave is known", has_left));

    assert!(delay < millis(50), "{delay:?}");
}

#[tokio::test(start_paused = true)]
async fn stop_answers_the_requests_that_it_has_accepted() {
    let cluster = TestCluster::start(2).await.unwrap();
    let requests = cluster[1].messages("work").unwrap();
    tokio::spawn(requests.for_each_concurrent(None, |request| async {
        sleep(millis(200)).await;
        request.answer("done");
    }));

    let mut answers = JoinSet::new();
    for _ in 0..10 {
        let (caller, worker) = (cluster[0].clone(), cluster[1].node_id());
        answers.spawn(async move { caller.request(&worker, "work", "", secs(5)).await });
    }
    sleep(millis(50)).await;
    cluster[1].stop().await.unwrap();

    for answer in answers.join_all().await {
        assert_eq!(answer.unwrap(), "done");
    }
}

#[tokio::test(start_paused = true)]
async fn worker_names_the_node_that_does_a_job_while_a_zone_is_lost() {
    let zoned = |index, mut config: Config| {
        config.zone = Some(format!("zone-{}", index / 2));
        config
    };
    let mut cluster = TestCluster::start_with(6, zoned).await.unwrap();
    sleep(secs(10)).await;
    let owners = |node: &Cluster| -> Vec<_> {
        let members = node.members();
        jobs().map(|job| members.owner(job).cloned()).collect()
    };
    let owners_before = owners(&cluster[0]);

    cluster.crash(4);
    cluster.crash(5);
    sleep(secs(120)).await;

    assert!(has_one_worker_each(&cluster[..4]));
    assert_eq!(owners(&cluster[0]), owners_before);
}

#[tokio::test(start_paused = true)]
async fn a_job_stays_with_its_worker_until_a_joiner_is_synced() {
    let mut cluster = TestCluster::start(3).await.unwrap();
    for key in 0..10 {
        let value = "x".repeat(100_000);
        cluster[0]
            .broadcast("large", key.to_string(), &value)
            .unwrap();
    }
    cluster.limit_rate(&[&[3]], 2_000_000);
    let joiner = cluster.add(|config| config).await.unwrap();

    let sync_time = cluster.until("the joiner is synced", |nodes| {
        assert!(nodes[joiner].is_synced() || has_one_worker_each(&nodes[..3]));
        nodes[joiner].is_synced()
    });
    assert!(sync_time.await > secs(3));

    cluster.until("it has its share", has_one_worker_each).await;
    assert!(jobs().any(|job| cluster[joiner].members().is_mine(job)));
}

#[tokio::test(start_paused = true)]
async fn a_reload_keeps_the_programs_tags_and_a_new_process_has_none() {
    let tags = |pairs: &[(&str, &str)]| -> BTreeMap<String, String> {
        let owned = |(name, value): &(&str, &str)| ((*name).into(), (*value).into());
        pairs.iter().map(owned).collect()
    };
    let tagged = |_, mut config: Config| {
        config.tags = tags(&[("rack", "1"), ("ready", "no")]);
        config
    };
    let mut cluster = TestCluster::start_with(2, tagged).await.unwrap();
    let mut file = cluster[1].config();
    cluster[1]
        .set_tags(tags(&[("rack", "1"), ("ready", "yes")]))
        .unwrap();

    // First a change that starts from the current configuration, and then one from the file.
    cluster[1].update_config(cluster[1].config()).unwrap();
    file.tags.insert("rack".into(), "2".into());
    cluster[1].update_config(file.clone()).unwrap();
    assert_eq!(
        cluster[1].local_node().tags,
        tags(&[("rack", "2"), ("ready", "yes")])
    );

    cluster.crash(1);
    cluster.restart(1).await.unwrap();
    assert_eq!(cluster[1].local_node().tags, file.tags);
}

#[tokio::test]
async fn a_node_that_is_not_enabled_is_its_own_worker_and_answers_itself() {
    let node = Cluster::new(Config::default()).unwrap();
    node.on_value("length", |_, word: String| async move { Ok(word.len()) })
        .unwrap();
    node.start().await.unwrap();

    let members = node.members();
    let worker = members.worker("hello").unwrap();
    let length: usize = node
        .request_value(worker, "length", "hello", secs(30))
        .await
        .unwrap();

    assert_eq!((worker, length), (&node.node_id(), 5));
}

#[tokio::test(start_paused = true)]
async fn a_count_for_an_hour_reaches_the_other_nodes_within_seconds() {
    let cluster = TestCluster::start(3).await.unwrap();
    let attach = |node| Counters::attach(node).unwrap();
    let counters: Vec<_> = cluster.iter().map(attach).collect();

    // The second round follows a time in which the counter was idle.
    for round in 1..=2 {
        for _ in 0..100 {
            counters[0].add("tenant", 1, secs(3_600)).unwrap();
            sleep(millis(10)).await;
        }
        sleep(secs(6)).await;
        assert_eq!(counters[2].sum("tenant"), round * 100);
        sleep(secs(30)).await;
    }
}
