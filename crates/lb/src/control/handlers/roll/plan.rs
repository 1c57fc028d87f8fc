//! Orders the turns of a roll, and collects the warnings for its user.

use std::collections::{BTreeMap, BTreeSet};

use phalanx_proto::util::display::{escaped, short_list};

use super::{
    endpoints::{RollScope, host_of},
    fleet_servers::{FleetServers, ResolvedTurn},
    messages::{RollTerms, TurnStanding},
};
use crate::{
    control::{
        Service,
        handlers::targets::{self, BackendSelection, OrderTarget, Purpose, SELECTORS_MAX},
        messages::refusal::Refusal,
    },
    lb::drain::balancer_report::PoolServer,
};

/// The turns in their order.
pub(super) async fn turns(
    service: &Service,
    fleet_servers: &FleetServers<'_>,
    params: &RollTerms,
    scope: &RollScope,
) -> Result<Vec<ResolvedTurn>, Refusal> {
    let pool = params.pool.as_deref();
    let mut selectors = params.backends.clone();
    if let Some(zone) = &params.zone {
        let fleet = service.fleet()?;
        let zone_backends = targets::backends_in_zone(fleet, zone)?;
        selectors.extend(zone_backends);
    }

    // An unknown pool is refused even if the request names its backends.
    let pool_selectors = match pool {
        Some(pool) => fleet_servers.selectors_of(pool)?,
        None => BTreeSet::new(),
    };
    if selectors.is_empty() {
        selectors.extend(pool_selectors);
        selectors.sort_by_cached_key(|selector| natural_sort_key(selector));
    }

    if selectors.is_empty() || selectors.len() > SELECTORS_MAX {
        let reason =
            format!("a roll takes 1 to {SELECTORS_MAX} backends; name a pool, a zone or backends");
        return Err(reason.into());
    }

    let mut turns = Vec::new();
    let mut turns_without_endpoints = Vec::new();
    let mut owners = BTreeMap::<PoolServer, String>::new();
    for selector in &selectors {
        let Some(resolved) = fleet_servers.turn(selector, scope)? else {
            if params.backends.contains(selector) {
                return Err(unknown_selector(service, selector, pool).await);
            }
            continue;
        };

        if resolved.turn.endpoints.is_empty() {
            turns_without_endpoints.push(resolved);
        } else if has_own_server(&resolved, &owners) {
            assign_servers(&resolved, &mut owners)?;
            turns.push(resolved);
        }
    }

    // A turn that no command can serve is listed only if it has a server that no other turn has.
    turns_without_endpoints.retain(|resolved| has_own_server(resolved, &owners));
    turns.append(&mut turns_without_endpoints);

    if turns.is_empty() {
        return Err(Refusal::Unknown {
            backend: "in that zone and pool".into(),
            near: None,
            can_force: false,
        });
    }

    // Backends that are out or down go first, because their return helps the floors.
    turns.sort_by_key(|resolved| match resolved.turn.standing {
        TurnStanding::Skipped { .. } => 0,
        TurnStanding::Inherited => 1,
        TurnStanding::Down => 2,
        TurnStanding::Working => 3,
    });
    Ok(turns)
}

/// Refuses what a drain would refuse, such as an ambiguous name, and a floor for a pool that does
/// not exist.
pub(super) async fn check(
    service: &Service,
    fleet_servers: &FleetServers<'_>,
    turns: &[ResolvedTurn],
    params: &RollTerms,
) -> Result<(), Refusal> {
    let pools = fleet_servers.pools();
    let mut pools_with_floor = params.min_ready_in.keys();
    if let Some(pool) = pools_with_floor.find(|pool| !pools.contains(pool)) {
        let suggestion =
            targets::closest_name(pool, pools).map(|pool| format!("--min-ready {pool}=COUNT"));
        return Err(Refusal::Unknown {
            backend: format!("in pool {pool}"),
            near: suggestion,
            can_force: false,
        });
    }

    let selectors: BTreeSet<_> = turns
        .iter()
        .flat_map(|resolved| &resolved.selectors)
        .collect();
    if !selectors.is_empty() {
        let purpose = Purpose::Issue { force: false };
        resolve(service, selectors, purpose).await?;
    }
    Ok(())
}

