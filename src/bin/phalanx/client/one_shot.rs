//! One-shot commands: builds the request and turns the agent's answer into a report.

use std::{
    io::{Read, stdin},
    path::{Path, PathBuf},
    time::Duration,
};

use serde_json::{Value, json};

use crate::{
    client::{
        apply, backends, balancers, confirm,
        connection::{Agent, typed, typed_items},
        empty_answers,
        event_line::dated,
        limits,
        options::{Ask, BackendsCommand, DEFAULT_WAIT, Floor, Which},
        orders,
        protocol::{
            EventList, ExplainAnswer, FORGETS, InfoAnswer, JoinAnswer, LIMIT, MemberList,
            MemberPart, REQUEST_LEN_MAX, RecordRow, ReloadAnswer, Request, StatsAnswer, TypeList,
        },
        records, roles, roll,
        show::{
            MEMBER, clean, counted, counters, has_colours, member, painted, plural, report_of,
            table, value,
        },
        top, undrain_wait,
    },
    report::{Failure, Report, shell},
};

/// Runs a command. With `json`, the value of `set` is parsed as JSON too.
pub(super) async fn once(
    command: &Ask,
    socket: Option<PathBuf>,
    json: bool,
) -> Result<Report, Failure> {
    let request = request(command, json)?;
    let mut agent = Agent::connect(socket).await?;
    if let Ask::Forget { node } = command {
        agent.check_write(FORGETS).await?;
        if agent.ask(&request).await.is_err() {
            // `forget` has one error for all refusals, but an unknown node needs exit code 1.
            let known: ExplainAnswer = agent
                .ask_for(&Request::Explain { node: node.clone() })
                .await?;
            if known.explanation.is_null() {
                return Ok(with_backend_hint(&mut agent, node, unknown(node)).await);
            }
            // An agent of an earlier release refuses `who`. Any other refusal shows again.
            agent
                .ask(&Request::Forget {
                    node: node.clone(),
                    who: String::new(),
                })
                .await?;
        }
        return report(command, Vec::new(), Value::Null, None, json);
    }
    if !json && !confirm::ask_for_consent(&mut agent, &request).await? {
        return Ok(Report::new("nothing was changed").no());
    }
    if let Ask::Drain { wait: Some(_), .. } = command {
        let answer = agent
            .follow(&request, |item| orders::show_progress(item, json))
            .await?;
        return report(command, Vec::new(), answer, None, json);
    }
    let warning = if json {
        None
    } else {
        lacking_json_flag(&mut agent, &request).await
    };
    let (items, answer) = empty_answers::ask(&mut agent, &request).await?;
    if let Ask::Undrain { wait, .. } = command
        && let Some(limit) = waited(*wait, None)
    {
        return undrain_wait::wait(&mut agent, &typed(answer)?, limit).await;
    }
    let report = report(command, items, answer, None, json)?.warning(warning);
    if let Ask::Explain { node }
    | Ask::Roles {
        adopt_from: Some(node),
        ..
    } = command
        && report.is_no()
    {
        return Ok(with_backend_hint(&mut agent, node, report).await);
    }
    let Ask::Top { filter } = command else {
        return Ok(report);
    };
    let mut snapshot = top::poll(&mut agent, Some(LIMIT)).await?;
    snapshot
        .backends
        .retain(|row| backends::matches(row, filter));
    snapshot
        .balancers
        .retain(|row| balancers::matches(row, filter));
    Ok(report.fields(&snapshot))
}

/// Warns if `set` is about to replace an object or a list by a text that looks like one.
async fn lacking_json_flag(agent: &mut Agent, request: &Request) -> Option<String> {
    let Request::Set {
        state_type,
        key,
        value: Value::String(text),
        ..
    } = request
    else {
        return None;
    };
    if !text.trim_start().starts_with(['{', '[']) {
        return None;
    }
    let get = Request::Get {
        state_type: state_type.clone(),
        key: Some(key.clone()),
        limit: 1,
    };
    let (records, _) = agent.ask(&get).await.ok()?;
    let old = &records.first()?["value"];
    let warning = "the value is now a text, which readers of the old value may not understand; to store JSON, add --json";
    (old.is_object() || old.is_array()).then(|| warning.into())
}

