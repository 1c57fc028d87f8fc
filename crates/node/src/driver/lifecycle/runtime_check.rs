//! Checks that the caller's tokio runtime has I/O and timers. tokio only reveals their absence by
//! panicking (tokio-rs/tokio#8361). The panic is caught, but the application's panic hook sees it:
//! hiding it would mean replacing the hook, which belongs to the entire process.

use std::{panic::catch_unwind, time::Duration};

use phalanx_proto::Error;
use tokio::runtime::Handle;

use crate::driver::core_clock;

/// Fails unless a node can run on the current runtime.
pub(in crate::driver) fn check() -> Result<(), Error> {
    if Handle::try_current().is_err() {
        return Err(Error::NoRuntime);
    }

    let probed = catch_unwind(|| {
        drop(tokio::time::sleep(Duration::ZERO));
        // The in-memory network needs no sockets.
        if core_clock::paused_runtime().is_none() {
            drop(open_socket()); // a failure is reported when the node binds
        }
    });
    probed.map_err(|_| Error::NoRuntime)
}

#[cfg(unix)]
fn open_socket() -> std::io::Result<tokio::net::UnixDatagram> {
    tokio::net::UnixDatagram::unbound()
}

#[cfg(not(unix))]
fn open_socket() -> std::io::Result<tokio::net::UdpSocket> {
    let socket = std::net::UdpSocket::bind((std::net::Ipv4Addr::LOCALHOST, 0))?;
    socket.set_nonblocking(true)?;
    tokio::net::UdpSocket::from_std(socket)
}

#[cfg(test)]
mod tests {
    use tokio::runtime::Builder;

    use super::*;

    fn passes_check(builder: &mut Builder) -> bool {
        let runtime = builder.build().unwrap();
        runtime.block_on(async { check().is_ok() })
    }

    #[test]
    fn a_runtime_without_timers_or_sockets_is_refused() {
        assert!(passes_check(Builder::new_current_thread().enable_all()));

        for builder in [
            &mut Builder::new_current_thread(),
            &mut Builder::new_multi_thread(),
        ] {
            assert!(!passes_check(builder.enable_io()));
            assert!(!passes_check(builder));
            assert!(check().is_err());
        }

        assert!(!passes_check(Builder::new_current_thread().enable_time()));
    }
}
