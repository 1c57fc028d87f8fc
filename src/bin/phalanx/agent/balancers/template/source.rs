//! A template's source file and the values that it can use. An edit goes live only once it is complete.

use std::{
    collections::BTreeSet,
    fs,
    hash::{DefaultHasher, Hash as _, Hasher as _},
    path::{Path, PathBuf},
    time::Duration,
};

use tokio::time::Instant;

use super::language::{Fields, Scene, TRUE, Template};
use crate::agent::{
    balancers::{report::tally, target::DesiredBackend},
    clock,
};

/// An edited template must stay unchanged for this long: editors and deployment tools write files in place.
const SETTLED: Duration = Duration::from_secs(1);

/// The variable that identifies a rendered file, and the beginning of its value.
const REVISION: &str = "revision";
const REVISION_MARK: &str = "rev";

pub(super) struct TemplateSource {
    path: PathBuf,
    /// The text in use.
    text: Option<String>,
    /// A different text, and since when the file has had it.
    edit: Option<(String, Instant)>,
}

impl TemplateSource {
    pub(super) fn new(path: PathBuf) -> Self {
        Self { text: Self::read(&path).ok(), path, edit: None }
    }

    /// Reads a template, and fails unless it can be parsed.
    pub(super) fn parsed(path: &Path) -> Result<String, String> {
        let shown = path.display();
        let text = fs::read_to_string(path)
            .map_err(|error| format!("template {shown}: it cannot be read ({error})"))?;
        Template::parse(&text, &scene(&[], "", "")).map_err(|fault| format!("template {shown} {fault}"))?;
        Ok(text)
    }

    /// Reads a template that may go live. An empty one does not keep the agent from starting, but is never rendered.
    pub(super) fn read(path: &Path) -> Result<String, String> {
        let text = Some(Self::parsed(path)?).filter(|text| !text.trim().is_empty());
        text.ok_or_else(|| format!("template {}: it is empty; see docs/balancers.md", path.display()))
    }

    /// Takes over an edit that has settled. After an error the previous text stays in use.
    pub(super) fn refresh(&mut self) -> Result<(), String> {
        let edit = self.edit.take();
        let text = Self::read(&self.path)?;
        if self.text.as_ref() == Some(&text) {
            return Ok(());
        }
        if self.text.as_deref().is_some_and(uses_backends) && !uses_backends(&text) {
            let shown = self.path.display();
            return Err(format!(
                "template {shown}: it no longer uses any backend; restart the agent if that is meant"
            ));
        }
        match edit.filter(|(edited, _)| *edited == text) {
            Some((_, since)) if since.elapsed() >= SETTLED => self.text = Some(text),
            edit => self.edit = edit.or_else(|| Some((text, clock::now()))),
        }
        Ok(())
    }

    /// Renders the text in use; `None` if there has been none.
    pub(super) fn render(
        &self,
        targets: &[DesiredBackend],
        node: &str,
        zone: &str,
    ) -> Result<Option<String>, String> {
        let Some(text) = &self.text else { return Ok(None) };
        let mut scene = scene(targets, node, zone);
        let template = Template::parse(text, &scene)
            .map_err(|fault| format!("template {} {fault}", self.path.display()))?;
        let contents = template.render(&scene);
        if !text.contains(REVISION) {
            return Ok(Some(contents));
        }
        let mut hasher = DefaultHasher::new();
        contents.hash(&mut hasher);
        scene.node.insert(REVISION, format!("{REVISION_MARK}{:016x}", hasher.finish()));
        Ok(Some(template.render(&scene)))
    }

    /// The pools that the template takes backends from; `None` unless each of its loops selects by pool.
    pub(super) fn pools(&self) -> Option<BTreeSet<String>> {
        let text = self.text.as_deref()?;
        let conditions =
            text.split(" in backends").skip(1).map(|rest| rest.split("%}").next().unwrap_or_default());
        let is_plain = |condition: &str| {
            !condition.contains("not ")
                && condition.matches(" or ").count() < compared_pools(condition).count()
        };
        let pools = |condition| {
            is_plain(condition).then(|| compared_pools(condition).map(Into::into).collect::<Vec<String>>())
        };
        let pools: Option<Vec<_>> = conditions.map(pools).collect();
        pools.filter(|_| !text.contains("backends[")).map(|pools| pools.into_iter().flatten().collect())
    }

    pub(super) fn text(&self) -> Option<&str> {
        self.text.as_deref()
    }

    /// The backends that the template selects by name.
    pub(super) fn named(&self) -> BTreeSet<String> {
        let rests = self.text.iter().flat_map(|text| text.split("backends[\"").skip(1));
        rests.filter_map(|rest| Some(rest.split_once('"')?.0.into())).collect()
    }

