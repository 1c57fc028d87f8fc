//! Tests the lookups of the agent's sources against the quirks of real name servers.

use std::{net::Ipv6Addr, sync::atomic::Ordering::SeqCst};

use simple_dns::rdata::NS;

use super::*;
use crate::driver::discovery::srv::records::{DnsRecords, look_up};

const LOOKUP_TIMEOUT: Duration = Duration::from_secs(60);
/// The values of `look_up`'s parameter `only_tcp`.
const ONLY_TCP: bool = true;
const ANY_TRANSPORT: bool = false;

fn a_record<'a>(host: u8) -> RData<'a> {
    RData::A(Ipv4Addr::new(10, 0, 0, host).into())
}

async fn count_addresses(records: DnsRecords, servers: &[SocketAddr]) -> usize {
    let answer = look_up(SERVICE, records, servers, ANY_TRANSPORT, LOOKUP_TIMEOUT).await;
    answer.unwrap().targets.len()
}

/// Starts a server without TCP, whose answers come after `delay`.
async fn datagram_server(delay: Duration, answer: fn(&Packet<'_>) -> Vec<u8>) -> SocketAddr {
    // The port is bound and does not listen, so that it refuses connections and no other test gets
    // it.
    let (socket, reserved_port) = loop {
        let reserved_port = tokio::net::TcpSocket::new_v4().unwrap();
        reserved_port.bind((Ipv4Addr::LOCALHOST, 0).into()).unwrap();
        if let Ok(socket) = UdpSocket::bind(reserved_port.local_addr().unwrap()).await {
            break (socket, reserved_port);
        }
    };
    let address = socket.local_addr().unwrap();

    tokio::spawn(async move {
        let _reserved_port = reserved_port;
        let mut bytes = [0; 512];
        loop {
            let (length, from) = socket.recv_from(&mut bytes).await.unwrap();
            tokio::time::sleep(delay).await;

            let question = Packet::parse(&bytes[..length]).unwrap();
            socket.send_to(&answer(&question), from).await.unwrap();
        }
    });

    address
}

#[tokio::test]
async fn a_name_with_both_families_lists_each_machine_once() {
    let server = server(|question, _| {
        let data = if query_type(question) == TYPE::A {
            a_record(1)
        } else {
            RData::AAAA(Ipv6Addr::LOCALHOST.into())
        };
        vec![encode(&reply(question, [data]))]
    })
    .await;

    let servers = [server];

    let answer = look_up(
        SERVICE,
        DnsRecords::Addresses,
        &servers,
        ANY_TRANSPORT,
        LOOKUP_TIMEOUT,
    )
    .await;

    let targets: BTreeSet<_> = answer.unwrap().targets.into_keys().collect();
    assert_eq!(targets, addresses(1..=1, 0));
}

#[tokio::test]
async fn a_server_that_shortens_its_datagrams_is_queried_over_tcp() {
    let server = server(|question, transport| {
        let last = if transport == Via::Tcp { 8 } else { 3 };
        vec![encode(&reply(question, (1..=last).map(a_record)))]
    })
    .await;

    assert_eq!(count_addresses(DnsRecords::Addresses, &[server]).await, 8);
}

#[tokio::test]
async fn a_long_datagram_of_a_server_without_tcp_is_read_completely() {
    let server = datagram_server(Duration::ZERO, |question| {
        encode(&reply(question, (1..=200).map(a_record)))
    })
    .await;

    assert_eq!(count_addresses(DnsRecords::A, &[server]).await, 200);

    let over_tcp_only = look_up(SERVICE, DnsRecords::A, &[server], ONLY_TCP, LOOKUP_TIMEOUT).await;
    assert!(over_tcp_only.is_err());
}

#[tokio::test]
async fn a_late_answer_is_accepted_after_the_question_was_repeated() {
    let server = datagram_server(QUERY_TIMEOUT, |question| {
        encode(&reply(question, [a_record(1)]))
    })
    .await;

    assert_eq!(count_addresses(DnsRecords::A, &[server]).await, 1);
}

#[tokio::test]
async fn a_referral_or_a_refusal_without_the_question_is_followed_by_the_next_server() {
    let referring = server(|question, _| {
        let mut reply = reply(question, []);
        let root = RData::NS(NS(Name::new("a.root-servers.test").unwrap()));
        let referral =
            ResourceRecord::new(Name::new("test").unwrap(), CLASS::IN, RECORD_TTL_SECS, root);
        reply.name_servers.push(referral);
        vec![encode(&reply)]
    });
    let refusing = server(|question, _| {
        let mut reply = Packet::new_reply(question.id());
        *reply.rcode_mut() = RCODE::Refused;
        vec![encode(&reply)]
    });
    let good = server(|question, _| {
        let mut reply = reply(question, [a_record(1)]);
        reply.questions[0].qname = Name::new("_PHALANX._udp.Test").unwrap();
        vec![encode(&reply)]
    });
    let servers = [referring.await, refusing.await, good.await];

    assert_eq!(count_addresses(DnsRecords::A, &servers).await, 1);

    let result = look_up(
        SERVICE,
        DnsRecords::A,
        &servers[..2],
        ANY_TRANSPORT,
        LOOKUP_TIMEOUT,
    )
    .await;
    let error = result.unwrap_err().to_string();
    assert!(error.contains("does not resolve this name"), "{error}");
    assert!(error.contains("Refused"), "{error}");
}

#[tokio::test]
async fn behind_a_silent_server_only_the_hosts_without_an_additional_record_are_looked_up() {
    let questions = Arc::new(AtomicUsize::new(0));
    let silent = server(|_, _| Vec::new());
    let counter = Arc::clone(&questions);
    let records: Vec<_> = (1..=600)
        .map(|host| srv_record(0, 1, 7, &format!("h{host}.test")))
        .collect();
    let good = server(move |question, _| {
        if query_type(question) != TYPE::SRV {
            counter.fetch_add(1, SeqCst);
            return vec![correct_answer(question, &[])];
        }

        let mut reply = reply(question, records.clone());
        for host in 1..=599_u32 {
            let name = Name::new(&format!("H{host}.test")).unwrap().into_owned();
            let network = Ipv4Addr::new(10, 0, 0, 0).to_bits();
            let address = RData::A(Ipv4Addr::from(network + host).into());
            let record = ResourceRecord::new(name, CLASS::IN, RECORD_TTL_SECS, address);
            reply.additional_records.push(record);
        }
        vec![encode(&reply)]
    });

    let servers = [silent.await, good.await];

    assert_eq!(count_addresses(DnsRecords::Srv, &servers).await, 600);
    // A loaded machine may delay the one question until it is repeated.
    assert!((1..10).contains(&questions.load(SeqCst)));
}

#[tokio::test]
async fn a_services_host_keeps_all_addresses_at_a_server_that_shortens_its_datagrams() {
    let server = server(|question, transport| {
        let last = if transport == Via::Tcp { 8 } else { 3 };
        let records = if query_type(question) == TYPE::SRV {
            vec![srv_record(0, 0, 80, "web.test")]
        } else {
            (1..=last).map(a_record).collect()
        };
        vec![encode(&reply(question, records))]
    })
    .await;

    let servers = [server];
    let answer = look_up(SERVICE, DnsRecords::Srv, &servers, ONLY_TCP, LOOKUP_TIMEOUT).await;

    assert_eq!(answer.unwrap().targets.len(), 8, "all addresses are found");
}
