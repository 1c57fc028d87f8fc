//! Tests of a pool's file, against a model of Envoy.

use phalanx::lb::BackendState::{self, Down, Draining, Ready};

use super::*;

fn address(port: u16) -> SocketAddr {
    ([10, 0, 0, 1], port).into()
}

/// Lists one backend for each state. The backends have the ports 1, 2 and so on.
fn list(pool: &mut EnvoyPool, states: &[BackendState]) {
    pool.listed.clear();
    for (state, port) in states.iter().zip(1..) {
        pool.listed.push(Arc::new(DesiredBackend {
            state: *state,
            address: Some(address(port)),
            ..DesiredBackend::named(&port.to_string())
        }));
    }
}

/// Writes the file, and returns its ports: negative if they are draining.
fn write(pool: &mut EnvoyPool, needs_envoy_counter: bool) -> Vec<i32> {
    let serving = pool.serving(true);
    let draining = pool.parting(&serving, |_| needs_envoy_counter);
    let serving = serving.iter().filter_map(|target| target.address).collect();
    pool.set_written(serving, draining);

    let mut ports = Vec::new();
    for (address, &is_serving) in &pool.written {
        let port = i32::from(address.port());
        ports.push(if is_serving { port } else { -port });
    }
    ports
}

/// Simulates a response of Envoy with the file's endpoints, as modified by `edit`.
fn answer(pool: &mut EnvoyPool, edit: impl Fn(&mut LoadedPool)) {
    let mut loaded = LoadedPool {
        is_read: true,
        is_checked: false,
        endpoints: BTreeMap::new(),
    };
    for (&address, is_serving) in &pool.written {
        let endpoint = Endpoint {
            is_draining: !is_serving,
            ..Endpoint::default()
        };
        loaded.endpoints.insert(address, endpoint);
    }

    edit(&mut loaded);
    pool.set_loaded(loaded);
}

/// The endpoint of the first backend, which is added if it is missing.
fn first(loaded: &mut LoadedPool) -> &mut Endpoint {
    loaded.endpoints.entry(address(1)).or_default()
}

/// A pool that Envoy has loaded with two backends. The first has since been ordered to drain.
fn draining() -> EnvoyPool {
    let mut pool = EnvoyPool::default();
    list(&mut pool, &[Ready, Ready]);
    write(&mut pool, false);
    answer(&mut pool, |_| {});

    list(&mut pool, &[Draining, Ready]);
    pool
}

fn is_closed(pool: &EnvoyPool) -> bool {
    pool.is_closed(&pool.listed[0])
}

#[test]
fn a_drained_backend_leaves_the_file_at_once_and_is_closed_after_two_answers_without_it() {
    let mut pool = draining();
    assert_eq!(write(&mut pool, false), [2]);

    // Envoy still has the endpoint in its first response.
    answer(&mut pool, |loaded| _ = first(loaded));
    for _ in 0..2 {
        assert!(!is_closed(&pool));
        answer(&mut pool, |_| {});
    }
    assert!(is_closed(&pool));
    assert!(pool.is_settled());

    list(&mut pool, &[Draining, Ready, Ready]);
    write(&mut pool, false);
    assert!(is_closed(&pool), "another change does not open it");

    answer(&mut pool, |loaded| _ = first(loaded));
    assert!(!is_closed(&pool), "an Envoy that has it again does");
}

#[test]
fn an_endpoint_that_only_envoy_can_count_stays_until_its_last_request_has_ended() {
    let mut pool = draining();

    for open in [0, 1, 1, 0] {
        assert_eq!(write(&mut pool, true), [-1, 2]);
        answer(&mut pool, |loaded| first(loaded).open = open);
        assert!(!is_closed(&pool));
    }

    assert_eq!(write(&mut pool, true), [2]);
}

#[test]
fn an_endpoint_that_envoy_keeps_for_its_checks_is_marked_as_draining() {
    let mut pool = draining();
    write(&mut pool, false);
    answer(&mut pool, |loaded| first(loaded).is_kept = true);

    for _ in 0..2 {
        assert_eq!(write(&mut pool, false), [-1, 2]);
        answer(&mut pool, |_| {});
    }

    for _ in 0..2 {
        assert_eq!(write(&mut pool, false), [2]);
        answer(&mut pool, |loaded| {
            *first(loaded) = Endpoint {
                is_kept: true,
                is_draining: true,
                ..Endpoint::default()
            }
        });
    }

    assert!(is_closed(&pool));
    assert!(pool.is_settled());
}

#[test]
fn failing_backends_are_left_out_unless_all_fail_or_envoy_checks_them_itself() {
    let mut pool = draining();
    list(&mut pool, &[Down, Ready, Down, Down]);
    assert_eq!(write(&mut pool, false), [2]);

    list(&mut pool, &[Down, Down]);
    assert_eq!(write(&mut pool, false), [1, 2]);

    list(&mut pool, &[Down, Ready]);
    for (is_up, serving_with_shared_health) in [(false, 2), (true, 1)] {
        answer(&mut pool, |loaded| {
            loaded.is_checked = true;
            first(loaded).is_up = Some(is_up);
        });

        assert_eq!(pool.serving(false).len(), 2);
        assert_eq!(pool.serving(true).len(), serving_with_shared_health);
    }
}
