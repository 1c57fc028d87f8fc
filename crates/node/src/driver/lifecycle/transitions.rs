//! Notifies the tables of the node's starts, stops and upgrades before they happen. An event would
//! come too late for that.

#[cfg(unix)]
use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::{driver::Driver, util::sync::lock};

/// A step that the node is about to take. The hook runs on the caller's thread, under no lock.
#[derive(Clone, Copy, Debug)]
pub enum Transition<'a> {
    /// The application has called `start`, perhaps with `enabled = false`.
    Start(Option<&'a tokio::runtime::Handle>),
    /// The node leaves. Records that the hook writes are still disseminated.
    Leave,
    /// The node starts, and owns this upgrade socket.
    #[cfg(unix)]
    TakeOver(&'a Path),
    /// Another process has requested the node. Records that the hook writes are still passed on.
    #[cfg(unix)]
    BeforeHandOver,
    /// The node accepts no more writes, and is handed over to the process that has requested it at
    /// this socket.
    #[cfg(unix)]
    HandOver(&'a Path),
}

impl Transition<'_> {
    /// Whether this process is about to lose the node, and this is its last chance to write.
    pub const fn ends_run(self) -> bool {
        match self {
            Self::Start(_) => false,
            Self::Leave => true,
            #[cfg(unix)]
            Self::TakeOver(_) | Self::HandOver(_) => false,
            #[cfg(unix)]
            Self::BeforeHandOver => true,
        }
    }
}

/// The tables that have a hook, in the order in which the hooks run.
#[derive(Clone, Copy)]
pub enum TransitionListener {
    Conntrack,
    Fleet,
}

type Hook = dyn Fn(Transition<'_>) + Send + Sync;

/// The hooks, and the transitions that are replayed to a table that is attached later.
#[derive(Clone, Default)]
pub(in crate::driver) struct Transitions {
    /// One hook for each `TransitionListener`, indexed by its discriminant.
    hooks: [Option<Arc<Hook>>; 2],
    /// The runtime of the last `Start`.
    runtime: Option<tokio::runtime::Handle>,
    /// The upgrade socket of the last `TakeOver`, until the node is handed over.
    #[cfg(unix)]
    socket: Option<PathBuf>,
}

impl Driver {
    /// Replaces a listener's hook, and repeats the node's start for it.
    pub fn on_transition(
        &self,
        listener: TransitionListener,
        hook: impl Fn(Transition<'_>) + Send + Sync + 'static,
    ) {
        let hook: Arc<Hook> = Arc::new(hook);
        let earlier_transitions = {
            let mut transitions = lock(&self.transitions);
            transitions.hooks[listener as usize] = Some(Arc::clone(&hook));
            transitions.clone()
        };

        #[cfg(unix)]
        if let Some(socket) = &earlier_transitions.socket {
            hook(Transition::TakeOver(socket));
        }
        if let Some(runtime) = &earlier_transitions.runtime {
            hook(Transition::Start(Some(runtime)));
        }
    }

    /// Remembers a transition for tables that are attached later, and runs the hooks.
    pub(in crate::driver) fn announce_transition(&self, transition: Transition<'_>) {
        let mut transitions = lock(&self.transitions);
        match transition {
            Transition::Start(runtime) => transitions.runtime = runtime.cloned(),
            Transition::Leave => {}
            #[cfg(unix)]
            Transition::BeforeHandOver => {}
            #[cfg(unix)]
            Transition::TakeOver(socket) => transitions.socket = Some(socket.into()),
            #[cfg(unix)]
            Transition::HandOver(_) => transitions.socket = None,
        }

        let hooks = transitions.hooks.clone();
        drop(transitions);

        for hook in hooks.into_iter().flatten() {
            hook(transition);
        }
    }
}
