//! The summary's findings on this node's certificate, and on the cluster's issuers.

use super::answers::SummaryLevel as Level;
use crate::{
    Cluster,
    util::{clock, utc::utc},
};
#[cfg(feature = "authority")]
use crate::{
    NodeId, StateType,
    driver::enrolment::notice::{self, IssuerNotice},
    util::shown,
};

/// The most characters of a finding that another node or an error has worded.
#[cfg(feature = "authority")]
const FINDING_MAX: usize = 400;

pub(super) fn findings(cluster: &Cluster) -> Vec<(Level, String)> {
    let mut findings = Vec::from_iter(of_own(cluster));
    findings.extend(of_issuers(cluster));
    findings
}

/// Judges this node's own certificate. Once that is of no use, its peers look dead to the node.
fn of_own(cluster: &Cluster) -> Option<(Level, String)> {
    let identity = cluster.driver().identity()?;
    let now = clock::wall_now();
    if cluster.driver().is_revoked() {
        return Some((Level::Bad, "this node's certificate is revoked, so no peer accepts it".into()));
    }
    if now >= identity.not_after() {
        return Some((Level::Bad, "this node's certificate has expired, so no peer accepts it".into()));
    }
    if now < identity.renew_by() {
        return None;
    }
    let end = utc(identity.not_after());
    Some((Level::Warn, format!("this node's certificate ends at {end}: {}", identity.cure())))
}

#[cfg(feature = "authority")]
fn of_issuers(cluster: &Cluster) -> Vec<(Level, String)> {
    let mut texts = Vec::from_iter(cluster.driver().renewal_fault());
    let mut absent = Vec::new();
    let records = cluster.states(&StateType::per_node(notice::TYPE)).into_iter();
    let of_live = records.filter(|record| cluster.is_alive(&record.source_node));
    for notice in of_live.filter_map(|record| record.value.decode::<IssuerNotice>().ok()) {
        texts.extend(notice.ending);
        absent.extend(notice.absent);
    }
    if !absent.is_empty() {
        texts.push(format!("enrolled, but not joined: {}", shown::listed(absent.iter().map(NodeId::as_str))));
    }
    // A semicolon separates the parts of the summary.
    let part = |text: &String| shown::beginning(text, FINDING_MAX).replace("; ", ": ");
    texts.iter().map(|text| (Level::Warn, part(text))).collect()
}

#[cfg(not(feature = "authority"))]
const fn of_issuers(_: &Cluster) -> Vec<(Level, String)> {
    Vec::new()
}
