//! The `[[template]]` table of the agent's configuration.
//!
//! The agent renders the template at `source` into the file at `target`.

use std::{
    fs,
    path::{Path, PathBuf},
};

use phalanx_node::util::files::hidden_sibling;
use serde::Deserialize;

use super::{
    nginx,
    nginx_proof::{HIDDEN_MARK_MESSAGE, NO_MARK_MESSAGE, NginxProof},
    nginx_upstreams::Upstreams,
    other_sites::other_use_message,
    process_finder::{ProcessFinder, SearchUncertainty},
    source::TemplateSource,
};
use crate::agent::balancers::{BalancerDiagnosis, file::write_blocker, http, mounts};

/// A keyword of the manual's recipes that a drain relies on.
struct RequiredKeyword {
    balancer: &'static str,
    keyword: &'static str,
    /// The consequence of omitting the keyword.
    consequence: &'static str,
}

const REQUIRED_KEYWORDS: [RequiredKeyword; 3] = [
    RequiredKeyword {
        balancer: "traefik",
        keyword: "idleConnTimeout",
        consequence: "idle connections hold each drain for 90 s, unless Traefik's own settings \
            have it",
    },
    RequiredKeyword {
        balancer: "caddy",
        keyword: "keepalive",
        consequence: "idle connections hold each drain for 2 minutes",
    },
    RequiredKeyword {
        balancer: "caddy",
        keyword: "stream_close_delay",
        consequence: "each reload closes the WebSockets of all backends",
    },
];

#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub(in crate::agent) struct TemplateSettings {
    /// The name shown by `phalanx backends`.
    #[serde(default = "default_name")]
    pub(in crate::agent) name: String,
    pub(super) source: PathBuf,
    pub(in crate::agent) target: PathBuf,
    /// Validates the new file in place. On failure the old file is restored and `command` is not
    /// run.
    pub(super) check: Option<String>,
    /// Reloads the balancer.
    pub(super) command: Option<String>,
    /// The balancer's process name, to exclude other programs' connections from the count.
    pub(super) process: Option<String>,
    /// The file with the id of the balancer's main process, if several of that name run.
    pub(super) pid_file: Option<PathBuf>,
    /// A URL whose response has the template's `revision` once the balancer has loaded the file.
    pub(super) loaded: Option<LoadedUrl>,
    /// Whether a balancer reads the file. If so, drains wait for it.
    #[serde(default = "default_balancer")]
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
        Self::parse(&url).ok_or("loaded: use http://HOST:PORT/PATH")
    }
}

impl LoadedUrl {
    fn parse(url: &str) -> Option<Self> {
        let rest = url.strip_prefix("http://")?;
        if !rest.bytes().all(|byte| byte.is_ascii_graphic()) {
            return None;
        }

        let (server, path) = rest.split_once('/').unwrap_or((rest, ""));
        let (_, port) = server.rsplit_once(':')?;
        let has_user_info = server.contains('@');
        if port.parse::<u16>().is_err() || has_user_info {
            return None;
        }

        Some(Self {
            server: server.into(),
            path: format!("/{path}"),
        })
    }

    pub(super) async fn get(&self) -> Result<String, String> {
        match http::get(&self.server, &self.path).await {
            Ok(body) => Ok(String::from_utf8_lossy(&body).into()),
            Err(error) => Err(format!("`loaded` at {} fails: {error}", self.server)),
        }
    }
}

const fn default_balancer() -> bool {
    true
}

fn default_name() -> String {
    "template".into()
}

impl TemplateSettings {
    /// The paths of the table, so that the caller can resolve the relative ones.
    pub(crate) fn paths(&mut self) -> impl Iterator<Item = &mut PathBuf> {
        [&mut self.source, &mut self.target]
            .into_iter()
            .chain(&mut self.pid_file)
    }

    /// Fails if the template cannot be parsed, or does not have the `revision` that `loaded` needs.
    pub(in crate::agent) fn check(&self) -> Result<(), String> {
        let text = TemplateSource::read_valid(&self.source)?;
        if self.loaded.is_some() && !text.contains("revision") {
            return Err(format!(
                "template {}: `loaded` needs {{{{ revision }}}} in it; see docs/templates.md",
                self.source.display()
            ));
        }

        Ok(())
    }

    /// Whether the balancer is nginx, according to `process` or else to the text of the commands.
    pub(super) fn is_nginx(&self) -> bool {
        if let Some(process) = &self.process {
            return nginx::is_process_name(process);
        }

        let mut commands = self.check.iter().chain(&self.command);
        commands.any(|command| command.contains("nginx") || command.contains("openresty"))
    }

    /// Whether a setting tells of a program that reads the file.
    pub(super) const fn names_a_program(&self) -> bool {
        self.process.is_some() || self.command.is_some() || self.loaded.is_some()
    }

    /// The reason why the agent can never know whether the balancer has loaded a file, if there is
    /// one.
    pub(super) fn no_evidence_reason(&self) -> Option<String> {
        let has_evidence_source =
            self.command.is_some() || self.loaded.is_some() || self.is_nginx();
        if has_evidence_source {
            return None;
        }

        let process = self.process.as_ref()?;
        Some(format!(
            "nothing tells whether {process} has loaded the file; set `loaded` or `command`"
        ))
    }

