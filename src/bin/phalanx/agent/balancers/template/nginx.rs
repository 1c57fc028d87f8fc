//! Recognises nginx's processes by their titles, and finds out whether one includes a file.

use std::{fs, path::Path};

use super::nginx_config::{ConfigPlace, Inclusion, NginxConfig};
use crate::agent::balancers::process::HostProcess;

/// The titles of a worker before a reload has replaced it, and after.
pub(super) const ACCEPTING: &str = "nginx: worker process";
pub(super) const RETIRING: &str = "nginx: worker process is shutting down";
const MASTER: &str = "nginx: master process";
/// The beginning of every title. A process that is starting still has its command line instead.
const TITLED: &str = "nginx: ";
/// With these options nginx exits without serving.
const ONE_SHOT_OPTIONS: [&str; 5] = ["-s", "-t", "-T", "-v", "-V"];

pub(super) fn is_name(name: &str) -> bool {
    name == "nginx" || name == "openresty"
}

/// A new worker has its master's title until it has set itself up. The new master of an upgrade is
/// a master's child too, but it has executed the program.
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

/// Searches a master's configuration for the target.
pub(super) fn inclusion(master: HostProcess, target: &Path) -> Inclusion {
    config(master, &master.words()).map_or(Inclusion::Unreadable, |config| config.inclusion(target))
}

/// The place of a master's configuration; `None` for any other process.
pub(super) fn config_place(process: HostProcess) -> Option<ConfigPlace> {
    if !is_master(process) {
        return None;
    }
    config(process, &process.words())?.into_place()
}

/// Whether a process is about to become a master, and may have read the target already.
pub(super) fn is_starting(process: HostProcess, target: &Path) -> bool {
    let arguments = process.words();
    let is_one_shot = arguments
        .iter()
        .any(|argument| ONE_SHOT_OPTIONS.contains(&argument.as_str()));
    if arguments.is_empty() || is_one_shot || arguments.join(" ").starts_with(TITLED) {
        return false;
    }
    !matches!(
        inclusion(process, target),
        Inclusion::Copy | Inclusion::Absent
    )
}

/// Finds the configuration that a process names in the `words` of its command line.
fn config(process: HostProcess, arguments: &[String]) -> Option<NginxConfig> {
    let option = |name: &str| arguments.iter().skip_while(|word| *word != name).nth(1);
    let prefix = fs::read_link(process.path("cwd"))
        .unwrap_or_default()
        .join(option("-p").map_or("", String::as_str));
    let beside_program = fs::read_link(process.path("exe"))
        .unwrap_or_default()
        .with_file_name("../conf/nginx.conf");
    let files = match option("-c") {
        Some(file) => vec![prefix.join(file)],
        None => vec![
            prefix.join("conf/nginx.conf"),
            beside_program,
            "/etc/nginx/nginx.conf".into(),
        ],
    };
    let root = Some(process.path("root"))
        .filter(|root| root.exists())
        .unwrap_or_else(|| "/".into());
    NginxConfig::find(root, files)
}
