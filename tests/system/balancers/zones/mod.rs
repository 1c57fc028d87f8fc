//! `prefer-zone` at all six kinds of balancer, under traffic, each beside a twin without an agent.
//! Every shape of site goes through the same scenes.
//!
//! `--nocapture` prints three counts for each scene and balancer: its failed requests, those of its
//! twin in brackets, and its requests that have left the zone.

mod backend;
mod haproxy;
mod judge;
mod programs;
mod shapes;
mod site;
mod templates;
mod twins;

use tokio::{sync::Mutex, time::sleep};

use self::{
    judge::{Cause, Judge, Requests, SETTLING, Zones},
    shapes::Shape,
    site::{Layout, Site},
};
use crate::support::{balancers::request::Reply, wait::until};

/// The zone whose backends die.
const STRUCK_ZONE: &str = "fra";
/// The struck zone is the larger part of the pool, and one backend has no zone.
const UNEQUAL: Layout = Layout {
    own_zone: STRUCK_ZONE,
    zones: &[(STRUCK_ZONE, 5), ("lon", 2), ("ams", 1), ("", 1)],
};

/// A site has ten balancers, and a second site would delay their checks.
static TURN: Mutex<()> = Mutex::const_new(());

/// A site in its scenes.
struct Play {
    site: Site,
    judge: Judge,
    /// The number of backends in the struck zone, which come first.
    struck_count: usize,
}

impl Play {
    fn is_own_zone_struck(&self) -> bool {
        self.site.own_zone == STRUCK_ZONE
    }

    /// Where the requests must go while this many backends of the struck zone work.
    fn requests_with(&self, working: usize) -> Requests {
        if self.is_own_zone_struck() && 2 * working >= self.struck_count {
            Requests::Stay
        } else {
            Requests::Leave
        }
    }

    /// The number of backends that share the requests while this many of the struck zone work.
    fn sharing_count(&self, working: usize) -> usize {
        match self.requests_with(working) {
            Requests::Stay => working,
            Requests::Leave => working + self.site.backends.len() - self.struck_count,
        }
    }

    async fn recover(&mut self) {
        self.site.revive_all().await;

        let zones: Zones = if self.is_own_zone_struck() {
            [STRUCK_ZONE.into()].into()
        } else {
            let backends = self.site.backends.iter();
            backends.map(|backend| backend.zone.into()).collect()
        };
        self.judge.until_routed_to(&self.site, &zones).await;
    }

    /// Ends a scene after which this many backends of the struck zone work.
    async fn end(&mut self, scene: &str, cause: Cause, working: usize) {
        let requests = self.requests_with(working);
        self.judge.scene(&self.site, scene, cause, requests).await;

        let operator = &self.site.operators[0];
        self.judge.routes(&self.site, scene, operator).await;
    }

    async fn deaths(&mut self) {
        for index in 0..self.struck_count {
            let working = self.struck_count - index;
            let one_in = self.sharing_count(working);

            self.site.backends[index].kill();
            let scene = format!("death {} of {}", index + 1, self.struck_count);
            self.end(&scene, Cause::Deaths { one_in }, working - 1)
                .await;
        }
        self.recover().await;

        let one_in = self.sharing_count(self.struck_count) / self.struck_count;
        self.site.kill_zone(STRUCK_ZONE);
        self.end("all die at once", Cause::Deaths { one_in }, 0)
            .await;
    }

    /// Kills the other zones too.
    async fn outage(&mut self) {
        let scene = "all zones die";
        for backend in &mut self.site.backends[self.struck_count..] {
            backend.kill();
        }

        sleep(SETTLING).await;
        let operator = &self.site.operators[0];
        self.judge.routes(&self.site, scene, operator).await;

        if self.site.shape == Shape::Rules {
            let has_error_page = |reply: &Reply| reply.body == "sorry";
            self.judge.answers(&self.site, scene, has_error_page).await;
        }
    }

    async fn orders(&mut self) {
        let zone = ["--zone", STRUCK_ZONE];
        self.site
            .run(&[&["drain", "--wait", "60"], &zone[..]].concat());
        self.end("the zone is drained", Cause::Orders, 0).await;

        self.site
            .run(&[&["undrain", "--wait", "60"], &zone[..]].concat());
        self.recover().await;

        let roll = ["roll", "--run", "true", "--ready", "true", "--steady", "3"];
        self.site.run(&[&roll, &zone[..]].concat());
        self.end("a roll through the zone", Cause::Orders, self.struck_count)
            .await;

        self.site.run(&["drain", "lon-1", "--wait", "60"]);
        self.site.run(&["undrain", "lon-1", "--wait", "60"]);
        self.end("a drain in another zone", Cause::Orders, self.struck_count)
            .await;
    }

