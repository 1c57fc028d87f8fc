//! Limits on sizes, rates and times. `msgpack` validates MessagePack against them before it is
//! decoded.

pub(super) mod msgpack;

use std::{collections::BTreeMap, time::Duration};

pub(crate) use self::msgpack::CappedWriter;
pub use self::msgpack::{check_value, scan};
use crate::Error;

/// The longest key, in bytes.
pub const KEY_LEN_MAX: usize = 512;
/// The longest name of a state type, in bytes.
pub const TYPE_LEN_MAX: usize = 64;
/// The maximum number of application types that a node stores, however many its peers send.
pub const TYPES_MAX: usize = 256;
/// The maximum number of types, including the built-in ones, which are always accepted. It leaves
/// space for those of later releases.
pub(crate) const ALL_TYPES_MAX: usize = TYPES_MAX + 64;
/// The longest value, in bytes of MessagePack.
pub const VALUE_LEN_MAX: usize = 256 * 1024;
/// How deep arrays and maps of a value may nest.
pub const VALUE_DEPTH_MAX: usize = 32;
/// The maximum number of tags a node may have.
pub const TAGS_MAX: usize = 64;
/// The length of all tags together, keys and values, in bytes.
pub const TAGS_LEN_MAX: usize = 4 * 1024;
/// The longest zone name, in bytes.
pub const ZONE_LEN_MAX: usize = 64;
/// The longest frame on a stream, in bytes.
pub const FRAME_LEN_MAX: usize = 1024 * 1024;
/// The longest direct message, and the longest answer to one, in bytes: each goes as one frame.
pub const DIRECT_LEN_MAX: usize = FRAME_LEN_MAX;
/// The longest name of a channel of direct messages, in bytes.
pub const CHANNEL_LEN_MAX: usize = 64;
/// The longest hello or welcome, in bytes: a certificate chain, a claim and tags fit.
pub const HELLO_LEN_MAX: usize = 32 * 1024;
/// The longest message that SWIM sends as a datagram, in bytes. Ordinary loss can pass for an MTU
/// black hole, after which a path carries 1,162.
pub(crate) const DATAGRAM_LEN_MAX: usize = 1_150;
/// The longest certificate chain in a claim, in bytes.
pub const CHAIN_LEN_MAX: usize = 16 * 1024;
/// The longest body of a claim, in bytes. Its known fields take under 5 KiB; unknown ones are
/// stored and relayed too.
pub(crate) const CLAIM_LEN_MAX: usize = 8 * 1024;
/// The longest proof of a record, in bytes: an RSA-8192 signature and the other fields.
pub(crate) const PROOF_LEN_MAX: usize = 1_200;

/// The longest revocation list that is sent in one message, in bytes: about 29,000 entries of 35
/// bytes (with 16-byte serial numbers). A longer one does not fit a frame, and is sent in pieces.
pub(crate) const LIST_LEN_MAX: usize = FRAME_LEN_MAX - 1024;

/// The maximum number of confirmations that a node runs concurrently.
pub const CONFIRMS_MAX: usize = 1_024;

/// The parameters of a token bucket. Reading pauses while a peer is over a budget. Datagrams have
/// no flow control, so a lasting excess of them closes the connection.
#[derive(Clone, Copy, Debug)]
pub struct RateBudget {
    pub per_second: u32,
    pub burst: u32,
}

