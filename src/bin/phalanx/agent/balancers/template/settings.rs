//! The `[[template]]` table of the agent's configuration.

use std::path::{Path, PathBuf};

use serde::Deserialize;

use super::{census::Finder, source::TemplateSource};
use crate::agent::{
    balancers::{file::unwritable, http},
    input::path_below,
};

#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub(in crate::agent) struct TemplateSettings {
    /// The name shown by `phalanx backends`.
    #[serde(default = "name")]
    pub(in crate::agent) name: String,
    pub(super) source: PathBuf,
    pub(in crate::agent) target: PathBuf,
    /// Validates the new file in place. On failure the old file is restored and `command` is not run.
    pub(super) check: Option<String>,
    /// Reloads the program.
    pub(super) command: Option<String>,
    /// The program's process name, to exclude other programs' connections from the count.
    pub(super) process: Option<String>,
    /// The file with the id of the program's main process, if several of that name run.
    pid_file: Option<PathBuf>,
    /// A URL whose answer has the template's `revision` once the program has loaded the file.
    pub(super) loaded: Option<LoadedUrl>,
    /// The commands' working directory: that of the configuration file.
    #[serde(skip)]
    pub(super) dir: PathBuf,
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
        let rest =
            url.strip_prefix("http://").filter(|rest| rest.bytes().all(|byte| byte.is_ascii_graphic()));
        let (server, path) = rest.map(|rest| rest.split_once('/').unwrap_or((rest, ""))).unwrap_or_default();
        let has_port = server.rsplit_once(':').is_some_and(|(_, port)| port.parse::<u16>().is_ok())
            && !server.contains('@');
        has_port
            .then(|| Self { server: server.into(), path: format!("/{path}") })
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

fn name() -> String {
    "template".into()
}

impl TemplateSettings {
    pub(in crate::agent) fn below(mut self, dir: &Path) -> Self {
        for path in [&mut self.source, &mut self.target].into_iter().chain(&mut self.pid_file) {
            *path = path_below(dir, path);
        }
        self.dir = dir.into();
        self
    }

    pub(in crate::agent) fn check(&self) -> Result<(), String> {
        let text = TemplateSource::parsed(&self.source)?;
        if self.loaded.is_some() && !text.contains("revision") {
            return Err(format!(
                "template {}: `loaded` needs {{{{ revision }}}} in it; see docs/draining.md",
                self.source.display()
            ));
        }
        Ok(())
    }

    pub(super) fn finder(&self) -> Finder {
        let names_nginx = |text: &String| text.contains("nginx") || text.contains("openresty");
        let is_nginx = match &self.process {
            Some(process) => process == "nginx" || process == "openresty",
            None => self.check.iter().chain(&self.command).any(names_nginx),
        };
        let (name, pid_file, target) = (self.process.clone(), self.pid_file.clone(), self.target.clone());
        Finder { name, is_nginx, pid_file, target, ..Finder::default() }
    }

    /// Says that the agent can never know whether the program has loaded a file, if that is so.
    pub(super) fn lack_of_evidence(&self) -> Option<String> {
        let process = self
            .process
            .as_ref()
            .filter(|_| self.command.is_none() && self.loaded.is_none() && !self.finder().is_nginx)?;
        Some(format!("nothing tells whether {process} has loaded the file; set `loaded` or `command`"))
    }

    pub(super) fn overwrites_source(&self) -> Option<String> {
        let is_same = self.source.canonicalize().ok()? == self.target.canonicalize().ok()?;
        is_same.then(|| {
            format!("{}: source and target are one file, so it is not written", self.target.display())
        })
    }

    /// Returns a warning for each thing that the agent could not do. Runs no command.
    pub(in crate::agent) async fn examine(&self) -> Vec<String> {
        let census = self.finder().take_census();
        let absent = self.process.as_ref().filter(|_| !census.is_running);
        let marked = |text: String| {
            let shown = self.source.display();
            text.starts_with('\u{feff}').then(|| {
                format!("template {shown}: its byte order mark may reach the file; save it without one")
            })
        };
        let mut warnings = vec![
            TemplateSource::read(&self.source).map_or_else(Some, marked),
            self.overwrites_source(),
            unwritable(&self.target),
            self.lack_of_evidence(),
            absent.map(|process| {
                format!(
                    "the agent sees no process {process:?} that reads the file; drains wait until it does"
                )
            }),
            census.open.err(),
        ];
        if let Some(url) = &self.loaded {
            warnings.push(url.get().await.err());
        }
        warnings.into_iter().flatten().map(|warning| format!("{}: {warning}", self.name)).collect()
    }
}
