//! Reserves types for the tables that are attached to a node, and lets each table validate the
//! application's writes to them.

use phalanx_proto::{
    Error,
    types::state::{StateType, Value},
};

use super::Driver;
use crate::util::sync::lock;

/// Refuses a key and a value that a table could not read.
pub type RecordCheck = fn(&StateType, &str, &Value) -> Result<(), Error>;

/// The check of a table that refuses nothing.
pub const ANY_RECORD: RecordCheck = |_, _, _| Ok(());

impl Driver {
    /// Reserves types for one table.
    pub fn attach(&self, types: &[StateType], check: RecordCheck) -> Result<(), Error> {
        let mut tables = lock(&self.tables);
        let reserved_type = types
            .iter()
            .find(|state_type| tables.contains_key(state_type));
        if let Some(state_type) = reserved_type {
            return Err(Error::TableAttached {
                state_type: state_type.to_string(),
            });
        }

        for state_type in types {
            tables.insert(state_type.clone(), check);
        }
        Ok(())
    }

    pub fn detach(&self, types: &[StateType]) {
        lock(&self.tables).retain(|state_type, _| !types.contains(state_type));
    }

    /// Refuses a value that a table attached to this node could not read. Without a table, or with
    /// a provider of its own, the application decides on the format.
    pub fn check_for_table(
        &self,
        state_type: &StateType,
        key: &str,
        value: &Value,
    ) -> Result<(), Error> {
        let check = lock(&self.tables).get(state_type).copied();
        let Some(check) = check else { return Ok(()) };
        if self.has_provider(state_type) {
            return Ok(());
        }

        check(state_type, key, value)
    }
}
