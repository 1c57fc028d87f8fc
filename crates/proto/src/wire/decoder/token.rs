//! Reads the markers of MessagePack, in the order of its specification.

pub(super) const NIL: u8 = 0xc0;

/// A scalar, or the header of an array or map with its length.
pub(super) enum WireToken<'a> {
    Nil,
    Bool(bool),
    Unsigned(u64),
    Signed(i64),
    Float(f64),
    /// The bytes of a string, which may be invalid UTF-8.
    Text(&'a [u8]),
    Bytes(&'a [u8]),
    Array(u32),
    Map(u32),
}

impl<'a> WireToken<'a> {
    /// Consumes the first token of `rest`. Returns `None` if it is truncated, reserved or an
    /// extension.
    pub(super) fn take(rest: &mut &'a [u8]) -> Option<Self> {
        let [marker] = take_array(rest)?;
        Some(match marker {
            0x00..=0x7f => Self::Unsigned(marker.into()),
            0x80..=0x8f => Self::Map((marker & 0x0f).into()),
            0x90..=0x9f => Self::Array((marker & 0x0f).into()),
            0xa0..=0xbf => Self::Text(take_slice((marker & 0x1f).into(), rest)?),
            NIL => Self::Nil,
            0xc2 => Self::Bool(false),
            0xc3 => Self::Bool(true),
            0xc4 => {
                let len = u8::from_be_bytes(take_array(rest)?);
                Self::Bytes(take_slice(len.into(), rest)?)
            }
            0xc5 => {
                let len = u16::from_be_bytes(take_array(rest)?);
                Self::Bytes(take_slice(len.into(), rest)?)
            }
            0xc6 => {
                let len = u32::from_be_bytes(take_array(rest)?);
                Self::Bytes(take_slice(len, rest)?)
            }
            0xca => Self::Float(f32::from_be_bytes(take_array(rest)?).into()),
            0xcb => Self::Float(f64::from_be_bytes(take_array(rest)?)),
            0xcc => Self::Unsigned(u8::from_be_bytes(take_array(rest)?).into()),
            0xcd => Self::Unsigned(u16::from_be_bytes(take_array(rest)?).into()),
            0xce => Self::Unsigned(u32::from_be_bytes(take_array(rest)?).into()),
            0xcf => Self::Unsigned(u64::from_be_bytes(take_array(rest)?)),
            0xd0 => Self::Signed(i8::from_be_bytes(take_array(rest)?).into()),
            0xd1 => Self::Signed(i16::from_be_bytes(take_array(rest)?).into()),
            0xd2 => Self::Signed(i32::from_be_bytes(take_array(rest)?).into()),
            0xd3 => Self::Signed(i64::from_be_bytes(take_array(rest)?)),
            0xd9 => {
                let len = u8::from_be_bytes(take_array(rest)?);
                Self::Text(take_slice(len.into(), rest)?)
            }
            0xda => {
                let len = u16::from_be_bytes(take_array(rest)?);
                Self::Text(take_slice(len.into(), rest)?)
            }
            0xdb => {
                let len = u32::from_be_bytes(take_array(rest)?);
                Self::Text(take_slice(len, rest)?)
            }
            0xdc => Self::Array(u16::from_be_bytes(take_array(rest)?).into()),
            0xdd => Self::Array(u32::from_be_bytes(take_array(rest)?)),
            0xde => Self::Map(u16::from_be_bytes(take_array(rest)?).into()),
            0xdf => Self::Map(u32::from_be_bytes(take_array(rest)?)),
            0xe0..=0xff => Self::Signed(marker.cast_signed().into()),
            0xc1 | 0xc7..=0xc9 | 0xd4..=0xd8 => return None,
        })
    }
}

fn take_array<const LEN: usize>(rest: &mut &[u8]) -> Option<[u8; LEN]> {
    let (chunk, after) = rest.split_first_chunk()?;
    *rest = after;
    Some(*chunk)
}

fn take_slice<'a>(len: u32, rest: &mut &'a [u8]) -> Option<&'a [u8]> {
    let (body, after) = rest.split_at_checked(len as usize)?;
    *rest = after;
    Some(body)
}
