//! Tests the turns of a roll against its floors and those of the balancers, with the count that a
//! drain uses.

use std::collections::{BTreeMap, BTreeSet};

use phalanx_proto::{
    NodeId,
    util::{display::escaped, small_map::SmallMap},
};

use super::{
    fleet_servers::ResolvedTurn,
    messages::{RollTerms, TurnStanding},
    plan::resolve,
};
use crate::{
    control::{
        Service,
        handlers::targets::{self, OrderTarget, Purpose},
        lost_nodes,
        messages::refusal::Refusal,
    },
    lb::{
        FloorRules, MinReady, PoolMargin,
        fleet::{BalancerRecords, FloorAnswers, PoolChange},
    },
};

const DEFAULT_MIN_READY: MinReady = MinReady::percent(50);
/// The maximum number of turns that a plan tests. Each test may query all nodes.
const TESTED_TURNS_MAX: usize = 16;
const UNCOUNTED_MESSAGE: &str =
    "no balancer says how many backends work; --min-ready 0 goes on without that";

/// The floors' effect on a whole roll.
pub(super) enum FloorForecast {
    Enough,
    /// A floor blocks a turn, and the roll itself will not change that. The string is the reason.
    Blocked(String),
    /// A floor would block a turn even if all other backends worked.
    TooSmall(String),
}

/// Tests one turn of each kind: the floors treat all turns alike that take equally many servers
/// from the same pools.
pub(super) async fn forecast(
    service: &Service,
    turns: &[ResolvedTurn],
    params: &RollTerms,
) -> Result<FloorForecast, Refusal> {
    let mut kinds = SmallMap::new();
    for resolved in turns {
        if !resolved.needs_floor_check() {
            continue;
        }

        let has_no_backups = resolved.usage.backups.is_empty();
        let kind = (taken_out_per_pool(resolved), has_no_backups);
        kinds.entry(kind).or_insert(resolved);
    }

    // The backends that are out or down go first, and each then counts for the later turns.
    let returned_counts: Vec<_> = turns
        .iter()
        .filter(|resolved| returns_a_backend(resolved))
        .map(taken_out_per_pool)
        .collect();

    let mut forecast = FloorForecast::Enough;
    for ((taken_out, _), resolved) in kinds.iter().take(TESTED_TURNS_MAX) {
        let backend = &resolved.turn.backend;
        let purpose = Purpose::Issue { force: false };
        let targets = resolve(service, &resolved.selectors, purpose).await?;
        let (margins, _) = margins(service, &targets, params).await?;
        if is_uncounted(&margins, &resolved.pools(), params) {
            let reason = format!("{backend} has no room: {UNCOUNTED_MESSAGE}");
            forecast = FloorForecast::Blocked(reason);
        }

        for margin in margins.iter().filter(|margin| margin.crosses_floor) {
            let pool = &margin.pool;
            // A turn takes at least one backend from a pool whose floor it crosses.
            let taken_count = taken_out.get(pool).copied().unwrap_or(1);
            let size_without_turn = margin.size.saturating_sub(taken_count);

            // In the best case, every other backend of the pool works.
            let best_case = size_without_turn.max(margin.remaining);
            if best_case < margin.floor {
                let reason = too_small_message(backend, margin, best_case, params);
                return Ok(FloorForecast::TooSmall(reason));
            }

            let gained_backends: usize = returned_counts
                .iter()
                .filter_map(|counts| counts.get(pool))
                .sum();
            let expected = margin.remaining + gained_backends;
            if expected < margin.floor {
                let remaining = best_case.min(expected);
                forecast = FloorForecast::Blocked(format!(
                    "{backend} has no room: {margin}; return a backend that is out, or lower {}",
                    remedy(margin, remaining, params)
                ));
            }
        }
    }

    Ok(forecast)
}

