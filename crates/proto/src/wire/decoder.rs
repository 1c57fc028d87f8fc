//! Decodes phalanx's own messages and files from MessagePack. rmp-serde encodes them, and decodes
//! the values of records.
//!
//! This decoder differs from rmp-serde's in three ways:
//!
//! - It skips the fields that a later version has appended to a struct. Tuples keep their exact
//!   length.
//! - Its error has no text, so that it never repeats bytes that a peer chose.
//! - It reads markers in one function for all types. rmp-serde compiles that function again for
//!   each struct, list and field name, and our messages have hundreds of those.

#[cfg(test)]
mod tests;
mod token;

use std::fmt::Display;

use serde::de::{
    self, Deserialize, DeserializeSeed, Deserializer, EnumAccess, MapAccess, SeqAccess,
    VariantAccess, Visitor,
};

use self::token::{NIL, WireToken};
use crate::wire::limits;

/// Bounds the nesting of values that no type describes: skipped fields, and those under serde's
/// `tag` or `flatten`. Nothing else needs a bound, since no message contains itself.
const DEPTH_MAX: usize = 32;

/// The bytes are not a value of the expected type.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the bytes are not the expected message")]
pub struct Undecodable;

impl de::Error for Undecodable {
    fn custom<T: Display>(_: T) -> Self {
        Self
    }
}

type Result<T> = std::result::Result<T, Undecodable>;

/// Decodes the first value of `bytes`.
pub fn from_slice<'de, T: Deserialize<'de>>(bytes: &'de [u8]) -> Result<T> {
    T::deserialize(&mut Decoder::new(bytes))
}

struct Decoder<'de> {
    rest: &'de [u8],
    remaining_depth: usize,
}

impl<'de> Decoder<'de> {
    const fn new(bytes: &'de [u8]) -> Self {
        Self {
            rest: bytes,
            remaining_depth: DEPTH_MAX,
        }
    }

    fn take_token(&mut self) -> Result<WireToken<'de>> {
        WireToken::take(&mut self.rest).ok_or(Undecodable)
    }

    fn take_nil(&mut self) -> bool {
        let [NIL, rest @ ..] = self.rest else {
            return false;
        };

        self.rest = rest;
        true
    }

    /// Consumes the header of the map around a variant and its contents, and returns whether there
    /// was one. A variant without contents is only a name.
    fn take_variant_map(&mut self) -> Result<bool> {
        let start = self.rest;
        let token = self.take_token()?;
        let has_contents = matches!(token, WireToken::Map(1));

        if !has_contents {
            self.rest = start;
        }
        Ok(has_contents)
    }

    fn skip_value(&mut self) -> Result<()> {
        let len = limits::scan(self.rest, self.remaining_depth).map_err(|_| Undecodable)?;
        self.rest = &self.rest[len..];
        Ok(())
    }

    #[cold]
    fn skip_fields(&mut self, count: u32) -> Result<()> {
        for _ in 0..count {
            self.skip_value()?;
        }
        Ok(())
    }

    fn visit_fields<V: Visitor<'de>>(&mut self, len: u32, visitor: V) -> Result<V::Value> {
        let mut remaining = len;
        let elements = Elements {
            decoder: self,
            remaining: &mut remaining,
        };
        let value = visitor.visit_seq(elements)?;

        if remaining > 0 {
            self.skip_fields(remaining)?;
        }

        Ok(value)
    }

    fn visit_array<V: Visitor<'de>>(&mut self, len: u32, visitor: V) -> Result<V::Value> {
        let mut remaining = len;
        let elements = Elements {
            decoder: self,
            remaining: &mut remaining,
        };
        let value = visitor.visit_seq(elements)?;

        if remaining == 0 {
            Ok(value)
        } else {
            Err(Undecodable)
        }
    }

    fn visit_map<V: Visitor<'de>>(&mut self, len: u32, visitor: V) -> Result<V::Value> {
        let mut remaining = len;
        let elements = Elements {
            decoder: self,
            remaining: &mut remaining,
        };
        let value = visitor.visit_map(elements)?;

        if remaining == 0 {
            Ok(value)
        } else {
            Err(Undecodable)
        }
    }

    fn nested<T>(&mut self, visit: impl FnOnce(&mut Self) -> Result<T>) -> Result<T> {
        self.remaining_depth = self.remaining_depth.checked_sub(1).ok_or(Undecodable)?;
        let value = visit(self);
        self.remaining_depth += 1;
        value
    }
}

