//! A template's source file and the values that it can use. An edit goes live only once it is
//! complete.
//!
//! An edit is rejected if it is empty, cannot be parsed, or no longer uses any backend. The
//! previous template then stays in use.

use std::{
    collections::BTreeSet,
    fs,
    io::Read as _,
    path::{Path, PathBuf},
    sync::{Arc, Mutex},
    time::Duration,
};

use tokio::time::Instant;

use super::language::{REVISION_MARK, Template, TemplateFacts, TemplateRow};
use crate::agent::{balancers::target::DesiredBackend, clock, sync::lock};

/// An edited template must stay unchanged for this long: editors and deployment tools write files
/// in place.
const SETTLED: Duration = Duration::from_secs(1);
/// A template that has reached a limit is not tried again for this long, so that it cannot keep a
/// core busy.
const REST: Duration = Duration::from_secs(15);
const TEXT_LEN_MAX: usize = 8 << 20;

pub(super) struct TemplateSource {
    path: PathBuf,
    live: Option<Arc<Version>>,
    /// The file's last contents, which may be an edit that is not live.
    latest: Option<Arc<Version>>,
}

/// One text of the file.
struct Version {
    text: String,
    since: Instant,
    template: Result<Template, String>,
    /// When the template last reached a limit, and the error.
    exhausted: Mutex<Option<(Instant, String)>>,
}

impl TemplateSource {
    pub(super) fn new(path: PathBuf) -> Self {
        let mut source = Self {
            path,
            live: None,
            latest: None,
        };
        source.live = source
            .look()
            .ok()
            .filter(|version| version.template.is_ok());
        source
    }

    /// Reads a template, and fails unless it can be parsed.
    pub(super) fn parsed(path: &Path) -> Result<String, String> {
        let text = text_of(path)?;
        Template::parse(&text)
            .map(|_| text)
            .map_err(|fault| format!("template {} {fault}", path.display()))
    }

    /// Reads a template that may go live. An empty one does not keep the agent from starting, but
    /// is never rendered.
    pub(super) fn read(path: &Path) -> Result<String, String> {
        let text = text_of(path)?;
        usable(path, &text).map(|_| text)
    }

    /// Takes over an edit that has settled, and returns whether there was one. After an error the
    /// previous text stays in use.
    pub(super) fn refresh(&mut self) -> Result<bool, String> {
        let latest = self.look()?;
        let usage = &latest.template.as_ref()?.facts;
        if self.facts().is_some_and(TemplateFacts::uses_backends) && !usage.uses_backends() {
            let display = self.path.display();
            return Err(format!(
                "template {display}: it no longer uses any backend; restart the agent if that is meant"
            ));
        }
        let is_edited = latest.since.elapsed() >= SETTLED
            && self.live.as_ref().is_none_or(|it| it.text != latest.text);
        if is_edited {
            self.live = Some(latest);
        }
        Ok(is_edited)
    }

    /// Returns the file's contents. Parses them only if they have changed.
    fn look(&mut self) -> Result<Arc<Version>, String> {
        let previous = self.latest.take();
        let text = text_of(&self.path)?;
        let latest = match previous {
            Some(previous) if previous.text == text => previous,
            _ => {
                let template = usable(&self.path, &text);
                Arc::new(Version {
                    text,
                    since: clock::now(),
                    template,
                    exhausted: Mutex::default(),
                })
            }
        };
        self.latest = Some(Arc::clone(&latest));
        Ok(latest)
    }

    /// Renders the text in use; `None` if there has been none. A backend has one target for each
    /// pool, and they are adjacent.
    pub(super) fn render(
        &self,
        targets: &[DesiredBackend],
        node: &str,
        zone: &str,
    ) -> Result<Option<String>, String> {
        let Some(live) = &self.live else {
            return Ok(None);
        };
        if let Some((_, error)) = lock(&live.exhausted)
            .as_ref()
            .filter(|(at, _)| at.elapsed() < REST)
        {
            return Err(error.clone());
        }
        let contents =
            live.template
                .as_ref()?
                .render(targets.iter().map(row).collect(), node, zone);
        let fault = match contents {
            Ok(contents) => return Ok(Some(contents)),
            Err(fault) => fault,
        };
        let error = format!("template {} {}", self.path.display(), fault.text);
        *lock(&live.exhausted) = fault.is_exhausted.then(|| (clock::now(), error.clone()));
        Err(error)
    }

