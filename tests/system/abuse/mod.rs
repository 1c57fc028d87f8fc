//! Attacks local nodes with a malicious peer built on bare quinn and rustls, and with bad files and
//! calls. Each test is named after its case in `README.md`.

mod callers;
mod device;
mod files;
mod home;
mod issuer;
mod lies;
mod messages;
pub(crate) mod peer;
mod process;
mod quic;
mod table;
mod tls;
pub(crate) mod wire;
mod world;
