//! Reads from HAProxy's configuration files the data that its runtime socket does not report: the
//! servers' configured addresses, and the settings that the agent relies on.
//!
//! HAProxy takes a server's port from its row in the state file, and a row cannot omit it. With the
//! configured port known, a row does not undo an edit of the configuration. A server's address
//! stays unknown unless its line has a literal host and port.
//!
//! A *line* is a line of the configuration, and a *row* one of `show servers state` or the state
//! file. A *slot* is a spare server that gets the address of a backend from the fleet's shared
//! list.

use std::{
    collections::BTreeMap,
    fs,
    net::{IpAddr, SocketAddr},
    path::{Path, PathBuf},
    time::Duration,
};

use phalanx_node::util::files::FileStamp;

use super::runtime_state::{AdminState, Row, ServerId};
use crate::agent::balancers::process::HostProcess;
use crate::agent::clock::wall_now;

/// The key of the latest `defaults` section, which applies to the sections that name none.
const LATEST_DEFAULTS: &str = "";

/// The host and port of a `server` line.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct ServerLine {
    host: String,
    pub(super) port: u16,
}

impl ServerLine {
    fn parse(address: &str) -> Option<Self> {
        let address = address
            .strip_prefix("ipv4@")
            .or(address.strip_prefix("ipv6@"))
            .unwrap_or(address);
        let (host, port) = address.rsplit_once(':')?;

        // `+80` is an offset from the client's port, `$` begins a variable, and `@` ends another
        // address family.
        if port.starts_with('+') || host.contains(['$', '@']) {
            return None;
        }

        let port = port.parse().ok()?;
        Some(Self {
            host: host.trim_matches(['[', ']']).into(),
            port,
        })
    }

    pub(super) fn ip(&self) -> Option<IpAddr> {
        self.host.parse().ok()
    }

    /// Whether the running server has this line's host.
    pub(super) fn has_host_of(&self, row: &Row) -> bool {
        match row.host_name() {
            Some(name) => name == self.host,
            None => self.ip() == row.address().map(|address| address.ip()),
        }
    }

    /// The configured address. A host name is assumed to have the IP address of `resolved`.
    pub(super) fn address(&self, resolved: SocketAddr) -> SocketAddr {
        SocketAddr::new(self.ip().unwrap_or(resolved.ip()), self.port)
    }
}

/// Whether clients still get through to a draining server of a section.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Persistence {
    #[default]
    None,
    /// A cookie, a stick table or `use-server` may choose the server, unless it is in maintenance.
    Sticky,
    /// `option persist` and `force-persist` send them even to a server in maintenance.
    Forced,
}

/// The settings of a `backend` or `listen` section, with those of its `defaults`.
#[derive(Clone, Debug, Default)]
#[expect(clippy::struct_excessive_bools, reason = "independent keywords")]
pub(super) struct Section {
    pub(super) persistence: Persistence,
    /// The section has `load-server-state-from-file global`.
    pub(super) loads_state: bool,
    /// A server has `on-marked-down`, whose only action is `shutdown-sessions`.
    pub(super) shuts_sessions_down: bool,
    /// The `init-addr` of the section's slots does not begin with `last`.
    pub(super) loses_slot_addresses: bool,
    /// The section has `option allbackups`. Otherwise only its first working backup gets requests.
    pub(super) uses_all_backups: bool,
    /// The algorithm of the `balance` line.
    algorithm: Option<String>,
    /// The section has `hash-type consistent`.
    hashes_consistently: bool,
}

#[derive(Default)]
pub(super) struct ConfigFiles {
    /// The files and directories that HAProxy was started with.
    paths: Vec<PathBuf>,
    /// The files that were read, with their stamps.
    stamps: Vec<(PathBuf, FileStamp)>,
    /// `None` for a server that is defined more than once, as under `.if`.
    servers: BTreeMap<ServerId, Option<ServerLine>>,
    /// Empty if the files cannot be read.
    pub(super) sections: BTreeMap<String, Section>,
    /// The `server-state-file`, below the `server-state-base`.
    pub(super) state_file: Option<PathBuf>,
    /// With `zero-warning` or `-dW`, HAProxy does not start if a row of the state file makes it
    /// warn.
    pub(super) forbids_warnings: bool,
    /// The worker's command line has `-dW`.
    has_zero_warning_flag: bool,
}

