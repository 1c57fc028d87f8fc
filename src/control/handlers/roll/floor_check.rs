//! Tests the turns of a roll against its floors and those of the balancers, with the count that a
//! drain uses.

use std::collections::{BTreeMap, BTreeSet};

use super::{
    messages::{RollTerms, TurnStanding},
    plan::resolve,
    survey::FoundTurn,
};
use crate::{
    NodeId,
    control::{
        Service,
        handlers::targets::{self, OrderTarget, Purpose},
        messages::refusal::Refusal,
    },
    lb::{
        FloorRules, MinReady, PoolMargin,
        fleet::{BalancerRecords, FloorAnswers, PoolChange},
    },
    util::{
        shown::{bare, listed},
        small_map::SmallMap,
    },
};

const HALF: MinReady = MinReady::percent(50);
/// The most turns that a plan tests. Each test may ask all nodes.
const TESTS_MAX: usize = 16;
const UNCOUNTED: &str =
    "no balancer says how many backends work; --min-ready 0 goes on without that";

/// The floors' effect on a whole roll.
pub(super) enum RoomOutlook {
    Enough,
    /// A turn lacks room, and the roll itself will make none. The text says why.
    Lacking(String),
    /// A turn would lack room even if all other backends worked.
    TooSmall(String),
}

/// Tests one turn of each kind: turns that take equally many servers from the same pools have the
/// same room.
pub(super) async fn outlook(
    service: &Service,
    turns: &[FoundTurn],
    params: &RollTerms,
) -> Result<RoomOutlook, Refusal> {
    let mut kinds = SmallMap::new();
    for resolved in turns.iter().filter(|resolved| resolved.needs_room()) {
        kinds
            .entry((taken_by_pool(resolved), resolved.usage.backups.is_empty()))
            .or_insert(resolved);
    }
    // The backends that are out or down go first, and each then counts for the later turns.
    let is_repaired = |resolved: &&FoundTurn| {
        matches!(
            resolved.turn.standing,
            TurnStanding::Inherited | TurnStanding::Down
        )
    };
    let repaired: Vec<_> = turns
        .iter()
        .filter(is_repaired)
        .map(taken_by_pool)
        .collect();
    let mut outlook = RoomOutlook::Enough;
    for ((taken, _), resolved) in kinds.iter().take(TESTS_MAX) {
        let backend = &resolved.turn.backend;
        let targets = resolve(service, &resolved.selectors, Purpose::Give { force: false }).await?;
        let (margins, _) = margins(service, &targets, params).await?;
        if is_uncounted(&margins, &resolved.pools(), params) {
            outlook = RoomOutlook::Lacking(format!("{backend} has no room: {UNCOUNTED}"));
        }
        for margin in margins.iter().filter(|margin| margin.crosses_floor) {
            let pool = &margin.pool;
            let rest = margin
                .size
                .saturating_sub(taken.get(pool).copied().unwrap_or(1))
                .max(margin.remaining);
            if rest < margin.floor {
                return Ok(RoomOutlook::TooSmall(too_small(
                    backend, margin, rest, params,
                )));
            }
            let gained: usize = repaired.iter().filter_map(|taken| taken.get(pool)).sum();
            if margin.remaining + gained < margin.floor {
                outlook = RoomOutlook::Lacking(format!(
                    "{backend} has no room: {margin}; return a backend that is out, or lower {}",
                    remedy(margin, rest.min(margin.remaining + gained), params)
                ));
            }
        }
    }
    Ok(outlook)
}

/// Says why these targets cannot be out at once now.
pub(super) async fn lack_of_room(
    service: &Service,
    targets: &[OrderTarget],
    params: &RollTerms,
) -> Result<Option<String>, Refusal> {
    let (margins, silent) = margins(service, targets, params).await?;
    if !silent.is_empty() {
        return Ok(Some(format!(
            "{} does not answer",
            listed(silent.iter().map(NodeId::as_str))
        )));
    }
    let pools = targets
        .iter()
        .flat_map(|target| &target.pools)
        .cloned()
        .collect();
    if is_uncounted(&margins, &pools, params) {
        return Ok(Some(UNCOUNTED.into()));
    }
    Ok(margins
        .iter()
        .find(|margin| margin.crosses_floor)
        .map(ToString::to_string))
}

async fn margins(
    service: &Service,
    targets: &[OrderTarget],
    params: &RollTerms,
) -> Result<(Vec<PoolMargin>, BTreeSet<NodeId>), Refusal> {
    let fleet = service.fleet()?;
    let change = PoolChange {
        floors: floors(params),
        ..targets::taking(targets)
    };
    let (mut margins, silent) = fleet
        .margins_everywhere(service.cluster(), &change, FloorAnswers::default())
        .await;
    // A node without balancers counts by the list alone, even in a pool that the fleet's balancers
    // lack.
    let records = BalancerRecords::of(service.cluster(), fleet);
    margins.retain(|margin| margin.pool.is_empty() || !records.lack(&margin.pool));
    Ok((margins, silent))
}

fn floors(params: &RollTerms) -> FloorRules {
    let orders = params.min_ready.unwrap_or(HALF);
    FloorRules {
        orders,
        pools: params.min_ready_in.clone(),
        ..FloorRules::default()
    }
}

/// Whether the roll has a floor in these pools, and nobody counts their backends.
fn is_uncounted(margins: &[PoolMargin], pools: &BTreeSet<String>, params: &RollTerms) -> bool {
    let floors = floors(params);
    margins.is_empty()
        && pools
            .iter()
            .any(|pool| floors.for_orders(pool) != MinReady::NONE)
}

/// The number of backends that a turn takes from each pool.
fn taken_by_pool(resolved: &FoundTurn) -> BTreeMap<String, usize> {
    let backends: BTreeSet<_> = resolved
        .servers
        .iter()
        .map(|server| (&server.pool, &server.name))
        .collect();
    let mut counts = BTreeMap::new();
    for (pool, _) in backends {
        *counts.entry(pool.clone()).or_default() += 1;
    }
    counts
}

fn too_small(backend: &str, margin: &PoolMargin, remaining: usize, params: &RollTerms) -> String {
    let PoolMargin {
        pool, size, floor, ..
    } = margin;
    format!(
        "pool {:?} is too small: without {backend} it has {remaining} of {size} backends, and its floor is {floor}; add a \
         backend, or lower {}; nothing was changed",
        bare(pool),
        remedy(margin, remaining, params)
    )
}

/// Names the setting that has made a margin's floor, and the value that would leave room with
/// `rest` backends.
fn remedy(margin: &PoolMargin, remaining: usize, params: &RollTerms) -> String {
    let pool = bare(&margin.pool);
    if floors(params).for_orders(&margin.pool).of(margin.size) < margin.floor {
        "the balancers' min-ready".into()
    } else if pool.is_empty() {
        format!("--min-ready to {remaining}")
    } else {
        format!("--min-ready for this pool alone: --min-ready {pool}={remaining}")
    }
}