#[expect(clippy::too_many_lines, reason = "one arm for each command")]
pub(super) fn request(command: &Ask, json: bool) -> Result<Request, Failure> {
    let millis = |span: &Duration| u64::try_from(span.as_millis()).unwrap_or(u64::MAX);
    let author = orders::who();
    Ok(match command.clone() {
        Ask::Members { .. } | Ask::Top { .. } => Request::Members {},
        Ask::Balancers { .. } => Request::Balancers {},
        Ask::Info => Request::Info {},
        Ask::Watch {
            state_type,
            nodes,
            backends,
        } => Request::Watch {
            state_type,
            nodes,
            backends,
            complete: false,
        },
        Ask::Get {
            state_type,
            key,
            limit,
        } => Request::Get {
            state_type,
            key,
            limit,
        },
        Ask::Set {
            state_type,
            key,
            value,
            ttl,
            urgent,
            wait,
        } => Request::Set {
            state_type,
            key,
            value: given(&value, json)?,
            urgent,
            ttl: ttl.as_ref().map(millis),
            wait: wait.as_ref().map(millis),
        },
        Ask::Remove { state_type, key } => Request::Remove { state_type, key },
        Ask::Keys {
            state_type,
            prefix,
            limit,
        } => Request::Keys {
            state_type,
            prefix,
            limit,
        },
        Ask::Stats { .. } => Request::Stats {},
        Ask::Explain { node } => Request::Explain { node },
        Ask::Forget { node } => Request::Forget { node, who: author },
        Ask::Join { addresses } => Request::Join { addresses },
        Ask::Leave => Request::Leave {},
        Ask::Reload => Request::Reload {},
        Ask::Events { limit } => Request::Events { limit },
        Ask::Backends { about: None, .. } => Request::Backends { backend: None },
        Ask::Backends {
            about: Some(subcommand),
            ..
        } => about_backend(subcommand, author),
        Ask::Export => Request::Export {},
        Ask::Apply(options) => Request::Apply(apply::request(&options)),
        Ask::Sources => Request::Sources {},
        Ask::Roll(options) => roll::request(&options)?,
        Ask::Drain {
            which: selection,
            why: reason,
            wait,
            then_close,
            strict,
            lasts: lifetime,
            force,
            floor: Floor { below_floor },
        } => {
            let wait = waited(wait, then_close).as_ref().map(millis);
            let lifetime = lifetime.as_ref().map(millis);
            let then_close = then_close.as_ref().map(millis);
            let (backend, also, zone) = selection.into_fields();
            Request::Drain {
                backend,
                also,
                zone,
                then_close,
                strict,
                why: reason,
                who: author,
                lasts: lifetime,
                wait,
                force,
                below_floor,
            }
        }
        Ask::Undrain {
            which: selection, ..
        } => {
            let (backend, also, zone) = selection.into_fields();
            Request::Undrain {
                backend,
                also,
                zone,
                who: author,
            }
        }
        Ask::Enable { which: selection } => {
            let (backend, also, zone) = selection.into_fields();
            Request::Enable {
                backend,
                also,
                zone,
                who: author,
            }
        }
        Ask::Disable {
            which: selection,
            why: reason,
            force,
            floor: Floor { below_floor },
        } => {
            let (backend, also, zone) = selection.into_fields();
            Request::Disable {
                backend,
                also,
                zone,
                why: reason,
                who: author,
                force,
                below_floor,
            }
        }
        Ask::Weight {
            mut words,
            zone,
            force,
            floor: Floor { below_floor },
        } => {
            let last = words.pop();
            let has_backends = !words.is_empty() || zone.is_some();
            let weight = weight(if has_backends { last.as_deref() } else { None })?;
            let (backend, also, zone) = Which {
                backends: words,
                zone,
            }
            .into_fields();
            Request::Weight {
                backend,
                also,
                zone,
                who: author,
                weight,
                force,
                below_floor,
            }
        }
        Ask::Roles { adopt_from, .. } => {
            adopt_from.map_or(Request::Roles {}, |from| Request::AdoptOrders { from })
        }
        Ask::Freeze => Request::Freeze {},
        Ask::Thaw => Request::Thaw {},
        Ask::Limits {
            about: subcommand, ..
        } => limits::request(subcommand, author)?,
    })
}

