//! The process to which a node's code belongs. One test simulates many processes on one thread, so
//! each task, thread and call of a node has to name its own. Outside a simulation this does nothing.

#[cfg(not(any(test, feature = "testing")))]
pub use self::real::{Entered, Process};
#[cfg(any(test, feature = "testing"))]
pub use super::simulation::{Entered, Process};

/// The counterparts of the simulation's types, which describe the methods.
#[cfg(not(any(test, feature = "testing")))]
#[expect(clippy::unused_self, reason = "the simulation's methods need it")]
mod real {
    use std::marker::PhantomData;

    use phalanx_proto::proto::store::lamport::Lamport;
    use tokio::runtime::Handle;

    use crate::util::task::{BoxedTask, ThreadJob};

    #[derive(Clone, Default)]
    pub struct Process(());

    pub struct Entered<'a>(PhantomData<&'a Process>);

    impl Process {
        #[inline]
        pub fn current() -> Self {
            Self(())
        }

        #[inline]
        pub fn enter(&self) -> Entered<'_> {
            Entered(PhantomData)
        }

        pub fn paused_runtime(&self) -> Option<&Handle> {
            None
        }

        pub fn run<F: Future>(&self, future: F) -> F {
            future
        }

        pub(crate) fn run_boxed(&self, task: BoxedTask) -> BoxedTask {
            task
        }

        pub(crate) fn take_turns(&self, job: ThreadJob) -> ThreadJob {
            job
        }

        #[inline]
        pub(crate) fn share_versions(&self, _clock: &Lamport) {}
    }
}
