//! Searches a configuration of nginx, and the files that it includes, for a generated file.
//!
//! That file is the *target*. The *main file* is the one that nginx reads first, usually
//! `nginx.conf`.
//!
//! This tells which of several nginx is the balancer. The files do not show what nginx has loaded.

use std::{
    collections::{BTreeSet, VecDeque},
    fs,
    io::ErrorKind,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
};

use glob::{MatchOptions, Pattern};

use super::nginx_upstreams::{AddressUses, Upstreams};

/// The maximum number of files that are searched in one configuration.
const FILES_MAX: usize = 10_000;
/// The characters that make nginx pass a path to glob(3).
const WILDCARDS: [char; 3] = ['*', '?', '['];

pub(super) struct NginxConfig {
    /// The directory at which nginx's paths begin. A container has its own.
    root: PathBuf,
    /// The path of the main file, as nginx sees it.
    main: PathBuf,
}

/// The location of a main file, which stays the same across edits and restarts.
#[derive(PartialEq, Eq)]
pub(super) struct ConfigLocation {
    root: FileId,
    pub(super) main: PathBuf,
}

/// Identifies a file or a directory, whatever its path.
#[derive(Clone, Copy, PartialEq, Eq)]
struct FileId {
    device: u64,
    inode: u64,
}

/// The relation between the current files of a configuration and the target.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Inclusion {
    /// The files include the target, or name its path.
    Included,
    Absent,
    /// The answer depends on something that the agent cannot read.
    Unreadable,
}

impl NginxConfig {
    /// The configuration whose main file is the first of the candidates that exists.
    pub(super) fn find(root: PathBuf, candidates: Vec<PathBuf>) -> Option<Self> {
        let main = candidates
            .into_iter()
            .find(|file| under_root(&root, file).exists())?;
        Some(Self { root, main })
    }

    pub(super) fn into_location(self) -> Option<ConfigLocation> {
        let root = file_id(&self.root)?;
        Some(ConfigLocation {
            root,
            main: self.main,
        })
    }

    /// Searches the files for the target.
    pub(super) fn inclusion(&self, target: &Path) -> Inclusion {
        self.search(target).unwrap_or(Inclusion::Unreadable)
    }

    /// Returns `None` if the answer depends on something that cannot be read, or on too many files.
    fn search(&self, target: &Path) -> Option<Inclusion> {
        let target = std::path::absolute(target).ok()?;
        let target_id = file_id(&target)?;

        // A container can have a copy at the same path.
        let is_same_under_root = file_id(&under_root(&self.root, &target)) == Some(target_id);

        self.visit_files(|path, _, words| {
            let names_target =
                is_same_under_root && words.iter().any(|word| Path::new(word) == target);
            let is_target = file_id(path) == Some(target_id);
            names_target || is_target
        })
    }

    /// The addresses to which the files pass requests, apart from the servers of the target. Files
    /// that cannot be read add none.
    pub(super) fn uses_beside(&self, target: &Path) -> AddressUses {
        let mut upstreams = Upstreams::default();
        self.visit_files(|path, text, _| {
            upstreams.add_file(path, text);
            false
        });

        // A container can have a copy at the same path.
        let target = std::path::absolute(target).unwrap_or_default();
        let target_ids = [file_id(&target), file_id(&under_root(&self.root, &target))];

        let mut uses = AddressUses::new();
        for (address, path) in upstreams.into_uses() {
            if !target_ids.contains(&file_id(&path)) {
                let below_root = path.strip_prefix(&self.root).unwrap_or(&path);
                uses.insert((address, Path::new("/").join(below_root)));
            }
        }
        uses
    }

    /// Calls `is_sought` with the path, the text and the words of each file, until it returns
    /// `true`. Returns `None` if it never does, and not all files could be read.
    fn visit_files(
        &self,
        mut is_sought: impl FnMut(&Path, &str, &[&str]) -> bool,
    ) -> Option<Inclusion> {
        // nginx resolves a relative `include` against the main file's directory.
        let dir = self.main.parent()?;

        let mut queue = VecDeque::from([under_root(&self.root, &self.main)]);

        // Thousands of servers may include the same snippets.
        let mut seen_includes = BTreeSet::new();
        // This stays set only if every file and pattern can be read.
        let mut is_complete = true;

        for _ in 0..FILES_MAX {
            let Some(path) = queue.pop_front() else {
                return is_complete.then_some(Inclusion::Absent);
            };

            let Ok(bytes) = fs::read(&path) else {
                is_complete = false;
                continue;
            };

            let text = String::from_utf8_lossy(&bytes);
            let words = split_words(&text);
            if is_sought(&path, &text, &words) {
                return Some(Inclusion::Included);
            }

            for argument in include_arguments(&words) {
                let is_new = seen_includes.insert(argument.to_owned());
                if !is_new {
                    continue;
                }

                let include_path = under_root(&self.root, &dir.join(argument));
                let Some(paths) = included_files(&include_path) else {
                    is_complete = false;
                    continue;
                };

                queue.extend(paths);
            }
        }

        None
    }
}

/// The path at which the agent finds a file that nginx sees at `path`.
fn under_root(root: &Path, path: &Path) -> PathBuf {
    root.join(path.strip_prefix("/").unwrap_or(path))
}

