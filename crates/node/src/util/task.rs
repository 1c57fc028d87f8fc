//! Helpers for tasks: erased types, so that less code is compiled, and counterparts of tokio's
//! functions that a seeded test can replay.

use std::pin::Pin;

use tokio::task::JoinHandle;

use super::process::Process;

/// The common type of all tasks. tokio compiles a task's entire harness twice for each type that is
/// spawned.
pub type BoxedTask = Pin<Box<dyn Future<Output = ()> + Send>>;

pub(crate) type ThreadJob = Box<dyn FnOnce() + Send>;

/// Erases the type of a task, at the price of one allocation. The task belongs to the caller's
/// process.
pub fn boxed(task: impl Future<Output = ()> + Send + 'static) -> BoxedTask {
    Process::current().run_boxed(Box::pin(task))
}

/// Makes a task that has an output belong to the caller's process.
pub fn inherit<F: Future>(task: F) -> impl Future<Output = F::Output> {
    Process::current().run(task)
}

/// A future whose code is compiled with the function that returns it.
///
/// The body of an `async fn` is compiled in each crate that awaits it, and so again after every
/// change to an application. Public functions put their large, rarely run bodies behind this type.
pub(crate) type BoxedCall<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// Runs blocking work on tokio's pool. A simulation waits for the work instead, since the time at
/// which another thread finishes differs between runs.
pub(crate) fn spawn_blocking<R: Send + 'static>(
    work: impl FnOnce() -> R + Send + 'static,
) -> JoinHandle<R> {
    #[cfg(any(test, feature = "testing"))]
    if Process::current().paused_runtime().is_some() {
        return tokio::spawn(inherit(super::simulation::turns::run_blocking(work)));
    }

    tokio::task::spawn_blocking(work)
}

/// Returns the output of the future that is ready first. If both are, `rng` chooses.
///
/// An unbiased `select!` is as fair, but its generator cannot be seeded.
pub async fn race<T>(
    rng: &mut fastrand::Rng,
    first: impl Future<Output = T>,
    second: impl Future<Output = T>,
) -> T {
    if rng.bool() {
        tokio::select! {
            biased;
            output = first => output,
            output = second => output,
        }
    } else {
        tokio::select! {
            biased;
            output = second => output,
            output = first => output,
        }
    }
}
