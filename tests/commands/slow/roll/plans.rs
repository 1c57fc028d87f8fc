//! The order of a roll's turns, its floors, and the warnings of its plan.

use super::{roll, runs, two_agents};
use crate::support::agents::Desk;

#[tokio::test]
async fn backends_that_fail_beforehand_go_first_and_that_sets_only_the_order() {
    let desk = Desk::new();
    let [agent, _] = &two_agents(&desk, 4).await;
    for broken in [&["web-3"][..], &["web-1", "web-2", "web-3", "web-4"]] {
        desk.write("runs", "");
        for name in broken {
            desk.write(&format!("{name}.bad"), "");
            desk.write(&format!("{name}.deploy"), format!("rm {name}.bad"));
        }
        desk.ok(agent, &roll(&["--pool", "web"]));
        assert_eq!(runs(&desk)[0], broken[0]);
        assert_eq!(runs(&desk).len(), 4);
    }
}

#[tokio::test]
async fn a_pool_of_one_stops_a_roll_until_it_has_a_floor_of_its_own() {
    let desk = Desk::new();
    let [agent, _] = &two_agents(&desk, 4).await;
    desk.ok(
        agent,
        &["backends", "add", "admin", "10.0.0.1:80", "--pool", "admin"],
    );
    for (floors, code, words) in [
        (
            &[][..],
            1,
            "lower --min-ready for this pool alone: --min-ready admin=0",
        ),
        (&["admin=0", "4"], 1, "pool \"web\" is too small"),
        (&["admin=0", "web=100%"], 1, "--min-ready web=3"),
        (&["admn=0"], 1, "did you mean --min-ready admin=COUNT?"),
        (&["admin=none"], 2, "a number of backends"),
        (&["admin=0", "admin=1"], 2, "given twice"),
    ] {
        let floors = floors.iter().flat_map(|floor| ["--min-ready", floor]);
        let said = desk.fails(
            agent,
            &roll(
                &["--pool", "web"]
                    .into_iter()
                    .chain(floors)
                    .collect::<Vec<_>>(),
            ),
            code,
        );
        assert!(said.contains(words), "{said}");
    }
    desk.write("web-2.deploy", "rm $0; exit 1");
    let options = [
        "--pool",
        "web",
        "--min-ready",
        "75%",
        "--min-ready",
        "admin=0",
    ];
    let stopped = desk.run(agent, &roll(&options), "");
    assert!(
        stopped
            .err
            .contains("--min-ready '75%' --min-ready 'admin=0'"),
        "{}",
        stopped.err
    );
    assert!(desk.go_on(agent, &stopped).ends_with("rolled 3 of 3\n"));
}

#[tokio::test]
async fn a_plan_says_when_backends_share_a_host_and_when_there_will_be_no_room() {
    let desk = Desk::new();
    let [agent, _] = &two_agents(&desk, 4).await;
    let plan = |words: &[&str]| desk.ok(agent, &roll(&[words, &["--dry-run"]].concat()));
    assert!(!plan(&["--pool", "web"]).contains("share the host"));
    desk.ok(
        agent,
        &["backends", "add", "web-5", "10.0.0.1:81", "--pool", "web"],
    );
    assert!(plan(&["--pool", "web"]).contains("web-1, web-5 share the host 10.0.0.1"));
    assert!(!plan(&["10.0.0.1", "10.0.0.2"]).contains("share the host"));
    assert!(
        desk.run(agent, &roll(&["web-5"]), "")
            .err
            .contains("warning: web-1, web-5 share the host")
    );

    desk.ok(agent, &["disable", "web-3"]);
    assert!(!plan(&["--pool", "web"]).contains("no room"));
    desk.ok(agent, &["drain", "web-4"]);
    let said = plan(&["--pool", "web"]);
    assert!(
        said.contains("web-1 has no room: pool web would have 2 of 5 backends ready"),
        "{said}"
    );
}
