//! Tests of the peer without sockets, on virtual time. `tests/system/balancers` has those with the
//! real HAProxy.

mod codec;
mod fleet;
mod rules;
mod sum;
