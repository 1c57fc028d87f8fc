//! One-shot commands: builds the request and turns the agent's answer into a report.

use std::{
    io::{IsTerminal, Read, stdin, stdout},
    path::PathBuf,
    time::Duration,
};

use serde_json::Value;

use crate::{
    client::{
        apply, backends, balancers, confirm,
        connection::{Agent, typed},
        limits,
        options::{Ask, BackendsCommand, DEFAULT_WAIT, Floor, Which},
        orders,
        protocol::{FORGETS, LIMIT, REQUEST_LEN_MAX, Request},
        returning, roles, roll,
        show::{
            MEMBER, ago, array, clean, counted, counters, happening, has_colours, member, painted, plural,
            report_of, shortened, table, value,
        },
        top,
    },
    report::{Failure, Report},
};

/// Runs a command. With `json`, the value of `set` is parsed as JSON too.
pub(super) async fn once(ask: &Ask, socket: Option<PathBuf>, json: bool) -> Result<Report, Failure> {
    let request = request(ask, json)?;
    let mut agent = Agent::connect(socket).await?;
    if let Ask::Forget { node } = ask {
        agent.check_write(FORGETS).await?;
        // `forget` has one error for all refusals, but an unknown node needs exit code 1.
        let (_, known) = agent.ask(&Request::Explain { node: node.clone() }).await?;
        if known["explanation"].is_null() {
            return Ok(unknown(node));
        }
        // An agent of an earlier release refuses `who`. Any other refusal shows again.
        if agent.ask(&request).await.is_err() {
            agent.ask(&Request::Forget { node: node.clone(), who: String::new() }).await?;
        }
        return report(ask, Vec::new(), Value::Null, None, json);
    }
    if !json && !confirm::ask_for_consent(&mut agent, &request).await? {
        return Ok(Report::new("nothing was changed").no());
    }
    if let Ask::Drain { wait: Some(_), .. } = ask {
        let answer = agent.follow(&request, |item| orders::show_progress(item, json)).await?;
        return report(ask, Vec::new(), answer, None, json);
    }
    let (items, answer) = agent.ask(&request).await?;
    if let Ask::Undrain { wait, .. } = ask
        && let Some(limit) = waited(*wait, None)
    {
        return returning::wait(&mut agent, &typed(answer)?, limit).await;
    }
    let report = report(ask, items, answer, None, json)?;
    let Ask::Top { filter } = ask else { return Ok(report) };
    let mut snapshot = top::poll(&mut agent, Some(LIMIT)).await?;
    snapshot.backends.retain(|row| backends::matches(row, filter));
    snapshot.balancers.retain(|row| balancers::matches(row, filter));
    Ok(report.fields(&snapshot))
}

pub(super) fn request(ask: &Ask, json: bool) -> Result<Request, Failure> {
    let millis = |span: &Duration| u64::try_from(span.as_millis()).unwrap_or(u64::MAX);
    let who = orders::who();
    Ok(match ask.clone() {
        Ask::Members { .. } | Ask::Top { .. } => Request::Members {},
        Ask::Balancers { .. } => Request::Balancers {},
        Ask::Info => Request::Info {},
        Ask::Watch { state_type, nodes, backends } => Request::Watch { state_type, nodes, backends },
        Ask::Get { state_type, key, limit } => Request::Get { state_type, key, limit },
        Ask::Set { state_type, key, value, ttl, urgent, wait } => Request::Set {
            state_type,
            key,
            value: given(&value, json)?,
            urgent,
            ttl: ttl.as_ref().map(millis),
            wait: wait.as_ref().map(millis),
        },
        Ask::Remove { state_type, key } => Request::Remove { state_type, key },
        Ask::Keys { state_type, prefix, limit } => Request::Keys { state_type, prefix, limit },
        Ask::Stats { .. } => Request::Stats {},
        Ask::Explain { node } => Request::Explain { node },
        Ask::Forget { node } => Request::Forget { node, who },
        Ask::Join { addresses } => Request::Join { addresses },
        Ask::Leave => Request::Leave {},
        Ask::Reload => Request::Reload {},
        Ask::Events { limit } => Request::Events { limit },
        Ask::Backends { about: None, .. } => Request::Backends { backend: None },
        Ask::Backends { about: Some(about), .. } => about_backend(about, who),
        Ask::Export => Request::Export {},
        Ask::Apply(options) => Request::Apply(apply::request(&options)),
        Ask::Sources => Request::Sources {},
        Ask::Roll(options) => roll::request(&options),
        Ask::Drain { which, why, wait, then_close, strict, lasts, force, floor: Floor { below_floor } } => {
            let [wait, lasts, then_close] =
                [waited(wait, then_close), lasts, then_close].map(|span| span.as_ref().map(millis));
            let (backend, also, zone) = which.into_fields();
            Request::Drain {
                backend,
                also,
                zone,
                then_close,
                strict,
                why,
                who,
                lasts,
                wait,
                force,
                below_floor,
            }
        }
        Ask::Undrain { which, .. } => {
            let (backend, also, zone) = which.into_fields();
            Request::Undrain { backend, also, zone, who }
        }
        Ask::Enable { which } => {
            let (backend, also, zone) = which.into_fields();
            Request::Enable { backend, also, zone, who }
        }
        Ask::Disable { which, why, force, floor: Floor { below_floor } } => {
            let (backend, also, zone) = which.into_fields();
            Request::Disable { backend, also, zone, why, who, force, below_floor }
        }
        Ask::Weight { mut words, zone, force, floor: Floor { below_floor } } => {
            let weight = weight(words.pop().filter(|_| !words.is_empty() || zone.is_some()))?;
            let (backend, also, zone) = Which { backends: words, zone }.into_fields();
            Request::Weight { backend, also, zone, who, weight, force, below_floor }
        }
        Ask::Roles { adopt_from, .. } => {
            adopt_from.map_or(Request::Roles {}, |from| Request::AdoptOrders { from })
        }
        Ask::Freeze => Request::Freeze {},
        Ask::Thaw => Request::Thaw {},
        Ask::Limits { about, .. } => limits::request(about, who)?,
    })
}

