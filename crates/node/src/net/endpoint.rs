//! quinn's settings, with the reason for each.

use std::{
    sync::{Arc, OnceLock},
    time::{Duration, SystemTime},
};

use phalanx_proto::{
    Error,
    wire::limits::{DIRECT_OPEN_MAX, DIRECT_WIDE_MAX, STREAMS_OPEN_MAX, UNWELCOMED_MAX},
};
use quinn::{
    ClientConfig, Connection, EndpointConfig, IdleTimeout, ServerConfig, TimeSource,
    TransportConfig, VarInt,
    crypto::{CryptoError, HmacKey},
};
use quinn_proto::HashedConnectionIdGenerator;
use rustls::{
    CipherSuite, SupportedCipherSuite,
    crypto::tls13::{Hkdf, OkmBlock},
};

use crate::{
    identity::{self, Identity},
    net::{congestion::CongestionFactory, initial_filter::InitialFilter, tls::Tls},
    util::{clock, process::Process},
};

/// Long, so that keep-alives cost little even with many connections. `ack_timeout` detects dead
/// peers sooner.
const IDLE_TIMEOUT: Duration = Duration::from_secs(300);
/// Sent by the dialler only, and only on an idle connection. Below the 120 s after which Linux
/// drops a NAT entry.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(100);
/// Receive windows per stream and per connection. A frame fits.
const STREAM_WINDOW: u32 = 1024 * 1024;
const CONNECTION_WINDOW: u32 = 4 * 1024 * 1024;
/// The connection's receive window before admission: enough for a hello and echoes.
const WINDOW_UNADMITTED: u32 = 64 * 1024;
/// A peer's stream limit, before and after its first direct message. quinn preallocates for each
/// allowed stream, which adds up over a thousand idle connections.
const STREAMS: u32 = stream_limit(STREAMS_OPEN_MAX + 1);
pub(super) const STREAMS_WITH_DIRECT: u32 = stream_limit(STREAMS_OPEN_MAX + DIRECT_OPEN_MAX);
/// The stream limit of a peer that has used all of `STREAMS_WITH_DIRECT`, and requested more.
pub(super) const STREAMS_EXTENDED: u32 = stream_limit(STREAMS_OPEN_MAX + DIRECT_WIDE_MAX);

/// The limit that keeps `streams` available, given that quinn only returns credit once over an
/// eighth is free.
const fn stream_limit(streams: u32) -> u32 {
    let all_eighths = 8;
    let usable_eighths = all_eighths - 1;
    let rounded_down = streams * all_eighths / usable_eighths;
    rounded_down + 1
}

/// Bytes of unread datagrams, beyond which quinn drops the oldest.
const DATAGRAM_RECEIVE_BUFFER: usize = 256 * 1024;
/// Small, because datagrams go before streams and cannot be recalled: after an outage they would
/// all be stale.
const DATAGRAM_SEND_BUFFER: usize = 64 * 1024;
/// Bytes that quinn buffers for handshakes not yet accepted, each and in total.
pub(super) const INCOMING_BYTES: u64 = 64 * 1024;
pub(super) const INCOMING_BYTES_TOTAL: u64 = 4 * 1024 * 1024;

/// A lost first packet is resent after three times this, then with back-off. quinn's 333 ms would
/// make that a second.
pub(super) const INITIAL_RTT: Duration = Duration::from_millis(100);
/// The initial RTT when dialling a peer that may start at any moment: with a dial each second, it
/// is found in 0.4 s.
const MISSING_PEER_INITIAL_RTT: Duration = Duration::from_millis(33);
/// The initial RTT towards another site, where needless repeats may fill a low-bandwidth link (RFC
/// 9002 §6.2.2).
const FAR_INITIAL_RTT: Duration = Duration::from_millis(333);

/// An overtaken packet counts as lost after this number of later packets, or of round trips. With
/// quinn's 3 and 1.125, jitter looks like loss and keeps the window small. quinn's receiver drops a
/// packet that more than 128 have overtaken.
const LOST_AFTER_PACKETS: u32 = 128;
const LOST_AFTER_RTTS: f32 = 1.5;

/// The shortest time between two stateless resets. 20 ms, the default, would leave the last of 100
/// peers waiting for its timeout.
const RESET_INTERVAL_MIN: Duration = Duration::from_millis(1);
/// The size of an HMAC-SHA256.
const HMAC_LEN: usize = 32;