    async fn partition(&mut self) {
        for operator in &self.site.operators {
            operator.signal("STOP");
        }
        sleep(SETTLING).await;

        let scene = "the zones are cut apart";
        let requests = self.requests_with(self.struck_count);
        self.judge
            .scene(&self.site, scene, Cause::Orders, requests)
            .await;
        self.judge.routes(&self.site, scene, &self.site.agent).await;

        for operator in &self.site.operators {
            operator.signal("CONT");
        }
        self.recover().await;
    }

    async fn without_agent(&mut self) {
        let scene = "the agent dies, and then all backends";
        let one_in = self.sharing_count(self.struck_count) / self.struck_count;
        self.site.agent.kill();
        self.site.kill_zone(STRUCK_ZONE);

        let cause = Cause::DeathsWithoutAgent { one_in };
        self.judge
            .scene(&self.site, scene, cause, Requests::Leave)
            .await;

        let mut known_routes = judge::routes(&self.site, &self.site.operators[0]);
        known_routes.remove("pool");
        assert_eq!(known_routes, [].into(), "the agent's routes are not known");

        if self.site.shape == Shape::Rules {
            let has_header = |reply: &Reply| reply.header("x-rule") == Some("yes");
            self.judge.answers(&self.site, scene, has_header).await;

            self.site.services.second.kill();
            self.judge
                .rules(&self.site, "the second service dies too")
                .await;
            self.site.services.login.kill();
            self.judge.rules(&self.site, "the login dies too").await;
        }
    }

    /// `doctor` and `balancers` must name exactly the balancers without a fallback.
    async fn warnings(&self) {
        let fronts = self.site.fronts.iter().map(|front| front.name);
        let expected: Vec<_> = fronts
            .filter(|name| !self.site.shape.has_fallback(name))
            .collect();

        let doctor = self.site.doctor();
        let warnings: Vec<_> = doctor
            .lines()
            .filter(|line| line.contains("prefers its zone"))
            .collect();
        assert_eq!(warnings.len(), expected.len(), "{doctor}");

        until("`balancers` names those without a fallback", || {
            let answer = self.site.ask(&self.site.operators[0], "balancers");
            let rows = answer["balancers"].as_array().unwrap().iter();
            let remarked = rows.filter(|row| row["why"] != "");
            remarked.map(|row| &row["balancer"]).eq(&expected)
        })
        .await;
    }
}

async fn play(shape: Shape, layout: Layout) {
    let _turn = TURN.lock().await;
    let Some(site) = Site::start(shape, layout).await else {
        return;
    };
    let (_, struck_count) = layout.zones[0];
    let mut play = Play {
        site,
        judge: Judge::default(),
        struck_count,
    };

    play.recover().await;
    play.warnings().await;
    play.end("all is well", Cause::Orders, struck_count).await;

    play.deaths().await;
    // A site with a backup of its own has no outage.
    if shape != Shape::Sessions {
        play.outage().await;
    }
    play.recover().await;

    play.orders().await;
    play.partition().await;
    play.without_agent().await;

    assert_eq!(play.judge.faults, [""; 0]);
}

mod matrix {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn requests_stay_in_their_zone_and_fail_over_at_every_balancer() {
        let layout = Layout {
            own_zone: STRUCK_ZONE,
            zones: &[(STRUCK_ZONE, 3), ("lon", 2), ("ams", 2)],
        };
        play(Shape::Plain, layout).await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_balancer_in_a_zone_without_backends_uses_all_that_work() {
        let layout = Layout {
            own_zone: "nyc",
            ..UNEQUAL
        };
        play(Shape::Plain, layout).await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn no_request_skips_a_login_or_a_rewrite_or_reaches_another_service() {
        play(Shape::Rules, UNEQUAL).await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn sessions_stick_to_named_servers_and_the_sites_own_backup_stays_last() {
        play(Shape::Sessions, UNEQUAL).await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_hash_keeps_its_backend_and_holds_up_no_drain() {
        play(Shape::Hashing, UNEQUAL).await;
    }
}
