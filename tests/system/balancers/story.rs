//! One fleet goes through a backend failure, drains, restarts of every part and a partition.

use std::{
    collections::BTreeMap,
    sync::atomic::Ordering::SeqCst,
    time::{Duration, Instant},
};

use crate::support::{
    balancers::{
        http::{Client, Load},
        site::{LON, OPERATOR, Site, all_balancers},
    },
    wait::until,
};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_balancer_obeys_a_drain() {
    let Some(site) = Site::start(&all_balancers()).await else {
        return;
    };
    let drained = site.drain(&site.backends[0]);
    site.is_unused(&site.backends[0], drained, "after the drain")
        .await;
    site.undrain(&site.backends[0]).await;
}

fn print(what: &str, times: Vec<(&str, Duration)>) {
    let mut by_kind = BTreeMap::<_, Vec<_>>::new();
    for (name, time) in times {
        by_kind
            .entry(name.split('-').next().unwrap())
            .or_default()
            .push(time.as_millis());
    }
    for (kind, mut times) in by_kind {
        times.sort_unstable();
        let (median, worst) = (times[times.len() / 2], times[times.len() - 1]);
        println!("| {what} | {kind} | {median} ms | {worst} ms |");
    }
}

/// The backend fails its checks but keeps answering, so that late requests can be seen. Every
/// checker takes up to 1 s.
async fn a_backend_fails_and_recovers(site: &Site) {
    if site
        .programs
        .iter()
        .all(|(program, _)| program.name == "nginx")
    {
        return; // nginx has no checks
    }
    let (backend, mut times) = (&site.backends[1], Vec::new());
    for _ in 0..5 {
        backend.is_healthy.store(false, SeqCst);
        let failed = Instant::now();
        site.none_uses(backend).await;
        times.extend(site.last_used(backend, failed));
        backend.is_healthy.store(true, SeqCst);
        site.all_use(backend).await;
    }
    print("backend failure to last request", times);
}

async fn drains_lose_no_request(site: &Site) {
    let answered = || site.load.iter().map(Load::answered).sum::<u64>();
    let faults = || site.load.iter().flat_map(Load::faults).collect::<Vec<_>>();
    site.serves().await;
    faults(); // from before the balancers had their backends
    let (backend, before, mut times) = (&site.backends[0], answered(), Vec::new());
    for _ in 0..8 {
        let ordered = Instant::now();
        let drained = site.drain(backend);
        site.is_unused(backend, drained, "after the drain").await;
        times.extend(site.last_used(backend, ordered));
        site.undrain(backend).await;
    }
    print("`drain` to last request", times);
    let (faults, requests) = (faults(), answered() - before);
    println!(
        "| failed requests during drains and undrains | all | | {} of {requests} | 0 |",
        faults.len()
    );
    assert!(faults.is_empty(), "{faults:?}");
}

/// Includes a request that an old HAProxy worker has open after a reload.
async fn a_drain_waits_for_the_last_request(site: &Site) {
    let backend = &site.backends[0];
    for (program, agent) in &site.programs {
        let gate = backend.gate.lock().await;
        let (begun, mut client) = (Instant::now(), Client::new("slow", program.front));
        let request =
            tokio::spawn(async move { while client.get("/slow").await.unwrap() != "web-1" {} });
        until("a slow request is open", || {
            backend
                .last("slow")
                .is_some_and(|last| last.arrived > begun)
        })
        .await;
        if program.name == "haproxy-2" {
            program.reload_haproxy().await;
        }
        let node = agent.map_or("pingora", |agent| &site.agents[agent].name);
        let refusal = site.desk.fails(
            &site.agents[OPERATOR],
            &["drain", "web-1", "--wait", "2"],
            1,
        );
        assert!(refusal.contains(node), "{}: {refusal}", program.name);
        drop(gate);
        request.await.unwrap();
        site.drain(backend);
        site.undrain(backend).await;
    }
}

/// Restarts each balancer, its agent, and both, with a configured server and a slot drained.
async fn restarts_keep_a_drain(site: &mut Site) {
    site.drain(&site.backends[0]);
    let drained = site.drain(&site.backends[2]);
    for index in 0..site.programs.len() {
        let (name, agent) = (site.programs[index].0.name, site.programs[index].1);
        site.programs[index].0.restart().await;
        site.is_unused(
            &site.backends[0],
            drained,
            &format!("after {name} restarted"),
        )
        .await;
        let Some(agent) = agent else { continue };
        site.agents[agent].kill();
        site.programs[index].0.restart().await;
        site.is_unused(
            &site.backends[0],
            drained,
            &format!("after {name} restarted without its agent"),
        )
        .await;
        site.restart_agent(agent).await;
        site.synced().await;
        site.drain(&site.backends[0]);
    }
    for backend in [&site.backends[0], &site.backends[2]] {
        site.is_unused(backend, drained, "after the agents restarted")
            .await;
        site.undrain(backend).await;
    }
    println!("| requests to a drained backend after restarts | all | | 0 | 0 |");
}

async fn a_zone_is_cut_off(site: &mut Site) {
    if site.programs.iter().all(|(_, agent)| *agent != Some(LON)) {
        return;
    }
    let drained = site.drain(&site.backends[0]);
    site.network.cut(Some("lon"));
    let refusal = site.desk.fails(
        &site.agents[OPERATOR],
        &["drain", "web-2", "--wait", "1"],
        1,
    );
    assert!(refusal.contains("lb-2"), "{refusal}");
    until("lb-2 is declared dead", || {
        site.desk.status(&site.agents[OPERATOR], &["lb-2"]) == ["dead"]
    })
    .await;
    site.is_unused(&site.backends[0], drained, "during the cut")
        .await;

    site.restart_agent(LON).await;
    until("lb-2 serves from its saved state", || {
        site.desk.json(&site.agents[LON], &["info"])["info"]["synced"] == true
    })
    .await;
    site.is_unused(&site.backends[0], drained, "after a restart during the cut")
        .await;
    site.all_use(&site.backends[2]).await;

    site.network.cut(None);
    site.synced().await;
    let caught_up = site.drain(&site.backends[1]);
    site.is_unused(&site.backends[1], caught_up, "after the cut")
        .await;
    site.is_unused(&site.backends[0], drained, "after the cut")
        .await;
    site.undrain(&site.backends[0]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn balancers_obey_through_failures_restarts_and_a_partition() {
    let Some(mut site) = Site::start(&all_balancers()).await else {
        return;
    };
    println!("\n| | balancer | median | worst |\n|---|---|---|---|");
    a_backend_fails_and_recovers(&site).await;
    drains_lose_no_request(&site).await;
    a_drain_waits_for_the_last_request(&site).await;
    restarts_keep_a_drain(&mut site).await;
    a_zone_is_cut_off(&mut site).await;
}
