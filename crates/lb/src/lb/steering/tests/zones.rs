//! Tests of the floor and of a zone's weight in a pool that prefers its zone.

use super::*;

/// A node in the zone fra, which has the backends `a` to `d`. `x` and `y` have a zone each.
fn node_in_fra(floor: MinReady, prefers_zone: bool) -> Node {
    let mut rules = rules();
    rules.floors = FloorRules {
        health: floor,
        ..FloorRules::default()
    };
    if prefers_zone {
        rules.prefer_zone.insert("web".into());
    }

    let mut node = Node::new(rules);
    node.update(|steering, now| steering.set_zone(Some("fra"), now));
    for (names, zone) in [("abcd", "fra"), ("x", "lon"), ("y", "ams")] {
        for name in names.chars() {
            node.list(name, Some(entry_in(zone)));
        }
    }
    node.update(Steering::on_synced);
    node
}

fn entry_in(zone: &str) -> Backend {
    Backend {
        zone: Some(zone.into()),
        ..entry("10.0.0.1:80")
    }
}

impl Node {
    fn stays(&self) -> bool {
        self.steering.stays_in_zone("web")
    }

    /// Drains and then removes the backends, as a source does.
    fn retire(&mut self, names: &str) {
        for name in names.chars() {
            self.drain(name);
            self.list(name, None);
            self.input(name, SteeringInput::Drain(None));
        }
    }
}

#[test]
fn a_large_zone_that_fails_stays_out_while_another_meets_the_floor() {
    let mut node = node_in_fra(HALF, true);

    node.check_all("abcd", Unhealthy, Unhealthy);
    assert_eq!(node.ready(), "xy");

    node.check_all("xy", Unhealthy, Unhealthy);
    assert_eq!(node.ready(), "abcdxy", "the check may be broken");
}

#[test]
fn no_zone_meets_the_floor_of_an_ordinary_pool_or_one_that_is_a_number() {
    for (floor, prefers_zone) in [(HALF, false), (MinReady::count(3), true)] {
        let mut node = node_in_fra(floor, prefers_zone);

        node.check_all("abcd", Unhealthy, Unhealthy);

        assert_eq!(node.ready(), "abcdxy");
    }
}

#[test]
fn a_server_without_a_zone_does_not_meet_the_floor_alone() {
    let mut node = node_in_fra(HALF, true);
    node.list('s', Some(entry("127.0.0.1:8081")));

    node.check_all("abcdxy", Unhealthy, Unhealthy);

    assert_eq!(node.ready(), "abcdsxy");
}

#[test]
fn a_drained_zone_does_not_meet_the_floor() {
    let mut node = node_in_fra(HALF, true);

    node.drain_all("xy");
    node.check_all("abcd", Unhealthy, Unhealthy);

    assert_eq!(node.ready(), "abcd");
}

#[test]
fn backends_that_fail_and_leave_the_list_count_for_their_zone_for_ten_minutes() {
    let mut node = node_in_fra(HALF, true);

    node.check_all("abc", Unhealthy, Unhealthy);
    node.retire("abc");
    assert!(node.steering.has_failed_over("web"));
    assert!(node.steering.next_timeout() > Some(node.now + Duration::from_mins(9)));

    node.wait(Duration::from_mins(10));
    node.wait(Duration::from_secs(10));
    assert!(node.stays());
}

#[test]
fn a_new_backend_replaces_one_that_was_lost() {
    let mut node = node_in_fra(HALF, true);
    node.check_all("abc", Unhealthy, Unhealthy);
    node.retire("abc");

    node.list('e', Some(entry_in("fra")));
    node.check('e', Healthy, Healthy);
    node.wait(Duration::from_secs(10));

    assert!(node.stays());
}

#[test]
fn a_zone_that_is_scaled_down_keeps_its_requests() {
    let mut node = node_in_fra(HALF, true);

    for name in "abc".chars() {
        node.drain(name);
        node.check(name, Unhealthy, Unhealthy); // it is shut down after its drain
        node.list(name, None);
    }

    assert!(node.stays());
}