fn about_backend(command: BackendsCommand, author: String) -> Request {
    match command {
        BackendsCommand::Show { backend } => Request::Backends {
            backend: Some(backend),
        },
        BackendsCommand::Add {
            backend,
            address,
            weight,
            zone,
            pool,
            label,
            remove_label,
            floor,
        } => {
            let mut pools = pool.into_iter();
            let pool = pools.next();
            let other_pools = pools.collect();
            let below_floor = floor.below_floor;
            let set = label.into_iter().map(|(name, text)| (name, Some(text)));
            let labels = remove_label
                .into_iter()
                .map(|name| (name, None))
                .chain(set)
                .collect();
            Request::AddBackend {
                backend,
                who: author,
                address,
                weight,
                zone,
                pool,
                other_pools,
                labels,
                below_floor,
            }
        }
        BackendsCommand::Remove {
            backend,
            floor: Floor { below_floor },
        } => Request::RemoveBackend {
            backend,
            who: author,
            below_floor,
        },
    }
}

/// The time limit of a drain's `--wait`. Without a value it outlasts `--then-close`.
#[expect(
    clippy::option_option,
    reason = "clap's type of an option whose value may be left out"
)]
fn waited(wait: Option<Option<Duration>>, then_close: Option<Duration>) -> Option<Duration> {
    wait.map(|limit| limit.unwrap_or(DEFAULT_WAIT + then_close.unwrap_or_default()))
}

/// Reads the last word of `weight`; `None` stands for `default`.
fn weight(word: Option<&str>) -> Result<Option<u32>, Failure> {
    if word == Some("default") {
        return Ok(None);
    }
    match word.map(str::parse::<u32>) {
        Some(Ok(weight)) => Ok(Some(weight)),
        _ => Err(Failure::usage(
            "name the backends, and then the weight: use a whole number, or default",
        )),
    }
}

/// The value to write: the argument, or standard input for `-`.
fn given(argument: &str, json: bool) -> Result<Value, Failure> {
    let mut text = argument.to_owned();
    if argument == "-" {
        text.clear();
        let max_len = REQUEST_LEN_MAX as u64;
        let read = stdin().take(max_len + 1).read_to_string(&mut text);
        read.map_err(|error| {
            Failure::new(format!("the standard input: {error}; give it as UTF-8"))
        })?;
        if text.len() as u64 > max_len {
            return Err(Failure::new(format!(
                "the standard input has over {max_len} bytes; write less"
            )));
        }
        if text.ends_with('\n') {
            text.pop(); // the newline that `echo` adds
        }
    }
    if !json {
        return Ok(text.into());
    }
    serde_json::from_str(&text).map_err(|error| {
        let text = text.chars().take(40).collect::<String>();
        Failure::new(format!(
            "value {text:?}: not valid JSON ({error}); quote a string, or omit --json"
        ))
    })
}

