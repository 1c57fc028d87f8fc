//! Initial inputs ("seeds") for each target: real traffic and one message part of each kind, so
//! that a fuzzer need not guess the format.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use phalanx_node::internals::IdentityInternals;
use phalanx_proto::{
    NodeId,
    internals::ValueInternals,
    proto::{
        Now, Output,
        testing::fixtures::{at, id},
    },
    types::state::{Options, StateType, Value},
    wire::{
        StreamEvent, StreamId, codec,
        message::{RecordBatch, WireRecord, kind},
        packed,
    },
};

use super::{
    checked_core::CheckedCore,
    core::{introduction, populated_core},
    files::FIXTURE,
    input::FuzzInput,
};

// The first byte of an input selects how the target reads the rest.
/// The target `message`: the peer `b` is the sender.
const FROM_B: u8 = 0;
/// The target `hello`: an encoded introduction, or bytes to generate one from.
const ENCODED_HELLO: u8 = 0;
const GENERATED_HELLO: u8 = 1;
/// The target `config`: a file, or environment variables.
const TOML: u8 = 0;
const VARIABLES: u8 = 1;
/// The target `pem`: three files, the DER of one certificate, or a peer's chain.
const PEM_FILES: u8 = 0;
const CA_DER: u8 = 1;
const CERT_DER: u8 = 2;
const PEER_CHAIN: u8 = 3;
/// The targets `crl` and `spiffe`.
const TEXT: u8 = 0;
const DER: u8 = 1;

/// Returns the initial inputs of the target with this name.
#[must_use]
pub fn seeds(target: &str) -> Vec<Vec<u8>> {
    match target {
        "message" => messages(),
        "frames" => frames(),
        "hello" => hellos(),
        "direct" => direct_heads(),
        "keeper" => super::keeper::messages(),
        "enrol" => super::enrol::inputs(),
        "value" => values(),
        "script" => scripts(),
        "config" => configs(),
        "pem" => pem_inputs(),
        "crl" => crl_inputs(),
        "spiffe" => spiffe_inputs(),
        _ => Vec::new(),
    }
}

/// Random bytes that depend only on `rng_seed`.
fn noise(rng_seed: u64, len: usize) -> Vec<u8> {
    let mut rng = fastrand::Rng::with_seed(rng_seed);
    (0..len).map(|_| rng.u8(..)).collect()
}

/// The traffic between two cores.
#[derive(Default)]
struct RecordedTraffic {
    messages: Vec<Bytes>,
    /// The frames, by the index of their sender and by stream.
    frames: BTreeMap<(usize, StreamId), Vec<Bytes>>,
}

impl RecordedTraffic {
    /// Connects two cores, and records their first seconds of traffic.
    fn record() -> Self {
        let mut cores = [populated_core(), CheckedCore::new("b", |_| ())];
        let from_a = cores[0].core.introduction(None);
        let from_b = cores[1].core.introduction(None);
        cores[0].connect(&id("b"), &from_b, at(100));
        cores[1].connect(&id("a"), &from_a, at(100));

        let routes = StateType::shared("routes");
        let writer = &mut cores[1].core;
        for key in ["k1", "k2", "k3"] {
            let value = Value::from_checked(Bytes::from_static(b"\xa2up"));
            let result = writer.broadcast(&routes, key, value, Options::default(), at(101));
            assert!(result.is_ok());
        }

        let mut traffic = Self::default();
        for ms in 102..4_000 {
            for sender in [0, 1] {
                cores[sender].fire_timers(at(ms));
                traffic.forward_outputs(&mut cores, sender, at(ms));
            }
        }
        traffic
    }

    /// Records the outputs of the core at index `sender`, and delivers them to the other core.
    fn forward_outputs(&mut self, cores: &mut [CheckedCore; 2], sender: usize, now: Now) {
        let receiver = 1 - sender;
        let ids: [NodeId; 2] = ["a", "b"].map(id);
        let sender_id = &ids[sender];
        let receiver_id = &ids[receiver];

        for output in cores[sender].drain_and_check_state() {
            let (stream, event) = match output {
                Output::Send { to, bytes } | Output::SendOnStream { to, bytes } => {
                    if to == *receiver_id {
                        cores[receiver].core.handle_message(sender_id, &bytes, now);
                    }
                    self.messages.push(bytes);
                    continue;
                }
                Output::OpenStream { to, stream } if to == *receiver_id => {
                    (stream, StreamEvent::Opened)
                }
                Output::Frame { stream, bytes } => {
                    let frames = self.frames.entry((sender, stream)).or_default();
                    frames.push(bytes.clone());
                    cores[sender].handle_stream(receiver_id, stream, StreamEvent::Sent, now);
                    (stream, StreamEvent::Frame(bytes))
                }
                Output::Finish { stream } => (stream, StreamEvent::Finished),
                _ => continue,
            };

            cores[receiver].handle_stream(sender_id, remote_stream_id(stream), event, now);
        }
    }
}

