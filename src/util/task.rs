//! Erases the types of futures, so that less code is compiled.

use std::pin::Pin;

/// The one type of all tasks. tokio compiles a task's whole harness twice for each type that is
/// spawned.
pub type BoxedTask = Pin<Box<dyn Future<Output = ()> + Send>>;

/// Erases the type of a task, at the price of one allocation.
pub fn boxed(task: impl Future<Output = ()> + Send + 'static) -> BoxedTask {
    Box::pin(task)
}

/// A future whose code is compiled with the function that returns it.
///
/// The body of an `async fn` is compiled in each crate that awaits it, and so again after every
/// change to a program. Public functions put their large, rarely run bodies behind this type.
pub(crate) type BoxedCall<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;
