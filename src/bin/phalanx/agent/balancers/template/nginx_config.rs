//! Searches a configuration of nginx, and the files that it includes, for a generated file.

use std::{
    collections::{BTreeSet, VecDeque},
    fs,
    io::ErrorKind,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
};

use glob::{MatchOptions, Pattern};

/// The most files of one configuration that are searched.
const FILES_MAX: usize = 10_000;
/// With any of these, nginx passes a path to glob(3).
const WILDCARDS: [char; 3] = ['*', '?', '['];

pub(super) struct NginxConfig {
    /// The directory at which nginx's paths begin. A container has its own.
    root: PathBuf,
    /// The main file, by nginx's path.
    main: PathBuf,
}

/// The place of a main file, which outlasts edits and restarts.
#[derive(PartialEq, Eq)]
pub(super) struct ConfigPlace {
    root: (u64, u64),
    main: PathBuf,
}

impl NginxConfig {
    /// The configuration whose main file is the first of the candidates that exists.
    pub(super) fn find(root: PathBuf, candidates: Vec<PathBuf>) -> Option<Self> {
        let main = candidates
            .into_iter()
            .find(|file| rooted(&root, file).exists())?;
        Some(Self { root, main })
    }

    pub(super) fn into_place(self) -> Option<ConfigPlace> {
        Some(ConfigPlace {
            root: identity(&self.root)?,
            main: self.main,
        })
    }

    /// Whether the configuration includes the target or names its path; `None` if that depends on
    /// something unreadable.
    pub(super) fn includes(&self, target: &Path) -> Option<bool> {
        let target = std::path::absolute(target).ok()?;
        let own = identity(&target)?;
        // A container can have a copy at the same path.
        let is_same_there = identity(&rooted(&self.root, &target)) == Some(own);
        let dir = self.main.parent()?;
        let mut files = VecDeque::from([rooted(&self.root, &self.main)]);
        // Thousands of servers may include the same snippets.
        let mut followed = BTreeSet::new();
        let mut is_complete = true;
        for _ in 0..FILES_MAX {
            let Some(file) = files.pop_front() else {
                return is_complete.then_some(false);
            };
            let Ok(bytes) = fs::read(&file) else {
                is_complete = false;
                continue;
            };
            let text = String::from_utf8_lossy(&bytes);
            let words = words(&text);
            let names_target = is_same_there && words.iter().any(|word| Path::new(word) == target);
            if names_target || identity(&file) == Some(own) {
                return Some(true);
            }
            for pair in words.windows(2) {
                if pair[0] != "include" || !followed.insert(pair[1].to_owned()) {
                    continue;
                }
                match included(&rooted(&self.root, &dir.join(pair[1]))) {
                    Some(more) => files.extend(more),
                    None => is_complete = false,
                }
            }
        }
        None
    }
}

fn rooted(root: &Path, path: &Path) -> PathBuf {
    root.join(path.strip_prefix("/").unwrap_or(path))
}

fn identity(path: &Path) -> Option<(u64, u64)> {
    fs::metadata(path).ok().map(|file| (file.dev(), file.ino()))
}

fn words(text: &str) -> Vec<&str> {
    let is_separator = |c: char| c.is_whitespace() || ";{}\"'".contains(c);
    let code = text.lines().filter_map(|line| line.split('#').next());
    code.flat_map(|line| line.split(is_separator))
        .filter(|word| !word.is_empty())
        .collect()
}

/// The files that an `include` of this path reads; `None` if its pattern is not understood.
fn included(path: &Path) -> Option<Vec<PathBuf>> {
    if !path.to_string_lossy().contains(WILDCARDS) {
        return Some(vec![path.into()]);
    }
    let mut paths = vec![PathBuf::new()];
    for part in path {
        let text = part.to_string_lossy();
        paths = if text.contains(WILDCARDS) {
            let pattern = pattern(&text)?;
            paths
                .iter()
                .flat_map(|dir| entries_matching(dir, &pattern))
                .collect()
        } else {
            paths.iter().map(|dir| dir.join(part)).collect()
        };
    }
    paths.retain(|path| !is_absent(path));
    Some(paths)
}

/// Translates one part of a path from the syntax of glob(3). The crate has no escapes and no
/// classes like `[[:digit:]]`.
fn pattern(part: &str) -> Option<Pattern> {
    if part.contains('\\') || part.contains("[:") {
        return None;
    }
    Pattern::new(&part.replace("[^", "[!").replace("**", "*")).ok()
}

fn entries_matching(dir: &Path, pattern: &Pattern) -> Vec<PathBuf> {
    let options = MatchOptions {
        require_literal_leading_dot: true,
        ..MatchOptions::new()
    };
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    let matching =
        entries.filter(|it| pattern.matches_with(&it.file_name().to_string_lossy(), options));
    matching.map(|entry| entry.path()).collect()
}

fn is_absent(path: &Path) -> bool {
    let error = fs::symlink_metadata(path).err();
    error
        .is_some_and(|error| matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Searches for `target` in a directory that also has an `nginx.conf` with this text, and an
    /// empty `other/snippet`.
    fn search(text: &str, target: &str) -> Option<bool> {
        let dir = tempfile::tempdir().unwrap();
        for (name, text) in [("nginx.conf", text), ("other/snippet", ""), (target, "")] {
            let path = dir.path().join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        }
        let config = NginxConfig::find("/".into(), vec![dir.path().join("nginx.conf")]).unwrap();
        config.includes(&dir.path().join(target))
    }

    #[test]
    fn a_pattern_includes_what_it_does_in_nginx() {
        for (pattern, target, is_included) in [
            ("*/*.conf", "site/a.conf", true),
            ("*/*.conf", "site/a.bak", false),
            ("*/*.conf", "site/.a.conf", false),
            ("site/.*.conf", "site/.a.conf", true),
            ("web*.conf", "web.conf", true),
            ("extra*.conf", "web.conf", false),
            ("extra*.conf", "site/web.conf", false),
            ("site/?.conf", "site/a.conf", true),
            ("site/?.conf", "site/ab.conf", false),
            ("site/[0-4]*", "site/10-web", true),
            ("site/[0-4]*", "site/50-web", false),
            ("site/[^_]*", "site/web", true),
            ("site/[^_]*", "site/_web", false),
            ("site/[!_]*", "site/_web", false),
            ("**/**.conf", "site/a.conf", true),
            ("**/*.conf", "site/deep/a.conf", false),
            ("*/web.conf", "site/web.conf", true),
            ("*/web.conf", "site/api.conf", false),
        ] {
            let found = search(&format!("include {pattern};"), target);
            assert_eq!(found, Some(is_included), "{pattern} and {target}");
        }
    }

    #[test]
    fn a_snippet_that_every_server_includes_counts_as_one_file() {
        let servers = "server { include other/snippet; }\n".repeat(FILES_MAX);
        assert_eq!(search(&servers, "web.conf"), Some(false));
    }

    #[test]
    fn an_unreadable_include_leaves_a_doubt_unless_another_has_the_target() {
        for doubt in ["include missing.conf;", "include [[:digit:]]*.conf;"] {
            assert_eq!(search(doubt, "web.conf"), None, "{doubt}");
            assert_eq!(
                search(&format!("{doubt} include web.conf;"), "web.conf"),
                Some(true),
                "{doubt}"
            );
        }
    }
}