fn file_id(path: &Path) -> Option<FileId> {
    let metadata = fs::metadata(path).ok()?;
    Some(FileId {
        device: metadata.dev(),
        inode: metadata.ino(),
    })
}

/// Splits a configuration into its words, without comments.
pub(super) fn split_words(text: &str) -> Vec<&str> {
    let is_separator = |character: char| character.is_whitespace() || ";{}\"'".contains(character);

    text.lines()
        .filter_map(|line| line.split('#').next())
        .flat_map(|line| line.split(is_separator))
        .filter(|word| !word.is_empty())
        .collect()
}

/// The word after each `include`.
fn include_arguments<'a>(words: &[&'a str]) -> impl Iterator<Item = &'a str> {
    words
        .array_windows()
        .filter(|[keyword, _]| *keyword == "include")
        .map(|[_, pattern]| *pattern)
}

/// The files that an `include` of this path reads; `None` if its pattern is not understood.
fn included_files(path: &Path) -> Option<Vec<PathBuf>> {
    if !path.to_string_lossy().contains(WILDCARDS) {
        return Some(vec![path.into()]);
    }

    let mut paths = vec![PathBuf::new()];
    for part in path {
        let text = part.to_string_lossy();
        paths = if text.contains(WILDCARDS) {
            let pattern = parse_pattern(&text)?;
            paths
                .iter()
                .flat_map(|dir| entries_matching(dir, &pattern))
                .collect()
        } else {
            paths.iter().map(|dir| dir.join(part)).collect()
        };
    }

    // Like glob(3), a pattern yields only the paths that exist.
    paths.retain(|path| !is_absent(path));
    Some(paths)
}

/// Translates one part of a path from the syntax of glob(3). The `glob` crate has no escapes and no
/// classes like `[[:digit:]]`.
fn parse_pattern(part: &str) -> Option<Pattern> {
    if part.contains('\\') || part.contains("[:") {
        return None;
    }

    let translated = part.replace("[^", "[!").replace("**", "*");
    Pattern::new(&translated).ok()
}

fn entries_matching(dir: &Path, pattern: &Pattern) -> Vec<PathBuf> {
    let options = MatchOptions {
        require_literal_leading_dot: true,
        ..MatchOptions::new()
    };

    let Ok(entries) = fs::read_dir(dir) else {
        return Vec::new();
    };

    entries
        .flatten()
        .filter(|entry| pattern.matches_with(&entry.file_name().to_string_lossy(), options))
        .map(|entry| entry.path())
        .collect()
}

fn is_absent(path: &Path) -> bool {
    let Err(error) = fs::symlink_metadata(path) else {
        return false;
    };

    matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Searches for `target` in a directory that also has an `nginx.conf` with this text, and an
    /// empty `other/snippet`. Returns whether the target is included; `None` if that is unknown.
    fn search(text: &str, target: &str) -> Option<bool> {
        let dir = tempfile::tempdir().unwrap();
        for (name, text) in [("nginx.conf", text), ("other/snippet", ""), (target, "")] {
            let path = dir.path().join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        }

        let main = dir.path().join("nginx.conf");
        let config = NginxConfig::find("/".into(), vec![main]).unwrap();
        match config.inclusion(&dir.path().join(target)) {
            Inclusion::Included => Some(true),
            Inclusion::Absent => Some(false),
            Inclusion::Unreadable => None,
        }
    }

    #[test]
    fn an_include_pattern_matches_the_same_files_as_in_nginx() {
        for (pattern, target) in [
            ("*/*.conf", "site/a.conf"),
            ("site/.*.conf", "site/.a.conf"),
            ("web*.conf", "web.conf"),
            ("site/?.conf", "site/a.conf"),
            ("site/[0-4]*", "site/10-web"),
            ("site/[^_]*", "site/web"),
            ("**/**.conf", "site/a.conf"),
            ("*/web.conf", "site/web.conf"),
        ] {
            let result = search(&format!("include {pattern};"), target);
            assert_eq!(result, Some(true), "{pattern} and {target}");
        }

        for (pattern, target) in [
            ("*/*.conf", "site/a.bak"),
            ("*/*.conf", "site/.a.conf"),
            ("extra*.conf", "web.conf"),
            ("extra*.conf", "site/web.conf"),
            ("site/?.conf", "site/ab.conf"),
            ("site/[0-4]*", "site/50-web"),
            ("site/[^_]*", "site/_web"),
            ("site/[!_]*", "site/_web"),
            ("**/*.conf", "site/deep/a.conf"),
            ("*/web.conf", "site/api.conf"),
        ] {
            let result = search(&format!("include {pattern};"), target);
            assert_eq!(result, Some(false), "{pattern} and {target}");
        }
    }

    #[test]
    fn a_snippet_that_every_server_includes_counts_as_one_file() {
        let servers = "server { include other/snippet; }\n".repeat(FILES_MAX);
        assert_eq!(search(&servers, "web.conf"), Some(false));
    }

    #[test]
    fn an_unreadable_include_leaves_the_result_unknown_unless_another_has_the_target() {
        for unreadable in ["include missing.conf;", "include [[:digit:]]*.conf;"] {
            assert_eq!(search(unreadable, "web.conf"), None, "{unreadable}");

            let with_target = format!("{unreadable} include web.conf;");
            assert_eq!(search(&with_target, "web.conf"), Some(true), "{unreadable}");
        }
    }
}
