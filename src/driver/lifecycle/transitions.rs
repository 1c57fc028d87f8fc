//! Tells a fleet of the node's starts, stops and upgrades before they happen. An event would come
//! too late for that.

#[cfg(unix)]
use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::{driver::Driver, util::sync::lock};

/// A step that the node is about to take. The hook runs on the caller's thread, under no lock.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Transition<'a> {
    /// The program has called `start`, perhaps with `enabled = false`.
    Start(Option<&'a tokio::runtime::Handle>),
    /// The node leaves. Records that the hook writes are still spread.
    Leave,
    /// The node starts, and owns this upgrade socket.
    #[cfg(unix)]
    TakeOver(&'a Path),
    /// Another process has asked for the node at this socket.
    #[cfg(unix)]
    HandOver(&'a Path),
}

type Hook = dyn Fn(Transition<'_>) + Send + Sync;

/// The hook, and what a fleet that is attached later has missed.
#[derive(Clone, Default)]
pub(in crate::driver) struct Transitions {
    hook: Option<Arc<Hook>>,
    runtime: Option<tokio::runtime::Handle>,
    #[cfg(unix)]
    socket: Option<PathBuf>,
}

impl Driver {
    /// Replaces the hook, and repeats the node's start for it.
    pub(crate) fn on_transition(&self, hook: impl Fn(Transition<'_>) + Send + Sync + 'static) {
        let hook: Arc<Hook> = Arc::new(hook);
        let missed = {
            let mut transitions = lock(&self.transitions);
            transitions.hook = Some(Arc::clone(&hook));
            transitions.clone()
        };
        #[cfg(unix)]
        if let Some(socket) = &missed.socket {
            hook(Transition::TakeOver(socket));
        }
        if let Some(runtime) = &missed.runtime {
            hook(Transition::Start(Some(runtime)));
        }
    }

    pub(in crate::driver) fn announce(&self, transition: Transition<'_>) {
        let mut transitions = lock(&self.transitions);
        match transition {
            Transition::Start(runtime) => transitions.runtime = runtime.cloned(),
            Transition::Leave => {}
            #[cfg(unix)]
            Transition::TakeOver(socket) => transitions.socket = Some(socket.into()),
            #[cfg(unix)]
            Transition::HandOver(_) => transitions.socket = None,
        }
        let hook = transitions.hook.clone();
        drop(transitions);
        if let Some(hook) = hook {
            hook(transition);
        }
    }
}
