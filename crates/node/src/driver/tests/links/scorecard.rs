//! The scorecard: fixed scenes, compared with their recorded results. `cargo scorecard` prints it.

use std::time::Duration;

use super::{
    ms,
    scene::{FaultyHost, Scene},
    score::Score,
    secs,
};

const PAGE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../tools/scorecard.md");
/// The number of sim seeds whose median is recorded, so that no single run's luck decides.
const RUNS: u64 = 3;
/// With loss, the time of a burst varies tenfold between sim seeds.
const RUNS_WITH_LOSS: u64 = 39;
/// The columns, each with the noise that a result may have beyond a quarter of the recorded one.
/// The page calls a burst a "load".
const COLUMNS: [(&str, usize); 8] = [
    ("median", 2),
    ("fifth slowest", 10),
    ("bytes per update", 0),
    ("load", 500),
    ("write beside it", 100),
    ("its bytes, %", 0),
    ("heal", 1_000),
    ("death", 1_000),
];

type RowResults = [usize; COLUMNS.len()];

pub(super) fn scenes() -> [(&'static str, Scene); 13] {
    let large_burst = two_nodes(100).with(|scene| scene.links.burst = (1_500, 8_000));
    let narrow_link = zones_at_10_mbit().with(|scene| scene.links.burst = (500, 8_000));

    let loss = Scene {
        loss: 2,
        ..three_zones()
    };
    let lone_nodes_with_loss = Scene {
        loss: 2,
        ..two_nodes(100)
    };
    let dying_relay = Scene {
        faulty_host: Some(FaultyHost::Dies),
        ..three_zones()
    };
    let low_bandwidth_node = Scene {
        faulty_host: Some(FaultyHost::LowBandwidth(1_000)),
        ..Scene::new(&[3, 3], ms(40))
    };
    let dead_zone = Scene {
        dead_zone_size: 8,
        ..Scene::new(&[2, 2], ms(80))
    };

    let mut backup = zones_at_10_mbit();
    backup.cross_traffic_delay = ms(250);
    backup.links.value_len = 2_000;

    let mut new_route = two_nodes(20);
    new_route.detour = ms(400);
    new_route.links.value_len = 2_000;

    let mut jitter = two_nodes(100);
    jitter.jitter = ms(30);
    jitter.links.burst = (250, 8_000);

    let mut old_connection = two_nodes(100);
    old_connection.age = secs(3 * 3_600);
    old_connection.links.value_len = 2_000;

    [
        ("one region", Scene::new(&[3, 3, 3], ms(2))),
        ("two continents", Scene::new(&[3, 3], ms(300))),
        ("loss", loss),
        ("loss, lone nodes", lone_nodes_with_loss),
        ("dying relay", dying_relay),
        ("slow node", low_bandwidth_node),
        ("dead zone", dead_zone),
        ("large load", large_burst),
        ("narrow link", narrow_link),
        ("backup", backup),
        ("new route", new_route),
        ("jitter", jitter),
        ("old connection", old_connection),
    ]
}

fn three_zones() -> Scene {
    Scene::new(&[3, 3, 3], ms(50))
}

fn two_nodes(round_trip_ms: u64) -> Scene {
    Scene::new(&[1, 1], ms(round_trip_ms))
}

/// Two zones on a link of 10 Mbit/s.
fn zones_at_10_mbit() -> Scene {
    Scene::new(&[2, 2], ms(20)).with(|scene| scene.links.kbit = 10_000)
}

#[test]
#[ignore = "takes minutes; `cargo scorecard` and `.ci/release scorecard` run it"]
fn no_row_of_the_scorecard_is_clearly_worse_than_recorded() {
    let page = std::fs::read_to_string(PAGE).unwrap();
    let mut table = row("scene", COLUMNS.map(|(name, _)| name));
    let (preamble, recorded) = page.split_once(&table).unwrap();
    table += &row("---", COLUMNS.map(|_| "--:"));
    print!("\n{table}");

    let mut findings = Vec::new();
    for (name, scene) in scenes() {
        let results = medians(&scene);
        print!("{}", row(name, results));
        table += &row(name, results);
        findings.extend(regressions(recorded, name, results));
    }

    if std::env::var_os("SCORECARD").is_some_and(|mode| mode == "write") {
        std::fs::write(PAGE, [preamble, &table].concat()).unwrap();
    } else {
        assert!(
            findings.is_empty(),
            "{findings:#?}\nSCORECARD=write records the new figures"
        );
    }
}

#[test]
fn a_result_beyond_its_noise_and_a_missing_row_are_regressions() {
    let recorded = row("loss", [100; COLUMNS.len()]);

    assert!(regressions(&recorded, "loss", [125; COLUMNS.len()]).is_empty());

    let too_slow = regressions(&recorded, "loss", [128, 0, 0, 0, 0, 0, 0, 0]);
    assert_eq!(too_slow, ["loss: median is 128, and was 100"]);

    let missing_row = regressions(&recorded, "jitter", [0; COLUMNS.len()]);
    assert_eq!(missing_row.len(), 1);
}

fn medians(scene: &Scene) -> RowResults {
    let run_count = if scene.loss > 0 { RUNS_WITH_LOSS } else { RUNS };
    let scenes = (0..run_count).map(|run| scene.clone().with(|scene| scene.links.sim_seed = run));
    let mut runs: Vec<_> = scenes
        .map(|scene| row_results(&Score::run(&scene)))
        .collect();

    std::array::from_fn(|column| {
        runs.sort_unstable_by_key(|results| results[column]);
        runs[runs.len() / 2][column]
    })
}

fn row_results(score: &Score) -> RowResults {
    assert_eq!(score.false_deaths, []);

    [
        millis(score.median),
        millis(score.p99),
        score.update_bytes,
        millis(score.burst),
        millis(score.write_beside_burst),
        score.burst_percent,
        millis(score.heal),
        millis(score.death),
    ]
}

fn millis(time: Duration) -> usize {
    time.as_millis().try_into().unwrap()
}

fn row(name: &str, cells: [impl ToString; COLUMNS.len()]) -> String {
    let cells = cells.map(|cell| cell.to_string()).join(" | ");
    format!("| {name} | {cells} |\n")
}

fn regressions(recorded: &str, name: &str, results: RowResults) -> Vec<String> {
    let prefix = format!("| {name} |");
    let Some(cells) = recorded.lines().find_map(|line| line.strip_prefix(&prefix)) else {
        return vec![format!("{name}: no figures are recorded")];
    };

    let mut cells = cells.split('|');
    let mut findings = Vec::new();
    for ((column, noise), result) in COLUMNS.into_iter().zip(results) {
        let recorded_result: usize = cells.next().unwrap().trim().parse().unwrap();
        let tolerance = recorded_result / 4 + noise;
        if result > recorded_result + tolerance {
            findings.push(format!(
                "{name}: {column} is {result}, and was {recorded_result}"
            ));
        }
    }
    findings
}
