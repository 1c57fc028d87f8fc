//! A backend as templates see it. It has a row for each of its pools, because its state can differ
//! between them.
//!
//! An *item* represents some of these rows, and a *part* is an item with a single row. A *mark* is
//! a character that replaces a byte of a value until `percent_encoding` encodes it.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    ops::Range,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
    },
};

use minijinja::{
    Error, ErrorKind, Value,
    value::{Enumerator, Object},
};
use phalanx::lb::{BackendLabels, BackendState};

use super::percent_encoding::undo_marks;
use crate::agent::sync::lock;

pub(super) const FIELDS: [&str; 15] = [
    "address",
    "down",
    "host",
    "labels",
    "name",
    "only",
    "pool",
    "pools",
    "port",
    "standby",
    "state",
    "unhealthy",
    "weight",
    "why",
    "zone",
];
/// The placeholder for every name in a dry run, which renders a template when it is compiled. No
/// real name contains it.
pub(super) const PLACEHOLDER_NAME: &str = "\0";
/// The pool of the placeholder backend. It begins with `PLACEHOLDER_NAME`.
pub(super) const PLACEHOLDER_POOL: &str = "\0pool";

/// A backend in one of its pools. The default is a backend that the fleet does not know.
#[derive(Clone, Debug, Default)]
pub(in super::super) struct TemplateRow {
    pub(crate) name: String,
    pub(crate) address: Option<SocketAddr>,
    pub(crate) weight: u32,
    pub(crate) zone: String,
    pub(crate) pool: String,
    pub(crate) other_pools: Vec<String>,
    pub(crate) labels: BackendLabels,
    pub(crate) state: BackendState,
    pub(crate) reason: String,
    pub(crate) is_down: bool,
    pub(crate) is_unhealthy: bool,
    pub(crate) is_standby: bool,
}

impl TemplateRow {
    /// The only backend of a dry run. Its address is reserved for documentation.
    pub(super) fn placeholder() -> Self {
        Self {
            name: PLACEHOLDER_NAME.into(),
            zone: PLACEHOLDER_NAME.into(),
            pool: PLACEHOLDER_POOL.into(),
            address: Some(([192, 0, 2, 1], 80).into()),
            ..Self::default()
        }
    }
}

/// The rows of one rendering.
#[derive(Debug)]
pub(super) struct RowTable {
    /// The last row is that of an unknown backend.
    pub(super) rows: Vec<TemplateRow>,
    /// The number of backends that take requests, by pool. A standby takes none.
    up_counts: BTreeMap<String, usize>,
    /// The fields that the template treats as optional, with `is defined` or `default`.
    optional_fields: BTreeSet<String>,
    /// The row and the name of the last label that was looked up unsuccessfully.
    missing_label: Mutex<Option<(usize, Value)>>,
}

impl RowTable {
    pub(super) fn new(mut rows: Vec<TemplateRow>, optional_fields: BTreeSet<String>) -> Self {
        let mut up_counts = BTreeMap::new();
        for row in &rows {
            if !row.is_down && !row.is_standby && row.address.is_some() {
                *up_counts.entry(row.pool.clone()).or_default() += 1;
            }
        }

        // A lookup of a name that the fleet does not know gets this row.
        rows.push(TemplateRow::default());
        Self {
            rows,
            up_counts,
            optional_fields,
            missing_label: Mutex::default(),
        }
    }

    /// Describes the last label that was looked up unsuccessfully, and forgets it.
    pub(super) fn take_missing_label(&self) -> Option<String> {
        let (row, label) = lock(&self.missing_label).take()?;
        let backend = &self.rows[row].name;
        let label = label.to_string();
        Some(format!("backend {backend:?} has no label {label:?}"))
    }
}

/// A flag that the parts of a backend (one for each of its pools) share in one loop. It is set once
/// the loop has visited one of them.
pub(super) type VisitedFlag = Arc<AtomicBool>;

/// A backend in some of its pools.
#[derive(Clone, Debug)]
pub(super) struct BackendItem {
    table: Arc<RowTable>,
    /// The backend's first row, which identifies it.
    first_row: usize,
    /// The rows that this item represents; never empty.
    rows: Vec<usize>,
    /// Whether the template has selected these rows by their pool. If so, a later test of a pool
    /// does not narrow them again.
    is_selected: bool,
    /// The flag of the loop that iterates over this part, if the backend has several pools.
    visited: Option<VisitedFlag>,
}

impl BackendItem {
    pub(super) fn new(table: &Arc<RowTable>, rows: Range<usize>) -> Self {
        Self {
            table: Arc::clone(table),
            first_row: rows.start,
            rows: rows.collect(),
            is_selected: false,
            visited: None,
        }
    }

    pub(super) fn from_value(value: &Value) -> Option<&Self> {
        value.downcast_object_ref()
    }

    pub(super) const fn id(&self) -> usize {
        self.first_row
    }

    pub(super) fn pool(&self) -> &str {
        &self.primary_row().pool
    }

    pub(super) fn has_address(&self) -> bool {
        self.primary_row().address.is_some()
    }

    pub(super) fn has_several_pools(&self) -> bool {
        !self.primary_row().other_pools.is_empty()
    }

    pub(super) const fn is_selected(&self) -> bool {
        self.is_selected
    }

    /// Splits the item into one *part* for each of its pools.
    pub(super) fn parts(&self) -> impl Iterator<Item = Self> {
        self.rows.iter().map(|row| Self {
            rows: vec![*row],
            ..self.clone()
        })
    }

