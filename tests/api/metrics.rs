//! What a recorder of the `metrics` facade hears of two nodes on real sockets. That it hears of
//! everything, the library's own tests see to.

use std::sync::Arc;

use metrics_exporter_prometheus::{PrometheusBuilder, PrometheusHandle};
use phalanx::{
    certs::Authority,
    state::{Applied, StateProvider, StateType, SyncableState},
};

use crate::support::{
    nodes::{authority, node, started},
    process::{alone, outcome},
    wait::until,
};

const IS_ALONE: &str = "METRICS_TEST_IS_ALONE";

/// The sum of the series of that name that have these labels.
fn look(told: &PrometheusHandle, name: &str, labels: &[&str]) -> f64 {
    let page = told.render();
    let series = page
        .lines()
        .filter_map(|line| line.strip_prefix(name)?.strip_prefix('{'));
    let wanted = series.filter(|series| labels.iter().all(|label| series.contains(label)));
    wanted
        .filter_map(|series| series.rsplit(' ').next()?.parse::<f64>().ok())
        .sum()
}

struct Weights;

impl StateProvider for Weights {
    fn provider_type(&self) -> StateType {
        "weights".into()
    }

    fn sync_state(&self) -> Vec<SyncableState> {
        Vec::new()
    }

    fn apply_remote_state(&self, states: Vec<SyncableState>) -> Applied {
        Applied {
            applied: states.len(),
            ..Applied::default()
        }
    }
}

#[tokio::test]
async fn a_recorder_hears_what_nodes_do() {
    // A recorder hears every node of its process, so the test repeats itself in a process of its
    // own.
    if std::env::var_os(IS_ALONE).is_none() {
        let ran = outcome(
            &alone("metrics::a_recorder_hears_what_nodes_do")
                .env(IS_ALONE, "1")
                .output()
                .unwrap(),
        );
        return assert!(ran.out.contains("1 passed"), "{}{}", ran.out, ran.err);
    }
    let told = PrometheusBuilder::new().install_recorder().unwrap();
    let look = |name: &str, labels: &[&str]| look(&told, name, labels);
    let authority = authority();
    let a = started(node(&authority, "a", &[])).await;
    a.broadcast("weights", "older", &1).unwrap(); // than b, which gets it by an exchange
    let b = started(node(&authority, "b", &[&a])).await;
    b.register_provider(Arc::new(Weights)).unwrap();
    until("they see one another", || {
        a.cluster_size() == 2 && b.cluster_size() == 2
    })
    .await;
    until("news travels, and is measured", || {
        a.broadcast("weights", "pool", &1).unwrap();
        let apply = "phalanx_provider_apply_duration_seconds_count";
        look(
            "phalanx_dissemination_latency_seconds_count",
            &[r#"node_id="b""#],
        ) > 0.0
            && look(apply, &[r#"node_id="b""#, r#"type="weights""#]) > 0.0
    })
    .await;
    for (name, labels) in [
        ("phalanx_probe_rtt_seconds_count", &[r#"node_id="a""#][..]),
        (
            "phalanx_exchange_duration_seconds_count",
            &[r#"node_id="a""#],
        ),
        (
            "phalanx_apply_duration_seconds_count",
            &[r#"node_id="b""#, r#"way="message""#],
        ),
        (
            "phalanx_apply_duration_seconds_count",
            &[r#"node_id="b""#, r#"way="exchange""#],
        ),
        ("phalanx_exchange_sent_bytes_sum", &[r#"node_id="b""#]),
        (
            "phalanx_handshake_duration_seconds_count",
            &[
                r#"node_id="a""#,
                r#"direction="inbound""#,
                r#"result="admitted""#,
            ],
        ),
        (
            "phalanx_handshake_duration_seconds_count",
            &[
                r#"node_id="b""#,
                r#"direction="outbound""#,
                r#"result="admitted""#,
            ],
        ),
    ] {
        until(name, || look(name, labels) > 0.0).await;
    }

    let stranger = started(node(&Authority::generate("test").unwrap(), "c", &[&a])).await;
    until("a stranger is counted by reason", || {
        a.report_metrics();
        look(
            "phalanx_net_refused_total",
            &[r#"node_id="a""#, r#"reason="unknown_ca""#],
        ) > 0.0
    })
    .await;
    stranger.stop().await.unwrap();

    let alive = [r#"node_id="a""#, r#"status="alive""#];
    a.report_metrics();
    assert!(look("phalanx_probes_total", &[r#"node_id="a""#]) > 0.0);
    assert!(look("phalanx_members", &alive) > 1.5);
    let probes = look("phalanx_probes_total", &[r#"node_id="a""#]);
    a.stop().await.unwrap();
    until("nothing is left of a node that has stopped", || {
        look("phalanx_members", &alive) < 0.5
    })
    .await;
    b.report_metrics();
    assert!(look("phalanx_running", &[r#"node_id="b""#]) > 0.5);
    assert!(
        look("phalanx_probes_total", &[r#"node_id="a""#]) >= probes,
        "what was counted stays"
    );
}