    /// The pools that the template takes backends from; `None` unless each of its loops selects by
    /// pool.
    pub(super) fn pools(&self) -> Option<BTreeSet<String>> {
        self.facts()?.pools()
    }

    /// The backends that the template selects by name.
    pub(super) fn named(&self) -> BTreeSet<String> {
        self.facts()
            .map(|usage| usage.named.clone())
            .unwrap_or_default()
    }

    /// Names the backends that are missing for the template's loops to produce anything; `None` if
    /// none are.
    pub(super) fn lack(&self, targets: &[DesiredBackend]) -> Option<String> {
        let usage = self.facts().filter(|usage| usage.lists_backends())?;
        let listed: BTreeSet<_> = targets
            .iter()
            .filter(|it| it.address.is_some())
            .map(|it| it.pool.as_deref())
            .collect();
        match usage
            .compared_pools
            .iter()
            .find(|pool| !pool.is_empty() && !listed.contains(&Some(pool.as_str())))
        {
            Some(pool) => Some(format!("pool {pool:?} has a backend in the shared list")),
            None => listed
                .is_empty()
                .then(|| "the shared list has a backend".into()),
        }
    }

    fn facts(&self) -> Option<&TemplateFacts> {
        Some(&self.live.as_ref()?.template.as_ref().ok()?.facts)
    }
}

fn text_of(path: &Path) -> Result<String, String> {
    let display = path.display();
    let mut bytes = Vec::new();
    fs::File::open(path)
        .and_then(|file| file.take(TEXT_LEN_MAX as u64 + 1).read_to_end(&mut bytes))
        .map_err(|error| format!("template {display}: it cannot be read ({error})"))?;
    if bytes.len() > TEXT_LEN_MAX {
        return Err(format!(
            "template {display}: it has more than {} MiB; use loops",
            TEXT_LEN_MAX >> 20
        ));
    }
    if matches!(
        bytes[..],
        [0xff, 0xfe, ..] | [0xfe, 0xff, ..] | [_, 0, _, 0, ..] | [0, _, 0, _, ..]
    ) {
        return Err(format!(
            "template {display}: it is UTF-16; save it as UTF-8"
        ));
    }
    String::from_utf8(bytes).map_err(|error| {
        let line = error.as_bytes()[..error.utf8_error().valid_up_to()]
            .split(|byte| *byte == b'\n')
            .count();
        format!("template {display} line {line}: it has another encoding; save it as UTF-8")
    })
}

fn usable(path: &Path, text: &str) -> Result<Template, String> {
    let display = path.display();
    if text.trim().is_empty() {
        return Err(format!(
            "template {display}: it is empty; see docs/templates.md"
        ));
    }
    Template::parse(text).map_err(|error| format!("template {display} {error}"))
}

/// The value of `revision` in a rendered file, if it has that.
pub(super) fn revision_in(contents: &str) -> Option<&str> {
    let at = |(start, _)| contents.get(start..start + REVISION_MARK.len() + 16);
    let is_hash = |revision: &&str| {
        revision
            .bytes()
            .skip(REVISION_MARK.len())
            .all(|byte| byte.is_ascii_hexdigit())
    };
    contents
        .match_indices(REVISION_MARK)
        .filter_map(at)
        .find(is_hash)
}