fn about_backend(command: BackendsCommand, who: String) -> Request {
    match command {
        BackendsCommand::Show { backend } => Request::Backends { backend: Some(backend) },
        BackendsCommand::Add { backend, address, weight, zone, pool, label, remove_label, floor } => {
            let mut pools = pool.into_iter();
            let pool = pools.next();
            let other_pools = pools.collect();
            let below_floor = floor.below_floor;
            let set = label.into_iter().map(|(name, text)| (name, Some(text)));
            let labels = remove_label.into_iter().map(|name| (name, None)).chain(set).collect();
            Request::AddBackend {
                backend,
                who,
                address,
                weight,
                zone,
                pool,
                other_pools,
                labels,
                below_floor,
            }
        }
        BackendsCommand::Remove { backend, floor: Floor { below_floor } } => {
            Request::RemoveBackend { backend, who, below_floor }
        }
    }
}

/// The time limit of a drain's `--wait`. Without a value it outlasts `--then-close`.
#[expect(clippy::option_option, reason = "clap's type of an option whose value may be left out")]
fn waited(wait: Option<Option<Duration>>, then_close: Option<Duration>) -> Option<Duration> {
    wait.map(|limit| limit.unwrap_or(DEFAULT_WAIT + then_close.unwrap_or_default()))
}

/// Reads the last word of `weight`; `None` stands for `default`.
fn weight(word: Option<String>) -> Result<Option<u32>, Failure> {
    let read = word.and_then(|word| if word == "default" { Some(None) } else { word.parse().ok().map(Some) });
    read.ok_or_else(|| {
        Failure::usage("name the backends, and then the weight: use a whole number, or default")
    })
}

/// The value to write: the argument, or standard input for `-`.
fn given(typed: &str, json: bool) -> Result<Value, Failure> {
    let mut text = typed.to_owned();
    if typed == "-" {
        text.clear();
        let most = REQUEST_LEN_MAX as u64;
        let read = stdin().take(most + 1).read_to_string(&mut text);
        read.map_err(|error| Failure::new(format!("the standard input: {error}; give it as UTF-8")))?;
        if text.len() as u64 > most {
            return Err(Failure::new(format!("the standard input has over {most} bytes; write less")));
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
        Failure::new(format!("value {text:?}: not valid JSON ({error}); quote a string, or omit --json"))
    })
}

