//! Tests of the commands that reconcile an HAProxy, against a model that accepts them all.
//!
//! An *order* is an operator's request to the fleet, such as a drain. A *verdict* is the fleet's
//! decision that a backend is unhealthy. A *slot* is a spare server that gets the address of a
//! backend from the fleet's shared list.

mod slots;

use super::{
    super::runtime_state::{
        self,
        tests::{REPLY_2_6, web_server},
    },
    *,
};

fn settings() -> HaProxySettings {
    toml::from_str("socket = \"x\"").unwrap()
}

fn backend_in_state(name: &str, state: BackendState) -> DesiredBackend {
    DesiredBackend {
        name: name.into(),
        state,
        ..DesiredBackend::default()
    }
}

/// The commands of a plan, and its differences.
type PlanOutput = (Vec<String>, Vec<String>);

/// A model of an HAProxy that accepts every command.
struct Model {
    runtime: RuntimeState,
    reconciler: Reconciler,
    config: ConfigFiles,
    may_close_connections: bool,
    is_fresh_start: bool,
}

impl Model {
    /// Without orders: `web-1` has checks and `web-2` has none, `slot2` is free, and nothing is
    /// open.
    fn new() -> Self {
        let mut runtime = RuntimeState::parse(REPLY_2_6);
        runtime.rows[0].set_admin_state(AdminState::Ready);
        runtime.rows[0].weight = 1;
        runtime.traffic.clear();

        Self {
            runtime,
            reconciler: Reconciler::default(),
            config: ConfigFiles::from_text("backend web\nserver web-1 $ONE\nserver web-2 $TWO"),
            may_close_connections: false,
            is_fresh_start: true,
        }
    }

    /// Plans once, and returns the commands and the differences. Clears `is_fresh_start`.
    fn reconcile(&mut self, backends: &[DesiredBackend]) -> PlanOutput {
        let is_fresh_start = self.is_fresh_start;
        self.is_fresh_start = false;

        let backends = &backends
            .iter()
            .map(|backend| (backend.name.clone(), backend.clone().into()))
            .collect();
        self.reconciler
            .fill_slots(&self.runtime, backends, &settings());

        let inputs = PlanInputs {
            backends,
            scopes: &Scopes::default(),
            due_for_maint: &BTreeSet::new(),
            settings: &settings(),
            config: &self.config,
            may_close_connections: self.may_close_connections,
            is_fresh_start,
            excluded_by_health: &exclude_unhealthy,
        };
        let plan = self.reconciler.reconcile(&mut self.runtime, &inputs);

        let commands = plan.commands.iter().map(ToString::to_string).collect();
        let differences = plan
            .differences
            .into_iter()
            .chain(plan.unusable)
            .map(|(name, text)| format!("{name}: {text}"))
            .collect();
        (commands, differences)
    }

    fn traffic(&mut self, server: &str) -> &mut runtime_state::Traffic {
        self.runtime.traffic.entry(web_server(server)).or_default()
    }

    fn set_state(&mut self, server: &str, state: AdminState) {
        let row = self
            .runtime
            .rows
            .iter_mut()
            .find(|row| row.name() == server);
        row.unwrap().set_admin_state(state);
    }
}

