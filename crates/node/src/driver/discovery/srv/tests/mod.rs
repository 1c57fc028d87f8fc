//! SRV lookups against correct and faulty name servers on the loopback.

#![expect(
    clippy::unwrap_used,
    reason = "helpers of tests, outside test functions"
)]

use std::{net::Ipv4Addr, ops::RangeInclusive};

use phalanx_proto::NodeId;
use simple_dns::{
    CLASS, Name, Packet, PacketFlag, QTYPE, RCODE, ResourceRecord, TYPE,
    rdata::{RData, SRV},
};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpListener, UdpSocket},
    time::timeout,
};

use super::*;
use crate::{Cluster, Config, identity::Authority};

const SERVICE: &str = "_phalanx._udp.test";
const RECORD_TTL_SECS: u32 = 5;

/// The transport over which a question has arrived.
#[derive(Clone, Copy, PartialEq)]
enum Via {
    Datagram,
    Tcp,
}

/// Starts a name server that answers a question with these messages, in turn.
async fn server(
    answers: impl Fn(&Packet<'_>, Via) -> Vec<Vec<u8>> + Send + Sync + 'static,
) -> SocketAddr {
    let (socket, listener) = loop {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        if let Ok(socket) = UdpSocket::bind(listener.local_addr().unwrap()).await {
            break (socket, listener);
        }
    };
    let address = socket.local_addr().unwrap();
    let answers = Arc::new(answers);
    let over_tcp = Arc::clone(&answers);

    tokio::spawn(async move {
        let mut bytes = [0; 512];
        loop {
            let (length, from) = socket.recv_from(&mut bytes).await.unwrap();
            let question = Packet::parse(&bytes[..length]).unwrap();
            for answer in answers(&question, Via::Datagram) {
                socket.send_to(&answer, from).await.unwrap();
            }
        }
    });

    tokio::spawn(async move {
        loop {
            let (mut stream, _) = listener.accept().await.unwrap();
            let length = stream.read_u16().await.unwrap();
            let mut bytes = vec![0; length.into()];
            stream.read_exact(&mut bytes).await.unwrap();

            let question = Packet::parse(&bytes).unwrap();
            for answer in over_tcp(&question, Via::Tcp) {
                let length = answer.len().try_into().unwrap();
                stream.write_u16(length).await.unwrap();
                stream.write_all(&answer).await.unwrap();
            }
        }
    });

    address
}

fn reply<'a>(question: &Packet<'a>, records: impl IntoIterator<Item = RData<'a>>) -> Packet<'a> {
    let mut reply = Packet::new_reply(question.id());
    reply.set_flags(PacketFlag::RECURSION_AVAILABLE);
    reply.questions.clone_from(&question.questions);

    let name = question.questions[0].qname.clone();
    reply.answers = records
        .into_iter()
        .map(|data| ResourceRecord::new(name.clone(), CLASS::IN, RECORD_TTL_SECS, data))
        .collect();
    reply
}

fn encode(packet: &Packet<'_>) -> Vec<u8> {
    packet.build_bytes_vec_compressed().unwrap()
}

fn srv_record(priority: u16, weight: u16, port: u16, host: &str) -> RData<'static> {
    RData::SRV(SRV {
        priority,
        weight,
        port,
        target: Name::new(host).unwrap().into_owned(),
    })
}

fn query_type(question: &Packet<'_>) -> TYPE {
    match question.questions[0].qtype {
        QTYPE::TYPE(kind) => kind,
        other => panic!("{other:?}"),
    }
}

/// A correct answer: these records, and the address 10.0.0.N for each host `hN`.
fn correct_answer(question: &Packet<'_>, records: &[RData<'static>]) -> Vec<u8> {
    let name = question.questions[0].qname.to_string();
    let host = host_number(&name);

    let data = match (query_type(question), host) {
        (TYPE::SRV, _) => records.to_vec(),
        (TYPE::A, Some(host)) => {
            let [high, low] = host.to_be_bytes();
            vec![RData::A(Ipv4Addr::new(10, 0, high, low).into())]
        }
        _ => Vec::new(),
    };
    encode(&reply(question, data))
}

/// The N of a name whose first label is `hN`.
fn host_number(name: &str) -> Option<u16> {
    let first_label = name.split('.').next()?;
    let digits = first_label.strip_prefix('h')?;
    digits.parse().ok()
}

async fn look_up_service(
    server: SocketAddr,
) -> std::result::Result<Vec<BTreeSet<SocketAddr>>, String> {
    Resolver::new(&[server])
        .service(SERVICE, HOSTS_MAX)
        .await
        .map_err(|error| error.to_string())
}

fn addresses(range: RangeInclusive<u8>, port: u16) -> BTreeSet<SocketAddr> {
    range
        .map(|host| (Ipv4Addr::new(10, 0, 0, host), port).into())
        .collect()
}