/// Formats an answer. `before` has the previous counters of `stats --watch`; `json` skips the table of records.
pub(super) fn report(
    ask: &Ask,
    items: Vec<Value>,
    mut answer: Value,
    before: Option<&Value>,
    json: bool,
) -> Result<Report, Failure> {
    Ok(match ask {
        Ask::Balancers { .. } => balancers::list(&typed(answer)?),
        Ask::Members { .. } | Ask::Top { .. } => members(answer["members"].take()),
        Ask::Info => info(answer["info"].take()),
        Ask::Stats { .. } => stats(answer["stats"].take(), before),
        Ask::Get { state_type, key, .. } => records(state_type, key.as_deref(), items, &answer, json),
        Ask::Keys { state_type: None, .. } => types(answer["types"].take()),
        Ask::Keys { state_type: Some(state_type), .. } => {
            let report =
                Report::new(amount(items.len(), "key", state_type, &answer)).lines(items.iter().map(value));
            report.field("keys", items).field("more", answer["more"].take())
        }
        Ask::Set { state_type, key, .. } => written(&clean(&format!("{state_type}/{key}")), answer),
        Ask::Remove { state_type, key } => {
            match (clean(&format!("{state_type}/{key}")), answer["removed"].take()) {
                (record, Value::Null) => orders::unless_stale(
                    Report::new(format!("{record}: there is no such record")).no(),
                    answer["current"] != false,
                ),
                (record, removed) => Report::new(format!("removed {record}")).field("removed", removed),
            }
        }
        Ask::Explain { node } => explained(node, answer),
        Ask::Forget { node } => Report::new(format!("{node} is forgotten")),
        Ask::Join { addresses } => {
            let answered = answer["answered"].as_u64().unwrap_or_default();
            let report = Report::new(format!("{answered} of {} answered", addresses.len()));
            let report = report.field("answered", answered);
            if answered == 0 { report.next("see the agent's log for the reason").no() } else { report }
        }
        Ask::Leave => Report::new("the node has left, and its agent ends"),
        Ask::Reload => reloaded(answer),
        Ask::Watch { .. } | Ask::Roll(_) => Report::new("it is shown as it happens"),
        Ask::Events { .. } => events(answer["events"].take()),
        Ask::Backends { about: None, .. } => backends::list(&typed(answer)?),
        Ask::Backends { about: Some(BackendsCommand::Show { .. }), .. } => backends::one(typed(answer)?),
        Ask::Backends { about: Some(BackendsCommand::Remove { .. }), .. } => orders::removed(&typed(answer)?),
        Ask::Export => apply::exported(items, json)?,
        Ask::Apply(_) => apply::applied(&typed(answer)?),
        Ask::Sources => apply::sources(&typed(answer)?),
        Ask::Freeze | Ask::Thaw => orders::frozen(&typed(answer)?),
        Ask::Backends { about: Some(BackendsCommand::Add { .. }), .. }
        | Ask::Enable { .. }
        | Ask::Disable { .. }
        | Ask::Weight { .. } => orders::changed(&typed(answer)?),
        Ask::Drain { wait, then_close, .. } => orders::drained(waited(*wait, *then_close), &typed(answer)?),
        Ask::Roles { adopt_from: Some(from), .. } => roles::adopted(from, &typed(answer)?),
        Ask::Roles { check, .. } => roles::status(&typed(answer)?, *check),
        Ask::Undrain { .. } => orders::undrained(&typed(answer)?),
        Ask::Limits { about, .. } => limits::report(about.as_ref(), answer)?,
    })
}

fn unknown(node: &str) -> Report {
    Report::new(format!("{}: no node of that name is known", clean(node))).no()
}

fn events(events: Value) -> Report {
    let all = array(&events);
    let report = Report::new(format!("{} remembered", plural(all.len(), "event")));
    let dated = |event: &Value| {
        let date = event["timestamp"].as_str().and_then(|moment| moment.get(..10));
        format!("{} {}", date.unwrap_or_default(), happening(event))
    };
    report.lines(all.iter().map(dated)).field("events", events)
}

fn explained(node: &str, mut answer: Value) -> Report {
    let Some(text) = answer["text"].as_str() else { return unknown(node) };
    report_of(text.lines().map(Into::into)).field("explanation", answer["explanation"].take())
}

fn members(members: Value) -> Report {
    let all = array(&members);
    let mut lines = table(&MEMBER, all.iter().map(member)).into_iter();
    let mut report = Report::new(counted(&all.iter())).line(lines.next().unwrap_or_default());
    let colours = has_colours();
    for (member, line) in all.iter().zip(lines) {
        report = report.line(painted(member["status"].as_str().unwrap_or_default(), &line, colours));
    }
    report.field("members", members)
}

fn info(info: Value) -> Report {
    let mut report = Report::new(format!("{}: {}", value(&info["node_id"]), value(&info["status"])));
    for (name, shown) in info.as_object().into_iter().flatten().filter(|(_, shown)| !shown.is_null()) {
        report = report.line(format!("  {:<16} {}", name.replace('_', " "), value(shown)));
    }
    report.field("info", info)
}

fn stats(stats: Value, before: Option<&Value>) -> Report {
    let report = Report::new(format!("what {} counts", value(&stats["membership"]["node_id"])));
    report.lines(counters(&stats, before)).field("stats", stats)
}

fn types(types: Value) -> Report {
    let all = array(&types);
    let rows = all.iter().map(|one| {
        let of = if one["per_node"] == true { "each node" } else { "all" };
        [value(&one["state_type"]), one["records"].to_string(), of.into()]
    });
    let lines = if all.is_empty() { Vec::new() } else { table(&["TYPE", "RECORDS", "OF"], rows) };
    Report::new(format!("{} of state", plural(all.len(), "type"))).lines(lines).field("types", types)
}