    pub(super) fn to_selected(&self) -> Self {
        Self {
            is_selected: true,
            ..self.clone()
        }
    }

    /// A copy of this part for a loop, which counts as selected and shares `flag` with the
    /// backend's other parts.
    pub(super) fn with_visited_flag(&self, flag: &VisitedFlag) -> Self {
        Self {
            visited: Some(Arc::clone(flag)),
            ..self.to_selected()
        }
    }

    /// Combines both items into one, if `part` is another part of this backend.
    pub(super) fn merged_with(&self, part: &Self) -> Option<Self> {
        let is_same_backend = self.first_row == part.first_row;
        let is_other_part = is_same_backend && !self.rows.contains(&part.rows[0]);
        if !is_other_part {
            return None;
        }

        Some(Self {
            rows: [&self.rows[..], &part.rows].concat(),
            ..self.clone()
        })
    }

    /// Marks the backend as visited, and returns whether this is the first visit. An item without a
    /// flag always returns `true`.
    pub(super) fn visit_once(&self) -> bool {
        let Some(visited) = &self.visited else {
            return true;
        };

        let was_visited = visited.swap(true, Ordering::Relaxed);
        !was_visited
    }

    /// The row for the fields that are not about the state.
    fn primary_row(&self) -> &TemplateRow {
        &self.table.rows[self.rows[0]]
    }

    /// The row that determines the item's state. A drain in one pool must not be hidden by the
    /// other pools.
    fn worst_row(&self) -> &TemplateRow {
        let rows = self.rows.iter().map(|row| &self.table.rows[*row]);
        let down_rows = rows.filter(|row| row.is_down);

        // A row that is down for another reason, such as a drain, outranks an unhealthy one:
        // `false` is the smaller key.
        let worst = down_rows.min_by_key(|row| row.is_unhealthy);
        worst.unwrap_or_else(|| self.primary_row())
    }

    /// Whether the backend is the only one that takes requests in one of the item's pools.
    fn is_only_one_up(&self) -> bool {
        if self.worst_row().is_down {
            return false;
        }

        let table = &self.table;
        let mut rows = self.rows.iter().map(|row| &table.rows[*row]);
        rows.any(|row| !row.is_standby && table.up_counts.get(&row.pool) == Some(&1))
    }

    /// The names of all the backend's pools, including those that this item does not represent.
    fn pool_names(&self) -> Value {
        let row = &self.table.rows[self.first_row];

        std::iter::once(&row.pool)
            .chain(&row.other_pools)
            .filter(|pool| !pool.is_empty())
            .map(String::as_str)
            .collect()
    }
}

impl Object for BackendItem {
    fn get_value(self: &Arc<Self>, key: &Value) -> Option<Value> {
        let field = key.as_str()?;
        self.get_value_by_str(field)
    }

    fn get_value_by_str(self: &Arc<Self>, field: &str) -> Option<Value> {
        let row = self.primary_row();

        let value = match (field, row.address) {
            ("address", Some(address)) => address.to_string().into(),
            ("host", Some(address)) => address.ip().to_string().into(),
            ("port", Some(address)) => address.port().into(),
            ("address" | "host" | "port", None) => "".into(),
            ("name", _) => row.name.as_str().into(),
            ("zone", _) => row.zone.as_str().into(),
            ("pool", _) => row.pool.as_str().into(),
            // nginx rejects a weight of 0, which sets `down` instead.
            ("weight", _) => row.weight.max(1).into(),
            ("down", _) => self.worst_row().is_down.into(),
            ("unhealthy", _) => self.worst_row().is_unhealthy.into(),
            ("standby", _) => row.is_standby.into(),
            ("state", _) => self.worst_row().state.to_string().into(),
            ("why", _) => self.worst_row().reason.as_str().into(),
            ("labels", _) => Value::from_object(TemplateLabels {
                item: Arc::clone(self),
            }),
            ("only", _) => self.is_only_one_up().into(),
            ("pools", _) => self.pool_names(),
            _ if self.table.optional_fields.contains(field) => return None,
            // Undefined would be false in a condition, and a misspelt `.down` would hide a drain.
            _ => Error::new(ErrorKind::InvalidOperation, unknown_field_message(field)).into(),
        };

        Some(value)
    }

    fn enumerate(self: &Arc<Self>) -> Enumerator {
        Enumerator::Str(&FIELDS)
    }
}

/// A backend's `labels` as templates see them.
#[derive(Debug)]
struct TemplateLabels {
    item: Arc<BackendItem>,
}

impl Object for TemplateLabels {
    fn get_value(self: &Arc<Self>, key: &Value) -> Option<Value> {
        let item = &self.item;
        let marked_name = key.as_str()?;
        let name = undo_marks(marked_name);

        let Some(label) = item.primary_row().labels.get(&name) else {
            // minijinja's error for an undefined value names neither the backend nor the label.
            // They are recorded for the message, in case the template prints this value.
            *lock(&item.table.missing_label) = Some((item.first_row, key.clone()));
            return None;
        };

        Some(label.as_str().into())
    }

    fn enumerate(self: &Arc<Self>) -> Enumerator {
        let names = self.item.primary_row().labels.keys();
        Enumerator::Values(names.map(|name| name.as_str().into()).collect())
    }
}

pub(super) fn unknown_field_message(name: &str) -> String {
    format!(
        "the field {name:?} is undefined; use one of .{}",
        FIELDS.join(", .")
    )
}