#[tokio::test]
async fn a_service_is_found_by_priority() {
    let records = [
        srv_record(20, 0, 7, "h4.test"),
        srv_record(10, 5, 7, "h1.test"),
        srv_record(10, 0, 7, "h2.test"),
    ];
    let server = server(move |question, _| vec![correct_answer(question, &records)]).await;

    assert_eq!(
        look_up_service(server).await.unwrap(),
        [addresses(1..=2, 7), addresses(4..=4, 7)]
    );
}

#[tokio::test]
async fn an_answer_without_a_service_is_an_error_with_the_reason() {
    for (records, reason) in [
        (vec![], "no service records"),
        (vec![srv_record(0, 0, 0, ".")], "no such service"),
        (vec![srv_record(0, 0, 7, ".")], "no such service"),
        (
            vec![srv_record(0, 0, 7, "nobody.test")],
            "\"nobody.test\" has no address",
        ),
    ] {
        let server = server(move |question, _| vec![correct_answer(question, &records)]).await;
        let error = look_up_service(server).await.unwrap_err();
        assert!(error.contains(reason), "{error}");
    }

    for (code, reason) in [
        (RCODE::NameError, "does not exist"),
        (RCODE::Refused, "has no answer: Refused"),
    ] {
        let server = server(move |question, _| {
            let mut reply = reply(question, []);
            *reply.rcode_mut() = code;
            vec![encode(&reply)]
        })
        .await;

        let error = look_up_service(server).await.unwrap_err();
        assert!(error.contains(reason), "{error}");
    }
}

#[tokio::test]
async fn a_response_to_another_query_is_ignored() {
    let server = server(|question, _| {
        let good = correct_answer(question, &[srv_record(0, 0, 7, "h1.test")]);
        let spoofed = [srv_record(0, 0, 7, "h66.test")];

        let mut wrong_id = reply(question, spoofed.clone());
        wrong_id.set_id(question.id().wrapping_add(1));

        let mut wrong_name = reply(question, spoofed.clone());
        wrong_name.questions[0].qname = Name::new("elsewhere.test").unwrap();

        let mut not_a_response = reply(question, spoofed);
        not_a_response.remove_flags(PacketFlag::RESPONSE);

        let truncated = good[..good.len() - 1].to_vec();
        vec![
            vec![],
            vec![0xff; 400],
            truncated,
            encode(&wrong_id),
            encode(&wrong_name),
            encode(&not_a_response),
            good,
        ]
    })
    .await;

    assert_eq!(
        look_up_service(server).await.unwrap(),
        [addresses(1..=1, 7)]
    );
}

#[tokio::test]
async fn only_a_sample_of_hundreds_of_records_is_looked_up() {
    let records: Vec<_> = (1..=600)
        .map(|host| srv_record(0, 1, 7, &format!("h{host}.test")))
        .collect();
    let server = server(move |question, transport| {
        let complete = correct_answer(question, &records);
        if transport == Via::Tcp || complete.len() <= 512 {
            return vec![complete];
        }

        let mut truncated = reply(question, []);
        truncated.set_flags(PacketFlag::TRUNCATION);
        vec![encode(&truncated)]
    })
    .await;

    let groups = look_up_service(server).await.unwrap();
    let sizes: Vec<_> = groups.iter().map(BTreeSet::len).collect();
    assert_eq!(sizes, [HOSTS_MAX]);
}

#[tokio::test(start_paused = true)]
async fn a_lookup_at_a_silent_server_ends_after_the_query_timeout() {
    let started_at = clock::monotonic();
    let silent = server(|_, _| Vec::new()).await;

    let error = look_up_service(silent).await.unwrap_err();

    assert!(error.contains("does not answer"), "{error}");
    let elapsed = started_at.elapsed();
    assert!(
        elapsed < QUERY_TIMEOUT + Duration::from_millis(100),
        "{elapsed:?}"
    );
}

#[test]
fn the_first_priority_and_the_greatest_weight_are_chosen_first() {
    let mut targets: Vec<_> = (0..1_000).map(|_| new_target(1, 0, 7)).collect();
    targets.push(new_target(1, u16::MAX, 8));
    targets.push(new_target(0, 0, 9));

    let chosen: Vec<_> = select_targets(targets, HOSTS_MAX).collect();

    assert_eq!(chosen.len(), HOSTS_MAX);
    assert_eq!([chosen[0].port, chosen[1].port], [9, 8]);
}

fn new_target(priority: u16, weight: u16, port: u16) -> Target {
    Target {
        priority,
        weight,
        port,
        host: "h".into(),
    }
}

#[test]
fn targets_of_a_later_priority_are_chosen_too() {
    // The first priority alone has enough targets to fill the selection.
    let priorities = std::iter::repeat_n(0, HOSTS_MAX).chain(std::iter::repeat(1));
    let targets = priorities
        .take(1_000)
        .map(|priority| new_target(priority, 0, 7));

    assert!(select_targets(targets.collect(), HOSTS_MAX).any(|target| target.priority == 1));
}