impl ConfigFiles {
    /// Finds the files from the `setting`, or else from the command line of the `worker`, and reads
    /// them. Also checks that command line for `-dW`.
    pub(super) fn locate_and_read(&mut self, setting: Option<&Path>, worker: Option<HostProcess>) {
        if let Some(path) = setting {
            self.paths = vec![path.into()];
        } else if let Some(worker) = worker {
            self.paths = config_paths(worker);
        }

        let arguments = worker.map_or_default(HostProcess::arguments);
        self.has_zero_warning_flag = arguments.iter().any(|argument| argument == "-dW");

        self.stamps = self.current_stamps();
        self.read_files();
    }

    /// Reads the files again if they have changed, and returns whether they have.
    pub(super) fn refresh(&mut self) -> bool {
        let stamps = self.current_stamps();
        if stamps == self.stamps {
            return false;
        }

        self.stamps = stamps;
        self.read_files();
        true
    }

    fn current_stamps(&self) -> Vec<(PathBuf, FileStamp)> {
        let mut stamps = Vec::new();
        for path in &self.paths {
            for file in config_files_at(path) {
                if let Some(stamp) = FileStamp::for_path(&file) {
                    stamps.push((file, stamp));
                }
            }
        }
        stamps
    }

    fn read_files(&mut self) {
        let mut text = String::new();
        for (file, _) in &self.stamps {
            let Ok(contents) = fs::read(file) else {
                continue;
            };
            text.push_str(&String::from_utf8_lossy(&contents));
            text.push('\n');
        }

        self.parse(&text);
    }

    /// The server's line, as the next start of HAProxy will read it.
    pub(super) fn line(&self, server_id: &ServerId) -> Option<&ServerLine> {
        self.servers.get(server_id)?.as_ref()
    }

    /// Whether the files have the server's section, but no line for it.
    pub(super) fn is_missing_server(&self, server_id: &ServerId) -> bool {
        let (pool, _name) = server_id;
        self.sections.contains_key(&**pool) && !self.servers.contains_key(server_id)
    }

    /// Whether the files are at least as old as a process with this `uptime`, which has therefore
    /// read their current contents.
    pub(super) fn are_older_than(&self, uptime: Duration) -> bool {
        self.stamps
            .iter()
            .all(|(file, _)| age_of(file).is_some_and(|age| age >= uptime))
    }

    /// The state to write in the row of a server that is to start in `state`. HAProxy warns of a
    /// row that enables a `disabled` server, and 2.6 of one with `drain`; no version warns of
    /// `maint`.
    pub(super) fn safe_start_state(&self, row: &Row, state: AdminState) -> AdminState {
        let would_warn_of_enabling = self.forbids_warnings && row.is_disabled();
        // A configuration that cannot be read may have `zero-warning`.
        let may_forbid_warnings = self.forbids_warnings || self.sections.is_empty();
        let may_warn_of_drain = may_forbid_warnings && state == AdminState::Drain;

        if would_warn_of_enabling || may_warn_of_drain {
            AdminState::Maint
        } else {
            state
        }
    }

    /// Replaces the settings, sections and servers with those in `text`.
    fn parse(&mut self, text: &str) {
        let lines: Vec<Vec<_>> = text.lines().map(split_words).collect();

        let base = last_value(&lines, "server-state-base").unwrap_or("");
        let state_file = last_value(&lines, "server-state-file");
        self.state_file = state_file.map(|file| Path::new(base).join(file));

        self.forbids_warnings = self.has_zero_warning_flag || lines.contains(&vec!["zero-warning"]);

        self.sections.clear();
        self.servers.clear();

        let mut defaults = BTreeMap::<&str, Section>::new();
        // Each chunk is a section: its header, and the lines up to the next header.
        for section_lines in lines.chunk_by(|_, next| !begins_section(next)) {
            let header = &section_lines[0];
            let inherited = match header[..] {
                [.., "from", name] => defaults.get(name),
                ["defaults", ..] => None,
                _ => defaults.get(LATEST_DEFAULTS),
            };

            let mut section = inherited.cloned().unwrap_or_default();
            for words in section_lines {
                section.apply_line(words);
            }

            match header[..] {
                ["defaults", ..] => {
                    let name = header.get(1).copied().unwrap_or_default();
                    defaults.insert(name, section.clone());
                    defaults.insert(LATEST_DEFAULTS, section);
                }
                ["backend" | "listen", pool, ..] => {
                    self.sections.insert(pool.into(), section);
                    self.read_servers(pool, section_lines);
                }
                _ => {}
            }
        }
    }

