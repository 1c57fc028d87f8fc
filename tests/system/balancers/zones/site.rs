//! The balancers of one zone with their agent, their twins, their backends and their traffic.

use std::{net::SocketAddr, time::Duration};

use serde_json::Value;
use tokio::task::block_in_place;

use super::{
    backend::{MortalBackend, Role},
    programs,
    shapes::{Files, Services, Shape},
    twins,
};
use crate::support::{
    agents::{Agent, Desk},
    balancers::{
        Program,
        http::{Client, Load},
    },
};

/// Each balancer has two clients, so it gets up to 40 requests a second.
const REST: Duration = Duration::from_millis(50);
/// The pause of the strangers, and of the second service's clients.
const SIDE_REST: Duration = Duration::from_millis(250);
pub(super) const PASSWORD: (&str, &str) = ("Authorization", "secret");

/// The zone of the balancers, and the number of backends in each zone. `""` is no zone.
#[derive(Clone, Copy)]
pub(super) struct Layout {
    pub(super) own_zone: &'static str,
    pub(super) zones: &'static [(&'static str, usize)],
}

pub(super) struct Front {
    pub(super) name: &'static str,
    pub(super) address: SocketAddr,
    pub(super) load: Load,
}

pub(super) struct Site {
    pub(super) shape: Shape,
    pub(super) own_zone: &'static str,
    pub(super) fronts: Vec<Front>,
    pub(super) twin_loads: Vec<(String, Load)>,
    _side_loads: Vec<Load>,
    _programs: Vec<Program>,
    _twins: Vec<Program>,
    pub(super) agent: Agent,
    pub(super) operators: [Agent; 2],
    /// In the order of the layout.
    pub(super) backends: Vec<MortalBackend>,
    pub(super) services: Services,
    desk: Desk,
    _twin_desk: Desk,
}

impl Site {
    /// Returns `None` if a balancer is not installed.
    pub(super) async fn start(shape: Shape, layout: Layout) -> Option<Self> {
        let own_zone = layout.own_zone;
        let backends = start_backends(shape, layout).await;
        let services = Services::start().await;

        let (desk, twin_desk) = (Desk::new(), Desk::new());
        let mut programs = programs::steered(&desk)?;
        let mut twins = twins::all(&twin_desk, &backends, own_zone)?;
        for (desk, has_agent) in [(&desk, true), (&twin_desk, false)] {
            shape.apply(&Files { desk, has_agent }, &backends, &services);
        }

        let lon = start_agent(&desk, "lon", &[], "").await;
        let ams = start_agent(&desk, "ams", &[&lon.address], "").await;
        list(&desk, &lon, &backends);

        let mut tables = programs::recipe("prefer-zone").to_owned();
        tables.extend(programs.iter().map(|program| &*program.table));
        let agent = start_agent(&desk, own_zone, &[&lon.address], &tables).await;

        let mut fronts = Vec::new();
        if shape == Shape::Plain {
            let address = programs::rust_proxy(&desk, &agent, own_zone).await;
            fronts.push(Front::start("pool", address));
        }

        let mut side_loads = Vec::new();
        for program in &mut programs {
            program.start().await;
            fronts.push(Front::start(program.name, program.front));
            if shape == Shape::Rules {
                side_loads.extend(start_side_loads(program));
            }
        }

        let mut twin_loads = Vec::new();
        for twin in &mut twins {
            twin.start().await;
            let name = twins::name_of(twin.name);
            let load = Load::paced(REST, || member(&name, twin.front));
            twin_loads.push((name, load));
        }

        Some(Self {
            shape,
            own_zone,
            fronts,
            twin_loads,
            _side_loads: side_loads,
            _programs: programs,
            _twins: twins,
            agent,
            operators: [lon, ams],
            backends,
            services,
            desk,
            _twin_desk: twin_desk,
        })
    }

    /// Runs a command that must succeed. It may warn that all backends share a host.
    pub(super) fn run(&self, arguments: &[&str]) {
        let outcome = block_in_place(|| self.desk.run(&self.operators[0], arguments, ""));
        assert_eq!(outcome.code, Some(0), "{}{}", outcome.out, outcome.err);
    }

    pub(super) fn ask(&self, agent: &Agent, command: &str) -> Value {
        block_in_place(|| self.desk.json(agent, &[command]))
    }

    /// The output of `phalanx doctor` at the balancers' host.
    pub(super) fn doctor(&self) -> String {
        let config = format!("{}.toml", self.agent.name);
        let arguments = ["doctor", "--config", &config];
        block_in_place(|| self.desk.run(&self.agent, &arguments, "")).out
    }

    pub(super) fn kill_zone(&mut self, zone: &str) {
        for backend in &mut self.backends {
            if backend.zone == zone {
                backend.kill();
            }
        }
    }

    pub(super) async fn revive_all(&mut self) {
        for backend in &mut self.backends {
            backend.revive().await;
        }
    }
}

impl Front {
    fn start(name: &'static str, address: SocketAddr) -> Self {
        let load = Load::paced(REST, || member(name, address));
        Self {
            name,
            address,
            load,
        }
    }
}

fn member(front: &str, address: SocketAddr) -> Client {
    let (name, value) = PASSWORD;
    Client::new(front, address).with_header(&format!("{name}: {value}"))
}

/// Starts strangers and clients of the second service. Their requests must never reach the pool.
fn start_side_loads(program: &Program) -> [Load; 2] {
    let stranger = || Client::new(program.name, program.front);
    let of_second = || member(program.name, program.front).with_header("X-Service: second");
    [
        Load::paced(SIDE_REST, stranger),
        Load::paced(SIDE_REST, of_second),
    ]
}

async fn start_backends(shape: Shape, layout: Layout) -> Vec<MortalBackend> {
    let role = if shape == Shape::Rules {
        Role::GuardedWeb
    } else {
        Role::Web
    };

    let mut backends = Vec::new();
    for &(zone, count) in layout.zones {
        for number in 1..=count {
            let prefix = if zone.is_empty() { "spare" } else { zone };
            backends.push(MortalBackend::start(&format!("{prefix}-{number}"), zone, role).await);
        }
    }
    backends
}

fn list(desk: &Desk, agent: &Agent, backends: &[MortalBackend]) {
    for backend in backends {
        let address = backend.address.to_string();
        let mut arguments = vec!["backends", "add", &backend.name, &address, "--pool", "web"];
        if !backend.zone.is_empty() {
            arguments.extend(["--zone", backend.zone]);
        }
        desk.ok(agent, &arguments);
    }
}

async fn start_agent(desk: &Desk, zone: &str, seeds: &[&String], tables: &str) -> Agent {
    let name = format!("agent-{zone}");
    let settings = format!("bind-port = 0\nzone = '{zone}'\nseeds = {seeds:?}");
    desk.configure(&name, &settings, tables);
    desk.start_configured(&name).await
}
