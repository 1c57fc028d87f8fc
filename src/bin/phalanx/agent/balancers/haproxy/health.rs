//! Decides which health results apply to HAProxy's servers. Health belongs to a service, which is an address in a
//! section; a server's name may mean another service in each section, and at each balancer.

use std::collections::{BTreeMap, BTreeSet};

use phalanx::lb::{Evidence, Fleet, PoolMember, service_target};

use super::{
    report::{AdminState, Row, RuntimeState, ServerId, Traffic},
    settings::HaProxySettings,
    slots::SpareServers,
};
use crate::agent::balancers::{
    findings::Finding,
    report::tally,
    target::{DesiredBackend, DesiredBackends},
};

/// A server with everything that its health depends on.
pub(super) struct SectionServer<'a> {
    pub(super) row: &'a Row,
    pub(super) traffic: &'a Traffic,
    pub(super) target: Option<&'a DesiredBackend>,
    /// No other section has a server of this name.
    pub(super) is_unique: bool,
    /// An order or an operator has taken the server out.
    pub(super) is_ordered: bool,
}

impl SectionServer<'_> {
    /// Whether the verdict on the backend of the server's name is about this service.
    fn is_meant_by(&self, target: &DesiredBackend) -> bool {
        let pool = self.row.pool();
        let address = self.row.address();
        let verdict = &target.verdict;
        let is_at_address = match (target.address, verdict.address) {
            (Some(_), _) => true, // the agent gives the listed address to the servers of the listed pool
            (None, Some(checked)) if Some(checked) == address => true,
            // A check of the agent may use a port of its own.
            (None, Some(checked)) => {
                verdict.pool.is_none() && self.is_unique && Some(checked.ip()) == address.map(|at| at.ip())
            }
            (None, None) => self.is_unique || target.pool.is_some(),
        };
        target.applies_in(pool) && verdict.pool.as_ref().is_none_or(|named| named == pool) && is_at_address
    }
}

/// Returns which servers of a section the fleet's verdicts take out. HAProxy is the judge of the servers that it checks,
/// unless the section `is_shared` or a `[[check]]` selects them.
pub(super) fn excluded(fleet: &Fleet, is_shared: bool, services: &[SectionServer<'_>]) -> Vec<bool> {
    let evidence = |service: &SectionServer<'_>| {
        let SectionServer { row, traffic, is_ordered, .. } = *service;
        let verdict =
            service.target.filter(|target| service.is_meant_by(target)).map(|target| &target.verdict);
        let is_steered =
            is_shared || !traffic.is_judged(row) || verdict.is_some_and(|verdict| verdict.is_selected);
        let verdict = verdict.filter(|_| is_steered);
        let fails_by_address = is_steered && fails_by_address(fleet, row);
        let mut evidence = Evidence::default();
        evidence.is_ordered = is_ordered;
        evidence.fails_for_fleet =
            traffic.is_down || fails_by_address || verdict.is_some_and(|it| it.fails_for_fleet);
        evidence.fails_here = traffic.is_down || verdict.is_some_and(|verdict| verdict.fails_here);
        evidence.is_unreachable = traffic.is_down || verdict.is_some_and(|verdict| verdict.is_unreachable);
        evidence
    };
    let evidence: Vec<_> = services.iter().map(evidence).collect();
    let pool = services.first().map_or("", |service| service.row.pool());
    let excluded = fleet.excluded_by_health(pool, &evidence).into_iter().zip(services);
    excluded
        .map(|(is_excluded, service)| is_excluded && !service.traffic.is_down && !service.is_ordered)
        .collect()
}

/// Whether the fleet's verdict on the server's section and address is that it fails.
pub(super) fn fails_by_address(fleet: &Fleet, row: &Row) -> bool {
    row.address().is_some_and(|address| !fleet.health().is_usable(service_target(row.pool(), address)))
}

/// The servers that HAProxy is configured to use, by section and name, for the floor.
pub(super) fn pools(
    report: &RuntimeState,
    settings: &HaProxySettings,
    is_slot: impl Fn(&Row) -> bool,
) -> BTreeMap<String, BTreeMap<String, PoolMember>> {
    let member = |row: &Row| {
        let traffic = report.traffic_of(row);
        let state = match (traffic.is_judged(row), traffic.is_down) {
            (false, _) => PoolMember::Unchecked,
            (true, false) => PoolMember::Passing,
            (true, true) => PoolMember::Failing,
        };
        (row.name().to_owned(), state)
    };
    let section = |(pool, rows): (&str, Vec<&Row>)| {
        (
            pool.to_owned(),
            rows.into_iter().filter(|row| !row.is_dormant() && !is_slot(row)).map(member).collect(),
        )
    };
    report.sections(settings).into_iter().map(section).collect()
}

/// The last result of HAProxy's checks of each server. It stays while a new process has not checked yet.
#[derive(Default)]
pub(super) struct CheckResults(BTreeMap<ServerId, Finding>);

impl CheckResults {
    /// Returns the results by the target under which they are shared: the backend's name if that can only mean this
    /// service, otherwise its section and address.
    pub(super) fn update(
        &mut self,
        report: &RuntimeState,
        slots: &SpareServers,
        targets: &DesiredBackends,
        settings: &HaProxySettings,
    ) -> BTreeMap<String, Finding> {
        let mut before = std::mem::take(&mut self.0);
        let checked = || report.rows.iter().filter(|row| settings.has_pool(row.pool()) && row.has_checks());
        let sections = tally(checked().map(Row::name));
        let hosts = tally(checked().map(|row| (row.pool(), row.host_name())));
        let mut findings = BTreeMap::new();
        let mut ambiguous = BTreeSet::new();
        for row in checked().filter(|row| row.order() != AdminState::Maint && !row.is_unresolved()) {
            let place = row.place();
            let pool = row.pool();
            let (Some(name), Some(address)) = (slots.backend_at(&place), row.address()) else { continue };
            let earlier = || before.remove(&place).filter(|finding| finding.address == Some(address));
            let Some(mut finding) = report.traffic_of(row).finding().or_else(earlier) else { continue };
            let target = targets.get(name);
            let (listed_pool, listed_at) = target.map_or((None, None), |it| (it.pool.as_deref(), it.address));
            // Each pool of a backend may check it in another way.
            let is_named = target.is_none_or(|it| it.other_pools.is_empty())
                && (slots.has(&place)
                    || (listed_pool.map_or(sections[row.name()] == 1, |listed| listed == pool)
                        && listed_at.map_or(!row.is_dynamic(&hosts), |listed| listed == address)));
            finding.pool = (!is_named || listed_at.is_none()).then(|| pool.into());
            finding.address = Some(address);
            let key = if is_named { name.into() } else { service_target(pool, address) };
            self.0.insert(place.clone(), finding.clone());
            // Two servers of one section at one address, with different checks.
            if findings.insert(key.clone(), finding.clone()).is_some_and(|other| other.is_up != finding.is_up)
            {
                ambiguous.insert(key);
            }
        }
        findings.retain(|key, _| !ambiguous.contains(key));
        findings
    }
}