fn transport_config(dialled: bool, initial_rtt: Duration) -> Arc<TransportConfig> {
    let mut config = TransportConfig::default();
    config
        .max_idle_timeout(IdleTimeout::try_from(IDLE_TIMEOUT).ok())
        .keep_alive_interval(dialled.then_some(KEEP_ALIVE_INTERVAL))
        .initial_rtt(initial_rtt)
        .packet_threshold(LOST_AFTER_PACKETS)
        .time_threshold(LOST_AFTER_RTTS)
        .congestion_controller_factory(Arc::new(CongestionFactory::default()))
        .max_concurrent_bidi_streams(VarInt::from_u32(STREAMS))
        .max_concurrent_uni_streams(VarInt::from_u32(0))
        .stream_receive_window(VarInt::from_u32(STREAM_WINDOW))
        .receive_window(VarInt::from_u32(WINDOW_UNADMITTED))
        .send_window(CONNECTION_WINDOW.into())
        .datagram_receive_buffer_size(Some(DATAGRAM_RECEIVE_BUFFER))
        .datagram_send_buffer_size(DATAGRAM_SEND_BUFFER);
    Arc::new(config)
}

/// Widens the receive window of an admitted peer.
pub(crate) fn widen_window(connection: &Connection) {
    connection.set_receive_window(VarInt::from_u32(CONNECTION_WINDOW));
}

/// Sends one ack-eliciting packet by growing the window by a byte. Further calls do nothing.
///
/// Linux drops a UDP conntrack entry after 30 s, unless packets pass more than two seconds after
/// its creation. Then the timeout is 120 s (`nf_conntrack_udp_timeout_stream`), which
/// `KEEP_ALIVE_INTERVAL` stays below.
pub(crate) fn establish_flow(connection: &Connection) {
    connection.set_receive_window(VarInt::from_u32(CONNECTION_WINDOW + 1));
}

/// The configurations for `Transport::dial`, for `Transport::reconnect`, and for far hosts.
pub(crate) fn client_configs(tls: &Arc<Tls>) -> Result<[ClientConfig; 3], Error> {
    let tls = Arc::new(tls.client_config()?);
    let initial_rtts = [INITIAL_RTT, MISSING_PEER_INITIAL_RTT, FAR_INITIAL_RTT];
    let dialled = true;

    Ok(initial_rtts.map(|initial_rtt| {
        let mut config = ClientConfig::new(Arc::clone(&tls) as _);
        config.transport_config(transport_config(dialled, initial_rtt));
        config
    }))
}

pub(crate) fn server_config(tls: &Arc<Tls>) -> Result<ServerConfig, Error> {
    let filter = InitialFilter(Arc::new(tls.server_config()?));
    let mut config = ServerConfig::with_crypto(Arc::new(filter));
    let dialled = false;

    // Allow migration, which quinn validates: a NAT may rebind, or a host change its address.
    config
        .transport_config(transport_config(dialled, INITIAL_RTT))
        .migration(true)
        .max_incoming(UNWELCOMED_MAX)
        .incoming_buffer_size(INCOMING_BYTES)
        .incoming_buffer_size_total(INCOMING_BYTES_TOTAL)
        .time_source(Arc::new(WallClock));
    Ok(config)
}

/// The clock by which address tokens expire. quinn's own would ignore a test's paused time.
struct WallClock;

impl TimeSource for WallClock {
    fn now(&self) -> SystemTime {
        clock::wall_now()
    }
}

pub(crate) fn for_far_clients(server: &ServerConfig) -> ServerConfig {
    let dialled = false;
    let mut config = server.clone();
    config.transport_config(transport_config(dialled, FAR_INITIAL_RTT));
    config
}

/// Derives the stateless-reset and connection-id keys from the node's private key, so that after a
/// crash the next process can reset its predecessor's connections. Without the second key no reset
/// is ever sent.
pub(crate) fn endpoint_config(identity: &Identity) -> EndpointConfig {
    let mut reset_key = [0; 32];
    let mut id_key = [0; 8];
    derive_key(identity, b"phalanx stateless reset", &mut reset_key);
    derive_key(identity, b"phalanx connection ids", &mut id_key);

    let mut config = EndpointConfig::new(Arc::new(ResetKey(OkmBlock::new(&reset_key))));
    let key = u64::from_be_bytes(id_key);
    config.cid_generator(move || Box::new(HashedConnectionIdGenerator::from_key(key)));
    config.min_reset_interval(RESET_INTERVAL_MIN);

    // quinn draws the length of a transport parameter, and the packet numbers that it skips.
    if Process::current().paused_runtime().is_some() {
        let mut seed = [0; 32];
        fastrand::Rng::with_seed(clock::entropy()).fill(&mut seed);
        config.rng_seed(Some(seed));
    }

    config
}