/// Formats an answer. `before` has the previous counters of `stats --watch`; `json` skips the table
/// of records.
pub(super) fn report(
    command: &Ask,
    items: Vec<Value>,
    answer: Value,
    previous_stats: Option<&Value>,
    json: bool,
) -> Result<Report, Failure> {
    Ok(match command {
        Ask::Balancers { .. } => balancers::list(&typed(answer)?),
        Ask::Members { .. } | Ask::Top { .. } => members(typed(answer)?)?,
        Ask::Info => info(&typed(answer)?),
        Ask::Stats { .. } => stats(typed(answer)?, previous_stats),
        Ask::Get {
            state_type, key, ..
        } => {
            let rows: Vec<RecordRow> = typed_items(items)?;
            records::list(state_type, key.as_deref(), &rows, &typed(answer)?, json)
        }
        Ask::Keys {
            state_type: None, ..
        } => records::types(&typed::<TypeList>(answer)?.types),
        Ask::Keys {
            state_type: Some(state_type),
            ..
        } => records::keys(state_type, typed_items(items)?, &typed(answer)?),
        Ask::Set {
            state_type, key, ..
        } => records::written(&clean(&format!("{state_type}/{key}")), &typed(answer)?),
        Ask::Remove { state_type, key } => {
            records::removed(&clean(&format!("{state_type}/{key}")), &typed(answer)?)
        }
        Ask::Explain { node } => explained(node, typed(answer)?),
        Ask::Forget { node } => Report::new(format!("{node} is forgotten")),
        Ask::Join { addresses } => joined(addresses.len(), &typed(answer)?),
        Ask::Leave => Report::new("the node has left, and its agent ends"),
        Ask::Reload => reloaded(&typed(answer)?),
        Ask::Watch { .. } | Ask::Roll(_) => Report::new("it is shown as it happens"),
        Ask::Events { .. } => events(typed(answer)?),
        Ask::Backends { about: None, .. } => backends::list(&typed(answer)?),
        Ask::Backends {
            about: Some(BackendsCommand::Show { .. }),
            ..
        } => backends::one(typed(answer)?),
        Ask::Backends {
            about: Some(BackendsCommand::Remove { .. }),
            ..
        } => orders::removed(&typed(answer)?),
        Ask::Export => apply::exported(items, json)?,
        Ask::Apply(_) => apply::applied(&typed(answer)?),
        Ask::Sources => apply::sources(&typed(answer)?),
        Ask::Freeze | Ask::Thaw => orders::frozen(&typed(answer)?),
        Ask::Backends {
            about: Some(BackendsCommand::Add { .. }),
            ..
        }
        | Ask::Enable { .. }
        | Ask::Disable { .. }
        | Ask::Weight { .. } => orders::changed(&typed(answer)?),
        Ask::Drain {
            wait,
            then_close,
            strict,
            ..
        } => orders::drained(waited(*wait, *then_close), *strict, &typed(answer)?),
        Ask::Roles {
            adopt_from: Some(from),
            ..
        } => roles::adopted(from, &typed(answer)?),
        Ask::Roles { check, .. } => roles::status(&typed(answer)?, *check),
        Ask::Undrain { .. } => orders::undrained(&typed(answer)?),
        Ask::Limits {
            about: subcommand, ..
        } => limits::report(subcommand.as_ref(), answer)?,
    })
}

/// Adds to a negative answer about a node that the name is a backend's, if it is.
async fn with_backend_hint(agent: &mut Agent, name: &str, report: Report) -> Report {
    if agent
        .ask(&Request::Backends {
            backend: Some(name.into()),
        })
        .await
        .is_err()
    {
        return report;
    }
    let name = clean(name);
    report
        .line(format!("  {name} is a backend"))
        .next(format!("phalanx backends show {}", shell(Path::new(&name))))
}

fn unknown(node: &str) -> Report {
    Report::new(format!("{}: no node of that name is known", clean(node))).no()
}

fn events(answer: EventList<Value>) -> Report {
    let events = answer.events;
    let report = Report::new(format!("{} remembered", plural(events.len(), "event")));
    report
        .lines(events.iter().map(dated))
        .field("events", events)
}