/// Replaces the fleet's verdicts: excludes each unhealthy server that is not taken out already.
fn exclude_unhealthy(servers: &[SectionServer<'_>]) -> Vec<bool> {
    servers
        .iter()
        .map(|server| {
            !server.is_taken_out && server.backend.is_some_and(DesiredBackend::is_unhealthy)
        })
        .collect()
}

const NO_CHANGES: PlanOutput = (Vec::new(), Vec::new());

/// The result of a plan with these `set server` commands, and no differences.
fn set_server_commands(commands: &[&str]) -> PlanOutput {
    let commands = commands
        .iter()
        .map(|command| format!("set server web/{command}"))
        .collect();
    (commands, Vec::new())
}

#[test]
fn an_order_is_sent_once_and_reverted_when_it_has_ended() {
    let mut haproxy = Model::new();
    haproxy.reconcile(&[]); // brings the slots into their desired state

    for (state, checked, unchecked) in [
        (BackendState::Draining, "drain", "drain"),
        (BackendState::Disabled, "maint", "maint"),
        (BackendState::Down, "drain", "maint"),
        (BackendState::Broken, "drain", "maint"),
    ] {
        let backends = [
            backend_in_state("web-1", state),
            backend_in_state("web-2", state),
        ];
        let checked_command = format!("web-1 state {checked}");
        let unchecked_command = format!("web-2 state {unchecked}");
        let expected = set_server_commands(&[&checked_command, &unchecked_command]);
        assert_eq!(haproxy.reconcile(&backends), expected, "{state}");
        assert_eq!(haproxy.reconcile(&backends), NO_CHANGES, "{state}");

        // A checked server that leaves maintenance must pass a check before it gets new clients.
        let mut reverting = Vec::new();
        if checked == "maint" {
            reverting.extend(["web-1 state drain", "web-1 health stopping"]);
        }
        reverting.extend(["web-1 state ready", "web-2 state ready"]);
        assert_eq!(
            haproxy.reconcile(&[]),
            set_server_commands(&reverting),
            "{state}"
        );
    }

    assert_eq!(haproxy.reconcile(&[]), NO_CHANGES);
}

#[test]
fn a_server_past_its_sticky_timeout_goes_to_maintenance_and_keeps_its_connections() {
    let mut haproxy = Model::new();
    haproxy.reconcile(&[]);
    haproxy.traffic("web-2").open = 1;

    let past_sticky_time = DesiredBackend {
        is_sticky_time_over: true,
        ..backend_in_state("web-2", BackendState::Draining)
    };
    assert_eq!(
        haproxy.reconcile(std::slice::from_ref(&past_sticky_time)),
        set_server_commands(&["web-2 state maint"])
    );

    let closing = DesiredBackend {
        is_closing: true,
        ..past_sticky_time
    };
    let (sent, _) = haproxy.reconcile(&[closing]);
    assert_eq!(sent, ["shutdown sessions server web/web-2"]);
}

#[test]
fn a_state_that_an_operator_sets_by_hand_is_reported_and_stays() {
    let mut haproxy = Model::new();
    haproxy.reconcile(&[]);

    haproxy.set_state("web-1", AdminState::Maint);
    let difference = |text: &str| (Vec::new(), vec![format!("web-1: web/web-1 {text}")]);
    assert_eq!(
        haproxy.reconcile(&[]),
        difference("is in maintenance by hand")
    );

    haproxy.is_fresh_start = true; // HAProxy restarts, and keeps the state
    let draining = [backend_in_state("web-1", BackendState::Draining)];
    assert_eq!(
        haproxy.reconcile(&draining),
        difference("is in maintenance by hand"),
        "the manual state is stricter than the order"
    );
    assert_eq!(
        haproxy.reconcile(&[]),
        difference("is in maintenance by hand")
    );

    haproxy.set_state("web-1", AdminState::Ready);
    assert_eq!(
        haproxy.reconcile(&draining),
        set_server_commands(&["web-1 state drain"])
    );

    haproxy.set_state("web-1", AdminState::Ready);
    assert_eq!(haproxy.reconcile(&draining), difference("takes requests"));
    assert_eq!(haproxy.reconcile(&[]), NO_CHANGES);

    assert_eq!(
        haproxy.reconcile(&draining),
        set_server_commands(&["web-1 state drain"]),
        "a new order overrides the manual state"
    );
}

#[test]
fn an_order_applies_again_to_a_server_that_was_deleted_and_added() {
    let mut haproxy = Model::new();
    let draining = [backend_in_state("web-2", BackendState::Draining)];
    haproxy.traffic("web-2").total = 9;
    haproxy.reconcile(&draining);

    for is_maintenance_seen in [false, true] {
        if is_maintenance_seen {
            haproxy.set_state("web-2", AdminState::Maint);
            haproxy.reconcile(&draining);
        }

        haproxy.traffic("web-2").total = 0;
        haproxy.set_state("web-2", AdminState::Ready);
        assert_eq!(
            haproxy.reconcile(&draining),
            set_server_commands(&["web-2 state drain"])
        );
    }

    // Without a line in the configuration, the server need not have had a request.
    haproxy.config = ConfigFiles::from_text("backend web");
    haproxy.set_state("web-2", AdminState::Ready);
    assert_eq!(
        haproxy.reconcile(&draining),
        set_server_commands(&["web-2 state drain"])
    );
}

#[test]
fn a_server_goes_to_maintenance_only_once_that_can_close_no_connection() {
    let mut haproxy = Model::new();
    haproxy.reconcile(&[]);
    haproxy.may_close_connections = true;

    let disabled = [backend_in_state("web-1", BackendState::Disabled)];
    assert_eq!(
        haproxy.reconcile(&disabled),
        set_server_commands(&["web-1 state drain"])
    );

    for (open, has_busy_tracker) in [(1, false), (0, true)] {
        *haproxy.traffic("web-1") = runtime_state::Traffic {
            open,
            has_busy_tracker,
            ..runtime_state::Traffic::default()
        };
        assert_eq!(haproxy.reconcile(&disabled), NO_CHANGES);
    }

    haproxy.runtime.traffic.clear();
    assert_eq!(
        haproxy.reconcile(&disabled),
        set_server_commands(&["web-1 state maint"])
    );
}

#[test]
fn maintenance_that_replaces_a_drain_under_zero_warning_does_not_count_as_manual() {
    let mut haproxy = Model::new();
    haproxy.config = ConfigFiles::from_text("zero-warning\nbackend web");
    let draining = [backend_in_state("web-2", BackendState::Draining)];
    haproxy.reconcile(&draining);

    haproxy.set_state("web-2", AdminState::Maint);
    haproxy.is_fresh_start = true;
    assert_eq!(
        haproxy.reconcile(&draining),
        set_server_commands(&["web-2 state drain"])
    );
}

#[test]
fn a_restarted_agent_reverts_only_its_own_orders() {
    let mut haproxy = Model::new();
    haproxy.set_state("web-1", AdminState::Drain);
    haproxy.set_state("web-2", AdminState::Drain);
    let applied = AppliedState {
        order: Some(AdminState::Drain),
        ..AppliedState::default()
    };
    haproxy.reconciler = Reconciler::new([(web_server("web-1"), applied)].into());

    let (commands, differences) = haproxy.reconcile(&[]);
    assert_eq!(commands[0], "set server web/web-1 state ready");
    assert_eq!(differences, ["web-2: web/web-2 is drained by hand"]);
}

#[test]
fn orders_are_repeated_after_a_restart_without_a_state_file() {
    let mut haproxy = Model::new();
    let draining = [backend_in_state("web-1", BackendState::Drained)];
    haproxy.reconcile(&draining);

    haproxy.set_state("web-1", AdminState::Ready);
    haproxy.is_fresh_start = true;
    assert_eq!(
        haproxy.reconcile(&draining),
        set_server_commands(&["web-1 state drain"])
    );
}

#[test]
fn weights_and_addresses_of_the_shared_list_are_applied() {
    let mut haproxy = Model::new();
    haproxy.reconcile(&[]);

    let mut listed = backend_in_state("web-1", BackendState::Ready);
    listed.weight = Some(50);
    listed.address = "10.0.0.1:80".parse().ok();
    let expected = set_server_commands(&["web-1 addr 10.0.0.1 port 80", "web-1 weight 50"]);
    assert_eq!(haproxy.reconcile(std::slice::from_ref(&listed)), expected);

    listed.weight = None;
    assert_eq!(
        haproxy.reconcile(std::slice::from_ref(&listed)),
        set_server_commands(&["web-1 weight 1"])
    );

    listed.pool = Some("mail".into());
    listed.weight = Some(7);
    assert_eq!(
        haproxy.reconcile(&[listed]),
        set_server_commands(&["web-1 addr 127.0.0.1 port 42001"]),
        "the entry applies only in another pool"
    );
}

#[test]
fn a_server_that_was_moved_begins_in_maintenance_until_it_is_moved_again() {
    let mut haproxy = Model::new();
    haproxy.reconcile(&[]);

    let unmoved = DesiredBackend {
        address: haproxy.runtime.rows[1].address(),
        ..backend_in_state("web-2", BackendState::Ready)
    };
    let moved = DesiredBackend {
        address: "10.0.0.1:80".parse().ok(),
        ..backend_in_state("web-1", BackendState::Ready)
    };
    let backends = [moved, unmoved];

    haproxy.reconcile(&backends);
    let applied: BTreeMap<_, _> = haproxy
        .reconciler
        .applied_states()
        .map(|(id, state)| (id.clone(), state.clone()))
        .collect();
    assert!(applied[&web_server("web-1")].awaits_address);
    assert!(!applied[&web_server("web-2")].awaits_address);

    // HAProxy restarts from that state: first alone, and then together with the agent.
    let running = std::mem::take(&mut haproxy.reconciler);
    let restarted = Reconciler::new(applied);
    for reconciler in [running, restarted] {
        haproxy.reconciler = reconciler;
        haproxy.runtime.rows[0].set_address("127.0.0.1:42001".parse().unwrap());
        haproxy.set_state("web-1", AdminState::Maint);
        haproxy.is_fresh_start = true;

        let expected = set_server_commands(&["web-1 addr 10.0.0.1 port 80", "web-1 state ready"]);
        assert_eq!(haproxy.reconcile(&backends), expected);
    }
}

#[test]
fn an_undrain_that_races_with_a_reload_is_repeated() {
    let mut haproxy = Model::new();
    haproxy.reconcile(&[backend_in_state("web-1", BackendState::Drained)]);
    haproxy.reconcile(&[]);

    haproxy.set_state("web-1", AdminState::Drain);
    haproxy.is_fresh_start = true;
    assert_eq!(
        haproxy.reconcile(&[]),
        set_server_commands(&["web-1 state ready"])
    );
}

#[test]
fn a_manual_drain_outlasts_an_outage_of_the_backend() {
    let mut haproxy = Model::new();
    haproxy.reconcile(&[]);

    haproxy.set_state("web-1", AdminState::Drain);
    haproxy.reconcile(&[backend_in_state("web-1", BackendState::Down)]);

    let (_commands, differences) = haproxy.reconcile(&[]);
    assert_eq!(differences, ["web-1: web/web-1 is drained by hand"]);
}
