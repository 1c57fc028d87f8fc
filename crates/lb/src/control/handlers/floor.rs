//! Checks an order against the floor before it is given. Balancers enforce the floor again, because
//! two commands can race.

use std::{collections::BTreeSet, time::Duration};

use phalanx_proto::NodeId;
use tokio::time::sleep;

use crate::{
    control::{Service, messages::refusal::Refusal},
    lb::{
        PoolMargin,
        fleet::{FloorAnswers, PoolChange},
    },
};

/// How often, and at which interval, an order that would empty a pool asks the balancers again.
/// They may not have reported a backend yet that the previous command has put back.
const RECHECKS: usize = 10;
const RECHECK_INTERVAL: Duration = Duration::from_millis(500);

/// The consequences of an order that has passed the floor check.
#[derive(Default)]
pub(super) struct FloorOutcome {
    /// The pools that the order leaves without a working backend.
    pub(super) emptied: Vec<PoolMargin>,
    /// The live nodes whose floors could not be checked.
    pub(super) silent: BTreeSet<NodeId>,
}

/// Refuses an order that would cross the floor of any balancer, or empty a pool of two or more.
/// Reuses the `answers` if they are for this change.
pub(super) async fn check(
    service: &Service,
    change: &PoolChange,
    answers: FloorAnswers,
    below_floor: bool,
) -> Result<FloorOutcome, Refusal> {
    let (mut margins, silent) = if !below_floor && takes_a_backend_out(change) {
        margins_with_last_backend_kept(service, change, answers).await?
    } else {
        let fleet = service.fleet()?;
        let cluster = service.cluster();
        fleet.margins_everywhere(cluster, change, answers).await
    };

    if !below_floor && margins.iter().any(|margin| margin.crosses_floor) {
        margins.retain(|margin| margin.crosses_floor);
        let backends = change.losses().map(|(name, _)| name.clone()).collect();
        return Err(Refusal::Floor {
            backends,
            margins,
            has_additions: !change.added.is_empty(),
        });
    }

    margins.retain(|margin| margin.is_last);
    Ok(FloorOutcome {
        emptied: margins,
        silent,
    })
}

/// The margins and the silent nodes, where emptying a pool of two or more crosses its floor too.
async fn margins_with_last_backend_kept(
    service: &Service,
    change: &PoolChange,
    mut answers: FloorAnswers,
) -> Result<(Vec<PoolMargin>, BTreeSet<NodeId>), Refusal> {
    let fleet = service.fleet()?;

    let mut rechecks = 0;
    loop {
        let known_answers = std::mem::take(&mut answers);
        let (mut margins, silent) = fleet
            .margins_everywhere(service.cluster(), change, known_answers)
            .await;

        let is_refused_anyway = margins.iter().any(|margin| margin.crosses_floor);
        let empties_a_pool = margins.iter().any(empties_larger_pool);
        if is_refused_anyway || !empties_a_pool || rechecks == RECHECKS {
            for margin in &mut margins {
                margin.crosses_floor |= empties_larger_pool(margin);
            }
            return Ok((margins, silent));
        }

        rechecks += 1;
        sleep(RECHECK_INTERVAL).await;
    }
}

/// Whether a change does more than give backends other pools or addresses.
fn takes_a_backend_out(change: &PoolChange) -> bool {
    let added: BTreeSet<_> = change.added.iter().map(|(name, _)| name).collect();
    change.losses().any(|(name, _)| !added.contains(name))
}

/// Whether an order takes the last working backend of a pool of two or more. Only commands refuse
/// that: balancers would hold the removal of a retired pool for ever.
fn empties_larger_pool(margin: &PoolMargin) -> bool {
    margin.is_last && !margin.loses_nothing && margin.size > 1
}