    fn read_servers(&mut self, pool: &str, lines: &[Vec<&str>]) {
        for words in lines {
            let (names, address) = match words[..] {
                ["server", name, address, ..] => (vec![name.to_owned()], address),
                ["server-template", prefix, range, address, ..] => {
                    (template_names(prefix, range), address)
                }
                _ => continue,
            };

            for name in names {
                let server_id: ServerId = (pool.into(), name.into());
                let is_duplicate = self.servers.contains_key(&server_id);
                let line = if is_duplicate {
                    None
                } else {
                    ServerLine::parse(address)
                };
                self.servers.insert(server_id, line);
            }
        }
    }

    #[cfg(test)]
    pub(super) fn from_text(text: &str) -> Self {
        let mut config = Self::default();
        config.parse(text);
        config
    }
}

/// The first argument of the last line that begins with `keyword`.
fn last_value<'a>(lines: &[Vec<&'a str>], keyword: &str) -> Option<&'a str> {
    let words = lines
        .iter()
        .rfind(|words| words.first() == Some(&keyword))?;
    words.get(1).copied()
}

/// The `.cfg` files of a directory in the order in which HAProxy reads them, or else the path
/// itself.
fn config_files_at(path: &Path) -> Vec<PathBuf> {
    let Ok(dir) = fs::read_dir(path) else {
        return vec![path.into()];
    };

    let mut files: Vec<_> = dir.flatten().map(|entry| entry.path()).collect();
    files.retain(|file| file.extension().is_some_and(|extension| extension == "cfg"));
    files.sort();
    files
}

/// The time since a file was last modified.
fn age_of(file: &Path) -> Option<Duration> {
    let metadata = fs::metadata(file).ok()?;
    let modified_at = metadata.modified().ok()?;
    wall_now().duration_since(modified_at).ok()
}

/// The configuration files on a process's command line.
pub(super) fn config_paths(process: HostProcess) -> Vec<PathBuf> {
    let arguments = fs::read_to_string(process.path("cmdline")).unwrap_or_default();
    // An unreadable working directory leaves relative paths unreadable.
    let cwd = fs::read_link(process.path("cwd")).unwrap_or_else(|_| process.path("cwd"));
    config_arguments(&arguments)
        .map(|file| cwd.join(file))
        .collect()
}

/// The configuration files among NUL-separated arguments: each after `-f`, and all after `--`.
fn config_arguments(arguments: &str) -> impl Iterator<Item = &str> {
    let arguments = arguments.split('\0');

    let next_arguments = arguments.clone().skip(1);
    let pairs = arguments.clone().zip(next_arguments);
    let flagged = pairs
        .filter(|(flag, _)| *flag == "-f")
        .map(|(_, file)| file);
    let trailing = arguments.skip_while(|argument| *argument != "--").skip(1);

    flagged.chain(trailing).filter(|file| !file.is_empty())
}

/// Whether a line begins a section. `peers` and `ring` count, because they have `server` lines too.
fn begins_section(words: &[&str]) -> bool {
    matches!(
        words,
        [
            "defaults" | "backend" | "listen" | "frontend" | "peers" | "ring",
            ..
        ]
    )
}

/// The names of the servers of a `server-template`, whose range is `FIRST-LAST` or a count.
fn template_names(prefix: &str, range: &str) -> Vec<String> {
    let (first, last) = range.split_once('-').unwrap_or(("1", range));

    let Ok(first) = first.parse::<u16>() else {
        return Vec::new();
    };
    let Ok(last) = last.parse::<u16>() else {
        return Vec::new();
    };

    (first..=last)
        .map(|number| format!("{prefix}{number}"))
        .collect()
}

/// The words of a line, without its comment and their quotes.
fn split_words(line: &str) -> Vec<&str> {
    let without_comment = line.split('#').next().unwrap_or_default();

    without_comment
        .split_whitespace()
        .map(|word| word.trim_matches(['"', '\'']))
        .collect()
}

impl Section {
    /// Whether a running server accepts any weight. With a static algorithm, it accepts only its
    /// configured one and 0.
    pub(super) fn accepts_any_weight(&self) -> bool {
        match self.algorithm.as_deref() {
            None | Some("roundrobin" | "leastconn" | "first" | "random") => true,
            Some("static-rr") => false,
            Some(_) => self.hashes_consistently,
        }
    }

