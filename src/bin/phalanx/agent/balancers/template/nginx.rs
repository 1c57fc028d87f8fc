//! Recognises nginx's processes by their titles, and finds out whether one includes a file.

use std::{
    fs,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
};

use crate::agent::balancers::process::HostProcess;

/// The titles of a worker before a reload has replaced it, and after.
pub(super) const ACCEPTING: &str = "nginx: worker process";
pub(super) const RETIRING: &str = "nginx: worker process is shutting down";
const MASTER: &str = "nginx: master process";
/// The beginning of every title. A process that is starting still has its command line instead.
const TITLED: &str = "nginx: ";
/// With these options nginx exits without serving.
const ONE_SHOT_OPTIONS: [&str; 5] = ["-s", "-t", "-T", "-v", "-V"];
/// The most files of one configuration that are searched.
const FILES_MAX: usize = 10_000;

pub(super) fn is_name(name: &str) -> bool {
    name == "nginx" || name == "openresty"
}

/// A new worker has its master's title until it has set itself up. The new master of an upgrade is a master's child too,
/// but it has executed the program.
pub(super) fn is_master(process: HostProcess) -> bool {
    let is_worker = || process.is_fork() && process.parent().is_some_and(has_master_title);
    has_master_title(process) && !is_worker()
}

fn has_master_title(process: HostProcess) -> bool {
    process.title().starts_with(MASTER)
}

/// Whether a process is a worker whose master has ended.
pub(super) fn is_orphan(process: HostProcess) -> bool {
    process.title().starts_with(ACCEPTING) && !process.parent().is_some_and(is_master)
}

/// Whether a process is a master whose configuration includes the target or names its path; `None` if one of the two
/// cannot be read.
pub(super) fn reads(process: HostProcess, target: &Path) -> Option<bool> {
    if !is_master(process) {
        return Some(false);
    }
    includes(process, &process.words(), target)
}

/// Whether a process is about to become a master, and may have read the target already.
pub(super) fn is_starting(process: HostProcess, target: &Path) -> bool {
    let words = process.words();
    let is_one_shot = words.iter().any(|word| ONE_SHOT_OPTIONS.contains(&word.as_str()));
    if words.is_empty() || is_one_shot || words.join(" ").starts_with(TITLED) {
        return false;
    }
    includes(process, &words, target) != Some(false)
}

/// Searches the configuration that a process names in the `words` of its command line.
fn includes(process: HostProcess, words: &[String], target: &Path) -> Option<bool> {
    let option = |name: &str| words.iter().skip_while(|word| *word != name).nth(1);
    let prefix =
        fs::read_link(process.path("cwd")).unwrap_or_default().join(option("-p").map_or("", String::as_str));
    let beside_program =
        fs::read_link(process.path("exe")).unwrap_or_default().with_file_name("../conf/nginx.conf");
    let files = match option("-c") {
        Some(file) => vec![prefix.join(file)],
        None => vec![prefix.join("conf/nginx.conf"), beside_program, "/etc/nginx/nginx.conf".into()],
    };
    // In a container, paths begin at another root.
    let root = Some(process.path("root")).filter(|root| root.exists()).unwrap_or_else(|| "/".into());
    let rooted = |path: &Path| root.join(path.strip_prefix("/").unwrap_or(path));
    let main = files.iter().find(|file| rooted(file).exists())?;
    let target = std::path::absolute(target).ok()?;
    let own = identity(&target)?;
    // A container can have a copy at the same path.
    let is_same_there = identity(&rooted(&target)) == Some(own);
    let mut found = vec![rooted(main)];
    for at in 0..FILES_MAX {
        let Some(file) = found.get(at) else { return Some(false) };
        let text = String::from_utf8_lossy(&fs::read(file).ok()?).into_owned();
        let code = text.lines().filter_map(|line| line.split('#').next());
        let words: Vec<_> = code
            .flat_map(|line| line.split(is_separator))
            .filter(|it| !it.is_empty())
            .map(Path::new)
            .collect();
        if identity(file) == Some(own) || (is_same_there && words.contains(&&*target)) {
            return Some(true);
        }
        for pair in words.windows(2).filter(|pair| pair[0] == Path::new("include")) {
            found.extend(matching(&rooted(&main.parent()?.join(pair[1]))));
        }
    }
    None
}

fn is_separator(c: char) -> bool {
    c.is_whitespace() || ";{}\"'".contains(c)
}

/// The files that a pattern matches. A part with a wildcard is taken to match every name with its ending.
fn matching(pattern: &Path) -> Vec<PathBuf> {
    let (Some(parent), Some(name)) = (pattern.parent(), pattern.file_name()) else {
        return vec![pattern.into()];
    };
    let name = name.to_string_lossy();
    let mut paths = Vec::new();
    for dir in matching(parent) {
        let Some((_, ending)) = name.rsplit_once(['*', '?', ']']) else {
            paths.push(dir.join(&*name));
            continue;
        };
        let entries = fs::read_dir(dir).into_iter().flatten().flatten();
        let fits = |name: &str| name.ends_with(ending) && !name.starts_with('.');
        paths.extend(entries.filter(|it| it.file_name().to_str().is_some_and(fits)).map(|it| it.path()));
    }
    paths
}

fn identity(path: &Path) -> Option<(u64, u64)> {
    fs::metadata(path).ok().map(|file| (file.dev(), file.ino()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pattern_matches_in_every_part_and_no_hidden_file() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join("site")).unwrap();
        for name in ["a.conf", "a.bak", ".a.conf"] {
            fs::write(dir.path().join("site").join(name), "").unwrap();
        }
        assert_eq!(matching(&dir.path().join("*/*.conf")), [dir.path().join("site/a.conf")]);
    }
}