/// Whether a turn's backend is out or down now, so that its pools gain one by the turn.
const fn returns_a_backend(resolved: &ResolvedTurn) -> bool {
    matches!(
        resolved.turn.standing,
        TurnStanding::Inherited | TurnStanding::Down
    )
}

/// The reason why these targets cannot all be out at the same time now.
pub(super) async fn floor_blocker(
    service: &Service,
    targets: &[OrderTarget],
    params: &RollTerms,
) -> Result<Option<String>, Refusal> {
    let (margins, silent) = margins(service, targets, params).await?;
    let pools = targets
        .iter()
        .flat_map(|target| &target.pools)
        .cloned()
        .collect();

    let fleet = service.fleet()?;
    let silent = &silent - &fleet.drains().missing_nodes().gone;
    let lost = lost_nodes::all(service, fleet);
    let awaited = lost_nodes::awaited(&silent, &lost, &pools, params.skip_lost);
    if !awaited.is_empty() {
        return Ok(Some(lost_nodes::silence_reason(&awaited, &lost)));
    }

    if is_uncounted(&margins, &pools, params) {
        return Ok(Some(UNCOUNTED_MESSAGE.into()));
    }

    let crossed = margins.iter().find(|margin| margin.crosses_floor);
    Ok(crossed.map(ToString::to_string))
}

async fn margins(
    service: &Service,
    targets: &[OrderTarget],
    params: &RollTerms,
) -> Result<(Vec<PoolMargin>, BTreeSet<NodeId>), Refusal> {
    let fleet = service.fleet()?;
    let change = PoolChange {
        floors: floors(params),
        ..targets::take_out_change(targets)
    };
    let (mut margins, silent) = fleet
        .margins_everywhere(service.cluster(), &change, FloorAnswers::default())
        .await;

    // A node without balancers counts by the list alone, even in a pool that no balancer of the
    // fleet has.
    let records = BalancerRecords::collect(service.cluster(), fleet);
    margins.retain(|margin| {
        margin.pool.is_empty() || !records.is_pool_missing_everywhere(&margin.pool)
    });
    Ok((margins, silent))
}

fn floors(params: &RollTerms) -> FloorRules {
    let orders = params.min_ready.unwrap_or(DEFAULT_MIN_READY);
    FloorRules {
        orders,
        pools: params.min_ready_in.clone(),
        ..FloorRules::default()
    }
}

/// Whether the roll has a floor in these pools, and nobody counts their backends.
fn is_uncounted(margins: &[PoolMargin], pools: &BTreeSet<String>, params: &RollTerms) -> bool {
    let floors = floors(params);
    let has_floor = |pool: &String| floors.for_orders(pool) != MinReady::NONE;
    margins.is_empty() && pools.iter().any(has_floor)
}

/// The number of backends that a turn takes from each pool.
fn taken_out_per_pool(resolved: &ResolvedTurn) -> BTreeMap<String, usize> {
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

fn too_small_message(
    backend: &str,
    margin: &PoolMargin,
    remaining: usize,
    params: &RollTerms,
) -> String {
    let PoolMargin {
        pool, size, floor, ..
    } = margin;
    format!(
        "pool {:?} is too small: without {backend} it has {remaining} of {size} backends, and its floor is {floor}; add a \
         backend, or lower {}; nothing was changed",
        escaped(pool),
        remedy(margin, remaining, params)
    )
}

/// Names the setting from which a margin's floor comes, and the value that would allow the turn
/// with `remaining` backends.
fn remedy(margin: &PoolMargin, remaining: usize, params: &RollTerms) -> String {
    let pool = escaped(&margin.pool);
    let roll_floor = floors(params).for_orders(&margin.pool).of(margin.size);
    if roll_floor < margin.floor {
        "the balancers' min-ready".into()
    } else if pool.is_empty() {
        format!("--min-ready to {remaining}")
    } else {
        format!("--min-ready for this pool alone: --min-ready {pool}={remaining}")
    }
}
