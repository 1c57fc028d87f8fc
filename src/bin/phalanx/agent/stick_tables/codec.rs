//! Encodes and decodes HAProxy's peers protocol, version 2.1, without I/O.
//!
//! A connection begins with three lines of text. Each message then has a class and a type of one
//! byte each and, from type 128 on, a length and a body. Updates belong to the table that their
//! sender defined last.
//!
//! In a *resync*, a peer sends all entries of all its tables.

use super::layout::{
    DATA_TYPES, ELEMENTS_MAX, SERVER_KEY, STRING_KEY_TYPE, StickKey, StoredType, TableLayout,
};

/// HAProxy computes the length of a body in 16 bits.
const BODY_LEN_MAX: usize = 65_535;
const HELLO_LEN_MAX: usize = 1_024;
const HELLO_LINES: usize = 3;
/// Two names must fit into the key of a record.
const NAME_MAX: usize = 200;

// Message classes.
const CONTROL: u8 = 0;
const ERROR: u8 = 1;
const TABLE: u8 = 10;

// Message types of the class `TABLE`.
const UPDATE: u8 = 128;
const NEXT_UPDATE: u8 = 129;
const DEFINE: u8 = 130;
const SWITCH: u8 = 131;
const ACK: u8 = 132;
const TIMED_UPDATE: u8 = 133;
const NEXT_TIMED_UPDATE: u8 = 134;

// A variable-length integer continues after a byte that reaches the threshold. Each byte shifts the
// following ones by its number of bits.
const FIRST_BYTE_THRESHOLD: u8 = 240;
const FIRST_BYTE_BITS: usize = 4;
const LATER_BYTE_THRESHOLD: u8 = 128;
const LATER_BYTE_BITS: usize = 7;
/// The greatest shift of a byte in a 64-bit integer.
const SHIFT_MAX: usize = 60;

/// A reason to close a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum PeerProtocolError {
    #[error(
        "the client does not speak the peers protocol 2.1; use this address in a peers section, without ssl"
    )]
    Hello,
    #[error("a peer's or table's name is not 1 to {NAME_MAX} visible ASCII characters; rename it")]
    Name,
    #[error("there are too many tables; move some to a peers section without the agent")]
    TooManyTables,
    #[error("a message ends early; please report this with HAProxy's version")]
    Truncated,
    #[error("a message is invalid; please report this with HAProxy's version")]
    Invalid,
    #[error("HAProxy refused a message; please report this with its version")]
    Refused,
}

/// A message without a body.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PeerSignal {
    /// Requests every entry of every table.
    ResyncRequest = 0,
    ResyncFinished = 1,
    /// Ends a resync whose sender is still learning its own tables.
    ResyncPartial = 2,
    ResyncConfirm = 3,
    Heartbeat = 4,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum PeerMessage {
    Signal(PeerSignal),
    Define(u64, TableLayout),
    Switch(u64),
    Update(EntryUpdate),
    /// An acknowledgement, or a message of a later version.
    Other,
}

/// The complete state of one entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct EntryUpdate {
    /// `None` means the previous id plus one.
    pub(super) id: Option<u32>,
    /// Milliseconds until the entry expires. HAProxy sends it only in a resync; `None` means
    /// the table's `expire`.
    pub(super) lifetime: Option<u32>,
    pub(super) key: StickKey,
    /// Decoding keeps only the numbers of summed types.
    pub(super) numbers: Vec<u64>,
}

/// Consumes the opening lines from `input` and returns the sender's name, or `None` if they are
/// incomplete.
pub(super) fn decode_hello(input: &mut &[u8]) -> Result<Option<String>, PeerProtocolError> {
    // Only the bytes that have arrived are compared.
    let mut prefix = input.iter().zip(b"HAProxyS 2.");
    let has_wrong_prefix = prefix.any(|(byte, expected)| byte != expected);
    if has_wrong_prefix {
        return Err(PeerProtocolError::Hello);
    }

    let head = &input[..input.len().min(HELLO_LEN_MAX)];
    let lines: Vec<_> = head
        .splitn(HELLO_LINES + 1, |byte| *byte == b'\n')
        .collect();
    let [_version, _receiver, sender, rest] = lines[..] else {
        return if head.len() < HELLO_LEN_MAX {
            Ok(None)
        } else {
            Err(PeerProtocolError::Hello)
        };
    };

    let hello_len = head.len() - rest.len();
    *input = &input[hello_len..];

    let first_word = sender.split(|byte| *byte == b' ').next();
    parse_name(first_word.unwrap_or_default()).map(Some)
}

