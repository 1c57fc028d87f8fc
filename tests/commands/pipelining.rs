//! Tests clients of the control socket that send many requests before they read.

use std::{fmt::Write as _, ops::Range, time::Duration};

use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::{net::UnixStream, time::timeout};

use crate::support::agents::{Agent, Desk};
use crate::support::wait::{LIMIT, until};

fn sets(numbers: Range<usize>) -> String {
    let mut lines = String::new();
    for number in numbers {
        writeln!(
            lines,
            r#"{{"command":"set","state_type":"t","key":"k{number}","value":{number}}}"#
        )
        .unwrap();
    }
    lines
}

async fn answers(agent: &Agent, requests: &str, count: usize) -> Vec<Value> {
    let (input, mut output) = UnixStream::connect(&agent.socket)
        .await
        .unwrap()
        .into_split();
    let reading = async {
        let mut lines = BufReader::new(input).lines();
        let mut answers = Vec::new();
        while answers.len() < count {
            answers.push(serde_json::from_str(&lines.next_line().await?.unwrap())?);
        }
        Ok(answers)
    };
    let both = async { tokio::try_join!(reading, output.write_all(requests.as_bytes())) };
    timeout(LIMIT, both).await.unwrap().unwrap().0
}

#[tokio::test]
async fn answers_keep_their_order_and_wait_for_no_later_request_and_their_writes_arrive() {
    let desk = Desk::new();
    let first = desk.start("lb-1", &[]).await;
    let second = desk.start("lb-2", &[&first]).await;
    let refused =
        json!({ "command": "set", "state_type": "t", "key": "k".repeat(70_000), "value": 1 });
    let requests = format!(
        "{}{refused}\n{}{{\"command\":",
        sets(0..300),
        sets(301..5_000)
    );
    for (number, answer) in answers(&first, &requests, 5_000).await.iter().enumerate() {
        assert_eq!(answer["ok"], number != 300, "{answer}");
        assert!(
            number == 300 || answer["record"]["value"] == number,
            "{answer}"
        );
    }
    let has_all = |of: &Value| of["state_type"] == "t" && of["records"] == 4_999;
    until("all arrive", || {
        desk.json(&second, &["keys"])["types"]
            .as_array()
            .unwrap()
            .iter()
            .any(has_all)
    })
    .await;
}

#[tokio::test]
async fn a_burst_does_not_make_a_watch_list_a_larger_type_again() {
    const RECORDS: usize = 6_000;
    const BURST: usize = 5_000;

    let desk = Desk::new();
    let agent = desk.start("lb-1", &[]).await;
    answers(&agent, &sets(0..RECORDS), RECORDS).await;

    let mut watcher = agent.connect();
    let watch = json!({ "command": "watch", "state_type": "t", "complete": true });
    watcher.say(format!("{watch}\n").as_bytes());
    while watcher.line()["item"]["kind"] != "complete" {}

    let new_numbers = RECORDS..RECORDS + BURST;
    answers(&agent, &sets(new_numbers.clone()), BURST).await;

    for number in new_numbers {
        let line = watcher.line();
        assert_eq!(line["item"]["record"]["value"], number, "{line}");
    }
}

#[tokio::test]
async fn a_client_that_never_reads_is_stopped_and_holds_up_no_drain() {
    let desk = Desk::new();
    let agent = desk.start("lb-1", &[]).await;
    let mut deaf = UnixStream::connect(&agent.socket).await.unwrap();
    let requests = sets(0..1_000);
    let mut sent = 0;
    while let Ok(written) =
        timeout(Duration::from_secs(1), deaf.write_all(requests.as_bytes())).await
    {
        written.unwrap();
        sent += requests.len();
        assert!(sent < 16 << 20, "the agent keeps answers without a bound");
    }
    for order in [
        &["backends", "add", "web-1", "127.0.0.1:1"][..],
        &["drain", "web-1"],
    ] {
        let outcome = desk.run(&agent, order, "");
        assert_eq!(outcome.code, Some(0), "{}", outcome.err);
    }
}
