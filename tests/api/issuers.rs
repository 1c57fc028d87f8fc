//! Each mix of issuers, required revocation lists, roles and signing forms one cluster, or warns
//! with the cause. `--nocapture` shows the table.
//!
//! As in docs/deploying.md, two seeds have certificates of the root and know all issuers. Each of
//! two edge nodes knows only its own.

use std::time::Duration;

use futures_util::future::join_all;
use phalanx::{
    Cluster, Config, Sign,
    certs::{Identity, Roles},
    testing::TestCluster,
};
use tokio::time::{Instant, sleep};

use crate::support::{cases, lines::Lines, mint::Mint};

/// A warning is due after a minute, at the next push-pull.
const WARNING_TIME: Duration = Duration::from_secs(90);
const YEAR_OF_NEXT_LIST: i32 = 2200;

/// The signers of the edge nodes' certificates.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Issuers {
    RootByHand,
    One,
    OneAndRoot,
    Two,
    /// The second has published no revocation list.
    TwoWithOneList,
}

/// The nodes that have a setting.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Nodes {
    None,
    All,
    FirstEdge,
}

impl Nodes {
    const EACH: [Self; 3] = [Self::None, Self::All, Self::FirstEdge];

    fn have(self, number: usize) -> bool {
        self == Self::All || (self == Self::FirstEdge && number == 2)
    }
}

#[derive(Clone, Copy, Debug)]
struct Mix {
    issuers: Issuers,
    crl_required: Nodes,
    roles: Nodes,
    signing: Nodes,
}

#[derive(Debug, PartialEq)]
enum Outcome {
    OneCluster,
    /// A node does not start, or logs a warning, with this cause.
    Reported(&'static str),
    Silent,
}

impl Mix {
    fn all() -> Vec<Self> {
        let kinds = [
            Issuers::RootByHand,
            Issuers::One,
            Issuers::OneAndRoot,
            Issuers::Two,
            Issuers::TwoWithOneList,
        ];
        let mut all = Vec::new();
        for issuers in kinds {
            for crl_required in Nodes::EACH {
                for roles in Nodes::EACH {
                    all.extend(Nodes::EACH.map(|signing| Self {
                        issuers,
                        crl_required,
                        roles,
                        signing,
                    }));
                }
            }
        }
        all
    }

    /// Whether the settings contradict one another, so that no cluster can form.
    fn has_conflict(self) -> bool {
        let misses_list =
            self.issuers == Issuers::TwoWithOneList && self.crl_required != Nodes::None;
        misses_list || self.roles == Nodes::FirstEdge || self.signing == Nodes::FirstEdge
    }

    /// The identities of the two seeds and the two edge nodes.
    fn identities(self) -> [Identity; 4] {
        let root = Mint::new("root");
        let issuers = ["fra", "lon"].map(|name| root.below(name, |_| {}));
        let [first, second] = issuers.each_ref().map(Some);
        let edges = match self.issuers {
            Issuers::RootByHand => [None, None],
            Issuers::One => [first, first],
            Issuers::OneAndRoot => [first, None],
            Issuers::Two | Issuers::TwoWithOneList => [first, second],
        };
        let with_list = if self.issuers == Issuers::TwoWithOneList {
            &issuers[..1]
        } else {
            &issuers[..]
        };

        std::array::from_fn(|number| {
            let issuer = number.checked_sub(2).and_then(|edge| edges[edge]);
            let name = format!("spiffe://edge/node/n{number}");
            let leaf = issuer.unwrap_or(&root).certificate(&name, |_| {});
            let chain = leaf.pem + &issuer.map_or_default(Mint::roots);

            let mut authorities = root.roots();
            let mut lists = root.list(1, YEAR_OF_NEXT_LIST);
            for known in with_list {
                if number < 2 || issuer.is_some_and(|issuer| std::ptr::eq(issuer, known)) {
                    authorities.push_str(&known.roots());
                    lists.extend(known.list(1, YEAR_OF_NEXT_LIST));
                }
            }

            let key = leaf.key.serialize_pem();
            let identity =
                Identity::from_pem(authorities.as_bytes(), chain.as_bytes(), key.as_bytes());
            identity.unwrap().with_crl_pem(&lists).unwrap()
        })
    }

