//! A drain waits for a node that is lost, until an operator decides otherwise.

use std::time::Duration;

use crate::support::{
    agents::Desk,
    wait::{Wait, until},
};

#[tokio::test]
async fn a_drain_waits_for_a_lost_balancer_also_after_all_other_agents_have_restarted() {
    let desk = Desk::new();
    let mut one = desk.start("lb-1", &[]).await;
    let mut majority = desk.start("lb-3", &[&one]).await;
    let cluster = format!("bind-port = 0\nseeds = [{:?}]", one.address);
    desk.configure("lb-2", &cluster, "[haproxy]\nsocket = 'nowhere.sock'");
    let mut two = desk.start_configured("lb-2").await;
    until("its balancer is known", || {
        let keys = desk.run(&one, &["keys"], "").out;
        keys.contains("lb-balancers") && keys.contains("lb-known")
    })
    .await;
    desk.ok(&one, &["backends", "add", "web-1", "10.0.0.1:80"]);

    two.kill();
    until("it is dead", || desk.status(&one, &["lb-2"]) == ["dead"]).await;
    let wait = ["drain", "web-1", "--wait", "2s"];
    assert!(desk.fails(&one, &wait, 1).contains("phalanx forget lb-2"));
    let at = desk.json(&one, &["backends"])["backends"][0]["balancers"][0].take();
    assert!(
        at["node_id"] == "lb-2" && at["answer"]["because"].is_string(),
        "{at}"
    );

    // Its agent may only be restarting.
    let too_soon = desk.fails(&one, &[&wait[..], &["--skip-lost"]].concat(), 1);
    assert!(too_soon.contains("lb-2"), "{too_soon}");

    majority.kill();
    desk.restart(&mut one).await;
    until("it is synced", || {
        desk.json(&one, &["info"])["info"]["synced"] == true
    })
    .await;
    let refusal = desk.fails(&one, &wait, 1);
    assert!(refusal.contains("phalanx forget lb-2"), "{refusal}");
    assert!(refusal.contains("--skip-lost"), "{refusal}");
    let listed = desk.run(&one, &["balancers"], "").out;
    assert!(
        listed.contains("lb-2") && listed.contains("unattended"),
        "{listed}"
    );
    let summary = desk.json(&one, &["top"])["summary"].to_string();
    assert!(summary.contains("lb-2"), "{summary}");

    let skipping = desk.ok(&one, &["drain", "web-1", "--wait", "--skip-lost"]);
    assert!(skipping.contains("lb-2 never confirmed"), "{skipping}");

    desk.ok(&one, &["forget", "lb-2"]);
    assert!(
        !desk
            .ok(&one, &["drain", "web-1", "--wait"])
            .contains("lb-2")
    );
}

#[tokio::test]
async fn a_strict_drain_fails_after_a_restart_while_the_seeds_are_silent() {
    let desk = Desk::new();
    let mut seed = desk.start("lb-1", &[]).await;
    let mut two = desk.start("lb-2", &[&seed]).await;
    let is_synced = |agent: &_| desk.json(agent, &["info"])["info"]["synced"] == true;
    until("it is synced", || is_synced(&two)).await;
    desk.ok(&two, &["backends", "add", "web-1", "10.0.0.1:80"]);
    desk.ok(&two, &["drain", "web-1", "--wait"]);

    seed.kill();
    until("it is dead", || desk.status(&two, &["lb-1"]) == ["dead"]).await;
    two.signal("TERM");
    two.ended().await;
    let two = desk.start_configured("lb-2").await;
    let _peer = desk.start("lb-3", &[&two]).await; // a lone node would wait for its seed
    until("it is synced again", || is_synced(&two)).await;

    let strict = ["drain", "web-1", "--wait", "--strict"];
    let refusal = desk.fails(&two, &strict, 1);
    assert!(refusal.contains(&seed.address), "{refusal}");
    desk.ok(&two, &strict[..3]);
    desk.ok(&two, &[&strict[..], &["--skip-lost"]].concat());
}

#[tokio::test]
async fn a_command_that_dead_nodes_hold_up_names_them_and_forget() {
    let desk = Desk::new();
    let one = desk.start("lb-1", &[]).await;
    let mut jobs = Vec::new();
    for name in ["job-1", "job-2"] {
        jobs.push(desk.start(name, &[&one]).await);
    }
    let statuses = || desk.status(&one, &["job-1", "job-2"]);
    until("they are alive", || statuses() == ["alive"; 2]).await;
    desk.ok(
        &one,
        &["backends", "add", "web-1", "10.0.0.1:80", "--pool", "web"],
    );

    for job in &jobs {
        job.signal("STOP");
    }
    until("they are dead", || statuses() == ["dead"; 2]).await;

    let roll = "roll --pool web --wait 1 --run true --ready true";
    for line in ["export", roll, "undrain web-1 --wait 1"] {
        let ran = desk.run(&one, &line.split(' ').collect::<Vec<_>>(), "");
        let said = ran.out + &ran.err;
        assert_ne!(ran.code, Some(0), "{said}");
        assert!(said.contains("phalanx forget job-1 job-2"), "{said}");
    }

    desk.ok(&one, &["forget", "job-1", "job-2"]);
    desk.ok(&one, &["export"]);
}

#[tokio::test]
async fn a_source_and_a_roll_go_on_without_a_zone_that_has_been_silent_for_a_minute() {
    let desk = Desk::new();
    desk.write("hosts", "10.0.0.1:80\n");
    let source = "[[source]]\npool = 'api'\ncommand = 'cat hosts'\ninterval = '1s'";
    desk.configure("lb-1", "bind-port = 0\nzone = 'fra'", source);
    let one = desk.start_configured("lb-1").await;

    let in_zone = |zone| {
        format!(
            "bind-port = 0\nseeds = [{:?}]\nzone = '{zone}'",
            one.address
        )
    };
    desk.configure("lb-2", &in_zone("fra"), "");
    let _majority = desk.start_configured("lb-2").await;
    desk.configure(
        "lb-3",
        &in_zone("ams"),
        "[haproxy]\nsocket = 'nowhere.sock'",
    );
    let far = desk.start_configured("lb-3").await;

    let says = |command, text| desk.run(&one, &[command], "").out.contains(text);
    until("the balancer and the backend are known", || {
        says("balancers", "lb-3") && says("backends", "10.0.0.1")
    })
    .await;
    desk.ok(
        &one,
        &["backends", "add", "web-1", "10.0.1.1:80", "--pool", "web"],
    );

    far.signal("STOP");
    desk.write("hosts", "10.0.0.2:80\n");
    let wait = Wait::within(Duration::from_mins(3));
    while says("backends", "10.0.0.1") {
        wait.pause("the source removes the old backend").await;
    }

    let roll = "roll --pool web --min-ready 0 --steady 0 --run true --ready true --skip-lost";
    let ran = desk.run(&one, &Vec::from_iter(roll.split(' ')), "");
    assert_eq!(ran.code, Some(0), "{}{}", ran.out, ran.err);
}
