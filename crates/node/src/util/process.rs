//! The process to which a node's code belongs. One test simulates many processes on one thread, so
//! each task, thread and call of a node has to name its own. Outside a simulation this does nothing.

#[cfg(not(any(test, feature = "testing")))]
pub use self::real::RealProcess as Process;
#[cfg(any(test, feature = "testing"))]
pub use super::simulation::SimulatedProcess as Process;

#[cfg(not(any(test, feature = "testing")))]
#[expect(clippy::unused_self, reason = "the simulation's methods need it")]
mod real {
    use std::sync::atomic::AtomicU64;

    use tokio::runtime::Handle;

    /// The counterpart of `SimulatedProcess`, which describes the methods.
    #[derive(Clone, Default)]
    pub struct RealProcess(());

    pub struct NothingEntered(());

    impl RealProcess {
        #[inline]
        pub fn current() -> Self {
            Self(())
        }

        #[inline]
        pub fn enter(&self) -> NothingEntered {
            NothingEntered(())
        }

        pub fn paused_runtime(&self) -> Option<&Handle> {
            None
        }

        pub fn run<F: Future>(&self, future: F) -> F {
            future
        }

        pub(crate) fn run_boxed<T>(&self, task: T) -> T {
            task
        }

        pub(crate) fn take_turns<T>(&self, job: T) -> T {
            job
        }

        #[inline]
        pub(crate) fn shared_version(&self) -> Option<&AtomicU64> {
            None
        }
    }
}