    fn apply_line(&mut self, words: &[&str]) {
        match words {
            ["option", "allbackups"] => self.uses_all_backups = true,
            ["no", "option", "allbackups"] => self.uses_all_backups = false,
            ["balance", algorithm, ..] => {
                self.algorithm = algorithm.split('(').next().map(Into::into);
            }
            ["hash-type", method, ..] => self.hashes_consistently = *method == "consistent",
            _ => {}
        }

        let persistence = match words {
            ["cookie" | "use-server" | "persist", _, ..] | ["stick", "on" | "match", ..] => {
                Persistence::Sticky
            }
            ["option", "persist"] | ["force-persist", ..] => Persistence::Forced,
            _ => Persistence::None,
        };
        self.persistence = self.persistence.max(persistence);

        if words.contains(&"on-marked-down") {
            self.shuts_sessions_down = true;
        }

        if let ["load-server-state-from-file", source] = words {
            self.loads_state = *source == "global";
        }

        let init_addr = words.windows(2).find(|pair| pair[0] == "init-addr");
        if let Some([_keyword, methods]) = init_addr {
            // A slot (a spare server) has a dummy host name that ends in `.invalid`.
            let is_slot_line = words.iter().any(|word| word.contains(".invalid"));
            if is_slot_line || words[0] == "default-server" {
                self.loses_slot_addresses = !methods.starts_with("last");
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_section_is_sticky_by_its_own_lines_or_by_earlier_defaults() {
        let text = "backend plain\n stick-table type ip size 1k\n # cookie S\n server a b:1 cookie a\n\
            listen db\n stick on dst\nbackend routed\n use-server a if { path /a }\nbackend forced\n option persist\n\
            defaults\n cookie S insert\nbackend later\n";

        let sections = ConfigFiles::from_text(text).sections;

        let persistence =
            ["plain", "db", "routed", "forced", "later"].map(|name| sections[name].persistence);
        assert_eq!(
            persistence,
            [
                Persistence::None,
                Persistence::Sticky,
                Persistence::Sticky,
                Persistence::Forced,
                Persistence::Sticky
            ]
        );
    }

    #[test]
    fn a_section_has_the_settings_of_the_latest_defaults_or_of_those_that_it_names() {
        let config = ConfigFiles::from_text(
            "global\n server-state-base /var/lib\n server-state-file \"state\"\n # zero-warning\n\
             defaults base\n load-server-state-from-file global\nbackend a\nbackend b\n load-server-state-from-file none\n\
             defaults tcp\nbackend c\nbackend d from base\ndefaults more from base\nlisten e\n",
        );

        assert_eq!(
            ["a", "b", "c", "d", "e"].map(|name| config.sections[name].loads_state),
            [true, false, false, true, true]
        );
        assert_eq!(config.state_file, Some("/var/lib/state".into()));
        assert!(!config.forbids_warnings);
    }

    #[test]
    fn only_a_line_with_a_literal_host_and_port_gives_an_address() {
        let config = ConfigFiles::from_text(
            "listen web # the shop\r\n\tserver a 10.0.0.1:80 check\r\n server b [::1]:81\n server c \"${HOST}:82\"\n\
             server d 10.0.0.1:+5\n server e 10.0.0.1\n server f unix@/run/x:1\n# server g 10.0.0.1:80\n\
             .if defined(X)\n server h a:1\n.else\n server h a:2\n.endif\n server-template t 2-3 web.example:84 check\n\
             peers mesh\n server i 10.0.0.1:85",
        );

        let addresses: Vec<_> = config
            .servers
            .iter()
            .filter_map(|((_pool, name), line)| {
                let line = line.as_ref()?;
                Some(format!("{name} {} {}", line.host, line.port))
            })
            .collect();
        assert_eq!(
            addresses,
            [
                "a 10.0.0.1 80",
                "b ::1 81",
                "t2 web.example 84",
                "t3 web.example 84"
            ]
        );
    }

    #[test]
    fn a_process_whose_files_cannot_be_read_does_not_inherit_the_previous_configuration() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("haproxy.cfg");
        fs::write(&file, "backend web\n server a 10.0.0.1:80\n").unwrap();

        let server_id: ServerId = ("web".into(), "a".into());
        let mut config = ConfigFiles::default();
        config.locate_and_read(Some(file.as_path()), None);
        assert!(config.line(&server_id).is_some());

        config.locate_and_read(Some(dir.path().join("missing.cfg").as_path()), None);
        assert!(config.sections.is_empty());
        assert_eq!(config.line(&server_id), None);
    }

    #[test]
    fn the_files_are_taken_from_the_command_line() {
        let files: Vec<_> =
            config_arguments("haproxy\0-Ws\0-f\0a.cfg\0-p\0pid\0-f\0conf.d\0--\0b.cfg\0").collect();
        assert_eq!(files, ["a.cfg", "conf.d", "b.cfg"]);
    }
}
