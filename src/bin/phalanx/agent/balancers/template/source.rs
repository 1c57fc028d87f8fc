//! A template's source file and the values that it can use. An edit goes *live*, and is rendered,
//! only once it is complete.
//!
//! An edit is rejected if it is empty, cannot be parsed, or no longer uses any backend. The
//! previous template then stays in use.
//!
//! A *limit* bounds the time, the memory or the output of one rendering. A *revision* is a hash of
//! a rendered file, which the template can print into that file.

use std::{
    collections::BTreeSet,
    fs,
    io::{self, Read as _},
    net::Ipv4Addr,
    path::{Path, PathBuf},
    sync::{Arc, Mutex},
    time::Duration,
};

use tokio::time::Instant;

use phalanx_node::util::text;

use super::language::{BackendUsage, REVISION_PREFIX, Template, TemplateRow};
use crate::agent::{balancers::desired_backend::DesiredBackend, clock, sync::lock};

/// The time for which an edited template must stay unchanged: editors and deployment tools write
/// files in place.
const EDIT_DEBOUNCE_DELAY: Duration = Duration::from_secs(1);
/// The delay before a template that has reached a limit is tried again, so that it cannot keep a
/// core busy.
const LIMIT_RETRY_DELAY: Duration = Duration::from_secs(15);
const MIB: usize = 1024 * 1024;
const TEXT_LEN_MAX: usize = 8 * MIB;
/// The weight of a backend that has none of its own.
const DEFAULT_WEIGHT: u32 = 1;
/// The number of hexadecimal digits in a revision, which is a 64-bit hash.
const REVISION_DIGITS: usize = 16;

pub(super) struct TemplateSource {
    path: PathBuf,
    live: Option<Arc<Version>>,
    /// The file's last contents, which may be an edit that is not live.
    latest: Option<Arc<Version>>,
}

/// One version of the file's text.
struct Version {
    text: String,
    first_seen_at: Instant,
    template: Result<Template, String>,
    /// When the template last reached a limit, and the error.
    last_limit_error: Mutex<Option<(Instant, String)>>,
}

impl TemplateSource {
    pub(super) fn new(path: PathBuf) -> Self {
        let mut source = Self {
            path,
            live: None,
            latest: None,
        };

        // The first text goes live without a delay. After an error nothing is live, and `refresh`
        // reports the cause.
        let latest = source.read_latest().ok();
        source.live = latest.filter(|version| version.template.is_ok());

        source
    }

    /// Reads a template, and fails unless it can be parsed.
    pub(super) fn read_valid(path: &Path) -> Result<String, String> {
        let text = read_text(path)?;

        match Template::parse(&text) {
            Ok(_) => Ok(text),
            Err(error) => Err(format!("template {} {error}", path.display())),
        }
    }

    /// Reads a template that may go live. An empty template does not keep the agent from starting,
    /// but is never rendered.
    pub(super) fn read_usable(path: &Path) -> Result<String, String> {
        let text = read_text(path)?;
        // The text is parsed only for its errors.
        parse_non_empty(path, &text)?;

        Ok(text)
    }

    /// Adopts an edit that has stopped changing, and returns whether there was one. After an error
    /// the previous text stays in use.
    pub(super) fn refresh(&mut self) -> Result<bool, String> {
        let latest = self.read_latest()?;
        let template = latest.template.as_ref()?;

        let live_uses_backends = self.usage().is_some_and(BackendUsage::uses_backends);
        if live_uses_backends && !template.usage.uses_backends() {
            let display = self.path.display();
            return Err(format!(
                "template {display}: it no longer uses any backend; restart the agent if that is meant"
            ));
        }

        let is_stable = latest.first_seen_at.elapsed() >= EDIT_DEBOUNCE_DELAY;
        let is_edited = is_stable && !self.is_live(&latest);
        if is_edited {
            self.live = Some(latest);
        }

        Ok(is_edited)
    }

    fn is_live(&self, version: &Version) -> bool {
        let live = self.live.as_ref();
        live.is_some_and(|live| live.text == version.text)
    }

    /// Returns the file's contents. Parses them only if they have changed.
    fn read_latest(&mut self) -> Result<Arc<Version>, String> {
        // A failed read leaves `latest` empty, so that the debounce delay starts again.
        let previous = self.latest.take();
        let text = read_text(&self.path)?;

        let latest = match previous {
            Some(previous) if previous.text == text => previous,
            _ => {
                let template = parse_non_empty(&self.path, &text);
                Arc::new(Version {
                    text,
                    first_seen_at: clock::now(),
                    template,
                    last_limit_error: Mutex::default(),
                })
            }
        };

        self.latest = Some(Arc::clone(&latest));
        Ok(latest)
    }

