//! Puts the turns of a roll in order, and tests them against the floor.

use std::collections::{BTreeMap, BTreeSet};

use super::{
    messages::{RollTerms, TurnStanding},
    survey::{FoundTurn, Survey},
};
use crate::{
    NodeId,
    control::{
        Service,
        refusal::Refusal,
        targets::{self, Named, OrderTarget, Purpose, WORDS_MAX},
    },
    lb::{
        MinReady, PoolMargin, PoolServer,
        fleet::{FloorAnswers, PoolChange},
    },
    util::shown::{bare, listed},
};

const HALF: MinReady = MinReady::percent(50);

/// The turns in their order.
pub(super) async fn turns(
    service: &Service,
    survey: &Survey<'_>,
    terms: &RollTerms,
) -> Result<Vec<FoundTurn>, Refusal> {
    let pool = terms.pool.as_deref();
    let mut words = terms.backends.clone();
    if let Some(zone) = &terms.zone {
        words.extend(targets::of_zone(service.fleet()?, zone)?);
    }
    let of_pool = pool.map(|pool| survey.words_of(pool)).transpose()?;
    if words.is_empty() {
        words.extend(of_pool.into_iter().flatten());
        words.sort_by_cached_key(|word| numbered(word));
    }
    if words.is_empty() || words.len() > WORDS_MAX {
        return Err(format!("a roll takes 1 to {WORDS_MAX} backends; name a pool, a zone or backends").into());
    }
    let mut turns = Vec::new();
    let mut owners = BTreeMap::<PoolServer, String>::new();
    for word in &words {
        let Some(found) = survey.turn(word, pool)? else {
            if terms.backends.contains(word) {
                return Err(unknown(service, word, pool).await);
            }
            continue;
        };
        // An earlier turn may have all these servers, as with two entries for one address.
        if found.servers.iter().any(|server| !owners.contains_key(server)) {
            assign_servers(&found, &mut owners)?;
            turns.push(found);
        }
    }
    if turns.is_empty() {
        return Err(Refusal::Unknown {
            backend: "in that zone and pool".into(),
            near: None,
            can_force: false,
        });
    }
    turns.sort_by_key(|found| match found.turn.standing {
        TurnStanding::Skipped { .. } => 0,
        TurnStanding::Inherited => 1,
        TurnStanding::Down => 2,
        TurnStanding::Working => 3,
    });
    Ok(turns)
}

/// Says why a turn can never have room. Also refuses what a drain would refuse, such as an ambiguous name.
pub(super) async fn lack_of_size(
    service: &Service,
    turns: &[FoundTurn],
    terms: &RollTerms,
) -> Result<Option<String>, Refusal> {
    let words: BTreeSet<_> = turns.iter().flat_map(|found| &found.words).collect();
    let targets = resolve(service, words, Purpose::Give { force: false }).await?;
    let (margins, _) = margins(service, &targets::taking(&targets)).await?;
    for found in turns.iter().filter(|found| found.needs_room) {
        for PoolMargin { pool, size, floor, .. } in &margins {
            let in_pool = found.servers.iter().filter(|server| server.pool == *pool);
            let taken = in_pool.map(|server| &server.name).collect::<BTreeSet<_>>().len();
            let rest = size.saturating_sub(taken);
            let (least, remedy) = match terms.min_ready.unwrap_or(HALF).of(*size) {
                least if least > *floor => (least, "--min-ready"),
                _ => (*floor, "the balancers' min-ready"),
            };
            if taken > 0 && rest < least {
                return Ok(Some(format!(
                    "pool {:?} is too small: without {} it has {rest} of {size} backends, and its floor is {least}; \
                     add a backend, or lower {remedy}; nothing was changed",
                    bare(pool),
                    found.turn.backend
                )));
            }
        }
    }
    Ok(None)
}

/// Says why these targets cannot be out at once now.
pub(super) async fn lack_of_room<'a>(
    service: &Service,
    targets: impl IntoIterator<Item = &'a OrderTarget>,
    terms: &RollTerms,
) -> Result<Option<String>, Refusal> {
    let (margins, silent) = margins(service, &targets::taking(targets)).await?;
    if !silent.is_empty() {
        return Ok(Some(format!("{} does not answer", listed(silent.iter().map(NodeId::as_str)))));
    }
    let min_ready = terms.min_ready.unwrap_or(HALF);
    if margins.is_empty() && min_ready != MinReady::NONE {
        return Ok(Some(
            "no balancer says how many backends work; --min-ready 0 goes on without that".into(),
        ));
    }
    for mut margin in margins {
        let least = min_ready.of(margin.size);
        if margin.crosses_floor || margin.remaining < least {
            margin.floor = margin.floor.max(least);
            return Ok(Some(margin.to_string()));
        }
    }
    Ok(None)
}

pub(super) async fn resolve<'a>(
    service: &Service,
    words: impl IntoIterator<Item = &'a String>,
    purpose: Purpose,
) -> Result<Vec<OrderTarget>, Refusal> {
    let mut words = words.into_iter().cloned();
    let named = Named::new(words.next().unwrap_or_default(), words.collect(), None);
    targets::resolve(service, &named, purpose).await.map_err(Refusal::without_force)
}

async fn margins(
    service: &Service,
    change: &PoolChange,
) -> Result<(Vec<PoolMargin>, BTreeSet<NodeId>), Refusal> {
    Ok(service.fleet()?.margins_at_each(service.cluster(), change, FloorAnswers::default()).await)
}

/// Enters a turn's servers into `owners`, and refuses a server that an earlier turn has.
fn assign_servers(found: &FoundTurn, owners: &mut BTreeMap<PoolServer, String>) -> Result<(), Refusal> {
    let word = &found.turn.backend;
    for server in &found.servers {
        // The end of one turn would end the other's drain.
        if let Some(other) = owners.insert(server.clone(), word.clone()) {
            let name = bare(&server.name);
            return Err(format!("{other} and {word} both take {name} out; name their host instead").into());
        }
    }
    Ok(())
}

async fn unknown(service: &Service, word: &str, pool: Option<&str>) -> Refusal {
    let backend = match (targets::known(service, word, false).await, pool) {
        (Err(refusal), _) => return refusal,
        (Ok(()), Some(pool)) => format!("{word} in pool {pool}"),
        (Ok(()), None) => format!("{word} with an address"),
    };
    Refusal::Unknown { backend, near: None, can_force: false }
}

/// The key by which `web-9` comes before `web-10`.
fn numbered(word: &str) -> (String, usize, String) {
    (word.trim_end_matches(|c: char| c.is_ascii_digit()).into(), word.len(), word.into())
}
