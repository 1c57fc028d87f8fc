//! The allocator and entry point that the binaries in `fuzz_targets` share.

/// A core allocates all the time: with the system's allocator an execution takes a fifth longer.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Defines the libFuzzer entry point for the named target.
#[macro_export]
macro_rules! program {
    ($name:literal) => {
        const TARGET: phalanx_sim::fuzzing::Target =
            phalanx_sim::fuzzing::target($name).expect("a known target");
        libfuzzer_sys::fuzz_target!(|bytes: &[u8]| TARGET(bytes));
    };
}
