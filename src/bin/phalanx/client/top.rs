//! `phalanx top`: the live view in a terminal. Without a terminal, it prints everything once.

mod view;

use std::{
    io::{Read, stdin},
    path::PathBuf,
    time::Duration,
};

use phalanx_node::util::task::boxed;
use serde::Serialize;
use serde_json::Value;
use tokio::{sync::mpsc, time::interval};

use self::view::TopView;
use crate::{
    client::{
        backends, balancers,
        connection::{Agent, parse_answer, parse_items},
        format::{has_colours, sanitize},
        protocol::{
            BackendList, BackendRow, BalancerList, BalancerRow, EventList, InfoAnswer, LatencyList,
            LatencyRow, MemberList, MemberPart, NodeDescription, RecordRow, Request, Summary,
            TypeList, TypeRow,
        },
        screen::Screen,
        stop_signal,
    },
    report::{Failure, has_reader},
};

const REFRESH_INTERVAL: Duration = Duration::from_secs(1);
/// Listing records scans the whole table, so its interval grows by a second for each
/// `RECORDS_PER_POLL` records.
const RECORDS_PER_POLL: usize = 100_000;
/// The maximum number of events kept, and of records read per type: more than a terminal has rows.
const ROWS_MAX: usize = 256;

pub(super) async fn top(socket: Option<PathBuf>, filter: String) -> Result<(), Failure> {
    let info = node_description(socket.clone()).await?;
    let polling_agent = Agent::connect_without_timeout(socket).await?;

    let mut view = TopView::new(info, filter);
    let (sender, mut answers) = mpsc::channel(1);
    tokio::spawn(boxed(poll_repeatedly(polling_agent, sender)));
    if let Some(snapshot) = answers.recv().await {
        let snapshot = snapshot?;
        view.update(snapshot);
        view.select_initial_section();
    }

    let mut screen = Screen::open();
    let use_colours = has_colours();
    let mut keys = spawn_key_reader(&screen);
    let mut stop = stop_signal();
    let mut ticks = interval(REFRESH_INTERVAL);

    loop {
        let size = screen.is_terminal().then(Screen::size);
        let written = screen.draw(&view.lines(size, use_colours));
        let is_output_open = has_reader(written)?;
        if !is_output_open || !screen.is_terminal() {
            return Ok(());
        }

        tokio::select! {
            // A separate task polls, so that a hung agent does not block the keys.
            Some(answer) = answers.recv() => {
                let snapshot = answer?;
                view.update(snapshot);
            }
            _ = ticks.tick() => view.advance_time(REFRESH_INTERVAL),
            Some(key) = keys.recv() => {
                let flow = view.on_key(key);
                if flow.is_break() {
                    return Ok(());
                }
            }
            () = &mut stop => return Ok(()),
        }
    }
}

async fn node_description(socket: Option<PathBuf>) -> Result<NodeDescription, Failure> {
    let mut agent = Agent::connect(socket).await?;
    let InfoAnswer { info, .. } = agent.query(&Request::Info {}).await?;
    Ok(info)
}

/// The result of one poll of the agent.
#[derive(Serialize)]
pub(super) struct TopSnapshot {
    summary: Option<Summary>,
    #[serde(skip)]
    members: Vec<MemberPart>,
    backends: Vec<BackendRow>,
    #[serde(skip)]
    has_unreadable_backends: bool,
    balancers: Vec<BalancerRow>,
    events: Vec<Value>,
    latencies: Vec<LatencyRow>,
    /// `None` if this poll skipped the records.
    state: Option<Vec<TypeRecords>>,
}

impl TopSnapshot {
    /// Keeps only the backends and balancers that match `filter`.
    pub(super) fn retain_matching(&mut self, filter: &str) {
        self.backends.retain(|row| backends::matches(row, filter));
        self.balancers.retain(|row| balancers::matches(row, filter));
    }
}

/// A record type with its first records.
#[derive(Serialize)]
struct TypeRecords {
    #[serde(flatten)]
    row: TypeRow,
    items: Vec<RecordRow>,
}

/// Polls the agent until the receiver is dropped or a request fails.
async fn poll_repeatedly(mut agent: Agent, answers: mpsc::Sender<Result<TopSnapshot, Failure>>) {
    let mut ticks = interval(REFRESH_INTERVAL);
    let mut polls_until_records = 0;
    loop {
        ticks.tick().await;
        let records_max = (polls_until_records == 0).then_some(ROWS_MAX);
        let answer = poll(&mut agent, records_max).await;

        if let Ok(snapshot) = &answer
            && let Some(state) = &snapshot.state
        {
            let records = state
                .iter()
                .map(|state_type| state_type.row.records)
                .sum::<usize>();
            polls_until_records = 1 + records / RECORDS_PER_POLL;
        }

        let has_failed = answer.is_err();
        let is_receiver_gone = answers.send(answer).await.is_err();
        if is_receiver_gone || has_failed {
            return;
        }

        polls_until_records -= 1;
    }
}

/// Fetches everything that `top` shows, with up to `records_max` records per type.
pub(super) async fn poll(
    agent: &mut Agent,
    records_max: Option<usize>,
) -> Result<TopSnapshot, Failure> {
    // An application without a fleet refuses the first two requests.
    let list = match agent.request(&Request::Backends { backend: None }).await {
        Ok((_, answer)) => parse_answer::<BackendList>(answer),
        Err(_) => Ok(BackendList::default()),
    };
    let has_unreadable_backends = list.is_err();
    let BackendList {
        backends,
        summary: list_summary,
        ..
    } = list.unwrap_or_default();

    let balancer_list = agent.query(&Request::Balancers {}).await;
    let BalancerList { balancers, .. } = balancer_list.unwrap_or_default();

    let request = Request::Events { limit: ROWS_MAX };
    let EventList { events, .. } = agent.query(&request).await?;

    let MemberList {
        members, summary, ..
    } = agent.query::<MemberList>(&Request::Members {}).await?;
    let LatencyList { latencies, .. } = agent.query(&Request::Latency {}).await?;

    let state = if let Some(limit) = records_max {
        Some(fetch_state(agent, limit).await?)
    } else {
        None
    };

    Ok(TopSnapshot {
        // The list's own summary has the same counts as the list.
        summary: list_summary.or(summary),
        members,
        backends,
        has_unreadable_backends,
        balancers,
        events,
        latencies,
        state,
    })
}

/// Reads key presses. The thread blocks on standard input, so it ends only with the process.
fn spawn_key_reader(screen: &Screen) -> mpsc::Receiver<u8> {
    let (sender, keys) = mpsc::channel(8);
    if screen.is_terminal() {
        std::thread::spawn(move || {
            for key in stdin().lock().bytes().map_while(Result::ok) {
                if sender.blocking_send(key).is_err() {
                    return;
                }
            }
        });
    }
    keys
}

/// Fetches the types of state, each with up to `limit` records.
async fn fetch_state(agent: &mut Agent, limit: usize) -> Result<Vec<TypeRecords>, Failure> {
    let request = Request::Keys {
        state_type: None,
        prefix: String::new(),
        limit,
    };
    let TypeList { types, .. } = agent.query(&request).await?;

    let mut states = Vec::new();
    for row in types {
        let request = Request::Get {
            state_type: row.state_type.clone(),
            key: None,
            limit,
        };
        let (items, _) = agent.request(&request).await?;

        let mut items: Vec<RecordRow> = parse_items(items)?;
        items.sort_by_cached_key(|record| (sanitize(&record.key), sanitize(&record.source_node)));
        states.push(TypeRecords { row, items });
    }

    Ok(states)
}
