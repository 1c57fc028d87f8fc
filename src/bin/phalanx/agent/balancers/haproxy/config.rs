//! Reads from HAProxy's configuration files what its runtime socket does not tell: the servers' configured addresses, and
//! the sections that keep clients on a server.
//!
//! HAProxy takes a server's port from its row in the state file, and a row cannot omit it. With the configured port at
//! hand, a row does not undo an edit of the configuration. A server whose line is not plain stays unknown.

use std::{
    collections::BTreeMap,
    fs,
    net::{IpAddr, SocketAddr},
    path::{Path, PathBuf},
    time::{Duration, SystemTime},
};

use super::report::{Row, ServerId};

/// The host and port of a `server` line.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct ServerLine {
    host: String,
    pub(super) port: u16,
}

impl ServerLine {
    fn read(address: &str) -> Option<Self> {
        let address = address.trim_matches(['"', '\'']);
        let address = address.strip_prefix("ipv4@").or(address.strip_prefix("ipv6@")).unwrap_or(address);
        let (host, port) = address.rsplit_once(':')?;
        // `+80` is an offset from the client's port.
        let port = port.parse().ok().filter(|_| !port.starts_with('+'))?;
        (!host.contains(['$', '@'])).then(|| Self { host: host.trim_matches(['[', ']']).into(), port })
    }

    pub(super) fn ip(&self) -> Option<IpAddr> {
        self.host.parse().ok()
    }

    /// Whether the running server has this line's host.
    pub(super) fn has_host_of(&self, row: &Row) -> bool {
        row.host_name().map_or_else(|| self.ip() == row.address().map(|at| at.ip()), |name| name == self.host)
    }

    /// The configured address. A host name is taken to have the IP address of `resolved`.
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

#[derive(Debug, Default)]
pub(super) struct ConfigFiles {
    /// The files and directories that HAProxy was started with.
    paths: Vec<PathBuf>,
    /// The files that were read, with their times of modification and sizes.
    stamps: Vec<(PathBuf, SystemTime, u64)>,
    /// `None` for a server that is defined more than once, as under `.if`.
    servers: BTreeMap<ServerId, Option<ServerLine>>,
    pub(super) persistence: BTreeMap<String, Persistence>,
}

impl ConfigFiles {
    /// Takes the paths from the setting, or else from the command line of the process.
    pub(super) fn locate(&mut self, setting: Option<&Path>, process: Option<u32>) {
        let of_process = || {
            let dir = PathBuf::from(format!("/proc/{}", process?));
            let arguments = fs::read_to_string(dir.join("cmdline")).ok()?;
            // An unreadable working directory leaves relative paths unreadable.
            let cwd = fs::read_link(dir.join("cwd")).unwrap_or_else(|_| dir.join("cwd"));
            Some(files_in(&arguments).map(|file| cwd.join(file)).collect())
        };
        if let Some(paths) = setting.map(|path| vec![path.into()]).or_else(of_process) {
            self.paths = paths;
        }
    }

    /// Reads the files again if they have changed, and returns whether they have.
    pub(super) fn refresh(&mut self) -> bool {
        let files = self.paths.iter().flat_map(|path| match fs::read_dir(path) {
            Ok(dir) => {
                let files = dir.flatten().map(|entry| entry.path());
                let mut files: Vec<_> =
                    files.filter(|file| file.extension().is_some_and(|it| it == "cfg")).collect();
                files.sort();
                files
            }
            Err(_) => vec![path.clone()],
        });
        let stamp = |file: PathBuf| {
            let found = fs::metadata(&file).ok().filter(fs::Metadata::is_file)?;
            Some((file, found.modified().ok()?, found.len()))
        };
        let stamps: Vec<_> = files.filter_map(stamp).collect();
        let is_changed = stamps != self.stamps;
        if is_changed {
            let texts = stamps.iter().filter_map(|(file, ..)| fs::read(file).ok());
            let text: String = texts.map(|text| String::from_utf8_lossy(&text).into_owned() + "\n").collect();
            (self.servers, self.persistence) = (servers(&text), persistence(&text));
            self.stamps = stamps;
        }
        is_changed
    }

    /// The server's line, as the next start of HAProxy will read it.
    pub(super) fn line(&self, place: &ServerId) -> Option<&ServerLine> {
        self.servers.get(place)?.as_ref()
    }

    /// Whether a process of this age has read the files as they are now.
    pub(super) fn are_older_than(&self, uptime: Duration) -> bool {
        self.stamps.iter().all(|(_, modified, _)| modified.elapsed().is_ok_and(|age| age >= uptime))
    }

