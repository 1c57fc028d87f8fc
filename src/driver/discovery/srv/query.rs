//! Sends one question to one name server, by datagram or over TCP (RFC 1035 §4.2, RFC 7766). The
//! caller limits the time.

use std::{
    io::{Error, ErrorKind, Result},
    net::{Ipv4Addr, Ipv6Addr, SocketAddr},
    time::Duration,
};

use simple_dns::{
    CLASS, Name, Packet, PacketFlag, QCLASS, QTYPE, Question, RCODE, TYPE, header_buffer,
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpStream, UdpSocket},
    time::timeout,
};

use crate::util::{backoff, clock};

/// The delay before a datagram is first sent again; it then doubles each time. Earlier datagrams
/// may still be answered.
const RESEND_DELAY: Duration = Duration::from_secs(1);
/// The time limit for connecting, after which a datagram is tried instead. It allows for one lost
/// SYN.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// The size of the receive buffer. Nothing over 512 bytes is requested, but some servers send more.
const DATAGRAM_MAX: usize = 65_535;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[cfg_attr(
    not(feature = "agent"),
    expect(dead_code, reason = "only the agent's sources prefer TCP")
)]
pub(super) enum DnsTransport {
    /// A datagram, and TCP if the answer is truncated.
    Datagram,
    /// TCP, and a datagram if that fails or exceeds this timeout. Some servers shorten a datagram
    /// without marking it as truncated.
    TcpFirst(Duration),
    Tcp,
}

pub(super) struct Query {
    pub(super) id: u16,
    pub(super) name: String,
    pub(super) kind: TYPE,
}

/// A server's response, as it has arrived.
pub(super) struct DnsReply {
    pub(super) bytes: Vec<u8>,
    /// TCP has failed first, and the server may have shortened this datagram.
    pub(super) is_fallback: bool,
}

impl Query {
    pub(super) fn new(name: &str, kind: TYPE) -> Self {
        Self {
            id: fastrand::Rng::with_seed(clock::entropy()).u16(..),
            name: name.into(),
            kind,
        }
    }

    pub(super) async fn send_to(
        &self,
        server: SocketAddr,
        transport: DnsTransport,
    ) -> Result<DnsReply> {
        let question = self.encode()?;
        let mut is_fallback = false;

        let bytes = match transport {
            DnsTransport::Datagram => self.send_by_datagram(server, &question).await?,
            DnsTransport::Tcp => {
                let stream = TcpStream::connect(server).await?;
                self.send_over_tcp(stream, &question).await?
            }
            DnsTransport::TcpFirst(tcp_timeout) => {
                let over_tcp = async {
                    let connected = timeout(CONNECT_TIMEOUT, TcpStream::connect(server)).await?;
                    let stream = connected?;
                    self.send_over_tcp(stream, &question).await
                };
                if let Ok(Ok(bytes)) = timeout(tcp_timeout, over_tcp).await {
                    bytes
                } else {
                    is_fallback = true;
                    self.send_by_datagram(server, &question).await?
                }
            }
        };

        Ok(DnsReply { bytes, is_fallback })
    }

    /// Repeats a datagram until it is answered, and turns to TCP if the answer is truncated.
    async fn send_by_datagram(&self, server: SocketAddr, question: &[u8]) -> Result<Vec<u8>> {
        let wildcard = if server.is_ipv4() {
            Ipv4Addr::UNSPECIFIED.into()
        } else {
            Ipv6Addr::UNSPECIFIED.into()
        };
        let socket = UdpSocket::bind(SocketAddr::new(wildcard, 0)).await?;
        socket.connect(server).await?;

        let mut resend_delay = RESEND_DELAY;
        let answer = loop {
            socket.send(question).await?;
            if let Ok(answer) = timeout(resend_delay, self.receive(&socket)).await {
                break answer?;
            }
            resend_delay = backoff::doubled(resend_delay, Duration::MAX);
        };

        if let Some(answer) = answer {
            return Ok(answer);
        }

        let stream = TcpStream::connect(server).await?;
        self.send_over_tcp(stream, question).await
    }

    /// Waits for the answer; `None` if it is truncated.
    async fn receive(&self, socket: &UdpSocket) -> Result<Option<Vec<u8>>> {
        let mut buffer = vec![0; DATAGRAM_MAX];
        loop {
            let length = socket.recv(&mut buffer).await?;
            let bytes = &buffer[..length];

            // Checked first, since a record cut in the middle cannot be parsed.
            if self.is_truncated_response(bytes) {
                return Ok(None);
            }

            // Any other datagram is spoofed or late, so the wait continues.
            if self.parse_response(bytes).is_ok() {
                return Ok(Some(bytes.into()));
            }
        }
    }

    fn is_truncated_response(&self, bytes: &[u8]) -> bool {
        let flags = PacketFlag::RESPONSE | PacketFlag::TRUNCATION;
        header_buffer::id(bytes) == Ok(self.id)
            && header_buffer::has_flags(bytes, flags) == Ok(true)
    }

    async fn send_over_tcp(&self, mut stream: TcpStream, question: &[u8]) -> Result<Vec<u8>> {
        let length = u16::try_from(question.len()).map_err(Error::other)?;
        let frame = [&length.to_be_bytes(), question].concat();
        stream.write_all(&frame).await?;

        let answer_length = stream.read_u16().await?;
        let mut answer = vec![0; answer_length.into()];
        stream.read_exact(&mut answer).await?;

        // The response is parsed here only to check that it answers this query.
        self.parse_response(&answer)?;
        Ok(answer)
    }

    pub(super) fn encode(&self) -> Result<Vec<u8>> {
        let name = Name::new(&self.name).map_err(invalid_answer)?;
        let qtype = QTYPE::TYPE(self.kind);
        let wants_unicast_response = false; // a flag of multicast DNS
        let question = Question::new(
            name,
            qtype,
            QCLASS::CLASS(CLASS::IN),
            wants_unicast_response,
        );

        let mut packet = Packet::new_query(self.id);
        packet.set_flags(PacketFlag::RECURSION_DESIRED);
        packet.questions.push(question);
        packet.build_bytes_vec().map_err(invalid_answer)
    }

    /// Parses a response, and fails unless it answers this query.
    pub(super) fn parse_response<'b>(&self, bytes: &'b [u8]) -> Result<Packet<'b>> {
        let packet = Packet::parse(bytes).map_err(invalid_answer)?;
        let is_for_this_question = match packet.questions.as_slice() {
            // A server that refuses need not repeat the question.
            [] => !matches!(packet.rcode(), RCODE::NoError | RCODE::NameError),
            [question] => self.matches(question),
            _ => false,
        };

        if packet.id() == self.id && packet.has_flags(PacketFlag::RESPONSE) && is_for_this_question
        {
            Ok(packet)
        } else {
            Err(Error::new(
                ErrorKind::InvalidData,
                "it answers another question",
            ))
        }
    }

    fn matches(&self, question: &Question<'_>) -> bool {
        if question.qtype != QTYPE::TYPE(self.kind) {
            return false;
        }

        // Names compare without regard to case (RFC 1035 §2.3.3).
        let name = self.name.trim_end_matches('.');
        question.qname.to_string().eq_ignore_ascii_case(name)
    }
}

#[expect(
    clippy::needless_pass_by_value,
    reason = "`map_err` passes it by value"
)]
fn invalid_answer(error: simple_dns::SimpleDnsError) -> Error {
    Error::new(
        ErrorKind::InvalidData,
        format!("its answer cannot be read ({error})"),
    )
}