/// The words with an address that a backend's drain removes from a file, or else those on the lines
/// that it changes.
pub(super) fn addresses_between<'a>(ready: &'a str, drained: &str) -> BTreeSet<&'a str> {
    fn words<'a>(lines: impl Iterator<Item = &'a str>) -> BTreeSet<&'a str> {
        let is_part =
            |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | ':' | '-' | '_' | '[' | ']');
        let has_port = |word: &&str| {
            word.rsplit_once(':')
                .is_some_and(|(host, port)| !host.is_empty() && port.parse::<u16>().is_ok())
        };
        let words = lines.flat_map(|line| line.split(|c| !is_part(c)));
        words
            .filter(|word| has_port(word) || word.parse::<std::net::Ipv4Addr>().is_ok())
            .collect()
    }
    let kept: BTreeSet<_> = drained.lines().collect();
    let changed = words(ready.lines().filter(|line| !kept.contains(line)));
    let left = words(drained.lines());
    let removed: BTreeSet<_> = changed
        .iter()
        .copied()
        .filter(|word| !left.contains(word))
        .collect();
    if removed.is_empty() { changed } else { removed }
}

fn row(target: &DesiredBackend) -> TemplateRow {
    TemplateRow {
        name: target.name.clone(),
        address: target.address,
        weight: target.weight.unwrap_or(1),
        zone: target.zone.clone().unwrap_or_default(),
        pool: target.pool.clone().unwrap_or_default(),
        other_pools: target.other_pools.clone(),
        labels: target.labels.clone(),
        state: target.state,
        why: target.why.clone(),
        is_down: !target.is_ready() || target.weight == Some(0),
        is_unhealthy: target.is_unhealthy(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LOOP: &str =
        "{% for b in backends if b.pool == \"web\" or b.pool==\"api\" %}{{ b.port }}{% endfor %}";

    fn target(pool: &str) -> DesiredBackend {
        DesiredBackend {
            address: Some(([10, 0, 0, 1], 80).into()),
            pool: Some(pool.into()),
            ..DesiredBackend::default()
        }
    }

    #[tokio::test(start_paused = true)]
    async fn an_edit_goes_live_only_when_it_is_complete_and_has_settled() {
        let file = tempfile::NamedTempFile::new().unwrap();
        fs::write(&file, LOOP).unwrap();
        let mut source = TemplateSource::new(file.path().into());
        let rendered =
            |source: &TemplateSource| source.render(&[target("web")], "", "").unwrap().unwrap();
        for (partial, message) in [
            ("", "it is empty"),
            ("upstream web {\n", "any backend"),
            (&LOOP[..LOOP.len() - 12], "endfor"),
        ] {
            fs::write(&file, partial).unwrap();
            for _ in 0..2 {
                assert!(source.refresh().unwrap_err().contains(message), "{partial}");
                tokio::time::advance(SETTLED).await;
            }
            assert_eq!(rendered(&source), "80");
        }
        fs::write(&file, format!("{LOOP};")).unwrap();
        source.refresh().unwrap();
        assert_eq!(rendered(&source), "80");
        tokio::time::advance(SETTLED).await;
        source.refresh().unwrap();
        assert_eq!(rendered(&source), "80;");
    }

    #[test]
    fn a_template_lacks_the_pools_that_it_names() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let source = |text: &str| {
            fs::write(&file, text).unwrap();
            TemplateSource::new(file.path().into())
        };
        assert!(
            source("{{ backends | join(' ', 'address') }}")
                .lack(&[])
                .is_some()
        );
        assert!(
            source(LOOP)
                .lack(&[target("web")])
                .unwrap()
                .contains("\"api\"")
        );
        assert_eq!(source(LOOP).lack(&[target("web"), target("api")]), None);
        assert!(
            source("{% for b in backends %}{% endfor %}")
                .lack(&[])
                .is_some()
        );
        assert_eq!(source("{{ backends[\"db\"].state }}").lack(&[]), None);
    }

    #[test]
    fn a_file_in_another_encoding_is_refused_with_the_cause() {
        let file = tempfile::NamedTempFile::new().unwrap();
        for (bytes, cause) in [
            (&b"\xff\xfea\0"[..], "UTF-16"),
            (b"{\0{\0", "UTF-16"),
            (b"\n\xe9", "line 2"),
        ] {
            fs::write(&file, bytes).unwrap();
            assert!(
                TemplateSource::parsed(file.path())
                    .unwrap_err()
                    .contains(cause),
                "{bytes:?}"
            );
        }
    }
}