    #[cfg(test)]
    pub(super) fn of(text: &str) -> Self {
        Self { servers: servers(text), ..Self::default() }
    }
}

/// The configuration files among NUL-separated arguments: each after `-f`, and all after `--`.
fn files_in(arguments: &str) -> impl Iterator<Item = &str> {
    let all = || arguments.split('\0');
    let flagged = all().zip(all().skip(1)).filter(|(flag, _)| *flag == "-f").map(|(_, file)| file);
    flagged.chain(all().skip_while(|argument| *argument != "--").skip(1)).filter(|file| !file.is_empty())
}

/// The persistence of each section. That of any `defaults` counts for all later sections, which errs towards waiting.
fn persistence(text: &str) -> BTreeMap<String, Persistence> {
    let (mut sections, mut defaults, mut section) = (BTreeMap::new(), Persistence::None, None);
    for line in text.lines() {
        let words: Vec<_> = line.split('#').next().unwrap_or_default().split_whitespace().take(2).collect();
        let found = match words[..] {
            ["backend" | "listen", name] => {
                section = Some(name.trim_matches(['"', '\'']));
                defaults
            }
            ["defaults" | "frontend", ..] => {
                section = None;
                continue;
            }
            ["cookie" | "use-server" | "persist", _] | ["stick", "on" | "match"] => Persistence::Sticky,
            ["option", "persist"] | ["force-persist", _] => Persistence::Forced,
            _ => continue,
        };
        let known = match section {
            Some(name) => sections.entry(name.to_owned()).or_default(),
            None => &mut defaults,
        };
        *known = found.max(*known);
    }
    sections
}

fn servers(text: &str) -> BTreeMap<ServerId, Option<ServerLine>> {
    let (mut servers, mut section) = (BTreeMap::new(), None);
    for line in text.lines() {
        let words: Vec<_> = line.split('#').next().unwrap_or_default().split_whitespace().take(4).collect();
        let (names, address) = match words[..] {
            ["backend" | "listen", name, ..] => {
                section = Some(name.trim_matches(['"', '\'']));
                continue;
            }
            // These sections have `server` lines too.
            ["peers" | "ring" | "frontend" | "defaults", ..] => {
                section = None;
                continue;
            }
            ["server", name, address, ..] => (vec![name.trim_matches(['"', '\'']).to_owned()], address),
            ["server-template", prefix, range, address] => {
                let (first, last) = range.split_once('-').unwrap_or(("1", range));
                let numbers =
                    first.parse::<u16>().ok().zip(last.parse().ok()).into_iter().flat_map(|(a, b)| a..=b);
                (numbers.map(|number| format!("{prefix}{number}")).collect(), address)
            }
            _ => continue,
        };
        for place in names.into_iter().filter_map(|name| Some((section?.into(), name.into()))) {
            servers.entry(place).and_modify(|line| *line = None).or_insert_with(|| ServerLine::read(address));
        }
    }
    servers
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_section_is_sticky_by_its_own_lines_or_by_earlier_defaults() {
        let text = "backend plain\n stick-table type ip size 1k\n # cookie S\n server a b:1 cookie a\n\
            listen db\n stick on dst\nbackend routed\n use-server a if { path /a }\nbackend forced\n option persist\n\
            defaults\n cookie S insert\nbackend later\n";
        let found = persistence(text);
        let found = ["plain", "db", "routed", "forced", "later"].map(|name| found[name]);
        assert_eq!(
            found,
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
    fn only_plain_lines_give_an_address() {
        let config = ConfigFiles::of(
            "listen web # the shop\r\n\tserver a 10.0.0.1:80 check\r\n server b [::1]:81\n server c \"${HOST}:82\"\n\
             server d 10.0.0.1:+5\n server e 10.0.0.1\n server f unix@/run/x:1\n# server g 10.0.0.1:80\n\
             .if defined(X)\n server h a:1\n.else\n server h a:2\n.endif\n server-template t 2-3 web.example:84 check\n\
             peers mesh\n server i 10.0.0.1:85",
        );
        let known = config.servers.iter().filter_map(|((_, name), line)| Some((name, line.as_ref()?)));
        let known: Vec<_> = known.map(|(name, line)| format!("{name} {} {}", line.host, line.port)).collect();
        assert_eq!(known, ["a 10.0.0.1 80", "b ::1 81", "t2 web.example 84", "t3 web.example 84"]);
    }

    #[test]
    fn the_files_are_taken_from_the_command_line() {
        let files: Vec<_> = files_in("haproxy\0-Ws\0-f\0a.cfg\0-p\0pid\0-f\0conf.d\0--\0b.cfg\0").collect();
        assert_eq!(files, ["a.cfg", "conf.d", "b.cfg"]);
    }
}