#[test]
fn a_resolv_conf_keeps_its_search_list_without_a_server_and_beside_unknown_options() {
    let resolver =
        Resolver::from_resolv_conf(b"search x y. # z\noptions retrans:1\noptions ndots:5");

    assert_eq!(resolver.servers[0], (Ipv4Addr::LOCALHOST, DNS_PORT).into());
    assert_eq!(resolver.search.domains, ["x", "y"]);
    assert_eq!(resolver.search.ndots, 5);
}

#[tokio::test]
async fn a_refusal_without_a_question_is_a_refusal() {
    let server = server(|question, _| {
        let mut refusal = Packet::new_reply(question.id());
        *refusal.rcode_mut() = RCODE::Refused;
        vec![encode(&refusal)]
    })
    .await;

    let error = look_up_service(server).await.unwrap_err();
    assert!(error.contains("Refused"), "{error}");
}

#[tokio::test]
async fn a_server_that_refuses_edns_is_used() {
    let server = server(|question, _| {
        if question.opt().is_none() {
            return vec![correct_answer(question, &[srv_record(0, 0, 7, "h1.test")])];
        }

        let mut refusal = reply(question, []);
        *refusal.rcode_mut() = RCODE::FormatError;
        vec![encode(&refusal)]
    })
    .await;

    assert_eq!(
        look_up_service(server).await.unwrap(),
        [addresses(1..=1, 7)]
    );
}

fn node(authority: &Authority, name: &str, seed: Option<SocketAddr>) -> Cluster {
    let seeds = seed
        .into_iter()
        .map(|server| format!("dns+srv://{server}/{SERVICE}"));

    Cluster::new(Config {
        enabled: true,
        bind_address: Ipv4Addr::LOCALHOST.into(),
        bind_port: 0,
        seeds: seeds.collect(),
        identity: Some(authority.issue(&NodeId::new(name).unwrap()).unwrap()),
        ..Config::default()
    })
    .unwrap()
}

#[tokio::test]
async fn a_node_that_is_not_synced_resolves_every_target_in_one_lookup() {
    let records: Vec<_> = (0..20)
        .map(|number| srv_record(number, 0, 7, &format!("gone{number}")))
        .collect();
    let (sender, mut questions) = tokio::sync::mpsc::channel(1_000);
    let server = server(move |question, _| {
        let name = question.questions[0].qname.to_string();
        let _ = sender.try_send((query_type(question), name));
        vec![correct_answer(question, &records)]
    })
    .await;
    let node = node(&Authority::generate("edge").unwrap(), "n1", Some(server));

    node.start().await.unwrap();
    let mut hosts = BTreeSet::new();
    while let Some((kind, name)) = questions.recv().await {
        if kind != TYPE::SRV {
            hosts.insert(name);
        } else if !hosts.is_empty() {
            break; // the next lookup begins
        }
    }

    assert_eq!(hosts.len(), 20);
}

#[tokio::test]
async fn a_node_joins_through_the_service_that_its_seed_names() {
    let authority = Authority::generate("edge").unwrap();
    let first = node(&authority, "n1", None);
    first.start().await.unwrap();

    let port = first.local_node().address.port();
    let server = server(move |question, _| {
        let data = match query_type(question) {
            TYPE::SRV => vec![srv_record(0, 0, port, "n1.test")],
            TYPE::A => vec![RData::A(Ipv4Addr::LOCALHOST.into())],
            _ => Vec::new(),
        };
        vec![encode(&reply(question, data))]
    })
    .await;

    let second = node(&authority, "n2", Some(server));
    second.start().await.unwrap();
    let joined = async {
        while first.cluster_size() < 2 || second.cluster_size() < 2 {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    timeout(Duration::from_secs(30), joined)
        .await
        .expect("each node sees the other");

    second.stop().await.unwrap();
    first.stop().await.unwrap();
}

mod sources;

mod slow {
    use super::*;

    #[tokio::test]
    async fn a_server_that_fails_is_followed_by_the_next() {
        let dead = server(|_, _| Vec::new()).await;
        let records = [srv_record(0, 0, 7, "h1.test")];
        let good = server(move |question, _| vec![correct_answer(question, &records)]).await;

        let groups = Resolver::new(&[dead, good])
            .service(SERVICE, HOSTS_MAX)
            .await
            .unwrap();
        assert_eq!(groups, [addresses(1..=1, 7)]);
    }

    #[tokio::test]
    async fn a_silent_name_server_blocks_neither_start_nor_stop() {
        let silent = server(|_, _| Vec::new()).await;
        let node = node(&Authority::generate("edge").unwrap(), "n1", Some(silent));

        let run = async {
            node.start().await.unwrap();
            assert!(node.is_running());
            node.stop().await.unwrap();
        };

        timeout(Duration::from_secs(30), run)
            .await
            .expect("the node starts alone, and stops");
    }
}
