//! The layout of a stick table: its key type and the data types that it stores.
//!
//! A *source* table `NAME` has one HAProxy's counts. The tables `NAME_fleet` and `NAME_others`
//! receive their *sums* over all balancers.

use std::{ops::Range, sync::Arc};

use serde::{Deserialize, Serialize};

/// Milliseconds on one agent's monotonic clock, or a difference of such times.
pub(super) type Millis = i64;
pub(super) type StickKey = Arc<[u8]>;

/// Data types, numbered as on the wire.
const SERVER_ID: u8 = 0;
pub(super) const GPT0: u8 = 1;
pub(super) const CONN_CUR: u8 = 6;
pub(super) const SERVER_KEY: u8 = 19;
const GPT_ARRAY: u8 = 22;
/// The number of data types in HAProxy 3.4. Later ones follow these in every message, so they can
/// be left unread.
pub(super) const DATA_TYPES: u8 = 27;
/// HAProxy's limit on the elements of an array.
pub(super) const ELEMENTS_MAX: u8 = 100;
/// A rate has the age of its current period, and the counts of that period and the previous one.
const NUMBERS_PER_RATE: usize = 3;

/// The only key type of variable length.
pub(super) const STRING_KEY_TYPE: u8 = 6;

/// The suffixes of the names of tables that receive sums: with and without the receiver's own
/// counts.
const FLEET_SUFFIX: &str = "_fleet";
const OTHERS_SUFFIX: &str = "_others";

/// One item of a table's `store` list.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct StoredType {
    pub(super) id: u8,
    /// 1 unless the type is an array.
    pub(super) elements: u8,
    /// In milliseconds; 0 unless the type is a rate.
    pub(super) period: u32,
}

impl StoredType {
    pub(super) fn is_rate(self) -> bool {
        // gpc0, conn, sess, http_req, http_err, bytes_in, bytes_out, gpc1, http_fail, gpc, glitch
        matches!(self.id, 3 | 5 | 8 | 10 | 12 | 14 | 16 | 18 | 21 | 24 | 26)
    }

    pub(super) fn is_array(self) -> bool {
        matches!(self.id, 22..=24) // gpt, gpc, gpc_rate
    }

    /// Whether the type is added up. Servers and tags are not: their sum would mean nothing.
    pub(super) fn is_summed(self) -> bool {
        !matches!(self.id, SERVER_ID | GPT0 | SERVER_KEY | GPT_ARRAY)
    }

    /// The greatest count that HAProxy stores without truncating it.
    pub(super) fn count_max(self) -> u64 {
        let is_64_bit = matches!(self.id, 13 | 15); // bytes_in_cnt, bytes_out_cnt
        if is_64_bit { u64::MAX } else { u32::MAX.into() }
    }

    /// The count of numbers that this type occupies in an entry.
    pub(super) fn width(self) -> usize {
        let numbers_per_element = if self.is_rate() { NUMBERS_PER_RATE } else { 1 };
        usize::from(self.elements) * numbers_per_element
    }
}

/// Finds the data type `id` and its numbers in an entry that stores `types`.
pub(super) fn find_numbers<'a>(
    id: u8,
    types: &[StoredType],
    numbers: &'a [u64],
) -> Option<(StoredType, &'a [u64])> {
    let (stored, range) = locate(id, types)?;
    Some((stored, numbers.get(range)?))
}

/// Sets the numbers of the data type `id` to 0, in an entry that stores `types`.
pub(super) fn clear_numbers(id: u8, types: &[StoredType], numbers: &mut [u64]) {
    if let Some((_, range)) = locate(id, types)
        && let Some(numbers) = numbers.get_mut(range)
    {
        numbers.fill(0);
    }
}

fn locate(id: u8, types: &[StoredType]) -> Option<(StoredType, Range<usize>)> {
    let index = types.iter().position(|stored| stored.id == id)?;
    let stored = types[index];

    let start: usize = types[..index].iter().map(|earlier| earlier.width()).sum();
    Some((stored, start..start + stored.width()))
}

/// A table as one HAProxy declares it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct TableLayout {
    /// The name of a proxy, or a slash and the name of a table in a `peers` section.
    pub(super) name: String,
    pub(super) key_type: u8,
    pub(super) key_len: usize,
    /// In milliseconds; 0 if entries never expire.
    pub(super) expire: u32,
    /// In the order of their ids.
    pub(super) types: Vec<StoredType>,
}

impl TableLayout {
    pub(super) fn receives_sums(&self) -> bool {
        self.source_name().is_some()
    }

    pub(super) fn stores(&self, id: u8) -> bool {
        self.types.iter().any(|stored| stored.id == id)
    }

    pub(super) fn omits_own_counts(&self) -> bool {
        self.name.ends_with(OTHERS_SUFFIX)
    }

    /// Whether the table's entries go to the other agents.
    pub(super) fn is_shared(&self) -> bool {
        !self.receives_sums() && self.types.iter().any(|stored| stored.is_summed())
    }

    /// Whether this table can receive the sums of `source`.
    pub(super) fn accepts_sums_of(&self, source: &Self) -> bool {
        self.receives_sums() && self.family() == source.family() && self.key_len >= source.key_len
    }

    pub(super) fn summed_types(&self) -> Arc<[StoredType]> {
        self.types
            .iter()
            .copied()
            .filter(|stored| stored.is_summed())
            .collect()
    }

    pub(super) fn family(&self) -> TableFamily {
        let key_len = if self.key_type == STRING_KEY_TYPE {
            None
        } else {
            Some(self.key_len)
        };

        TableFamily {
            name: self.source_name().unwrap_or(&self.name).into(),
            key_type: self.key_type,
            key_len,
        }
    }

    /// The name of the table whose sums this one receives; `None` if it receives none.
    fn source_name(&self) -> Option<&str> {
        self.name
            .strip_suffix(FLEET_SUFFIX)
            .or_else(|| self.name.strip_suffix(OTHERS_SUFFIX))
    }
}

/// Identifies the tables of all balancers that are added up, and the tables that receive their
/// sums.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct TableFamily {
    pub(super) name: String,
    pub(super) key_type: u8,
    /// `None` for strings.
    pub(super) key_len: Option<usize>,
}