    /// Renders the live text; `None` if there has been none. `backends` has one entry for each pool
    /// of a backend, and those entries are adjacent.
    ///
    /// After a rendering has reached a limit, its error is repeated for `LIMIT_RETRY_DELAY`.
    pub(super) fn render(
        &self,
        backends: &[DesiredBackend],
        node: &str,
        zone: &str,
    ) -> Result<Option<String>, String> {
        let Some(live) = &self.live else {
            return Ok(None);
        };

        if let Some((failed_at, message)) = &*lock(&live.last_limit_error)
            && failed_at.elapsed() < LIMIT_RETRY_DELAY
        {
            return Err(message.clone());
        }

        let template = live.template.as_ref()?;
        let rows = backends.iter().map(template_row).collect();
        let error = match template.render(rows, node, zone) {
            Ok(contents) => return Ok(Some(contents)),
            Err(error) => error,
        };

        let message = format!("template {} {}", self.path.display(), error.message);
        let limit_error = if error.has_reached_limit {
            Some((clock::now(), message.clone()))
        } else {
            None
        };
        *lock(&live.last_limit_error) = limit_error;

        Err(message)
    }

    /// The pools that the template takes backends from; `None` unless each of its loops selects by
    /// pool.
    pub(super) fn pools(&self) -> Option<BTreeSet<String>> {
        self.usage()?.pools()
    }

    /// The backends that the template selects by name.
    pub(super) fn named_backends(&self) -> BTreeSet<String> {
        self.usage()
            .map_or_default(|usage| usage.named_backends.clone())
    }

    /// Describes what the shared list needs for the template's loops to produce anything, as a
    /// clause that can follow "until"; `None` if nothing is missing.
    pub(super) fn missing_backends(&self, backends: &[DesiredBackend]) -> Option<String> {
        let usage = self.usage().filter(|usage| usage.lists_backends())?;
        let listed_pools: BTreeSet<_> = backends
            .iter()
            .filter(|backend| backend.address.is_some())
            .map(|backend| backend.pool.as_deref())
            .collect();

        for pool in &usage.compared_pools {
            if !pool.is_empty() && !listed_pools.contains(&Some(pool.as_str())) {
                return Some(format!("pool {pool:?} has a backend in the shared list"));
            }
        }

        if listed_pools.is_empty() {
            return Some("the shared list has a backend".into());
        }

        None
    }

    fn usage(&self) -> Option<&BackendUsage> {
        let live = self.live.as_ref()?;
        let template = live.template.as_ref().ok()?;
        Some(&template.usage)
    }
}

fn read_text(path: &Path) -> Result<String, String> {
    let display = path.display();

    // One byte beyond the limit shows that the file is too long.
    let read_limit = TEXT_LEN_MAX as u64 + 1;
    let bytes = read_at_most(path, read_limit)
        .map_err(|error| format!("template {display}: it cannot be read ({error})"))?;

    if bytes.len() > TEXT_LEN_MAX {
        return Err(format!(
            "template {display}: it has more than {} MiB; use loops",
            TEXT_LEN_MAX / MIB
        ));
    }

    let text = text::decode(&bytes).map_err(|error| format!("template {display} {error}"))?;
    if str::from_utf8(&bytes).is_err() {
        // Lines that were appended in UTF-8 would reach the balancer as garbage.
        return Err(format!(
            "template {display}: it is UTF-16; save it as UTF-8"
        ));
    }
    Ok(text)
}

fn read_at_most(path: &Path, len_max: u64) -> io::Result<Vec<u8>> {
    let file = fs::File::open(path)?;

    let mut bytes = Vec::new();
    file.take(len_max).read_to_end(&mut bytes)?;
    Ok(bytes)
}

fn parse_non_empty(path: &Path, text: &str) -> Result<Template, String> {
    let display = path.display();
    if text.trim().is_empty() {
        return Err(format!(
            "template {display}: it is empty; see docs/templates.md"
        ));
    }

    Template::parse(text).map_err(|error| format!("template {display} {error}"))
}

/// The value of `revision` in a rendered file, if the file contains it.
pub(super) fn revision_in(contents: &str) -> Option<&str> {
    let revision_len = REVISION_PREFIX.len() + REVISION_DIGITS;

    contents
        .match_indices(REVISION_PREFIX)
        .filter_map(|(start, _)| contents.get(start..start + revision_len))
        .find(|revision| ends_in_hash(revision))
}

fn ends_in_hash(revision: &str) -> bool {
    let mut digits = revision.bytes().skip(REVISION_PREFIX.len());
    digits.all(|byte| byte.is_ascii_hexdigit())
}

/// The addresses that a backend's drain removes from a file. If it removes none, the addresses on
/// the lines that it changes.
pub(super) fn addresses_affected_by_drain<'a>(ready: &'a str, drained: &str) -> BTreeSet<&'a str> {
    let drained_lines: BTreeSet<_> = drained.lines().collect();
    let changed_lines = ready.lines().filter(|line| !drained_lines.contains(line));
    let changed_addresses = addresses_in(changed_lines);

    let remaining = addresses_in(drained.lines());
    let removed: BTreeSet<_> = changed_addresses
        .iter()
        .copied()
        .filter(|address| !remaining.contains(address))
        .collect();

    if removed.is_empty() {
        changed_addresses
    } else {
        removed
    }
}

