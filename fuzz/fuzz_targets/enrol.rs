//! The request to an issuer, its answer, and a token.
#![no_main]

phalanx_fuzz::program!("enrol");