/// Consumes one message from `input`, or nothing if it is incomplete. `table` is the sender's
/// current table.
pub(super) fn decode(
    input: &mut &[u8],
    table: Option<&TableLayout>,
) -> Result<Option<PeerMessage>, PeerProtocolError> {
    let mut reader = Reader { unread: input };
    let frame = match reader.frame() {
        Err(PeerProtocolError::Truncated) => return Ok(None),
        result => result?,
    };
    *input = reader.unread;

    let mut body = frame.body;
    let message = match (frame.class, frame.kind) {
        (CONTROL, 0) => PeerMessage::Signal(PeerSignal::ResyncRequest),
        (CONTROL, 1) => PeerMessage::Signal(PeerSignal::ResyncFinished),
        (CONTROL, 2) => PeerMessage::Signal(PeerSignal::ResyncPartial),
        (CONTROL, 3) => PeerMessage::Signal(PeerSignal::ResyncConfirm),
        (CONTROL, 4) => PeerMessage::Signal(PeerSignal::Heartbeat),
        (ERROR, _) => return Err(PeerProtocolError::Refused),
        (TABLE, DEFINE) => {
            let table_id = body.number()?;
            let layout = body.layout()?;
            PeerMessage::Define(table_id, layout)
        }
        (TABLE, SWITCH) => {
            let table_id = body.number()?;
            PeerMessage::Switch(table_id)
        }
        (TABLE, UPDATE | NEXT_UPDATE | TIMED_UPDATE | NEXT_TIMED_UPDATE) => {
            let table = table.ok_or(PeerProtocolError::Invalid)?;
            let update = body.update(frame.kind, table)?;
            PeerMessage::Update(update)
        }
        _ => PeerMessage::Other,
    };

    Ok(Some(message))
}

fn parse_name(bytes: &[u8]) -> Result<String, PeerProtocolError> {
    let is_valid = (1..=NAME_MAX).contains(&bytes.len()) && bytes.iter().all(u8::is_ascii_graphic);
    if !is_valid {
        return Err(PeerProtocolError::Name);
    }
    Ok(String::from_utf8_lossy(bytes).into())
}

/// A message whose body is not decoded yet.
struct Frame<'a> {
    class: u8,
    kind: u8,
    body: Reader<'a>,
}

struct Reader<'a> {
    unread: &'a [u8],
}

impl<'a> Reader<'a> {
    fn frame(&mut self) -> Result<Frame<'a>, PeerProtocolError> {
        let [class, kind] = self.array()?;
        let has_body = kind >= UPDATE;
        let len = if has_body { self.number()? } else { 0 };
        if len > BODY_LEN_MAX {
            return Err(PeerProtocolError::Invalid);
        }

        let body = self.bytes(len)?;
        Ok(Frame {
            class,
            kind,
            body: Self { unread: body },
        })
    }

    fn layout(&mut self) -> Result<TableLayout, PeerProtocolError> {
        let raw_name = self.string()?;
        let name = parse_name(raw_name)?;
        let key_type = self.number()?;
        let key_len = self.number()?;
        let type_bits = self.number::<u64>()?;
        let expire = self.number()?;

        let mut types = Vec::new();
        for id in 0..DATA_TYPES {
            let is_stored = type_bits & (1 << id) != 0;
            if is_stored {
                let stored = self.stored_type(id)?;
                types.push(stored);
            }
        }

        Ok(TableLayout {
            name,
            key_type,
            key_len,
            expire,
            types,
        })
    }

    fn stored_type(&mut self, id: u8) -> Result<StoredType, PeerProtocolError> {
        let scalar = StoredType {
            id,
            elements: 1,
            period: 0,
        };

        let has_parameters = scalar.is_array() || scalar.is_rate();
        // A type's parameters begin with its id again.
        let repeated_id: u8 = if has_parameters { self.number()? } else { id };
        let elements: u8 = if scalar.is_array() { self.number()? } else { 1 };
        let period = if scalar.is_rate() { self.number()? } else { 0 };

        if repeated_id != id || elements > ELEMENTS_MAX {
            return Err(PeerProtocolError::Invalid);
        }

        Ok(StoredType {
            id,
            elements,
            period,
        })
    }

    fn update(&mut self, kind: u8, table: &TableLayout) -> Result<EntryUpdate, PeerProtocolError> {
        let mut id = None;
        if matches!(kind, UPDATE | TIMED_UPDATE) {
            let sent_id = self.fixed_u32()?;
            id = Some(sent_id);
        }

        let mut lifetime = None;
        if matches!(kind, TIMED_UPDATE | NEXT_TIMED_UPDATE) {
            let sent_lifetime = self.fixed_u32()?;
            lifetime = Some(sent_lifetime);
        }

        let key = if table.key_type == STRING_KEY_TYPE {
            self.string()?
        } else {
            self.bytes(table.key_len)?
        };
        if key.len() > table.key_len {
            return Err(PeerProtocolError::Invalid);
        }

        let width = table.types.iter().map(|stored| stored.width()).sum();
        let mut numbers = Vec::with_capacity(width);
        for stored in &table.types {
            for _ in 0..stored.width() {
                if stored.id == SERVER_KEY {
                    let _skipped_server_name = self.string()?;
                    continue;
                }

                let number = self.number::<u64>()?;
                if stored.is_summed() {
                    numbers.push(number);
                }
            }
        }

        Ok(EntryUpdate {
            id,
            lifetime,
            key: key.into(),
            numbers,
        })
    }

    /// Reads HAProxy's variable-length integer, in which the continuation bits count towards the
    /// value.
    fn number<T: TryFrom<u128>>(&mut self) -> Result<T, PeerProtocolError> {
        let mut number = 0;
        let mut threshold = FIRST_BYTE_THRESHOLD;
        let mut bits = FIRST_BYTE_BITS;
        let mut shift = 0;
        while shift <= SHIFT_MAX {
            let [byte] = self.array()?;
            number += u128::from(byte) << shift;
            if byte < threshold {
                return T::try_from(number).map_err(|_| PeerProtocolError::Invalid);
            }

            shift += bits;
            threshold = LATER_BYTE_THRESHOLD;
            bits = LATER_BYTE_BITS;
        }

        Err(PeerProtocolError::Invalid)
    }

    fn fixed_u32(&mut self) -> Result<u32, PeerProtocolError> {
        self.array().map(u32::from_be_bytes)
    }

    fn string(&mut self) -> Result<&'a [u8], PeerProtocolError> {
        let len = self.number()?;
        self.bytes(len)
    }

    fn bytes(&mut self, len: usize) -> Result<&'a [u8], PeerProtocolError> {
        self.unread
            .split_off(..len)
            .ok_or(PeerProtocolError::Truncated)
    }

    fn array<const N: usize>(&mut self) -> Result<[u8; N], PeerProtocolError> {
        let (array, rest) = self
            .unread
            .split_first_chunk()
            .ok_or(PeerProtocolError::Truncated)?;
        self.unread = rest;
        Ok(*array)
    }
}

