//! The messages of the keepers of rate limits.
#![no_main]

phalanx_fuzz::program!("keeper");