/// The other core's id of a stream. A stream has an odd number at the core that opened it, and the
/// next even number at the other core.
fn remote_stream_id(stream: StreamId) -> StreamId {
    let StreamId(number) = stream;
    let was_opened_here = number % 2 == 1;

    if was_opened_here {
        StreamId(number + 1)
    } else {
        StreamId(number - 1)
    }
}

/// Prepends the byte by which a target decides how to interpret the rest of its input.
fn with_selector(selector: u8, bytes: &[u8]) -> Vec<u8> {
    [&[selector], bytes].concat()
}

/// The kinds of parts in a packet.
fn part_kinds(packet: &Bytes) -> Vec<u8> {
    codec::parts(packet)
        .unwrap_or_default()
        .into_iter()
        .map(|(kind, _)| kind)
        .collect()
}

/// Generates random packets that together cover `required_kinds`.
fn packets_covering(
    required_kinds: &[u8],
    generate: impl Fn(&mut FuzzInput<'_>) -> Bytes,
) -> Vec<Bytes> {
    const ATTEMPTS: u64 = 10_000;
    const NOISE_LEN: usize = 512;

    let mut missing: BTreeSet<u8> = required_kinds.iter().copied().collect();
    let mut packets = Vec::new();

    for rng_seed in 0..ATTEMPTS {
        let noise = noise(rng_seed, NOISE_LEN);
        let packet = generate(&mut FuzzInput::new(&noise));

        let packet_kinds = part_kinds(&packet);
        if packet_kinds.iter().any(|kind| missing.contains(kind)) {
            missing.retain(|kind| !packet_kinds.contains(kind));
            packets.push(packet);
        }
    }

    assert!(missing.is_empty(), "no packet has the kinds {missing:?}");
    packets
}

#[expect(
    clippy::redundant_closure_for_method_calls,
    reason = "only the closure is generic over the input's lifetime"
)]
fn messages() -> Vec<Vec<u8>> {
    // One recorded packet is enough for each combination of kinds.
    let mut packets = Vec::new();
    let mut seen_kinds = BTreeSet::new();
    for packet in RecordedTraffic::record().messages {
        let is_new = seen_kinds.insert(part_kinds(&packet));
        if is_new {
            packets.push(packet);
        }
    }

    let required_kinds: Vec<u8> = (kind::PING..=kind::GONE)
        .chain(kind::NEEDS_HELP..=kind::HELD_BY)
        .collect();
    packets.extend(packets_covering(&required_kinds, |input| input.message()));

    packets
        .iter()
        .map(|packet| with_selector(FROM_B, packet))
        .collect()
}

#[expect(
    clippy::redundant_closure_for_method_calls,
    reason = "only the closure is generic over the input's lifetime"
)]
fn frames() -> Vec<Vec<u8>> {
    let required_kinds = [
        kind::OPEN,
        kind::WANTS,
        kind::COVERS,
        kind::DONE,
        kind::CLAIM,
        kind::FORGET,
        kind::RECORDS,
        kind::BYGONE,
        kind::ANEW,
    ];
    let generated_frames = packets_covering(&required_kinds, |input| input.frame());

    let recorded_streams = RecordedTraffic::record().frames.into_values();
    recorded_streams
        .chain([generated_frames, vec![packed_frame()]])
        .map(stream_input)
        .collect()
}

/// An input of the target `frames`: eight chunk sizes, and then each frame with its length.
fn stream_input(frames: Vec<Bytes>) -> Vec<u8> {
    let chunk_sizes = b"\x05\x00\xff\x30\x01\xf7\x02\x40";

    let mut input = chunk_sizes.to_vec();
    for frame in frames {
        let len = u32::try_from(frame.len()).unwrap_or(u32::MAX);
        input.extend(len.to_be_bytes());
        input.extend(frame);
    }
    input
}

/// A frame with a batch of records in the compact encoding of `wire::packed`.
fn packed_frame() -> Bytes {
    let records = (1..=16).map(|seq| WireRecord {
        seq,
        key: format!("k{seq}"),
        version: 2 * seq,
        timestamp_ms: 1,
        deleted: false,
        ttl_ms: None,
        value: b"\xa7backend".as_slice(),
        proof: b"".as_slice(),
    });
    let batch = RecordBatch {
        state_type: (&StateType::DRAIN).into(),
        source: id("b"),
        epoch: 1,
        records: records.collect(),
        carried: Vec::new(),
    };

    let mut packet = codec::Packet::new();
    packed::push(&mut packet, &batch);
    packet.into_bytes()
}

