//! Calls `grpc.health.v1.Health/Check`. Its two messages have one field each, which needs no
//! library for protocol buffers.

use std::io;

use bytes::Bytes;
use hyper::{HeaderMap, StatusCode};

use crate::agent::http_client::{HttpReply, invalid_data};

pub(super) const PATH: &str = "/grpc.health.v1.Health/Check";
const RESPONSE_LEN_MAX: usize = 4_096;
/// The keys of field 1, as a string in the request and as a number in the response.
const SERVICE_KEY: u8 = 0x0a;
const STATUS_KEY: u64 = 0x08;
/// The first byte of a message that is not compressed.
const UNCOMPRESSED: &[u8] = &[0];

// Values of `grpc-status`.
const CALL_OK: u8 = 0;
const CALL_NOT_FOUND: u8 = 5;
const CALL_UNIMPLEMENTED: u8 = 12;

// Values of the response's status field.
const SERVING: u64 = 1;
const NOT_SERVING: u64 = 2;
const SERVICE_UNKNOWN: u64 = 3;

// The wire types of protocol buffers, in the low bits of a field's key.
const WIRE_TYPE_MASK: u64 = 0b111;
const VARINT: u64 = 0;
const FIXED_64: u64 = 1;
const LENGTH_DELIMITED: u64 = 2;
const FIXED_32: u64 = 5;

// Each byte of a varint holds seven bits of the number, and a flag that another byte follows.
const VARINT_VALUE_BITS: u32 = 7;
const VARINT_CONTINUES: u8 = 0x80;
const VARINT_LEN_MAX: usize = 10;

/// Encodes the body of a request. An empty name queries the whole server.
pub(super) fn request(service: &str) -> Bytes {
    let mut message = vec![SERVICE_KEY];

    let mut length = service.len();
    while length >= usize::from(VARINT_CONTINUES) {
        message.push(length.to_le_bytes()[0] | VARINT_CONTINUES);
        length >>= VARINT_VALUE_BITS;
    }
    message.push(length.to_le_bytes()[0]);
    message.extend(service.bytes());

    let length = u32::try_from(message.len()).unwrap_or(u32::MAX);
    let body = [UNCOMPRESSED, &length.to_be_bytes(), &message].concat();
    body.into()
}

/// Succeeds if the call succeeds and answers `SERVING`. The server's own message is left out: it
/// may quote a header.
pub(super) async fn validate_reply(mut reply: HttpReply) -> io::Result<()> {
    let status = reply.response.status();
    if status != StatusCode::OK {
        return Err(invalid_data(&format!("HTTP status {}", status.as_u16())));
    }

    // A call that fails immediately has its trailers in the head.
    let mut code = grpc_status(reply.response.headers());
    let mut body = Vec::new();
    while code.is_none() && body.len() <= RESPONSE_LEN_MAX {
        let Some(frame) = reply.frame().await? else {
            break;
        };

        code = frame.trailers_ref().and_then(grpc_status);
        body.extend_from_slice(&frame.into_data().unwrap_or_default());
    }

    match code {
        Some(CALL_OK) => validate_serving_status(&body),
        Some(CALL_NOT_FOUND) => Err(invalid_data("gRPC health does not know the service")),
        Some(CALL_UNIMPLEMENTED) => Err(invalid_data("the server has no gRPC health service")),
        Some(code) => Err(invalid_data(&format!("gRPC status {code}"))),
        None => Err(invalid_data("the response is not gRPC")),
    }
}

fn validate_serving_status(body: &[u8]) -> io::Result<()> {
    match serving_status(body) {
        Some(SERVING) => Ok(()),
        Some(NOT_SERVING) => Err(invalid_data("gRPC health NOT_SERVING")),
        Some(SERVICE_UNKNOWN) => Err(invalid_data("gRPC health does not know the service")),
        Some(_) => Err(invalid_data("gRPC health UNKNOWN")),
        None => Err(invalid_data("the response is not gRPC")),
    }
}

fn grpc_status(headers: &HeaderMap) -> Option<u8> {
    let text = headers.get("grpc-status")?.to_str().ok()?;
    text.parse().ok()
}

/// Decodes a body of exactly one uncompressed message. Skips the fields that later versions may
/// add.
fn serving_status(body: &[u8]) -> Option<u64> {
    let message = body.strip_prefix(UNCOMPRESSED)?;
    let (length, mut rest) = message.split_first_chunk()?;
    if u32::try_from(rest.len()) != Ok(u32::from_be_bytes(*length)) {
        return None;
    }

    let mut status = 0;
    while !rest.is_empty() {
        let key = read_varint(&mut rest)?;
        let skip_len = match key & WIRE_TYPE_MASK {
            VARINT => {
                let value = read_varint(&mut rest)?;
                if key == STATUS_KEY {
                    status = value;
                }
                continue;
            }
            FIXED_64 => size_of::<u64>(),
            FIXED_32 => size_of::<u32>(),
            LENGTH_DELIMITED => {
                let len = read_varint(&mut rest)?;
                usize::try_from(len).ok()?
            }
            _ => return None,
        };

        rest = rest.get(skip_len..)?;
    }

    Some(status)
}

/// Consumes a number of up to ten bytes from the front of `rest`.
fn read_varint(rest: &mut &[u8]) -> Option<u64> {
    let last_index = rest
        .iter()
        .take(VARINT_LEN_MAX)
        .position(|byte| byte & VARINT_CONTINUES == 0)?;
    let bytes = rest.split_off(..=last_index)?;

    // The last byte holds the highest bits.
    let mut value = 0;
    for byte in bytes.iter().rev() {
        let bits = u64::from(byte & !VARINT_CONTINUES);
        value = (value << VARINT_VALUE_BITS) | bits;
    }
    Some(value)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_complete_message_has_a_status() {
        let with_unknown_fields = b"\0\0\0\0\x09\x12\x02\x08\x02\x08\x01\x18\x80\x01";
        assert_eq!(serving_status(with_unknown_fields), Some(SERVING));
        for end in 0..with_unknown_fields.len() {
            assert!(serving_status(&with_unknown_fields[..end]).is_none());
        }

        let without_fields = [0; 5];
        let compressed = b"\x01\0\0\0\x02\x08\x01";
        let with_truncated_field = b"\0\0\0\0\x02\x12\x7f";
        assert_eq!(serving_status(&without_fields), Some(0));
        assert_eq!(serving_status(compressed), None);
        assert_eq!(serving_status(with_truncated_field), None);
    }

    #[test]
    fn a_long_name_has_a_length_of_two_bytes() {
        let body = request(&"a".repeat(200));
        assert_eq!(body[..9], *b"\0\0\0\0\xcb\x0a\xc8\x01a");
    }
}
