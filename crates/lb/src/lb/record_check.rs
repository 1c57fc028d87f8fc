//! Helps tables to validate local writes to their types, so that an application gets an error for a
//! record that they would skip.

use phalanx_proto::{
    Error,
    internals::ErrorInternals,
    types::state::{StateType, Value},
};
use serde::de::DeserializeOwned;

use super::registers::decode;

pub(super) fn check_decodable<V: DeserializeOwned>(value: &Value) -> Result<(), Error> {
    decode::<V>(value).map(drop)
}

/// The error for a record that its table would skip. `expected` describes a valid value.
pub(super) fn unreadable_error(
    state_type: &StateType,
    key: &str,
    cause: &Error,
    expected: &'static str,
) -> Error {
    Error::unreadable(state_type, key, describe(cause), expected)
}

/// Describes why a value cannot be read.
fn describe(error: &Error) -> String {
    let Error::Decode { source } = error else {
        return error.to_string();
    };

    match source.downcast_ref() {
        // The decoder's own message names a byte of the encoding, which does not help the user.
        Some(rmp_serde::decode::Error::TypeMismatch(_)) => {
            "invalid type: a field has a value of another kind".into()
        }
        _ => source.to_string(),
    }
}