fn hellos() -> Vec<Vec<u8>> {
    let introductions = [
        introduction("b", 0),
        introduction("e", 7),
        populated_core().core.introduction(Some(&id("b"))),
    ];

    let encoded_inputs = introductions
        .iter()
        .map(|hello| with_selector(ENCODED_HELLO, &codec::encode(hello)));
    let random_inputs = (0..4).map(|seed| with_selector(GENERATED_HELLO, &noise(seed, 128)));
    encoded_inputs.chain(random_inputs).collect()
}

fn direct_heads() -> Vec<Vec<u8>> {
    let heads = [
        &b"\0purge"[..],
        b"\x01config/reload",
        "\x01é".as_bytes(),
        b"\x02later",
    ];
    heads.map(<[u8]>::to_vec).into()
}

/// A value for every MessagePack marker (a value's first byte), and some nested ones.
fn values() -> Vec<Vec<u8>> {
    const LAST_POSITIVE_FIXINT: u8 = 0x7f;
    const FIRST_NEGATIVE_FIXINT: u8 = 0xe0;
    const ARRAY_OF_ONE: u8 = 0x91;
    const NIL: u8 = 0xc0;
    const MAP_WITH_KEY_ZERO: &[u8] = b"\x81\x00";

    // The markers outside this range are small integers, like its two ends.
    let marker_values = (LAST_POSITIVE_FIXINT..=FIRST_NEGATIVE_FIXINT).map(value_with_marker);

    let deeply_nested_arrays = [vec![ARRAY_OF_ONE; 32], vec![NIL]].concat();
    let deeply_nested_maps = MAP_WITH_KEY_ZERO.repeat(33);
    let map = BTreeMap::from([("a", vec![Some(1_u64), None]), ("b", vec![Some(u64::MAX)])]);
    let nested_values = [
        codec::encode(&("up", 1.5_f64, -3_i64, [1_u8; 3], None::<u8>, true)),
        codec::encode(&map),
        codec::encode(&serde_bytes::Bytes::new(&[7; 40])),
        deeply_nested_arrays,
        deeply_nested_maps,
    ];

    marker_values.chain(nested_values).collect()
}

fn value_with_marker(marker: u8) -> Vec<u8> {
    let len_of_one = [0, 0, 0, 1];
    let filler = [0x01; 20];
    [&[marker][..], &len_of_one, &filler].concat()
}

/// A few meaningful call sequences, and random ones.
fn scripts() -> Vec<Vec<u8>> {
    // Each call is an opcode of `script`, followed by the bytes that it consumes.
    let connect: &[u8] = &[4];
    let disconnect: &[u8] = &[5, 0, 0];
    let write: &[u8] = &[24, 0, 0, 1, 0, 0];
    let exchange: &[u8] = &[6, 5, 0];
    let wait_100_ms: &[u8] = &[0, 2, 4];
    let wait_about_1_s: &[u8] = &[0, 2, 7];
    let wait_4_s: &[u8] = &[0, 2, 8];
    let wait_15_s: &[u8] = &[0, 2, 9];
    let wait_130_s: &[u8] = &[0, 2, 10];

    // The first byte of a script has the settings of the cores.
    let default_settings: &[u8] = &[0];
    let short_retention: &[u8] = &[1];
    let mixed_settings: &[u8] = &[0x37];

    let fixed_scripts: [[&[u8]; 8]; 3] = [
        [
            default_settings,
            connect,
            write,
            exchange,
            wait_100_ms,
            exchange,
            wait_about_1_s,
            exchange,
        ],
        [
            short_retention,
            connect,
            write,
            exchange,
            wait_4_s,
            exchange,
            wait_15_s,
            disconnect,
        ],
        [
            mixed_settings,
            write,
            connect,
            exchange,
            wait_4_s,
            wait_15_s,
            wait_130_s,
            exchange,
        ],
    ];

    let random_script_count = 12;
    let random_lens = [64, 128, 256, 512].into_iter().cycle();
    let random_scripts = (0..random_script_count)
        .zip(random_lens)
        .map(|(rng_seed, len)| noise(rng_seed, len));

    fixed_scripts
        .iter()
        .map(|calls| calls.concat())
        .chain(random_scripts)
        .collect()
}

