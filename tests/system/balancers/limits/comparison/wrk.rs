//! Runs one `wrk` against each of two balancers at the same time.

use std::{fmt, net::SocketAddr, path::PathBuf};

use serde::Deserialize;
use tokio::process::Command;

use crate::support::{process::outcome, skip::find};

const SCRIPT: &str = concat!(
    env!("CARGO_MANIFEST_DIR"),
    "/tests/system/balancers/limits/comparison/count.lua"
);

pub(super) struct Wrk(PathBuf);

/// The responses of one balancer. All zero if it refused the connection.
#[derive(Clone, Copy, Debug, Default, Deserialize)]
pub(super) struct Tally {
    pub(super) seconds: f64,
    pub(super) allowed: u32,
    pub(super) denied: u32,
    /// Statuses other than 200 and 429, and broken connections.
    pub(super) failed: u32,
    pub(super) median_us: i32,
}

impl Wrk {
    pub(super) fn find() -> Option<Self> {
        find("wrk").map(Self)
    }

    pub(super) async fn run(
        &self,
        fronts: [SocketAddr; 2],
        connections: u32,
        seconds: u32,
    ) -> [Tally; 2] {
        let run = async |front| {
            let mut command = Command::new(&self.0);
            command.args([
                "-t1",
                &format!("-c{connections}"),
                &format!("-d{seconds}s"),
                "-s",
                SCRIPT,
            ]);
            let ended = outcome(
                &command
                    .arg(format!("http://{front}/"))
                    .output()
                    .await
                    .unwrap(),
            );
            if ended.err.contains("unable to connect") {
                return Tally::default();
            }
            serde_json::from_str(ended.out.lines().last().unwrap_or_default()).expect(&ended.err)
        };
        tokio::join!(run(fronts[0]), run(fronts[1])).into()
    }
}

impl Tally {
    pub(super) fn allowed_rate(self) -> f64 {
        f64::from(self.allowed) / self.seconds
    }

    pub(super) fn offered_rate(self) -> f64 {
        f64::from(self.allowed + self.denied + self.failed) / self.seconds
    }
}

impl fmt::Display for Tally {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (self.allowed, self.denied, self.failed) {
            (0, 0, 0) => f.write_str("no answer"),
            (0, 0, _) => f.write_str("all fail"),
            (_, 0, 0) => f.write_str("all pass"),
            (_, _, 0) => write!(f, "{:.0}/s", self.allowed_rate()),
            (_, _, failed) => write!(f, "{:.0}/s, {failed} fail", self.allowed_rate()),
        }
    }
}