/// HKDF-SHA256 from the TLS provider.
fn hkdf() -> &'static dyn Hkdf {
    static HKDF: OnceLock<&'static dyn Hkdf> = OnceLock::new();
    *HKDF.get_or_init(|| {
        let provider = identity::provider();
        let suite = provider
            .cipher_suites
            .iter()
            .find(|suite| suite.suite() == CipherSuite::TLS13_AES_128_GCM_SHA256)
            .and_then(SupportedCipherSuite::tls13)
            .expect("TLS 1.3 makes this cipher suite mandatory");

        suite.hkdf_provider
    })
}

fn derive_key(identity: &Identity, label: &[u8], output: &mut [u8]) {
    // Nothing can be derived from a key in a hardware device, so each process then has random keys.
    let random_secret = [clock::entropy(), clock::entropy()]
        .map(u64::to_be_bytes)
        .concat();
    let secret = match identity.secret() {
        Some(key) => key.secret_der(),
        None => &random_secret[..],
    };

    hkdf()
        .extract_from_secret(Some(b"phalanx v1"), secret)
        .expand_slice(&[label], output)
        .expect("at most 32 bytes are requested");
}

struct ResetKey(OkmBlock);

impl HmacKey for ResetKey {
    fn sign(&self, data: &[u8], signature: &mut [u8]) {
        signature.copy_from_slice(hkdf().hmac_sign(&self.0, data).as_ref());
    }

    fn signature_len(&self) -> usize {
        HMAC_LEN
    }

    fn verify(&self, data: &[u8], signature: &[u8]) -> Result<(), CryptoError> {
        let expected = hkdf().hmac_sign(&self.0, data);
        let expected = expected.as_ref();

        // Compare in constant time.
        let mut differing_bits = 0;
        for (expected_byte, byte) in expected.iter().zip(signature) {
            differing_bits |= expected_byte ^ byte;
        }

        if differing_bits == 0 && expected.len() == signature.len() {
            Ok(())
        } else {
            Err(CryptoError)
        }
    }
}

#[cfg(test)]
mod tests {
    use phalanx_proto::wire::limits::{
        DIRECT_BYTES_SENT, DIRECT_LEN_MAX, DIRECT_SENT, EXCHANGE_IDLE_TIMEOUT,
        EXCHANGE_RATE_CHECK_DELAY, FRAME_LEN_MAX, FRAME_TIMEOUT, HANDSHAKE_TIMEOUT, HEADER_TIMEOUT,
        HELLO_LEN_MAX, HELLO_TIMEOUT, OVER_BUDGET_TIMEOUT, STREAMS_ALL, UNVALIDATED_MAX,
    };

    use super::*;
    use crate::net::silence_detector::SILENCE_TIMEOUT;

    #[test]
    fn the_limits_of_phalanx_are_reached_before_those_of_quinn() {
        for time in [
            HANDSHAKE_TIMEOUT,
            HELLO_TIMEOUT,
            HEADER_TIMEOUT,
            FRAME_TIMEOUT,
            OVER_BUDGET_TIMEOUT,
        ] {
            assert!(time < SILENCE_TIMEOUT, "{time:?}");
        }
        assert!(KEEP_ALIVE_INTERVAL * 2 < IDLE_TIMEOUT);
        assert!(SILENCE_TIMEOUT <= EXCHANGE_IDLE_TIMEOUT);
        assert!(EXCHANGE_IDLE_TIMEOUT < EXCHANGE_RATE_CHECK_DELAY);

        // Windows and buffers.
        const {
            assert!(HELLO_LEN_MAX < FRAME_LEN_MAX);
            assert!(FRAME_LEN_MAX <= STREAM_WINDOW as usize);
            assert!(HELLO_LEN_MAX < WINDOW_UNADMITTED as usize);
            assert!(WINDOW_UNADMITTED < STREAM_WINDOW);
            assert!(STREAM_WINDOW < CONNECTION_WINDOW);
            assert!(DATAGRAM_SEND_BUFFER < DATAGRAM_RECEIVE_BUFFER);
            assert!(DIRECT_BYTES_SENT <= CONNECTION_WINDOW as usize / 2);
            assert!(DIRECT_LEN_MAX <= DIRECT_BYTES_SENT);
        }

        // Streams and handshakes.
        const {
            // quinn may withhold an eighth of the limit: see `stream_limit`.
            let usable = STREAMS - STREAMS / 8;
            let usable_with_direct = STREAMS_WITH_DIRECT - STREAMS_WITH_DIRECT / 8;
            assert!(usable > STREAMS_OPEN_MAX);
            assert!(usable_with_direct >= STREAMS_OPEN_MAX + DIRECT_OPEN_MAX);
            assert!(DIRECT_SENT.per_second < STREAMS_ALL.per_second);
            assert!(DIRECT_SENT.burst < STREAMS_ALL.burst);
            assert!(UNVALIDATED_MAX < UNWELCOMED_MAX);
        }
    }
}
