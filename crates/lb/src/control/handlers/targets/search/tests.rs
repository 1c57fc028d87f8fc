//! Counts the round trips of orders between two zones, on paused time.

use std::time::Duration;

use phalanx_node::{Config, testing::TestCluster, util::clock};
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::{net::UnixStream, time::sleep};

use crate::{
    control::{
        Control, Serving, handlers::backends, messages::refusal::Refusal,
        server::connection::ControlClient,
    },
    lb::{
        Fleet, FleetRules, MinReady,
        drain::balancer_report::{BalancerView, Carried, PoolServer},
        fleet::Balancer,
    },
};

const ROUND_TRIP: Duration = Duration::from_millis(300);
const STARTUP_DELAY: Duration = Duration::from_secs(20);
const ZONES: usize = 2;
const NODES_PER_ZONE: usize = 2;
/// The nodes of the zone in which the orders are given.
const NEAR_NODES: &[usize] = &[0, 1];
const SERVERS: &[&str] = &[
    "web/a 10.0.0.1:80",
    "web/b 10.0.0.2:80",
    "api/b 10.0.0.2:81",
    "api/c 10.0.0.3:81",
];

/// Two zones of two nodes. Each node has a balancer with servers of its own configuration, and a
/// floor of half.
struct TwoZones {
    nodes: TestCluster,
    agents: Vec<TestAgent>,
    _sockets: TempDir,
}

struct TestAgent {
    fleet: Fleet,
    serving: Serving,
    _balancer: Balancer,
}

impl TwoZones {
    async fn start(near: &[&str], far: &[&str]) -> Self {
        let in_zone = |number, mut config: Config| {
            config.zone = Some(format!("z{}", number / NODES_PER_ZONE));
            config
        };
        let nodes = TestCluster::start_with(ZONES * NODES_PER_ZONE, in_zone)
            .await
            .unwrap();
        let one_way_delay = ROUND_TRIP / 2;
        nodes.delay(&[NEAR_NODES], one_way_delay);

        let sockets = tempfile::tempdir().unwrap();
        let mut rules = FleetRules::default();
        rules.min_ready.orders = MinReady::percent(50);

        let mut agents = Vec::new();
        for (node, servers) in nodes.iter().zip([near, near, far, far]) {
            let fleet = Fleet::attach_with(node, rules.clone()).unwrap();
            let balancer = fleet.balancer("haproxy");
            let view = view_of(servers);
            fleet.set_pools(view.members.clone());
            balancer.report_all(view);

            let socket = sockets.path().join(node.node_id().as_str());
            let control = Control::new(node).with_fleet(&fleet);
            let serving = control.serve(socket).await.unwrap();
            agents.push(TestAgent {
                fleet,
                serving,
                _balancer: balancer,
            });
        }

        sleep(STARTUP_DELAY).await;
        Self {
            nodes,
            agents,
            _sockets: sockets,
        }
    }

    async fn order(&self, command: &str, selector: &str) -> Result<Value, Refusal> {
        let mut request = json!({ "command": command, "backend": selector });
        if command == "weight" {
            request["weight"] = 0.into();
        }
        let request = serde_json::from_value(request).unwrap();

        let (stream, _other_end) = UnixStream::pair().unwrap();
        let mut client = ControlClient::new(stream);
        let service = self.agents[0].serving.service();
        let answer = backends::answer(request, service, &mut client).await;
        answer.unwrap().unwrap()
    }

    /// The number of full round trips that pass before an order is written under `key`.
    async fn round_trips(&self, command: &str, selector: &str, key: &str) -> u128 {
        let fleet = &self.agents[0].fleet;
        let is_written =
            || !fleet.drains().status(key).orders.is_empty() || fleet.backends().get(key).is_some();
        let (answer, elapsed) = tokio::join!(
            self.order(command, selector),
            self.nodes.until(selector, |_| is_written())
        );

        assert!(answer.is_ok(), "{command} {selector}");
        elapsed.as_millis() / ROUND_TRIP.as_millis()
    }
}

fn view_of(servers: &[&str]) -> BalancerView {
    let mut view = BalancerView {
        knows_scopes: true,
        ..BalancerView::default()
    };
    for server in servers {
        let (scope, address) = server.split_once(' ').unwrap();
        let (pool, name) = scope.split_once('/').unwrap();
        let address = address.parse().ok();

        view.servers.push(PoolServer {
            pool: pool.into(),
            name: name.into(),
            address,
            ..PoolServer::default()
        });
        let members = view.members.entry(pool.into()).or_default();
        members.push(name.into());

        view.carried.insert(name.into(), Carried::default());
    }
    view
}

#[tokio::test(start_paused = true)]
async fn an_address_that_only_far_balancers_have_takes_a_second_round_trip() {
    let zones = TwoZones::start(&[], SERVERS).await;
    assert_eq!(zones.round_trips("drain", "10.0.0.2:81", "api/b").await, 2);
}

mod slow {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_far_floor_refuses_an_order_whether_or_not_its_targets_were_expected() {
        for (far, selector) in [
            ("web/a 10.0.0.1:80", "a"),
            ("web/other 10.0.0.1:80", "10.0.0.1"),
        ] {
            let zones = TwoZones::start(SERVERS, &[far]).await;

            let answer = zones.order("drain", selector).await;
            assert!(matches!(answer, Err(Refusal::Floor { .. })), "{selector}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn an_order_names_the_nodes_of_a_lost_zone_and_does_not_wait_for_them() {
        let zones = TwoZones::start(SERVERS, SERVERS).await;
        zones.nodes.partition(&[NEAR_NODES]);
        let zone_lost = zones.nodes.until("the zone is lost", |nodes| {
            nodes[0].stats().gossip.counters.zones_lost > 0
        });
        zone_lost.await;

        let started_at = clock::monotonic();
        let answer = zones.order("drain", "a").await.ok().unwrap();

        let elapsed = started_at.elapsed();
        assert!(elapsed < ROUND_TRIP, "{elapsed:?}");
        assert_eq!(answer["silent"], json!(["n2", "n3"]));
        assert_eq!(answer["state"], "draining");
    }

    #[tokio::test(start_paused = true)]
    async fn an_order_for_a_configured_server_is_written_after_one_round_trip() {
        for (near, command, selector, key) in [
            (SERVERS, "drain", "a", "a"),
            (SERVERS, "disable", "a", "a"),
            (SERVERS, "weight", "a", "a"),
            (SERVERS, "drain", "10.0.0.1", "a"),
            (SERVERS, "drain", "api/b", "api/b"),
            (&[], "drain", "a", "a"),
        ] {
            let zones = TwoZones::start(near, SERVERS).await;

            let round_trips = zones.round_trips(command, selector, key).await;
            assert_eq!(round_trips, 1, "{command} {selector}");
        }
    }
}
