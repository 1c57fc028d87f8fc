//! The `doctor` command. Reports the faults that would prevent a start or the proof of a drain, and
//! warns about features that would not work.

use std::{
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    path::Path,
    time::SystemTime,
};

use phalanx::{Config, ConfigFault, Diagnosis, NodeId, certs::Inspected};
use serde_json::json;
use x509_parser::prelude::{FromDer as _, GeneralName, X509Certificate};

use crate::{
    ca::fetch_certificate,
    report::{Report, shell_quoted, utc},
};

/// The key under which an unavailable port is reported.
const PORT_KEY: &str = "bind-port";

pub(crate) fn doctor(config: &Path) -> Report {
    let mut diagnosis = Diagnosis::of_file(config);
    #[cfg(feature = "agent")]
    let crate::agent::AgentDiagnosis {
        errors: mut agent_faults,
        balancer_errors: balancer_faults,
        warnings: agent_warnings,
        is_running,
    } = crate::agent::diagnose(config);
    #[cfg(not(feature = "agent"))]
    let mut agent_faults = Vec::<String>::new();
    #[cfg(not(feature = "agent"))]
    let balancer_faults = Vec::<String>::new();
    #[cfg(not(feature = "agent"))]
    let agent_warnings = Vec::<String>::new();
    #[cfg(not(feature = "agent"))]
    let is_running = false;

    let running_at = running_address(config, &diagnosis, is_running);
    // A busy port is no fault if the configured node itself is using it.
    if running_at.is_some() {
        diagnosis.faults.retain(|fault| fault.key != PORT_KEY);
    }

    let Diagnosis {
        faults,
        mut warnings,
        node_id,
        cluster,
        not_after,
        anchors,
        ..
    } = diagnosis;
    warnings.extend(agent_warnings);

    let config_name = config.display();
    let would_start = faults.is_empty() && agent_faults.is_empty();
    let consequence = if would_start {
        "no drain could be proved"
    } else {
        "a node would not start"
    };
    agent_faults.extend(balancer_faults);

    let summary = match faults.len() + agent_faults.len() {
        0 => format!("{config_name}: no faults found"),
        1 => format!("{config_name}: 1 fault; {consequence}"),
        count => format!("{config_name}: {count} faults; {consequence}"),
    };
    let mut report = Report::new(summary);

    let node_faults = faults.iter().map(ToString::to_string);
    for fault in node_faults.chain(agent_faults.iter().cloned()) {
        report = report.line(format!("  fault    {fault}"));
    }
    for warning in &warnings {
        report = report.line(format!("  warning  {warning}"));
    }

    if let Some(address) = running_at {
        report = report.line(format!("  running  the node serves at {address} now"));
    }

    if let (Some(cluster), Some(expires_at)) = (&cluster, not_after) {
        let node = node_id
            .as_ref()
            .map_or("any node (shared certificate)", NodeId::as_str);
        let expires_at = utc(expires_at);
        let line = format!("  {node} of cluster {cluster}, certificate valid until {expires_at}");
        report = report.line(line);
    }
    report = report.lines(anchors.iter().map(describe_anchor));

    let json_faults = faults_as_json(&faults, &agent_faults);
    let has_no_faults = json_faults.is_empty();
    let json_anchors: Vec<_> = anchors.iter().map(anchor_as_json).collect();
    let report = report
        .field("config", config_name.to_string())
        .field("faults", json_faults)
        .field("warnings", warnings)
        .field("node_id", node_id.as_ref().map(NodeId::as_str))
        .field("cluster", cluster)
        .field("not_after", not_after.map(utc))
        .field("anchors", json_anchors)
        .field("running", running_at.is_some());

    if has_no_faults {
        let next_step = if running_at.is_some() {
            "phalanx reload, to apply changes"
        } else {
            "start the node"
        };
        return report.next(next_step);
    }

    let next_step = format!(
        "fix these, then: phalanx doctor --config {}",
        shell_quoted(config)
    );
    report.next(next_step).negative()
}

fn faults_as_json(node_faults: &[ConfigFault], agent_faults: &[String]) -> Vec<serde_json::Value> {
    let mut objects = Vec::new();
    for fault in node_faults {
        objects.push(json!({
            "key": fault.key, "value": fault.value, "fault": fault.fault, "remedy": fault.remedy,
        }));
    }
    for fault in agent_faults {
        objects.push(json!({ "key": "agent", "value": "", "fault": fault, "remedy": "" }));
    }

    objects
}

fn describe_anchor((subject, expires_at): &(String, SystemTime)) -> String {
    format!(
        "  trusts {subject:?} until {}: it and every CA below it can admit nodes",
        utc(*expires_at)
    )
}

fn anchor_as_json((subject, expires_at): &(String, SystemTime)) -> serde_json::Value {
    json!({ "subject": subject, "not_after": utc(*expires_at) })
}

/// The address of the configured node, if it is running: either its agent reports that, or the
/// process on its port presents the same name. The handshake comes last, because the node logs it
/// as a connection from an unknown peer.
fn running_address(path: &Path, diagnosis: &Diagnosis, has_agent: bool) -> Option<SocketAddr> {
    if !diagnosis.faults.iter().any(|fault| fault.key == PORT_KEY) {
        return None;
    }

    let config = Config::load(path).ok()?;
    let host = match config.bind_address {
        IpAddr::V4(any) if any.is_unspecified() => Ipv4Addr::LOCALHOST.into(),
        IpAddr::V6(any) if any.is_unspecified() => Ipv6Addr::LOCALHOST.into(),
        host => host,
    };
    let address = SocketAddr::new(host, config.bind_port);

    if has_agent {
        return Some(address);
    }

    // Compares names, since the file may already have a renewed certificate.
    let der = fetch_certificate::certificate(&address.to_string()).ok()?;
    let (_, presented) = X509Certificate::from_der(&der).ok()?;
    let Ok(Some(extension)) = presented.subject_alternative_name() else {
        return None;
    };
    let names = &extension.value.general_names;

    let cert_file = config.tls.cert?;
    let items = Inspected::read_file(cert_file).ok()?;
    let own_name = items.into_iter().find_map(|item| match item {
        Inspected::Certificate(certificate) => certificate.name,
        _ => None,
    })?;

    let is_same_node = names.contains(&GeneralName::URI(&own_name));
    is_same_node.then_some(address)
}