/// A buffer of encoded messages.
#[derive(Default)]
pub(super) struct PeerWriter {
    pub(super) bytes: Vec<u8>,
}

impl PeerWriter {
    pub(super) fn accept_hello(&mut self) {
        self.bytes.extend(b"200\n");
    }

    pub(super) fn signal(&mut self, signal: PeerSignal) {
        self.bytes.extend([CONTROL, signal as u8]);
    }

    pub(super) fn ack(&mut self, table: u64, update: u32) {
        let mut body = Self::default();
        body.number(table);
        body.bytes.extend(update.to_be_bytes());
        self.frame(ACK, &body);
    }

    pub(super) fn define(&mut self, id: u64, table: &TableLayout) {
        let mut body = Self::default();
        body.number(id);
        body.string(table.name.as_bytes());
        body.number(table.key_type.into());
        body.number(table.key_len as u64);

        let type_bits = table.types.iter().map(|stored| 1 << stored.id).sum();
        body.number(type_bits);
        body.number(table.expire.into());

        for stored in &table.types {
            if stored.is_array() || stored.is_rate() {
                body.number(stored.id.into());
            }
            if stored.is_array() {
                body.number(stored.elements.into());
            }
            if stored.is_rate() {
                body.number(stored.period.into());
            }
        }

        self.frame(DEFINE, &body);
    }

    pub(super) fn update(&mut self, table: &TableLayout, update: &EntryUpdate) {
        let mut body = Self::default();
        if let Some(id) = update.id {
            body.bytes.extend(id.to_be_bytes());
        }
        if let Some(lifetime) = update.lifetime {
            body.bytes.extend(lifetime.to_be_bytes());
        }

        if table.key_type == STRING_KEY_TYPE {
            body.string(&update.key);
        } else {
            body.bytes.extend_from_slice(&update.key);
        }

        for number in &update.numbers {
            body.number(*number);
        }

        let kind = match (update.id, update.lifetime) {
            (Some(_), None) => UPDATE,
            (None, None) => NEXT_UPDATE,
            (Some(_), Some(_)) => TIMED_UPDATE,
            (None, Some(_)) => NEXT_TIMED_UPDATE,
        };
        self.frame(kind, &body);
    }

    fn frame(&mut self, kind: u8, body: &Self) {
        self.bytes.extend([TABLE, kind]);
        self.string(&body.bytes);
    }

    fn string(&mut self, bytes: &[u8]) {
        self.number(bytes.len() as u64);
        self.bytes.extend_from_slice(bytes);
    }

    fn number(&mut self, mut number: u64) {
        let mut threshold = FIRST_BYTE_THRESHOLD;
        let mut bits = FIRST_BYTE_BITS;
        while number >= u64::from(threshold) {
            let low_byte = number.to_le_bytes()[0];
            self.bytes.push(low_byte | threshold);
            number = (number - u64::from(threshold)) >> bits;

            threshold = LATER_BYTE_THRESHOLD;
            bits = LATER_BYTE_BITS;
        }

        self.bytes.push(number.to_le_bytes()[0]);
    }
}
