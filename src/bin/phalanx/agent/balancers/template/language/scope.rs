//! Tracks what the names of a template stand for, to find mistakes in code that has not run, and to learn what it selects.

use std::collections::{BTreeMap, BTreeSet};

use super::backends::FIELDS;

const VARIABLES: [&str; 3] = ["node", "revision", "zone"];
const FUNCTIONS: [&str; 3] = ["dict", "namespace", "range"];
const LOOP_FIELDS: [&str; 11] = [
    "depth",
    "depth0",
    "first",
    "index",
    "index0",
    "last",
    "length",
    "nextitem",
    "previtem",
    "revindex",
    "revindex0",
];

/// The facts that a template's text gives.
#[derive(Debug, Default)]
pub(in super::super) struct TemplateFacts {
    /// The backends that it selects by name.
    pub(crate) named: BTreeSet<String>,
    /// The names that it compares a backend's pool with.
    pub(crate) compared_pools: BTreeSet<String>,
    /// For each use of `backends` as a list, the pools that it is known to be limited to.
    pub(super) lists: Vec<Option<BTreeSet<String>>>,
    pub(super) looks_up: bool,
    pub(super) reads_pools: bool,
    pub(super) reads_revision: bool,
}

impl TemplateFacts {
    pub(crate) fn lists_backends(&self) -> bool {
        !self.lists.is_empty()
    }

    pub(crate) fn uses_backends(&self) -> bool {
        self.lists_backends() || self.looks_up
    }

    /// The pools that the template takes backends from; `None` unless each use of `backends` plainly selects by pool.
    pub(crate) fn pools(&self) -> Option<BTreeSet<String>> {
        let pools: Option<Vec<_>> = self.lists.iter().map(Option::as_ref).collect();
        pools.filter(|_| !self.looks_up).map(|pools| pools.into_iter().flatten().cloned().collect())
    }
}

/// The type of an expression, as far as the text tells it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Inferred {
    #[default]
    Unknown,
    /// The variable `backends` as the agent defines it.
    AllBackends,
    /// A list of backends, with its place in [`TemplateFacts::lists`] if nothing else can see that list.
    Backends(Option<usize>),
    Backend,
    /// The result of `groupby`, and one of its pairs.
    Groups,
    Group,
    Labels,
    Label,
    Loop,
    /// A loop's variable or a macro's parameter, by its number.
    Tracked(usize),
    /// A macro, with the number of its first parameter and their count.
    Macro(usize, usize),
}

struct Tracked {
    name: String,
    is_backend: bool,
    /// The fields that are read from it, each with a line.
    reads: BTreeMap<String, u16>,
}

pub(super) struct TemplateScope {
    frames: Vec<BTreeMap<String, Inferred>>,
    tracked: Vec<Tracked>,
    /// The names and fields that the template tests with `is defined`.
    optional: BTreeSet<String>,
    /// The unknown names in macros, which the template may define further down.
    deferred: BTreeMap<String, u16>,
    pub(super) facts: TemplateFacts,
}

impl TemplateScope {
    pub(super) fn new() -> Self {
        let others = VARIABLES.into_iter().chain(FUNCTIONS).map(|name| (name, Inferred::Unknown));
        let globals = others.chain([("backends", Inferred::AllBackends)]);
        Self {
            frames: vec![globals.map(|(name, kind)| (name.into(), kind)).collect()],
            tracked: Vec::new(),
            optional: BTreeSet::new(),
            deferred: BTreeMap::new(),
            facts: TemplateFacts::default(),
        }
    }

    pub(super) fn finish(self) -> Result<TemplateFacts, String> {
        self.deferred.iter().try_for_each(|(name, line)| self.require(name, *line))?;
        Ok(self.facts)
    }

    pub(super) fn enter(&mut self) {
        self.frames.push(BTreeMap::new());
    }

    pub(super) fn leave(&mut self) {
        self.frames.pop();
    }

    pub(super) fn bind(&mut self, name: &str, kind: Inferred) {
        let kind = if let Inferred::Backends(_) = kind { Inferred::Backends(None) } else { kind };
        if self.find(name) == Some(Inferred::AllBackends) {
            self.facts.lists.push(None); // later uses may still mean the agent's list
        }
        let frame = self.frames.last_mut().expect("the frame of the globals is never left");
        // Either of two assignments may be the one that runs.
        let is_ambiguous = frame.get(name).is_some_and(|before| *before != kind);
        frame.insert(name.into(), if is_ambiguous { Inferred::Unknown } else { kind });
        self.deferred.remove(name);
    }

