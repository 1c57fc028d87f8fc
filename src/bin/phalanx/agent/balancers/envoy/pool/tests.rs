//! Tests of a pool's file, against a model of Envoy.
//!
//! Envoy *keeps* an endpoint that has left the file for as long as its health checks pass. A
//! backend is *closed* once no new request to it can begin.

use phalanx::lb::BackendState::{self, Down, Draining, Ready};

use super::*;

/// The values of `needs_envoy_counter`: whether only Envoy's counter shows an endpoint's requests,
/// or its sockets do too.
const ONLY_ENVOY_COUNTS: bool = true;
const SOCKETS_COUNT: bool = false;
/// The values of `shares_health`: whether the fleet's verdicts apply beside Envoy's own checks.
const SHARED_HEALTH: bool = true;
const LOCAL_HEALTH: bool = false;

fn address(port: u16) -> SocketAddr {
    ([10, 0, 0, 1], port).into()
}

/// Lists one backend for each state. The backends have the ports 1, 2 and so on.
fn set_listed(pool: &mut EnvoyPool, states: &[BackendState]) {
    pool.listed.clear();
    for (state, port) in states.iter().zip(1..) {
        pool.listed.push(Arc::new(DesiredBackend {
            state: *state,
            address: Some(address(port)),
            ..DesiredBackend::blank(&port.to_string())
        }));
    }
}

/// Writes the file, and returns its ports: negative if they are draining.
fn write(pool: &mut EnvoyPool, needs_envoy_counter: bool) -> Vec<i32> {
    let serving = pool.serving_backends(SHARED_HEALTH);
    let draining = pool.draining_endpoints(&serving, |_| needs_envoy_counter);
    let serving_addresses = serving
        .iter()
        .filter_map(|backend| backend.address)
        .collect();
    pool.set_written(serving_addresses, draining);

    let mut ports = Vec::new();
    for (address, &is_serving) in &pool.written {
        let port = i32::from(address.port());
        ports.push(if is_serving { port } else { -port });
    }
    ports
}

/// Simulates a response of Envoy with the file's endpoints, as modified by `edit`.
fn respond(pool: &mut EnvoyPool, edit: impl Fn(&mut LoadedPool)) {
    let mut loaded = LoadedPool {
        has_cluster: true,
        has_health_checks: false,
        endpoints: BTreeMap::new(),
    };
    for (&address, is_serving) in &pool.written {
        let endpoint = Endpoint {
            is_draining: !is_serving,
            open_requests: Some(0),
            ..Endpoint::default()
        };
        loaded.endpoints.insert(address, endpoint);
    }

    edit(&mut loaded);
    pool.set_loaded(loaded);
}

/// The endpoint of the first backend, which is added if it is missing.
fn first_endpoint(loaded: &mut LoadedPool) -> &mut Endpoint {
    let idle = Endpoint {
        open_requests: Some(0),
        ..Endpoint::default()
    };
    loaded.endpoints.entry(address(1)).or_insert(idle)
}

/// Makes a response include the first backend, even if the file omits it.
fn add_first_endpoint(loaded: &mut LoadedPool) {
    loaded.endpoints.entry(address(1)).or_default();
}

/// A pool that Envoy has loaded with two backends. The first has since been ordered to drain.
fn draining_pool() -> EnvoyPool {
    let mut pool = EnvoyPool::default();
    set_listed(&mut pool, &[Ready, Ready]);
    write(&mut pool, SOCKETS_COUNT);
    respond(&mut pool, |_| {});

    set_listed(&mut pool, &[Draining, Ready]);
    pool
}

fn is_first_closed(pool: &EnvoyPool) -> bool {
    pool.is_closed(&pool.listed[0])
}

#[test]
fn a_draining_backend_is_removed_immediately_and_closed_after_two_responses() {
    let mut pool = draining_pool();
    assert_eq!(write(&mut pool, SOCKETS_COUNT), [2]);

    // Envoy still has the endpoint in its first response.
    respond(&mut pool, add_first_endpoint);
    for _ in 0..MATCHING_RESPONSES_MIN {
        assert!(!is_first_closed(&pool));
        respond(&mut pool, |_| {});
    }
    assert!(is_first_closed(&pool));
    assert!(pool.is_stable());

    set_listed(&mut pool, &[Draining, Ready, Ready]);
    write(&mut pool, SOCKETS_COUNT);
    assert!(
        is_first_closed(&pool),
        "an unrelated change leaves the backend closed"
    );

    respond(&mut pool, add_first_endpoint);
    assert!(!is_first_closed(&pool), "Envoy has the endpoint again");
}

#[test]
fn an_endpoint_that_only_envoy_can_count_stays_until_its_last_request_has_ended() {
    let mut pool = draining_pool();

    // The first 0 proves nothing, because Envoy has not yet loaded the file.
    for open_requests in [0, 1, 1, 0] {
        assert_eq!(write(&mut pool, ONLY_ENVOY_COUNTS), [-1, 2]);
        respond(&mut pool, |loaded| {
            first_endpoint(loaded).open_requests = Some(open_requests);
        });
        assert!(!is_first_closed(&pool));
    }

    assert_eq!(write(&mut pool, ONLY_ENVOY_COUNTS), [2]);
}

#[test]
fn an_endpoint_that_envoy_keeps_for_its_checks_is_marked_as_draining() {
    let mut pool = draining_pool();
    write(&mut pool, SOCKETS_COUNT);
    respond(&mut pool, |loaded| {
        first_endpoint(loaded).is_pending_removal = true;
    });

    for _ in 0..MATCHING_RESPONSES_MIN {
        assert_eq!(write(&mut pool, SOCKETS_COUNT), [-1, 2]);
        respond(&mut pool, |_| {});
    }

    for _ in 0..MATCHING_RESPONSES_MIN {
        assert_eq!(write(&mut pool, SOCKETS_COUNT), [2]);
        respond(&mut pool, |loaded| {
            *first_endpoint(loaded) = Endpoint {
                is_pending_removal: true,
                open_requests: Some(0),
                is_draining: true,
                ..Endpoint::default()
            }
        });
    }

    assert!(is_first_closed(&pool));
    assert!(pool.is_stable());
}

#[test]
fn failing_backends_are_left_out_unless_envoy_checks_them_itself() {
    let mut pool = draining_pool();
    set_listed(&mut pool, &[Down, Ready, Down, Down]);
    assert_eq!(write(&mut pool, SOCKETS_COUNT), [2]);

    // The fleet's floor has decided already, and Envoy may have a standby.
    set_listed(&mut pool, &[Down, Down]);
    assert_eq!(write(&mut pool, SOCKETS_COUNT), [0; 0]);

    set_listed(&mut pool, &[Down, Ready]);
    for (is_up, serving_with_shared_health) in [(false, 2), (true, 1)] {
        respond(&mut pool, |loaded| {
            loaded.has_health_checks = true;
            first_endpoint(loaded).is_up = Some(is_up);
        });

        assert_eq!(pool.serving_backends(LOCAL_HEALTH).len(), 2);
        assert_eq!(
            pool.serving_backends(SHARED_HEALTH).len(),
            serving_with_shared_health
        );
    }
}
