//! Decides by its mark whether nginx has loaded the *target*, the file that the agent generates.
//! Blocks, and changes nothing on the host.
//!
//! The *accepting* workers are those that no reload has replaced.

use std::{collections::BTreeSet, fs, path::Path};

use super::{
    nginx,
    nginx_config::Inclusion,
    nginx_mark::{self, HeldMark, Mark, OpenMarks},
};
use crate::agent::balancers::process::HostProcess;

/// The suggested mark is not among nginx's logs, because nginx refuses the whole file while their
/// disk is too full for a new one.
pub(super) const NO_MARK_MESSAGE: &str = "nothing shows which file nginx has loaded; add this line to the template, outside its \
    `upstream`, after reading \"The mark\" in docs/nginx.md: access_log /run/.phalanx-{{ revision }} combined if=0;";

pub(super) const HIDDEN_MARK_MESSAGE: &str = "the agent may not read the open files of nginx, which show the file that it has \
    loaded; run the agent as root with CAP_SYS_PTRACE or as the user of nginx's workers, or set `loaded`";

/// The agent's knowledge of the file that nginx runs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum NginxProof {
    /// All accepting workers hold the target's mark, or no nginx runs.
    #[default]
    Loaded,
    /// The target has no mark.
    NoMark,
    /// The agent may not read the workers' open files.
    Hidden,
    /// A worker runs another version of the target.
    OtherVersion,
    /// A worker runs no version of the target that has a mark.
    NotLoaded,
    /// Nor would a reload help, because the configuration does not include the target.
    NotIncluded,
}

impl NginxProof {
    /// Reads the marks of the `processes` of one nginx.
    pub(super) fn read(processes: &[HostProcess], target: &Path, marks: &mut OpenMarks) -> Self {
        // Without the target, there is nothing to load yet.
        if processes.is_empty() || !target.exists() {
            return Self::Loaded;
        }
        let Some(mark) = read_mark(target) else {
            return Self::NoMark;
        };

        match worst_mark(processes, &mark, marks) {
            HeldMark::Current => Self::Loaded,
            HeldMark::Hidden => Self::Hidden,
            _ if is_target_left_out(processes, target) => Self::NotIncluded,
            HeldMark::Missing => Self::NotLoaded,
            HeldMark::Other => Self::OtherVersion,
        }
    }

    /// Whether the marks show neither that nginx has the target, nor that it has not.
    pub(super) const fn is_unavailable(self) -> bool {
        matches!(self, Self::NoMark | Self::Hidden)
    }

    pub(super) const fn has_unmarked_worker(self) -> bool {
        matches!(self, Self::NotLoaded | Self::NotIncluded)
    }

    /// Fails if nginx is known to run without the target.
    pub(super) fn check(self, target: &Path) -> Result<(), String> {
        match self {
            Self::Loaded | Self::NoMark | Self::Hidden => Ok(()),
            Self::OtherVersion | Self::NotLoaded => Err(not_loaded_message(target)),
            Self::NotIncluded => Err(not_included_message(target)),
        }
    }
}

pub(super) fn not_loaded_message(target: &Path) -> String {
    format!(
        "the program has not loaded {}; reload it, and see its error log",
        target.display()
    )
}

pub(super) fn not_included_message(target: &Path) -> String {
    format!(
        "nginx runs, but does not include {}; include that file, and reload nginx",
        target.display()
    )
}

pub(super) fn read_mark(target: &Path) -> Option<Mark> {
    let contents = fs::read(target).ok()?;
    Mark::in_file(&String::from_utf8_lossy(&contents))
}

fn worst_mark(processes: &[HostProcess], mark: &Mark, marks: &mut OpenMarks) -> HeldMark {
    let is_accepting = |process: &HostProcess| process.title() == nginx::WORKER_TITLE;
    let accepting: BTreeSet<_> = processes.iter().copied().filter(is_accepting).collect();
    marks.retain_workers(&accepting);

    let mut worst = None;
    for worker in &accepting {
        let held = marks.held_by_worker(*worker, mark);

        // A worker that has just ended holds nothing.
        if is_accepting(worker) {
            worst = worst.max(Some(held));
        }
    }
    if let Some(worst) = worst {
        return worst;
    }

    // The master is about to start a worker, which will have the master's configuration.
    let others = processes.iter().copied().filter(|process| {
        let title = process.title();
        !title.is_empty() && title != nginx::OLD_WORKER_TITLE
    });
    let held = others.map(|process| nginx_mark::held_by(process, mark));
    held.max().unwrap_or(HeldMark::Current)
}

fn is_target_left_out(processes: &[HostProcess], target: &Path) -> bool {
    let mut masters = processes
        .iter()
        .filter(|process| nginx::is_master(**process));
    masters.any(|master| nginx::inclusion(*master, target) == Inclusion::Absent)
}
