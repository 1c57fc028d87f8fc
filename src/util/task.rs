//! Gives all tasks one type, because tokio compiles a task's whole harness twice for each type that is spawned.

use std::pin::Pin;

/// A task whose type is erased.
pub type BoxedTask = Pin<Box<dyn Future<Output = ()> + Send>>;

/// Erases the type of a task, at the price of one allocation.
pub fn boxed(task: impl Future<Output = ()> + Send + 'static) -> BoxedTask {
    Box::pin(task)
}
