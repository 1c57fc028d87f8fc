//! Handlers for `export` and `apply`. Every check of `apply` precedes its first write.

use std::{collections::BTreeSet, io, time::Duration};

use phalanx_node::Cluster;
use phalanx_proto::util::display;
use serde::Serialize;
use serde_json::{Value, json};
use tokio::time::{sleep, timeout};

use super::{floor, limits, list_plan};
use crate::{
    control::{
        OPEN_RETRY_INTERVAL, Service, lost_nodes,
        messages::{
            declarations::{
                AppliedChanges, ApplyReport, ApplyRequest, BACKENDS_MAX, DeclarationError,
                DeclaredBackend, DeclaredMistake, DeclaredRule, RULES_MAX,
            },
            node_answers::EmptyAnswer,
            protocol::{BACKENDS, LIMIT_RULES},
            refusal::{Refusal, shell_word, to_answer},
        },
        server::connection::{ControlClient, item},
        sources,
        status::{journal::OrderLine, roles},
    },
    lb::{
        Backend, Fleet,
        backends::{EntryField, EntryOwner, EntryWrite, Listing},
        fleet::{FloorAnswers, PoolChange},
        limit_input,
        limits::LimitRule,
    },
};

/// The first node of a cluster is synced three seconds after its start.
const SYNC_TIMEOUT: Duration = Duration::from_secs(5);
/// The maximum number of parts of one request. It bounds the memory that a client can hold.
const PARTS_MAX: usize = 64;
/// The number of backends in one item of an export.
const BACKENDS_PER_ITEM: usize = 250;

/// A rule to set, or `None` to remove it.
type RuleWrite = (String, Option<LimitRule>);