    async fn start(self, number: usize, identity: Identity) -> Result<Cluster, phalanx::Error> {
        let mut config = Config::with_identity(identity);
        config.bind_address = [10, 0, 0, u8::try_from(number).unwrap() + 1].into();
        config.seeds = vec!["10.0.0.1:7946".into(), "10.0.0.2:7946".into()];
        config.tls.crl_required = self.crl_required.have(number);
        if self.roles.have(number) {
            config.roles = Roles::Enforce;
        }
        if self.signing.have(number) {
            config.sign = Sign::All;
        }

        let node = Cluster::new(config)?;
        node.start().await?;
        node.broadcast("notes", number.to_string(), &true)?;
        Ok(node)
    }

    /// Returns the outcome, and the time that it took.
    async fn run(self) -> (Outcome, Duration) {
        let _network = TestCluster::start(0).await.unwrap();
        let (lines, _guard) = Lines::keep();
        let started_at = Instant::now();

        let identities = self.identities().into_iter().enumerate();
        let starts =
            join_all(identities.map(|(number, identity)| self.start(number, identity))).await;
        let nodes = match starts.into_iter().collect::<Result<Vec<_>, _>>() {
            Ok(nodes) => nodes,
            Err(error) => return (cause_in(&[error.to_string()]), Duration::ZERO),
        };

        let has_all =
            |node: &Cluster| node.cluster_size() == 4 && node.states(&"notes".into()).len() == 4;
        while !nodes.iter().all(has_all) {
            if started_at.elapsed() >= WARNING_TIME {
                return (cause_in(&lines.with(&["WARN"])), WARNING_TIME);
            }
            sleep(Duration::from_millis(100)).await;
        }
        (Outcome::OneCluster, started_at.elapsed())
    }
}

fn cause_in(lines: &[String]) -> Outcome {
    let causes = ["crl-required", "roles", "signs"];
    let cause = causes
        .into_iter()
        .find(|cause| lines.iter().any(|line| line.contains(cause)));
    cause.map_or(Outcome::Silent, Outcome::Reported)
}

const TWO_ISSUERS: Mix = Mix {
    issuers: Issuers::Two,
    crl_required: Nodes::All,
    roles: Nodes::All,
    signing: Nodes::None,
};

#[tokio::test(start_paused = true)]
async fn the_nodes_of_two_issuers_meet_although_they_require_revocation_lists() {
    assert_eq!(TWO_ISSUERS.run().await.0, Outcome::OneCluster);
}

mod slow {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_claim_that_stays_unverifiable_for_a_minute_is_a_warning() {
        let _network = TestCluster::start(0).await.unwrap();
        let (lines, _guard) = Lines::keep();
        let mix = Mix {
            issuers: Issuers::TwoWithOneList,
            crl_required: Nodes::FirstEdge,
            ..TWO_ISSUERS
        };
        let identities = mix.identities().into_iter().enumerate();
        let _nodes =
            join_all(identities.map(|(number, identity)| mix.start(number, identity))).await;
        let warnings = || {
            lines.with(&[
                "WARN",
                "cannot be verified",
                "node=n2",
                "peer=n3",
                "crl-required",
            ])
        };

        sleep(Duration::from_secs(55)).await;
        assert_eq!(warnings().len(), 0);
        sleep(Duration::from_secs(35)).await;
        assert_eq!(warnings().len(), 1);
    }

    #[test]
    fn each_mix_forms_one_cluster_or_names_the_cause() {
        let step = if cases::all() { 1 } else { 13 };
        let mut wrong = Vec::new();

        for mix in Mix::all().into_iter().step_by(step) {
            let mut runtime = tokio::runtime::Builder::new_current_thread();
            let runtime = runtime.enable_all().start_paused(true).build().unwrap();
            let (outcome, time) = runtime.block_on(mix.run());
            println!("{mix:?}: {outcome:?} after {time:.1?}");

            let is_right = outcome == Outcome::OneCluster
                || (mix.has_conflict() && outcome != Outcome::Silent);
            if !is_right {
                wrong.push((mix, outcome));
            }
        }
        assert!(wrong.is_empty(), "{wrong:#?}");
    }
}
