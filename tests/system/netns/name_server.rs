//! A name server on a host, whose one service record leads to a seed.

use std::net::SocketAddrV4;

use simple_dns::{
    CLASS, Name, Packet, QTYPE, ResourceRecord, TYPE,
    rdata::{RData, SRV},
};
use tokio::net::UdpSocket;

use crate::support::{
    namespaces::Host,
    process::{Worker, questions, say},
};

/// Starts the server on port 53 of all the host's addresses.
pub(crate) async fn start(host: &Host, seed: &str) -> Worker {
    let mut worker = Worker::on(host, &format!("name-server {seed}"));
    assert_eq!(worker.line().await, "serves");
    worker
}

/// The server's process.
pub(crate) async fn serve(seed: SocketAddrV4) {
    let socket = UdpSocket::bind("0.0.0.0:53").await.unwrap();
    tokio::spawn(async move {
        let mut query = [0; 512];
        loop {
            let (length, from) = socket.recv_from(&mut query).await.unwrap();
            socket
                .send_to(&reply(&query[..length], seed), from)
                .await
                .unwrap();
        }
    });
    say("serves");
    questions().next_line().await.unwrap();
}

fn reply(query: &[u8], seed: SocketAddrV4) -> Vec<u8> {
    let query = Packet::parse(query).unwrap();
    let (question, target) = (&query.questions[0], Name::new("lb-1.test").unwrap());
    let data = match question.qtype {
        QTYPE::TYPE(TYPE::SRV) => Some(RData::SRV(SRV {
            priority: 0,
            weight: 0,
            port: seed.port(),
            target,
        })),
        QTYPE::TYPE(TYPE::A) => Some(RData::A((*seed.ip()).into())),
        _ => None,
    };
    let mut reply = Packet::new_reply(query.id());
    reply.questions.push(question.clone());
    reply
        .answers
        .extend(data.map(|data| ResourceRecord::new(question.qname.clone(), CLASS::IN, 5, data)));
    reply.build_bytes_vec().unwrap()
}