    /// An error message if the source and the target are the same file.
    pub(super) fn same_file_error(&self) -> Option<String> {
        let source = self.source.canonicalize().ok()?;
        let target = self.target.canonicalize().ok()?;
        if source != target {
            return None;
        }

        Some(format!(
            "{}: source and target are one file, so it is not written",
            self.target.display()
        ))
    }

    /// Finds each action that the agent could not perform. Runs no command.
    pub(in crate::agent) async fn diagnose(&self) -> BalancerDiagnosis {
        let mut finder = ProcessFinder::new(self);
        // This also runs the search whose results the checks below read from `finder`.
        let snapshot = finder.take_snapshot();

        let mut diagnosis = BalancerDiagnosis::default();
        let text = match TemplateSource::read_usable(&self.source) {
            Ok(text) => text,
            Err(error) => {
                diagnosis.warnings.push(error);
                String::new()
            }
        };

        self.diagnose_files(&mut diagnosis.warnings);
        if !self.balancer {
            return diagnosis;
        }

        self.diagnose_processes(&finder, &mut diagnosis.warnings);
        diagnosis.warnings.extend(snapshot.error);
        self.diagnose_keywords(&text, &mut diagnosis.warnings);

        if let Some(url) = &self.loaded {
            let response = url.get().await;
            diagnosis.warnings.extend(response.err());
        }

        if finder.is_target_mounted() {
            diagnosis.errors.push(mounts::remedy(&self.target));
        }

        if self.is_nginx() && self.loaded.is_none() {
            self.diagnose_mark(&text, finder.proof, &mut diagnosis);
        }

        let expects_balancer = self.command.is_some() || self.loaded.is_some();
        if expects_balancer {
            diagnosis.errors.extend(snapshot.hidden_reason);
        } else {
            // Perhaps no balancer reads the file.
            diagnosis.warnings.extend(snapshot.hidden_reason);
        }

        diagnosis
    }

    fn diagnose_files(&self, warnings: &mut Vec<String>) {
        warnings.extend(self.same_file_error());
        warnings.extend(write_blocker(&self.target));
    }

    fn diagnose_processes(&self, finder: &ProcessFinder, warnings: &mut Vec<String>) {
        warnings.extend(self.no_evidence_reason());
        let inclusion = finder.check_inclusion();
        let loaded = inclusion.and_then(|()| finder.proof.check(&self.target));
        warnings.extend(loaded.err());

        if self.is_nginx() {
            warnings.extend(self.other_site_warning(finder));
        }

        // A missing `include` has its own warning, above.
        if finder.is_missing() && finder.uncertainty != Some(SearchUncertainty::NotIncluded) {
            let process = self.process.as_deref().unwrap_or_default();
            warnings.push(format!(
                "the agent sees no process {process:?} that reads the file; drains wait until it does"
            ));
        }
    }

    /// Names a file of nginx that uses a server of the target too.
    fn other_site_warning(&self, finder: &ProcessFinder) -> Option<String> {
        let contents = fs::read(&self.target).ok()?;
        let mut upstreams = Upstreams::default();
        upstreams.add_file(&self.target, &String::from_utf8_lossy(&contents));
        let servers = upstreams.into_servers();

        // Another template's file gets the drains too.
        let is_generated = |file: &Path| hidden_sibling(file, "last").exists();
        let mut uses = finder.other_uses().into_iter();
        let (address, file) =
            uses.find(|(address, file)| servers.contains(address) && !is_generated(file))?;
        Some(other_use_message(&address, &file))
    }

    /// Finds the reason why nginx cannot prove a drain. The template's `text` tells before a file is
    /// generated, and while nginx is stopped.
    fn diagnose_mark(&self, text: &str, proof: NginxProof, diagnosis: &mut BalancerDiagnosis) {
        if !has_mark(text) && !text.is_empty() {
            diagnosis.errors.push(NO_MARK_MESSAGE.into());
        } else if proof == NginxProof::Hidden {
            diagnosis.errors.push(HIDDEN_MARK_MESSAGE.into());
        } else if proof == NginxProof::NoMark && has_mark(text) {
            // Only a warning, since the agent may be about to write the file.
            diagnosis.warnings.push(format!(
                "{} lacks its template's mark, so no drain succeeds; nginx refuses a mark within an \
                 `upstream`, and `phalanx balancers` shows whether the check has failed",
                self.target.display()
            ));
        }
    }

    /// Warns of each keyword that the balancer needs, and that the template is missing.
    fn diagnose_keywords(&self, text: &str, warnings: &mut Vec<String>) {
        let process = self.process.as_deref().unwrap_or_default();

        for required in REQUIRED_KEYWORDS {
            if required.balancer == process && !text.contains(required.keyword) {
                warnings.push(format!(
                    "the template lacks `{}`, so {}",
                    required.keyword, required.consequence
                ));
            }
        }
    }
}

fn has_mark(template: &str) -> bool {
    template.lines().any(|line| {
        let (directives, _comment) = line.split_once('#').unwrap_or((line, ""));
        directives.contains("access_log") && directives.contains("revision")
    })
}