/// An item of an export, which commands read as a `DeclaredList`.
#[derive(Serialize)]
#[serde(rename_all = "kebab-case")]
enum ExportItem<'a> {
    Backends(&'a [DeclaredBackend]),
    Limits(&'a [DeclaredRule]),
}

/// Sends the backends that no source manages, and all rules.
pub(super) async fn export(
    service: &Service,
    client: &mut ControlClient,
) -> io::Result<Result<Value, Refusal>> {
    let fleet = match synced_fleet(service).await {
        Ok(fleet) => fleet,
        Err(refusal) => return Ok(Err(refusal)),
    };

    let backends = fleet.backends().select(|name, listing| {
        belongs_in_file(listing).then(|| DeclaredBackend::from_entry(name, &listing.entry))
    });
    for part in backends.chunks(BACKENDS_PER_ITEM) {
        client.send(&item(&ExportItem::Backends(part))).await?;
    }

    let rules = service
        .limit_rules()
        .map_or_default(crate::lb::limits::LimitRules::all);
    let rules: Vec<_> = rules
        .iter()
        .map(|(name, rule)| limits::declaration(name, rule))
        .collect();
    client.send(&item(&ExportItem::Limits(&rules))).await?;

    Ok(Ok(json!(EmptyAnswer {})))
}

fn belongs_in_file(listing: &Listing) -> bool {
    list_plan::is_declared(listing) && !matches!(listing.owner, EntryOwner::Source(_))
}

async fn synced_fleet(service: &Service) -> Result<&Fleet, Refusal> {
    let fleet = service.fleet()?;

    let synced = async {
        while !service.has_complete_list() {
            sleep(OPEN_RETRY_INTERVAL).await;
        }
    };

    if timeout(SYNC_TIMEOUT, synced).await.is_err() {
        let cause = lost_nodes::out_of_sync_reason(service);
        let reason = format!(
            "{cause}; its list may be incomplete, so nothing was changed: try again later, or at another agent"
        );
        return Err(reason.into());
    }

    Ok(fleet)
}

/// Adds a part to the `pending` request of its connection, and applies the request after its last
/// part.
pub(super) async fn receive(
    service: &Service,
    mut request: ApplyRequest,
    pending: &mut Option<ApplyRequest>,
) -> Result<Value, Refusal> {
    if request.part == 0 {
        *pending = None;
    } else {
        prepend_earlier_parts(&mut request, pending.take())?;
    }
    check_size(&request)?;

    if request.more {
        *pending = Some(request);
        return Ok(json!(EmptyAnswer {}));
    }

    to_answer(apply(service, request).await)
}

fn prepend_earlier_parts(
    request: &mut ApplyRequest,
    earlier: Option<ApplyRequest>,
) -> Result<(), Refusal> {
    let predecessor = earlier.filter(|earlier| earlier.part + 1 == request.part);
    let Some(mut earlier) = predecessor else {
        return Err(Refusal::Failed(
            "an earlier part is missing; nothing was changed: begin with part 0".into(),
        ));
    };

    earlier.backends.append(&mut request.backends);
    earlier.limits.append(&mut request.limits);
    request.backends = earlier.backends;
    request.limits = earlier.limits;
    Ok(())
}

fn check_size(request: &ApplyRequest) -> Result<(), String> {
    let sizes = [
        ("backends", request.backends.len(), BACKENDS_MAX),
        ("limit rules", request.limits.len(), RULES_MAX),
        ("parts", request.part + 1, PARTS_MAX),
    ];
    for (label, count, max) in sizes {
        if count > max {
            return Err(format!(
                "there are more than {max} {label}, which is the limit; nothing was changed"
            ));
        }
    }

    Ok(())
}

async fn apply(service: &Service, mut request: ApplyRequest) -> Result<ApplyReport, Refusal> {
    let fleet = synced_fleet(service).await?;
    let _permit = service.shared.apply_permit.acquire().await;

    let mut report = ApplyReport {
        dry_run: request.dry_run,
        ..ApplyReport::default()
    };
    let mut writes = plan_backends(service, fleet, &request, &mut report)?;
    let rules = plan_rules(service, &request, &mut report)?;
    report.changed = !writes.is_empty() || !rules.is_empty();

    check_not_empty(&request, &report)?;
    check_write_access(service, &request, &writes, &rules, &mut report)?;

    request.backends = Vec::new(); // frees memory for the writes
    fleet.backends().check_capacity(&writes)?;

    let new_address_replaces_backend = true;
    let change = PoolChange::from_writes(&writes, new_address_replaces_backend);
    let outcome = floor::check(
        service,
        &change,
        FloorAnswers::default(),
        request.below_floor,
    )
    .await?;
    drop(change);

    if report.changed && !request.dry_run {
        let count = writes.len() + rules.len();
        // Balancers apply the writes one by one, and a pool must not be empty in between.
        writes.sort_by_key(EntryWrite::removes_from_a_pool);
        write(service, &request, writes, rules)?;
        OrderLine::for_apply(count).publish_author(service.cluster(), &request.who);
    }

    report.emptied = outcome.emptied;
    report.silent = outcome.silent;
    Ok(report)
}

/// Checks that this node may write the record types that change, and that others would accept them.
/// A dry run only adds a note.
fn check_write_access(
    service: &Service,
    request: &ApplyRequest,
    writes: &[EntryWrite],
    rules: &[RuleWrite],
    report: &mut ApplyReport,
) -> Result<(), Refusal> {
    // A node that may not write must not report success, even if nothing changes.
    let main_type = if request.backends.is_empty() {
        LIMIT_RULES
    } else {
        BACKENDS
    };
    let checks = [
        (BACKENDS, !writes.is_empty()),
        (LIMIT_RULES, !rules.is_empty()),
        (main_type, !report.changed),
    ];

    for (state_type, is_needed) in checks {
        let Err(reason) = check_may_write(service.cluster(), state_type) else {
            continue;
        };
        if !is_needed {
            continue;
        }

        if !request.dry_run {
            return Err(reason.into());
        }
        report.notes.push(reason);
    }

    Ok(())
}

fn check_may_write(cluster: &Cluster, state_type: &str) -> Result<(), String> {
    cluster
        .check_grant(&state_type.into())
        .map_err(|error| error.to_string())?;
    roles::check_order_is_accepted(cluster, state_type)
}

fn invalid_declaration(index: usize, (key, reason): DeclarationError) -> Refusal {
    Refusal::InvalidDeclaration(DeclaredMistake {
        index,
        key: key.into(),
        fault: reason,
    })
}

fn duplicate_name(index: usize, name: &str) -> Refusal {
    let reason = format!(
        "the name {} is declared twice; remove or rename one",
        display::quoted(name)
    );
    invalid_declaration(index, ("name", reason))
}

fn plan_backends(
    service: &Service,
    fleet: &Fleet,
    request: &ApplyRequest,
    report: &mut ApplyReport,
) -> Result<Vec<EntryWrite>, Refusal> {
    let mut names = BTreeSet::new();
    let mut writes = Vec::new();
    let sources = sources::running(service.cluster());
    let ApplyReport {
        backends: changes,
        notes,
        ..
    } = report;

    for (index, declared) in request.backends.iter().enumerate() {
        let name = &declared.name;
        let old = fleet.backends().listing(&declared.name);
        if !names.insert(name.as_str()) {
            return Err(duplicate_name(index, name));
        }

        if let EntryOwner::Source(source) = &old.owner
            && sources.contains(source)
        {
            let reason = format!(
                "source {} keeps this backend; take it out of the file",
                display::escaped(source)
            );
            return Err(invalid_declaration(index, ("name", reason)));
        }

        let write = list_plan::declare(
            fleet,
            name,
            old.clone(),
            declared.entry(),
            &EntryOwner::File,
        );

        // An export must apply, even if an earlier release has stored a value that is refused
        // today.
        let is_new_or_changed = write.is_some() || !list_plan::is_declared(&old);
        if is_new_or_changed {
            declared
                .check()
                .and(declared.entry().check_user_input())
                .map_err(|error| invalid_declaration(index, error))?;
        }

        match &write {
            None => changes.unchanged += 1,
            Some(write) if list_plan::is_declared(&old) => {
                changes
                    .changed
                    .insert(name.clone(), describe_changes(write));
            }
            Some(_) => changes.added.push(name.clone()),
        }

        let listing = write.as_ref().map_or(&old, |write| &write.new);
        notes.extend(active_order_notes(fleet, name, listing));
        writes.extend(write);
    }

    let undeclared = fleet.backends().select(|name, listing| {
        let is_undeclared = belongs_in_file(listing) && !names.contains(name);
        is_undeclared.then(|| name.to_owned())
    });
    report_undeclared(changes, undeclared, request);

    for name in &changes.removed {
        let write = list_plan::withdraw(name, fleet.backends().listing(name));
        notes.extend(active_order_notes(fleet, name, &write.new));
        writes.push(write);
    }

    Ok(writes)
}

fn plan_rules(
    service: &Service,
    request: &ApplyRequest,
    report: &mut ApplyReport,
) -> Result<Vec<RuleWrite>, Refusal> {
    // A node without limit rules can still apply a file that declares none.
    let table = service.limit_rules();
    if table.is_err() && request.limits.is_empty() {
        return Ok(Vec::new());
    }
    let mut stored = table?.all();

    let mut names = BTreeSet::new();
    let mut writes = Vec::new();
    let ApplyReport {
        limits: changes,
        notes,
        ..
    } = report;

    // An error's index counts the backends first, and then the rules.
    let first_rule_index = request.backends.len();
    for (index, declared) in (first_rule_index..).zip(&request.limits) {
        let name = &declared.name;
        let old = stored.remove(&declared.name);
        if !names.insert(name) {
            return Err(duplicate_name(index, name));
        }

        let new = limits::rule_from_declaration(declared, old.as_ref())
            .map_err(|error| invalid_declaration(index, error))?;
        match old {
            Some(old) if old == new => {
                changes.unchanged += 1;
                continue;
            }
            Some(old) => {
                let old_text = OrderLine::rule_arguments(&old);
                let new_text = OrderLine::rule_arguments(&new);
                let difference = format!("{old_text} to {new_text}");
                changes.changed.insert(name.clone(), difference);
            }
            None => changes.added.push(name.clone()),
        }

        if let Some(warning) = limit_input::warning(&new.keys) {
            notes.push(format!("{name}: {warning}"));
        }
        writes.push((name.clone(), Some(new)));
    }

    report_undeclared(changes, stored.into_keys().collect(), request);
    writes.extend(changes.removed.iter().map(|name| (name.clone(), None)));
    Ok(writes)
}

fn report_undeclared(changes: &mut AppliedChanges, names: Vec<String>, request: &ApplyRequest) {
    if request.prune {
        changes.removed = names;
    } else {
        changes.undeclared = names.len();
    }
}

/// Refuses to prune all backends or all rules. The program that wrote the file may have failed.
fn check_not_empty(request: &ApplyRequest, report: &ApplyReport) -> Result<(), String> {
    if request.allow_empty {
        return Ok(());
    }

    let removed_backends = report.backends.removed.len();
    let removed_rules = report.limits.removed.len();
    let (label, count) = if removed_backends > 0 && request.backends.is_empty() {
        ("backend", removed_backends)
    } else if removed_rules > 0 && request.limits.is_empty() {
        ("limit rule", removed_rules)
    } else {
        return Ok(());
    };

    Err(format!(
        "the file has no {label}, so --prune would remove all {count}; nothing was changed (--allow-empty confirms that)"
    ))
}

/// The fields that a file declares, each with its value as text.
fn declared_fields(entry: &Backend) -> [(&'static str, String); 5] {
    let labels: Vec<_> = entry
        .labels
        .iter()
        .map(|(name, value)| format!("{name}={value}"))
        .collect();
    let pools = if entry.pool.is_some() {
        Some(entry.pools().collect::<Vec<_>>().join(","))
    } else {
        None
    };
    let labels = (!labels.is_empty()).then(|| labels.join(","));

    let fields = [
        ("address", entry.address.clone()),
        ("pools", pools),
        ("weight", entry.weight.map(|weight| weight.to_string())),
        ("zone", entry.zone.clone()),
        ("labels", labels),
    ];
    fields.map(|(key, text)| (key, text.unwrap_or_else(|| "none".into())))
}

fn describe_changes(write: &EntryWrite) -> String {
    let old_fields = declared_fields(&write.old.entry);
    let new_fields = declared_fields(&write.new.entry);

    let mut parts = Vec::new();
    for ((key, old), (_, new)) in old_fields.into_iter().zip(new_fields) {
        if old != new {
            parts.push(format!("{key} {old} to {new}"));
        }
    }

    if let EntryOwner::Source(source) = &write.old.owner {
        parts.push(format!("taken over from source {source}"));
    }

    parts.join("; ")
}

/// The notes on the operators' orders that remain active for a backend.
fn active_order_notes(fleet: &Fleet, name: &str, listing: &Listing) -> Vec<String> {
    let word = shell_word(name);

    let mut notes = Vec::new();
    if !fleet.drains().status(name).orders.is_empty() {
        notes.push(format!(
            "{name} stays drained, until phalanx undrain {word} --all"
        ));
    }

    if listing.entry.disabled.is_some() {
        notes.push(format!(
            "{name} stays disabled, until phalanx enable {word}"
        ));
    }

    if let Some(weight) = listing.operator_weight {
        notes.push(format!(
            "{name} keeps the weight {weight}, until phalanx weight {word} default"
        ));
    }

    notes
}

fn write(
    service: &Service,
    request: &ApplyRequest,
    mut writes: Vec<EntryWrite>,
    rules: Vec<RuleWrite>,
) -> Result<(), Refusal> {
    let fleet = service.fleet()?;

    if request.below_floor {
        for write in &mut writes {
            if write.disables() {
                write.new.entry.below_floor = true;
                write.fields.push(EntryField::BelowFloor);
            } else if write.removes_from_a_pool() {
                fleet.waive_floor(&write.name)?;
            }
        }
    }

    list_plan::commit(service, fleet, &writes, &request.who)?;

    for (index, (name, rule)) in rules.into_iter().enumerate() {
        let table = service.limit_rules()?;
        let line = OrderLine::for_rule(&name, rule.as_ref());
        let result = match rule {
            Some(rule) => table.set(&name, rule),
            None => table.remove(&name).map(drop),
        };
        result.map_err(|error| {
            format!("{error}; the backends were applied, but not all rules: apply the file again")
        })?;

        if index < list_plan::ATTRIBUTED_WRITES_MAX {
            line.publish_author(service.cluster(), &request.who);
        }
    }

    Ok(())
}