/// Datagrams received from one peer.
pub const DATAGRAMS: RateBudget = RateBudget {
    per_second: 5_000,
    burst: 10_000,
};
/// Datagrams sent to one peer; the excess takes the message stream, which has flow control. Below
/// [`DATAGRAMS`], because clocks differ and a path may bunch packets.
pub const DATAGRAMS_SENT: RateBudget = RateBudget {
    per_second: 4_000,
    burst: 8_000,
};
/// Records received from one peer outside exchanges.
pub const RECORDS: RateBudget = RateBudget {
    per_second: 200_000,
    burst: 200_000,
};
/// Claims, accusations and requests about other members, from one peer. The burst covers both
/// claims of each node when a thousand start together through one seed.
pub(crate) const MEMBER_REPORTS: RateBudget = RateBudget {
    per_second: 200,
    burst: 2_000,
};
/// Streams opened by one peer, excluding direct messages.
pub const STREAMS: RateBudget = RateBudget {
    per_second: 20,
    burst: 40,
};
/// Concurrent streams of one peer, excluding direct messages: one for messages, the rest for
/// exchanges and echoes.
pub const STREAMS_OPEN_MAX: u32 = 8;
/// Streams of any kind that a peer opens.
pub const STREAMS_ALL: RateBudget = RateBudget {
    per_second: 5_000,
    burst: 10_000,
};
/// Direct messages sent to one peer. Below [`STREAMS_ALL`], so that they never delay an exchange.
pub const DIRECT_SENT: RateBudget = RateBudget {
    per_second: 4_000,
    burst: 8_000,
};
/// Direct messages of one channel that are in flight to one node or await its reply. Further ones
/// wait at the sender. All channels share this limit until the peer has raised the connection's
/// stream limit.
pub const DIRECT_OPEN_MAX: u32 = 64;
/// The maximum number of direct messages of all channels, once the peer has raised the connection's
/// stream limit.
pub const DIRECT_WIDE_MAX: u32 = 8 * DIRECT_OPEN_MAX;
/// Unacknowledged bytes of direct messages or replies to one peer: half the window that its streams
/// share.
pub const DIRECT_BYTES_SENT: usize = 2 * 1024 * 1024;
/// Direct messages that are queued or being handled on one channel.
pub const DIRECT_WAITING_MAX: usize = 1_024;
/// The bytes of those messages.
pub const DIRECT_WAITING_BYTES_MAX: usize = 16 * 1024 * 1024;
/// One peer may use both limits divided by this number.
pub const DIRECT_WAITING_SHARES: usize = 4;
/// [`FRAME_TIMEOUT`] for direct messages and replies, of which long ones have the lowest priority.
/// The sender has its own time-out.
pub const DIRECT_FRAME_TIMEOUT: Duration = Duration::from_secs(20);
/// Direct messages that one handler works on at a time.
pub const DIRECT_RUNNING_MAX: usize = 64;
/// Concurrent push-pull exchanges in each direction. Incoming ones must be from different peers.
pub(crate) const EXCHANGES_MAX: usize = 2;
/// The maximum number of bytes of hand-offs that wait in the stream to one relay. At 10 Mbit/s,
/// even a full outbox stays below it. Push-pull delivers what exceeds it.
pub const BACKLOG_LEN_MAX: usize = 8 * 1024 * 1024;
/// The maximum number of hand-offs that wait in streams.
pub const BACKLOG_MAX: usize = 16_384;
/// Dots in one pull. A node that is missing more starts a push-pull.
pub(crate) const PULL_MAX: u64 = 64;
/// Handshakes from one address. The burst admits all nodes of one test machine together.
pub const HANDSHAKES: RateBudget = RateBudget {
    per_second: 20,
    burst: 160,
};
/// Handshakes from all addresses: both the rate per second and the burst.
pub const HANDSHAKES_ALL: u32 = 500;
/// The maximum number of connections that have not been sent a welcome yet.
pub const UNWELCOMED_MAX: usize = 1_024;
/// Pending handshakes from unvalidated addresses at which new ones must validate their address
/// first.
pub const UNVALIDATED_MAX: usize = 64;

/// How long a handshake may take.
pub const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// Time for the first response to a dial that is repeated every second. By then quinn has sent its
/// fourth packet.
pub const FIRST_RESPONSE_TIMEOUT: Duration = Duration::from_millis(950);
/// Time for the hello, from the end of the handshake.
pub const HELLO_TIMEOUT: Duration = Duration::from_secs(2);
/// Time for a stream's first byte, and for the rest of a frame header once it has begun. A long
/// path gets more.
pub const HEADER_TIMEOUT: Duration = Duration::from_secs(2);
/// Time for the next [`FRAME_STEP`] bytes of a frame's body, or for its end.
pub const FRAME_TIMEOUT: Duration = Duration::from_secs(10);
/// The bytes that count as progress: about a packet.
pub const FRAME_STEP: usize = 1_024;
/// The shortest interval at which the transport reports the progress of a frame.
pub const PROGRESS_INTERVAL: Duration = Duration::from_millis(250);
/// How long an exchange may be idle in both directions.
pub const EXCHANGE_IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// The age from which an exchange must have averaged [`EXCHANGE_RATE_MIN`].
pub const EXCHANGE_RATE_CHECK_DELAY: Duration = Duration::from_secs(60);
/// Bytes a second, both directions together.
pub const EXCHANGE_RATE_MIN: u64 = 1_024;
/// How long a peer may stay over its budget of datagrams.
pub const OVER_BUDGET_TIMEOUT: Duration = Duration::from_secs(2);
/// The first ban of a peer that was closed for exceeding its budget. The ban doubles each time.
pub const BAN_TTL_MIN: Duration = Duration::from_secs(1);
/// The longest ban.
pub const BAN_TTL_MAX: Duration = Duration::from_secs(60);

/// Refuses a key that is empty or too long.
pub fn check_key(key: &str) -> Result<(), Error> {
    if key.is_empty() || key.len() > KEY_LEN_MAX {
        return Err(Error::InvalidKey {
            size: key.len(),
            limit: KEY_LEN_MAX,
        });
    }
    Ok(())
}

/// Refuses tags over a limit, and one without a name.
pub fn check_tags(tags: &BTreeMap<String, String>) -> Result<(), Error> {
    let size = tags
        .iter()
        .map(|(key, value)| key.len() + value.len())
        .sum();

    if tags.len() > TAGS_MAX {
        return Err(Error::TooLarge {
            what: "number of tags",
            size: tags.len(),
            limit: TAGS_MAX,
        });
    }
    if size > TAGS_LEN_MAX {
        return Err(Error::TooLarge {
            what: "length of all tags in bytes",
            size,
            limit: TAGS_LEN_MAX,
        });
    }

    if tags.contains_key("") {
        return Err(Error::InvalidKey {
            size: 0,
            limit: TAGS_LEN_MAX,
        });
    }
    Ok(())
}

/// Finds the first control, line-separator or bidirectional character in `name`. Names are logged
/// unescaped.
pub fn find_disruptive_char(name: &str) -> Option<char> {
    name.chars().find(|c| c.is_control() || alters_layout(*c))
}

/// Whether a character separates lines, or changes the direction of text.
const fn alters_layout(c: char) -> bool {
    matches!(
        c,
        '\u{61c}' | '\u{200e}' | '\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}'
    )
}
