//! The `[[template]]` table of the agent's configuration.

use std::path::PathBuf;

use serde::Deserialize;

use super::{
    nginx,
    process_finder::{Finder, SearchDoubt},
    source::TemplateSource,
};
use crate::agent::balancers::{Examination, file::unwritable, http, mounts};

/// The words of the manual's recipes that a drain relies on: the program, the word, and what is
/// lost without it.
const RELIED_ON: [(&str, &str, &str); 3] = [
    (
        "traefik",
        "idleConnTimeout",
        "idle connections hold each drain for 90 s, unless Traefik's own settings have it",
    ),
    (
        "caddy",
        "keepalive",
        "idle connections hold each drain for 2 minutes",
    ),
    (
        "caddy",
        "stream_close_delay",
        "each reload closes the WebSockets of all backends",
    ),
];

#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub(in crate::agent) struct TemplateSettings {
    /// The name shown by `phalanx backends`.
    #[serde(default = "name")]
    pub(in crate::agent) name: String,
    pub(super) source: PathBuf,
    pub(in crate::agent) target: PathBuf,
    /// Validates the new file in place. On failure the old file is restored and `command` is not
    /// run.
    pub(super) check: Option<String>,
    /// Reloads the program.
    pub(super) command: Option<String>,
    /// The program's process name, to exclude other programs' connections from the count.
    pub(super) process: Option<String>,
    /// The file with the id of the program's main process, if several of that name run.
    pub(super) pid_file: Option<PathBuf>,
    /// A URL whose answer has the template's `revision` once the program has loaded the file.
    pub(super) loaded: Option<LoadedUrl>,
    /// A balancer reads the file, so drains wait for it.
    #[serde(default = "yes")]
    pub(in crate::agent) balancer: bool,
    /// The commands' working directory: that of the configuration file.
    #[serde(skip)]
    pub(crate) dir: PathBuf,
}

#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(try_from = "String")]
pub(super) struct LoadedUrl {
    server: String,
    path: String,
}

impl TryFrom<String> for LoadedUrl {
    type Error = &'static str;

    fn try_from(url: String) -> Result<Self, Self::Error> {
        let rest = url
            .strip_prefix("http://")
            .filter(|rest| rest.bytes().all(|byte| byte.is_ascii_graphic()));
        let (server, path) = rest
            .map(|rest| rest.split_once('/').unwrap_or((rest, "")))
            .unwrap_or_default();
        let has_port = server
            .rsplit_once(':')
            .is_some_and(|(_, port)| port.parse::<u16>().is_ok())
            && !server.contains('@');
        has_port
            .then(|| Self {
                server: server.into(),
                path: format!("/{path}"),
            })
            .ok_or("loaded: use http://HOST:PORT/PATH")
    }
}

impl LoadedUrl {
    pub(super) async fn get(&self) -> Result<String, String> {
        let answer = http::get(&self.server, &self.path).await;
        answer
            .map(|body| String::from_utf8_lossy(&body).into())
            .map_err(|error| format!("`loaded` at {} fails: {error}", self.server))
    }
}

const fn yes() -> bool {
    true
}

fn name() -> String {
    "template".into()
}

impl TemplateSettings {
    pub(crate) fn paths(&mut self) -> impl Iterator<Item = &mut PathBuf> {
        [&mut self.source, &mut self.target]
            .into_iter()
            .chain(&mut self.pid_file)
    }

    pub(in crate::agent) fn check(&self) -> Result<(), String> {
        let text = TemplateSource::parsed(&self.source)?;
        if self.loaded.is_some() && !text.contains("revision") {
            return Err(format!(
                "template {}: `loaded` needs {{{{ revision }}}} in it; see docs/templates.md",
                self.source.display()
            ));
        }
        Ok(())
    }

    pub(super) fn is_nginx(&self) -> bool {
        let names_nginx = |text: &String| text.contains("nginx") || text.contains("openresty");
        self.process.as_deref().map_or_else(
            || self.check.iter().chain(&self.command).any(names_nginx),
            nginx::is_name,
        )
    }

    /// Says that the agent can never know whether the program has loaded a file, if that is so.
    pub(super) fn lack_of_evidence(&self) -> Option<String> {
        if self.command.is_some() || self.loaded.is_some() || self.is_nginx() {
            return None;
        }
        let process = self.process.as_ref()?;
        Some(format!(
            "nothing tells whether {process} has loaded the file; set `loaded` or `command`"
        ))
    }

    pub(super) fn overwrites_source(&self) -> Option<String> {
        let is_same = self.source.canonicalize().ok()? == self.target.canonicalize().ok()?;
        is_same.then(|| {
            format!(
                "{}: source and target are one file, so it is not written",
                self.target.display()
            )
        })
    }

    /// Finds each thing that the agent could not do. Runs no command.
    pub(in crate::agent) async fn examine(&self) -> Examination {
        let mut finder = Finder::new(self);
        let census = finder.take_census();
        let process = self.process.as_deref().unwrap_or_default();
        let source = TemplateSource::read(&self.source);
        let text = source.clone().unwrap_or_default();
        let marked = || {
            format!(
                "template {}: its byte order mark may reach the file; save it without one",
                self.source.display()
            )
        };
        let mut warnings = vec![
            source.err(),
            text.starts_with('\u{feff}').then(marked),
            self.overwrites_source(),
            unwritable(&self.target),
        ];
        if !self.balancer {
            return Examination {
                faults: Vec::new(),
                warnings: warnings.into_iter().flatten().collect(),
            };
        }
        warnings.extend([
            self.lack_of_evidence(),
            finder.check_inclusion().err(),
            (finder.is_missing() && finder.doubt != Some(SearchDoubt::NotIncluded)).then(|| {
                format!(
                    "the agent sees no process {process:?} that reads the file; drains wait until it does"
                )
            }),
            census.fault,
        ]);
        let lacking = RELIED_ON
            .iter()
            .filter(|(program, word, _)| *program == process && !text.contains(word));
        warnings.extend(
            lacking.map(|(_, word, loss)| Some(format!("the template lacks `{word}`, so {loss}"))),
        );
        if let Some(url) = &self.loaded {
            warnings.push(url.get().await.err());
        }
        let mut faults = Vec::from_iter(
            finder
                .is_target_mounted()
                .then(|| mounts::remedy(&self.target)),
        );
        if self.command.is_some() || self.loaded.is_some() {
            faults.extend(census.unseen);
        } else {
            warnings.push(census.unseen); // perhaps no balancer reads the file
        }
        Examination {
            faults,
            warnings: warnings.into_iter().flatten().collect(),
        }
    }
}