/// Prints a single shared record as its bare value, for scripts, and anything else as a table.
fn records(state_type: &str, key: Option<&str>, items: Vec<Value>, answer: &Value, json: bool) -> Report {
    let report = match (key, items.as_slice()) {
        (Some(key), []) => Report::new(clean(&format!("{state_type}/{key}: there is no such record"))).no(),
        (Some(_), [record]) if answer["per_node"] == false => {
            let shown = &record["value"];
            // Control characters are replaced only on a terminal.
            let text = shown.as_str().filter(|_| !stdout().is_terminal());
            Report::new(text.map_or_else(|| value(shown), str::to_owned))
        }
        (_, records) if json || records.is_empty() => {
            Report::new(amount(records.len(), "record", state_type, answer))
        }
        (_, records) => {
            let rows = records.iter().map(|record| {
                let key = value(&record["key"]);
                let by = value(&record["source_node"]);
                [key, shortened(&record["value"]), by, ago(&record["age"])]
            });
            Report::new(amount(records.len(), "record", state_type, answer))
                .lines(table(&["KEY", "VALUE", "BY", "AGE"], rows))
        }
    };
    report.field("records", items).field("more", answer["more"].clone())
}

fn written(name: &str, mut answer: Value) -> Report {
    let record = answer["record"].take();
    let writer = record["source_node"].clone();
    let report = Report::new(format!("{name} = {}", value(&record["value"]))).field("record", record);
    let report = report.warning(answer["warning"].as_str().map(clean));
    let reached = answer["reached"].take();
    let missing = answer["missing"].take();
    let silent = answer["silent"].take();
    let (Some(known), Some(unknown)) = (reached.as_array(), missing.as_array()) else { return report };
    let mut report = report.line(format!("  known to {}", plural(known.len(), "node")));
    let second_hand = answer["second_hand"].take();
    for (node, helper) in second_hand.as_object().into_iter().flatten() {
        report = report.line(format!("  {} confirmed second-hand, through {}", clean(node), value(helper)));
    }
    // Older agents do not send `silent`.
    let is_silent = |node: &&Value| array(&silent).contains(node);
    let (mut mute, lacking): (Vec<_>, Vec<_>) = unknown.iter().partition(is_silent);
    let names = |of: Vec<&Value>| of.into_iter().map(value).collect::<Vec<_>>().join(", ");
    if !lacking.is_empty() {
        report = report.line(format!("  not yet to {}", names(lacking))).no();
    }
    if let Some(at) = mute.iter().position(|node| **node == writer) {
        let own = value(mute.remove(at));
        report = report.line(format!("  {own} has it, but has not found its cluster yet")).no();
    }
    if !mute.is_empty() {
        report = report.line(format!("  no answer from {}, which may have it", names(mute))).no();
    }
    report
        .field("reached", reached)
        .field("missing", missing)
        .field("silent", silent)
        .field("second_hand", second_hand)
}

fn reloaded(mut answer: Value) -> Report {
    let changes = answer["changes"].take();
    let waiting = answer["needs_restart"].take();
    let lines = |of: &Value| array(of).iter().map(|one| format!("  {}", value(one))).collect();
    let (taken, kept): (Vec<_>, Vec<_>) = (lines(&changes), lines(&waiting));
    let text = if taken.is_empty() { "nothing new was taken over" } else { "taken over:" };
    let mut report = Report::new(text).lines(taken);
    if !kept.is_empty() {
        report = report.line("not before the agent starts again:").lines(kept);
    }
    report.field("changes", changes).field("needs_restart", waiting)
}

/// A heading such as `3 keys of drain`, which notes truncation.
fn amount(count: usize, what: &str, state_type: &str, answer: &Value) -> String {
    let more = if answer["more"] == true { ", and more (--limit)" } else { "" };
    format!("{} of {}{more}", plural(count, what), clean(state_type))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn records_are_a_table_for_people_only() {
        let get = Ask::Get { state_type: "notes".into(), key: None, limit: 9 };
        let long = "x".repeat(70_000);
        let text = |json| {
            let record = json!({ "key": "k", "value": long, "source_node": "a", "age": 0 });
            report(&get, vec![record], json!({ "per_node": false }), None, json).ok().unwrap()
        };
        let row = text(false).text()[2].clone();
        assert!(row.ends_with("x…  a   0.0 s") && row.chars().count() < 100, "{row}");
        assert_eq!(text(true).text(), ["1 record of notes"]);
        assert_eq!(text(true).into_json("get")["records"][0]["value"], long);
    }
}