impl<'de> Deserializer<'de> for &mut Decoder<'de> {
    type Error = Undecodable;

    serde::forward_to_deserialize_any! {
        bool i8 i16 i32 i64 u8 u16 u32 u64 f32 f64 char str string bytes byte_buf unit unit_struct
    }

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        match self.take_token()? {
            WireToken::Nil => visitor.visit_unit(),
            WireToken::Bool(value) => visitor.visit_bool(value),
            WireToken::Unsigned(number) => visitor.visit_u64(number),
            WireToken::Signed(number) => visitor.visit_i64(number),
            WireToken::Float(number) => visitor.visit_f64(number),
            WireToken::Text(bytes) => visitor.visit_borrowed_str(to_str(bytes)?),
            WireToken::Bytes(bytes) => visitor.visit_borrowed_bytes(bytes),
            WireToken::Array(len) => self.nested(|decoder| decoder.visit_array(len, visitor)),
            WireToken::Map(len) => self.nested(|decoder| decoder.visit_map(len, visitor)),
        }
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        if self.take_nil() {
            visitor.visit_none()
        } else {
            visitor.visit_some(self)
        }
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        let WireToken::Array(len) = self.take_token()? else {
            return Err(Undecodable);
        };
        self.visit_array(len, visitor)
    }

    fn deserialize_tuple<V: Visitor<'de>>(self, _: usize, visitor: V) -> Result<V::Value> {
        self.deserialize_seq(visitor)
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        let WireToken::Map(len) = self.take_token()? else {
            return Err(Undecodable);
        };
        self.visit_map(len, visitor)
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _: &str,
        _: &[&str],
        visitor: V,
    ) -> Result<V::Value> {
        match self.take_token()? {
            WireToken::Array(len) => self.visit_fields(len, visitor),
            WireToken::Map(len) => self.visit_map(len, visitor),
            _ => Err(Undecodable),
        }
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(self, _: &str, visitor: V) -> Result<V::Value> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_tuple_struct<V: Visitor<'de>>(
        self,
        _: &str,
        _: usize,
        visitor: V,
    ) -> Result<V::Value> {
        self.deserialize_seq(visitor)
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        _: &str,
        _: &[&str],
        visitor: V,
    ) -> Result<V::Value> {
        let has_contents = self.take_variant_map()?;
        visitor.visit_enum(Variant {
            decoder: self,
            has_contents,
        })
    }

    fn deserialize_identifier<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        match self.take_token()? {
            WireToken::Text(name) => visitor.visit_str(to_str(name)?),
            WireToken::Unsigned(index) => visitor.visit_u64(index),
            _ => Err(Undecodable),
        }
    }

    fn deserialize_ignored_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        self.skip_value()?;
        visitor.visit_unit()
    }

    fn is_human_readable(&self) -> bool {
        false
    }
}

fn to_str(bytes: &[u8]) -> Result<&str> {
    str::from_utf8(bytes).map_err(|_| Undecodable)
}

/// The unread elements of an array, or entries of a map.
struct Elements<'a, 'de> {
    decoder: &'a mut Decoder<'de>,
    remaining: &'a mut u32,
}

impl<'de> SeqAccess<'de> for Elements<'_, 'de> {
    type Error = Undecodable;

    fn next_element_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>> {
        if *self.remaining == 0 {
            return Ok(None);
        }

        *self.remaining -= 1;
        seed.deserialize(&mut *self.decoder).map(Some)
    }

    /// Each element takes at least one byte, whatever the header claims.
    fn size_hint(&self) -> Option<usize> {
        Some(self.decoder.rest.len().min(*self.remaining as usize))
    }
}

impl<'de> MapAccess<'de> for Elements<'_, 'de> {
    type Error = Undecodable;

    fn next_key_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>> {
        self.next_element_seed(seed)
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value> {
        seed.deserialize(&mut *self.decoder)
    }
}

/// A variant of an enum, whose name is the next token.
struct Variant<'a, 'de> {
    decoder: &'a mut Decoder<'de>,
    has_contents: bool,
}

impl<'a, 'de> Variant<'a, 'de> {
    const fn contents(self) -> Result<&'a mut Decoder<'de>> {
        if self.has_contents {
            Ok(self.decoder)
        } else {
            Err(Undecodable)
        }
    }
}

impl<'de> EnumAccess<'de> for Variant<'_, 'de> {
    type Error = Undecodable;
    type Variant = Self;

    fn variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<(S::Value, Self)> {
        let name = seed.deserialize(&mut *self.decoder)?;
        Ok((name, self))
    }
}

impl<'de> VariantAccess<'de> for Variant<'_, 'de> {
    type Error = Undecodable;

    fn unit_variant(self) -> Result<()> {
        if self.has_contents {
            <()>::deserialize(self.decoder)
        } else {
            Ok(())
        }
    }

    fn newtype_variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<S::Value> {
        let decoder = self.contents()?;
        seed.deserialize(decoder)
    }

    fn tuple_variant<V: Visitor<'de>>(self, _: usize, visitor: V) -> Result<V::Value> {
        self.contents()?.deserialize_seq(visitor)
    }

    fn struct_variant<V: Visitor<'de>>(
        self,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value> {
        self.contents()?.deserialize_struct("", fields, visitor)
    }
}