/// Names the addresses that no command gets, and the hosts on which a deploy may restart more than
/// its turn.
pub(super) fn warnings(fleet_servers: &FleetServers<'_>, turns: &[ResolvedTurn]) -> Vec<String> {
    let mut by_host = BTreeMap::<String, Vec<&PoolServer>>::new();
    for known_server in fleet_servers.servers.all() {
        if let Some(host) = known_server.address.as_deref().and_then(host_of) {
            by_host.entry(host).or_default().push(&known_server.server);
        }
    }

    let mut warnings = Vec::new();
    let mut shared_hosts = BTreeMap::new();
    for resolved in turns {
        if matches!(resolved.turn.standing, TurnStanding::Skipped { .. }) {
            continue;
        }
        warnings.extend(resolved.refused.iter().cloned());

        let Some(endpoint) = resolved.turn.endpoints.first() else {
            continue;
        };
        let Some((host, servers)) = by_host.get_key_value(&endpoint.host) else {
            continue;
        };
        if shared_hosts.contains_key(host) {
            continue;
        }

        let has_other_server = servers
            .iter()
            .any(|server| !resolved.servers.contains(server));
        if has_other_server {
            let names: BTreeSet<_> = servers.iter().map(|server| escaped(&server.name)).collect();
            shared_hosts.insert(host, names);
        }
    }

    if let Some((host, names)) = shared_hosts.first_key_value() {
        warnings.push(format!(
            "{} share the host {host}, and are not drained together; if --run restarts the whole host, name the hosts \
             instead: {}",
            short_list(names),
            short_list(shared_hosts.keys())
        ));
    }

    warnings
}

/// Returns the targets of these selectors. A refusal does not suggest `--force`.
pub(super) async fn resolve<'a>(
    service: &Service,
    selectors: impl IntoIterator<Item = &'a String>,
    purpose: Purpose,
) -> Result<Vec<OrderTarget>, Refusal> {
    let mut selectors = selectors.into_iter().cloned();
    let first = selectors.next().unwrap_or_default();
    let no_zone = None;
    let selection = BackendSelection::new(first, selectors.collect(), no_zone);
    targets::resolve(service, &selection, purpose)
        .await
        .map_err(Refusal::without_force)
}

/// Whether a turn has a server that no earlier turn has. The second of two entries for one address
/// has none.
fn has_own_server(resolved: &ResolvedTurn, owners: &BTreeMap<PoolServer, String>) -> bool {
    resolved
        .servers
        .iter()
        .any(|server| !owners.contains_key(server))
}

/// Enters a turn's servers into `owners`, and refuses a server that an earlier turn has.
fn assign_servers(
    resolved: &ResolvedTurn,
    owners: &mut BTreeMap<PoolServer, String>,
) -> Result<(), Refusal> {
    let selector = &resolved.turn.backend;
    for server in &resolved.servers {
        // The end of one turn would end the other's drain.
        let previous_owner = owners.insert(server.clone(), selector.clone());
        if let Some(other) = previous_owner {
            let name = escaped(&server.name);
            let reason =
                format!("{other} and {selector} both take {name} out; name their host instead");
            return Err(reason.into());
        }
    }
    Ok(())
}

async fn unknown_selector(service: &Service, selector: &str, pool: Option<&str>) -> Refusal {
    let is_order = false;
    if let Err(refusal) = targets::check_known(service, selector, is_order).await {
        return refusal;
    }

    let backend = match pool {
        Some(pool) => format!("{selector} in pool {pool}"),
        None => format!("{selector} with an address"),
    };

    Refusal::Unknown {
        backend,
        near: None,
        can_force: false,
    }
}

/// The key by which `web-9` comes before `web-10`: the text before the number, then the length (a
/// longer number is greater), then the digits.
fn natural_sort_key(selector: &str) -> (String, usize, String) {
    let prefix = selector.trim_end_matches(|c: char| c.is_ascii_digit());
    (prefix.into(), selector.len(), selector.into())
}
