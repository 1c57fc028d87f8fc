//! Recognises nginx's processes by their titles, and finds out whether one includes a file.
//!
//! A process's *title* is the text with which nginx overwrites its command line, and which `ps`
//! shows. The *target* is the file that the agent generates.

use std::{fs, path::Path};

use super::{
    nginx_config::{ConfigLocation, Inclusion, NginxConfig},
    nginx_upstreams::AddressUses,
};
use crate::agent::balancers::process::HostProcess;

/// The titles of a worker before a reload has replaced it, and after.
pub(super) const WORKER_TITLE: &str = "nginx: worker process";
pub(super) const OLD_WORKER_TITLE: &str = "nginx: worker process is shutting down";
const MASTER_TITLE: &str = "nginx: master process";
/// The prefix of every title. A process that is starting still has its command line instead.
const TITLE_PREFIX: &str = "nginx: ";
/// The options with which nginx exits without serving.
const ONE_SHOT_OPTIONS: [&str; 5] = ["-s", "-t", "-T", "-v", "-V"];

pub(super) fn is_process_name(name: &str) -> bool {
    name == "nginx" || name == "openresty"
}

/// Whether a process is a master.
///
/// A new worker has its master's title until it has set itself up. The new master of an upgrade is
/// a master's child too, but it has executed the binary.
pub(super) fn is_master(process: HostProcess) -> bool {
    if !has_master_title(process) {
        return false;
    }

    let is_new_worker = process.is_fork() && process.parent().is_some_and(has_master_title);
    !is_new_worker
}

fn has_master_title(process: HostProcess) -> bool {
    process.title().starts_with(MASTER_TITLE)
}

/// Whether a process is a worker whose master has ended.
pub(super) fn is_orphan(process: HostProcess) -> bool {
    process.title().starts_with(WORKER_TITLE) && !process.parent().is_some_and(is_master)
}

/// Searches a master's configuration for the target.
pub(super) fn inclusion(master: HostProcess, target: &Path) -> Inclusion {
    match find_config(master, &master.arguments()) {
        Some(config) => config.inclusion(target),
        None => Inclusion::Unreadable,
    }
}

/// The addresses that a master's configuration uses beside the target's servers.
pub(super) fn uses_beside(master: HostProcess, target: &Path) -> AddressUses {
    let config = find_config(master, &master.arguments());
    config.map_or_default(|config| config.uses_beside(target))
}

/// The location of a master's configuration; `None` for any other process.
pub(super) fn config_location(process: HostProcess) -> Option<ConfigLocation> {
    if !is_master(process) {
        return None;
    }

    let config = find_config(process, &process.arguments())?;
    config.into_location()
}

/// Whether a process is about to become a master, and may have read the target already.
pub(super) fn is_starting(process: HostProcess, target: &Path) -> bool {
    let arguments = process.arguments();
    let is_one_shot = arguments
        .iter()
        .any(|argument| ONE_SHOT_OPTIONS.contains(&argument.as_str()));
    if arguments.is_empty() || is_one_shot {
        return false;
    }

    let has_set_title = arguments.join(" ").starts_with(TITLE_PREFIX);
    if has_set_title {
        return false;
    }

    inclusion(process, target) != Inclusion::Absent
}

/// Finds the configuration that a process names in the `arguments` of its command line.
fn find_config(process: HostProcess, arguments: &[String]) -> Option<NginxConfig> {
    // `-p` sets the prefix of relative paths, and `-c` the main file. Without `-c`, the path is
    // compiled into nginx, so the usual ones are tried.
    let working_dir = fs::read_link(process.path("cwd")).unwrap_or_default();
    let prefix_option = option_value(arguments, "-p").unwrap_or("");
    let prefix = working_dir.join(prefix_option);
    let binary = fs::read_link(process.path("exe")).unwrap_or_default();
    let beside_binary = binary.with_file_name("../conf/nginx.conf");

    let candidates = match option_value(arguments, "-c") {
        Some(file) => vec![prefix.join(file)],
        None => vec![
            prefix.join("conf/nginx.conf"),
            beside_binary,
            "/etc/nginx/nginx.conf".into(),
        ],
    };

    // The process may see other files than the agent does, as in a container. If the agent may not
    // access that root, it uses its own.
    let mut root = process.path("root");
    if !root.exists() {
        root = "/".into();
    }

    NginxConfig::find(root, candidates)
}

/// The argument that follows `option`.
fn option_value<'a>(arguments: &'a [String], option: &str) -> Option<&'a str> {
    let index = arguments.iter().position(|argument| argument == option)?;
    arguments.get(index + 1).map(String::as_str)
}