fn explained(node: &str, answer: ExplainAnswer) -> Report {
    let Some(text) = answer.text else {
        return unknown(node);
    };
    report_of(text.lines().map(Into::into)).field("explanation", answer.explanation)
}

/// The JSON has the members as they were sent, without defaults for the fields that an older agent
/// lacks.
fn members(answer: MemberList<Value>) -> Result<Report, Failure> {
    let members: Vec<MemberPart> = typed_items(answer.members.clone())?;
    let mut lines = table(&MEMBER, members.iter().map(member)).into_iter();
    let mut report = Report::new(counted(&members.iter())).line(lines.next().unwrap_or_default());
    let colours = has_colours();
    for (member, line) in members.iter().zip(lines) {
        report = report.line(painted(&member.status, &line, colours));
    }
    Ok(report.field("members", answer.members))
}

/// Lists every field, also those that only a newer agent knows.
fn info(answer: &InfoAnswer) -> Report {
    let mut report = Report::new(clean(&format!(
        "{}: {}",
        answer.info.node_id, answer.info.status
    )));
    let fields = json!(answer.info);
    for (name, shown) in fields
        .as_object()
        .into_iter()
        .flatten()
        .filter(|(_, shown)| !shown.is_null())
    {
        report = report.line(format!("  {:<16} {}", name.replace('_', " "), value(shown)));
    }
    report.field("info", fields)
}

fn stats(answer: StatsAnswer, previous_stats: Option<&Value>) -> Report {
    let stats = answer.stats;
    let report = Report::new(format!(
        "what {} counts",
        value(&stats["membership"]["node_id"])
    ));
    report
        .lines(counters(&stats, previous_stats))
        .field("stats", stats)
}

fn joined(address_count: usize, answer: &JoinAnswer) -> Report {
    let report =
        Report::new(format!("{} of {address_count} answered", answer.answered)).fields(answer);
    if answer.answered == 0 {
        report.next("see the agent's log for the reason").no()
    } else {
        report
    }
}

fn reloaded(answer: &ReloadAnswer) -> Report {
    let indented = |change: &String| format!("  {}", clean(change));
    let text = if answer.changes.is_empty() {
        "nothing new was taken over"
    } else {
        "taken over:"
    };
    let mut report = Report::new(text).lines(answer.changes.iter().map(indented));
    if !answer.needs_restart.is_empty() {
        report = report
            .line("not before the agent starts again:")
            .lines(answer.needs_restart.iter().map(indented));
    }
    report.fields(answer)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn json_output_keeps_unknown_fields_and_words_and_adds_none_to_a_member() {
        let members = json!([{ "node_id": "a", "status": "novel", "novel": 1 }]);
        let answer = json!({ "members": members, "summary": { "level": "novel", "text": "" } });
        let top = Ask::Top {
            filter: String::new(),
        };
        let output = report(&top, Vec::new(), answer, None, true).ok().unwrap();
        assert_eq!(output.into_json("top")["members"], members);

        let answer = json!({ "info": { "node_id": "a", "novel": 1 } });
        let output = report(&Ask::Info, Vec::new(), answer, None, true)
            .ok()
            .unwrap();
        assert_eq!(output.into_json("info")["info"]["novel"], 1);
    }

    #[test]
    fn records_are_a_table_for_people_only() {
        let get = Ask::Get {
            state_type: "notes".into(),
            key: None,
            limit: 9,
        };
        let long = "x".repeat(70_000);
        let text = |json| {
            let record = json!({ "key": "k", "value": long, "source_node": "a", "age": 0 });
            report(&get, vec![record], json!({ "per_node": false }), None, json)
                .ok()
                .unwrap()
        };
        let row = text(false).text()[2].clone();
        assert!(
            row.ends_with("x…  a   0.0 s") && row.chars().count() < 100,
            "{row}"
        );
        assert_eq!(text(true).text(), ["1 record of notes"]);
        assert_eq!(text(true).into_json("get")["records"][0]["value"], long);
    }
}