    pub(super) fn find(&self, name: &str) -> Option<Inferred> {
        self.frames.iter().rev().find_map(|frame| frame.get(name)).copied()
    }

    pub(super) fn allow(&mut self, name: &str) {
        self.optional.insert(name.into());
    }

    /// Checks the use of a variable.
    pub(super) fn variable(&mut self, name: &str, line: u16) -> Result<Inferred, String> {
        self.facts.reads_revision |= name == "revision";
        match self.find(name) {
            Some(Inferred::AllBackends) => {
                self.facts.lists.push(None);
                return Ok(Inferred::Backends(Some(self.facts.lists.len() - 1)));
            }
            Some(kind) => return Ok(kind),
            None if self.find("caller").is_some() => _ = self.deferred.entry(name.into()).or_insert(line),
            None => self.require(name, line)?,
        }
        Ok(Inferred::Unknown)
    }

    fn require(&self, name: &str, line: u16) -> Result<(), String> {
        if self.optional.contains(name) {
            return Ok(());
        }
        let own = self.frames.iter().rev().flat_map(BTreeMap::keys).map(String::as_str);
        let own = own.filter(|name| !VARIABLES.contains(name) && !FUNCTIONS.contains(name));
        let known = VARIABLES.into_iter().chain(own.take(20)).collect::<Vec<_>>().join(", ");
        Err(format!(
            "line {line}: {name:?} where a \"text\", a number or one of {known} should be; it is undefined"
        ))
    }

    /// Checks the use of a field.
    pub(super) fn field(&mut self, of: Inferred, field: &str, line: u16) -> Result<Inferred, String> {
        self.facts.reads_pools |= matches!(field, "pool" | "pools");
        let known: &[&str] = match of {
            Inferred::Tracked(number) => {
                self.tracked[number].reads.entry(field.into()).or_insert(line);
                if self.tracked[number].is_backend { &FIELDS } else { &[] }
            }
            Inferred::Backend => &FIELDS,
            Inferred::Loop => &LOOP_FIELDS,
            Inferred::Group => &["grouper", "list"],
            Inferred::Labels => return Ok(Inferred::Label),
            Inferred::Backends(_) => {
                return Err(format!(
                    "line {line}: .{field} of a list is undefined; use a loop, or backends[\"NAME\"]"
                ));
            }
            _ => &[],
        };
        if !known.is_empty() && !known.contains(&field) && !self.optional.contains(field) {
            return Err(format!(
                "line {line}: the field {field:?} is undefined; use one of .{}",
                known.join(", .")
            ));
        }
        Ok(match (of, field) {
            (Inferred::Group, "list") => Inferred::Backends(None),
            (_, "labels") => Inferred::Labels,
            _ => Inferred::Unknown,
        })
    }

    /// Begins to record the fields that are read from a variable, and returns its number.
    pub(super) fn track(&mut self, name: &str, is_backend: bool) -> usize {
        self.tracked.push(Tracked { name: name.into(), is_backend, reads: BTreeMap::new() });
        self.tracked.len() - 1
    }

    /// Returns whether a variable's pool was read since the last call.
    pub(super) fn take_pool_read(&mut self, of: Inferred) -> bool {
        matches!(of, Inferred::Tracked(number) if self.tracked[number].reads.remove("pool").is_some())
    }

    /// Applies the reads of a macro's parameter to an argument, which is given by its name or else by its position.
    pub(super) fn pass(
        &mut self,
        to: Inferred,
        name: Option<&str>,
        position: usize,
        argument: Inferred,
    ) -> Result<(), String> {
        let (Inferred::Macro(first, count), Inferred::Tracked(_) | Inferred::Backend) = (to, argument) else {
            return Ok(());
        };
        let parameters = &self.tracked[first..first + count];
        let parameter =
            name.map_or(parameters.get(position), |name| parameters.iter().find(|it| it.name == name));
        let reads = parameter.map(|parameter| parameter.reads.clone()).unwrap_or_default();
        reads.iter().try_for_each(|(field, line)| self.field(argument, field, *line).map(drop))
    }

    /// Takes note that a variable goes to code that is not known yet, and that may read its pool.
    pub(super) fn lose(&mut self, argument: Inferred, line: u16) {
        if let Inferred::Tracked(number) = argument {
            self.tracked[number].reads.entry("pool".into()).or_insert(line);
        }
    }

    /// Takes note that only backends of these pools come out of a list.
    pub(super) fn limit(&mut self, list: Inferred, pools: Option<BTreeSet<String>>) {
        if let (Inferred::Backends(Some(place)), Some(pools)) = (list, pools) {
            self.facts.lists[place].get_or_insert_default().extend(pools);
        }
    }
}