    /// Names the backends that are missing for the template's loops to produce anything; `None` if none are.
    pub(super) fn lack(&self, targets: &[DesiredBackend]) -> Option<String> {
        let text = self.text.as_deref().filter(|text| text.contains(" in backends"))?;
        let listed: BTreeSet<_> =
            targets.iter().filter(|it| it.address.is_some()).map(|it| it.pool.as_deref()).collect();
        let mut pools = compared_pools(text);
        match pools.find(|pool| !pool.is_empty() && !listed.contains(&Some(*pool))) {
            Some(pool) => Some(format!("pool {pool:?} has a backend in the shared list")),
            None => listed.is_empty().then(|| "the shared list has a backend".into()),
        }
    }
}

/// The names that a text compares `.pool` with.
fn compared_pools(text: &str) -> impl Iterator<Item = &str> {
    text.split(".pool").skip(1).filter_map(|rest| {
        Some(rest.trim_start().strip_prefix("==")?.trim_start().strip_prefix('"')?.split_once('"')?.0)
    })
}

/// The value of `revision` in a rendered file, if it has that.
pub(super) fn revision_in(contents: &str) -> Option<&str> {
    let at = |(start, _)| contents.get(start..start + REVISION_MARK.len() + 16);
    let is_hash =
        |revision: &&str| revision.bytes().skip(REVISION_MARK.len()).all(|byte| byte.is_ascii_hexdigit());
    contents.match_indices(REVISION_MARK).filter_map(at).find(is_hash)
}

/// The words with an address that a backend's drain removes from a file, or else those on the lines that it changes.
pub(super) fn addresses_between<'a>(ready: &'a str, drained: &str) -> BTreeSet<&'a str> {
    fn words<'a>(lines: impl Iterator<Item = &'a str>) -> BTreeSet<&'a str> {
        let is_part = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | ':' | '-' | '_' | '[' | ']');
        let has_port = |word: &&str| {
            word.rsplit_once(':').is_some_and(|(host, port)| !host.is_empty() && port.parse::<u16>().is_ok())
        };
        let words = lines.flat_map(|line| line.split(|c| !is_part(c)));
        words.filter(|word| has_port(word) || word.parse::<std::net::Ipv4Addr>().is_ok()).collect()
    }
    let kept: BTreeSet<_> = drained.lines().collect();
    let (changed, left) = (words(ready.lines().filter(|line| !kept.contains(line))), words(drained.lines()));
    let removed: BTreeSet<_> = changed.iter().copied().filter(|word| !left.contains(word)).collect();
    if removed.is_empty() { changed } else { removed }
}

fn uses_backends(text: &str) -> bool {
    text.contains(" in backends") || text.contains("backends[")
}

fn scene(targets: &[DesiredBackend], node: &str, zone: &str) -> Scene {
    let truth = |holds: bool| if holds { TRUE.to_owned() } else { String::new() };
    let is_up = |target: &DesiredBackend| target.is_ready() && target.weight != Some(0);
    let up = tally(targets.iter().filter(|it| is_up(it) && it.address.is_some()).map(|it| &it.pool));
    let fields = |target: &DesiredBackend| -> Fields {
        let address = target.address;
        [
            ("name", target.name.clone()),
            ("address", address.map(|address| address.to_string()).unwrap_or_default()),
            ("host", address.map(|address| address.ip().to_string()).unwrap_or_default()),
            ("port", address.map(|address| address.port().to_string()).unwrap_or_default()),
            ("weight", target.weight.unwrap_or(1).max(1).to_string()), // nginx rejects 0, which sets `down`
            ("zone", target.zone.clone().unwrap_or_default()),
            ("pool", target.pool.clone().unwrap_or_default()),
            ("state", target.state.to_string()),
            ("down", truth(!is_up(target))),
            ("unhealthy", truth(target.is_unhealthy())),
            ("only", truth(is_up(target) && up.get(&target.pool) == Some(&1))),
            ("why", target.why.clone()),
        ]
        .into()
    };
    Scene {
        node: [("node", node.to_owned()), (REVISION, String::new()), ("zone", zone.to_owned())].into(),
        backends: targets.iter().map(fields).collect(),
        unknown: fields(&DesiredBackend::default()),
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
        let rendered = |source: &TemplateSource| source.render(&[target("web")], "", "").unwrap().unwrap();
        for (half, fault) in
            [("", "it is empty"), ("upstream web {\n", "any backend"), (&LOOP[..LOOP.len() - 12], "endfor")]
        {
            fs::write(&file, half).unwrap();
            for _ in 0..2 {
                assert!(source.refresh().unwrap_err().contains(fault), "{half}");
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
        let source =
            |text: &str| TemplateSource { path: PathBuf::new(), text: Some(text.into()), edit: None };
        assert!(source(LOOP).lack(&[target("web")]).unwrap().contains("\"api\""));
        assert_eq!(source(LOOP).lack(&[target("web"), target("api")]), None);
        assert!(source("{% for b in backends %}{% endfor %}").lack(&[]).is_some());
        assert_eq!(source("{{ backends[\"db\"].state }}").lack(&[]), None);
    }
}