/// The words that have the form `HOST:PORT` or are an IPv4 address.
pub(super) fn addresses_in<'a>(lines: impl Iterator<Item = &'a str>) -> BTreeSet<&'a str> {
    lines
        .flat_map(|line| line.split(|character| !is_address_char(character)))
        .filter(|word| has_port(word) || word.parse::<Ipv4Addr>().is_ok())
        .collect()
}

const fn is_address_char(character: char) -> bool {
    character.is_ascii_alphanumeric() || matches!(character, '.' | ':' | '-' | '_' | '[' | ']')
}

fn has_port(word: &str) -> bool {
    word.rsplit_once(':')
        .is_some_and(|(host, port)| !host.is_empty() && port.parse::<u16>().is_ok())
}

fn template_row(backend: &DesiredBackend) -> TemplateRow {
    TemplateRow {
        name: backend.name.clone(),
        address: backend.address,
        weight: backend.weight.unwrap_or(DEFAULT_WEIGHT),
        zone: backend.zone.clone().unwrap_or_default(),
        pool: backend.pool.clone().unwrap_or_default(),
        other_pools: backend.other_pools.clone(),
        labels: backend.labels.clone(),
        state: backend.state,
        reason: backend.reason.clone(),
        is_down: !backend.is_ready() || backend.weight == Some(0),
        is_unhealthy: backend.is_unhealthy(),
        is_standby: backend.is_standby(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LOOP: &str =
        "{% for b in backends if b.pool == \"web\" or b.pool==\"api\" %}{{ b.port }}{% endfor %}";

    fn backend_in(pool: &str) -> DesiredBackend {
        DesiredBackend {
            address: Some(([10, 0, 0, 1], 80).into()),
            pool: Some(pool.into()),
            ..DesiredBackend::default()
        }
    }

    fn rendered(source: &TemplateSource) -> String {
        source
            .render(&[backend_in("web")], "", "")
            .unwrap()
            .unwrap()
    }

    /// The backends that are missing for a template with this text.
    fn missing_for(text: &str, backends: &[DesiredBackend]) -> Option<String> {
        let file = tempfile::NamedTempFile::new().unwrap();
        fs::write(&file, text).unwrap();

        TemplateSource::new(file.path().into()).missing_backends(backends)
    }

    #[tokio::test(start_paused = true)]
    async fn an_edit_goes_live_only_when_it_is_complete_and_no_longer_changes() {
        let file = tempfile::NamedTempFile::new().unwrap();
        fs::write(&file, LOOP).unwrap();
        let mut source = TemplateSource::new(file.path().into());

        for (partial, message) in [
            ("", "it is empty"),
            ("upstream web {\n", "any backend"),
            (LOOP.strip_suffix("{% endfor %}").unwrap(), "endfor"),
        ] {
            fs::write(&file, partial).unwrap();
            // The edit is rejected both before and after the debounce delay.
            for _ in 0..2 {
                assert!(source.refresh().unwrap_err().contains(message), "{partial}");
                tokio::time::advance(EDIT_DEBOUNCE_DELAY).await;
            }
            assert_eq!(rendered(&source), "80");
        }

        fs::write(&file, format!("{LOOP};")).unwrap();
        source.refresh().unwrap();
        assert_eq!(rendered(&source), "80");

        tokio::time::advance(EDIT_DEBOUNCE_DELAY).await;
        source.refresh().unwrap();
        assert_eq!(rendered(&source), "80;");
    }

    #[test]
    fn a_template_needs_a_backend_in_each_pool_that_it_names() {
        assert!(missing_for("{{ backends | join(' ', 'address') }}", &[]).is_some());

        let missing = missing_for(LOOP, &[backend_in("web")]).unwrap();
        assert!(missing.contains("\"api\""));
        assert_eq!(
            missing_for(LOOP, &[backend_in("web"), backend_in("api")]),
            None
        );

        assert!(missing_for("{% for b in backends %}{% endfor %}", &[]).is_some());
        assert_eq!(missing_for("{{ backends[\"db\"].state }}", &[]), None);
    }

    #[test]
    fn a_file_in_another_encoding_is_refused_with_the_cause() {
        let file = tempfile::NamedTempFile::new().unwrap();
        for (bytes, cause) in [
            (&b"\xff\xfea\0"[..], "UTF-16"),
            (b"{\0{\0", "it is not UTF-8"),
            (b"\n\xe9", "line 2"),
        ] {
            fs::write(&file, bytes).unwrap();

            let error = TemplateSource::read_valid(file.path()).unwrap_err();
            assert!(error.contains(cause), "{bytes:?}");
        }
    }
}