fn configs() -> Vec<Vec<u8>> {
    let file = "[cluster]\nenabled = true\nnode-id = 'a'\nbind-address = '127.0.0.1'\nbind-port = 7946\n\
        seeds = ['lb-2.example:7946', '[::1]:7946']\ngossip-interval-ms = 200\ngossip-fanout = 2\n\
        push-pull-interval-ms = 10000\nmax-batch-size = 100\nzone = 'east'\nadvertise-address = '10.0.0.1'\n\
        ping-interval-ms = 1000\nping-timeout-ms = 500\nping-req-count = 3\nsuspicion-mult = 3\n\
        fast-detection = false\nsync-health = true\nsync-circuit-breaker = true\nsync-drain = true\n\
        sync-conntrack = false\ndead-node-reclaim-ms = 86400000\ntombstone-ttl-ms = 86400000\n\
        max-connections = 512\n[cluster.tags]\nrole = 'edge'\n[cluster.tls]\nca = 'ca.pem'\ncert = 'cert.pem'\n\
        key = 'key.pem'\ncrl = 'crl.pem'\nshared-certificate = false\n[other]\nkey = 1\n";
    let invalid_file = "[cluster]\nbind-prot = 'x'\nbind-port = 70000\nseeds = 7\ntags = [1]\nzone = \"\"\ntls.ca = 3\n";
    let variables = "PHALANX_NODE_ID=a\nPHALANX_BIND_PORT=0\nPHALANX_SEEDS=a:1,b:2\nPHALANX_TAGS=a=b,c=d\n\
        PHALANX_TLS_CA=ca.pem\nPHALANX_PING_INTERVALL_MS=5\nOTHER=1";

    vec![
        with_selector(TOML, file.as_bytes()),
        with_selector(TOML, invalid_file.as_bytes()),
        with_selector(VARIABLES, variables.as_bytes()),
    ]
}

fn pem_inputs() -> Vec<Vec<u8>> {
    let leaf = &FIXTURE.identity.chain()[0][..];
    let root = &FIXTURE.identity.roots()[0][..];

    // `\x1c` separates the files, and the target replaces `@CA@` and the like with the fixture's.
    let certificate = dummy_pem("CERTIFICATE");
    let key = dummy_pem("PRIVATE KEY");
    let dummy_files = format!("{certificate}\x1c{certificate}\x1c{key}");
    let files_with_dummy_key = format!("@CA@\x1c@CERT@\x1c{}", dummy_pem("EC PRIVATE KEY"));

    vec![
        with_selector(PEM_FILES, b"@CA@\x1c@CERT@\x1c@KEY@"),
        with_selector(PEM_FILES, b"@CERT@@CA@\x1c@CERT@@CA@\x1cnoise\n@KEY@"),
        with_selector(PEM_FILES, b"@KEY@\x1c@CRL@\x1c@CERT@"),
        with_selector(PEM_FILES, dummy_files.as_bytes()),
        with_selector(PEM_FILES, files_with_dummy_key.as_bytes()),
        with_selector(CA_DER, root),
        with_selector(CA_DER, leaf),
        with_selector(CERT_DER, leaf),
        with_selector(CERT_DER, root),
        with_selector(PEER_CHAIN, &length_prefixed(&[leaf])),
        with_selector(PEER_CHAIN, &length_prefixed(&[leaf, root])),
    ]
}

fn length_prefixed(certificates: &[&[u8]]) -> Vec<u8> {
    let mut bytes = Vec::new();
    for der in certificates {
        let len = u16::try_from(der.len()).unwrap_or(u16::MAX);
        bytes.extend(len.to_be_bytes());
        bytes.extend_from_slice(der);
    }
    bytes
}

fn crl_inputs() -> Vec<Vec<u8>> {
    let identity = FIXTURE
        .identity
        .clone()
        .with_crl_pem(&FIXTURE.crl)
        .expect("the fixture's list is valid");
    let crl_der = &identity.crls()[0].der()[..];

    vec![
        with_selector(TEXT, b"@CRL@"),
        with_selector(TEXT, b"@CA@@CRL@@CRL@"),
        with_selector(TEXT, dummy_pem("X509 CRL").as_bytes()),
        with_selector(DER, crl_der),
    ]
}

fn spiffe_inputs() -> Vec<Vec<u8>> {
    let leaf = &FIXTURE.identity.chain()[0][..];
    let root = &FIXTURE.identity.roots()[0][..];

    vec![
        with_selector(TEXT, b"spiffe://edge/node/lb-1.fra"),
        with_selector(TEXT, b"spiffe://edge/shared"),
        with_selector(TEXT, b"spiffe://Edge/node/../x"),
        with_selector(DER, leaf),
        with_selector(DER, root),
    ]
}

/// A PEM block with three zero bytes as its contents.
fn dummy_pem(label: &str) -> String {
    format!("-----BEGIN {label}-----\nAAAA\n-----END {label}-----\n")
}
