//! Tests that a node relays values unchanged even if it cannot decode them.

use phalanx_lb::{
    internals::FlowKeyInternals,
    lb::{
        circuit::{CircuitRule, CircuitViewRule},
        conntrack::{ConntrackRules, FlowKey, Flows},
        counters::CounterLogic,
        drain::{DrainLogic, DrainRules},
        health::{HealthEvaluator, HealthRules},
        observations::Observations,
        table::{Changes, FeedInput, TableLogic},
    },
};
use phalanx_proto::{
    NodeId,
    types::state::{Options, StateChange, StateType, SyncableState, Value},
};
use serde_json::json;

use super::{secs, start_converged};
use crate::sim::{FaultKind, World, seeds};

/// For each type, a value of the wrong shape and one with an unknown field.
fn foreign_values() -> Vec<(StateType, String, Value)> {
    let health = json!({ "status": "unhealthy" });
    let circuit = json!({ "state": "open", "error_rate": 0.5 });
    let valid_values = [
        (StateType::HEALTH, health),
        (StateType::CIRCUIT_BREAKER, circuit),
        (StateType::DRAIN, json!({ "proxy_name": "web" })),
        (StateType::DRAIN_PROGRESS, json!({ "open": 7 })),
        (StateType::COUNTER, json!({ "value": 7 })),
    ];

    let mut values = Vec::new();
    for (state_type, mut value) in valid_values {
        let wrong_shape = Value::encode(&json!(["of", "another", "kind"])).unwrap();
        values.push((state_type.clone(), "odd".into(), wrong_shape));

        value["of_the_next_version"] = json!({ "weight": 0.5 });
        values.push((state_type, "later".into(), Value::encode(&value).unwrap()));
    }

    let nan = Value::encode(&f64::NAN).unwrap();
    values.push((StateType::CIRCUIT_BREAKER, "nan".into(), nan));
    values.push(flow_record(1, &[0xff, 1, 2, 3]));
    values.push(flow_record(2, &[0, 0, 0, 0, 0, 0, 7, 8, 9]));
    values
}

/// The type, key and value of the record of a flow from this client port.
fn flow_record(port: u16, bytes: &[u8]) -> (StateType, String, Value) {
    let client = ([192, 0, 2, 1], port).into();
    let service = ([203, 0, 113, 1], 443).into();
    let key = FlowKey::tcp(client, service).to_key();

    let value = Value::encode(&serde_bytes::Bytes::new(bytes)).unwrap();
    (StateType::CONNTRACK, key, value)
}

/// Feeds all of `reader`'s records to a table, and returns how many it could not decode.
fn count_unreadable<H: TableLogic>(world: &World, reader: &NodeId, mut table: H) -> u64 {
    let is_collecting = true;
    let epoch = 0;
    let mut changes = Changes::new(is_collecting);
    for state_type in H::TYPES {
        for new in world.process(reader).core.states(state_type) {
            let change = StateChange::Put { new, old: None };
            table.handle(&FeedInput::Record(&change, epoch), secs(0), &mut changes);
        }
    }

    table.unreadable()
}

/// Whether the node stores each of these records, with exactly the bytes that were written.
fn stores_all(world: &World, node: &NodeId, written: &[(SyncableState, Value)]) -> bool {
    written.iter().all(|(record, value)| {
        let states = world.process(node).core.states(&record.state_type);
        states
            .iter()
            .any(|stored| stored == record && stored.value.as_bytes() == value.as_bytes())
    })
}

#[test]
fn a_value_that_a_relay_cannot_decode_arrives_unchanged() {
    seeds(0..4, |world| {
        let nodes = start_converged(world, 3);
        let [writer, relay, receiver] = &nodes[..] else {
            panic!("the cluster has three nodes")
        };

        world.cut(writer, receiver);
        world.cut(receiver, writer);

        let mut written = Vec::new();
        for (state_type, key, value) in foreign_values() {
            let options = Options::default();
            let record = world.broadcast_with(writer, &state_type, &key, value.clone(), options);
            written.push((record, value));
        }

        world.run_until(secs(60), |world| {
            stores_all(world, relay, &written) && stores_all(world, receiver, &written)
        });
        assert_eq!(
            world.fault_count(FaultKind::Cut),
            2,
            "the writer and the receiver cannot reach each other"
        );

        let health = Observations::new(HealthEvaluator::new(HealthRules::default()), relay.clone());
        let circuits = Observations::new(CircuitViewRule(CircuitRule::MostSevere), relay.clone());
        let drains = DrainLogic::new(relay.clone(), DrainRules::default());
        let counters = CounterLogic::new(relay.clone());
        let flows = Flows::new(ConntrackRules::default(), relay.clone(), Box::new(drop));

        let unreadable = [
            count_unreadable(world, relay, health),
            count_unreadable(world, relay, circuits),
            count_unreadable(world, relay, drains),
            count_unreadable(world, relay, counters),
            count_unreadable(world, relay, flows),
        ];
        assert_eq!(unreadable, [1, 2, 2, 1, 1]);
    });
}
