//! Tests of the peer without sockets, on virtual time. `tests/balancers` has those with the real HAProxy.

mod codec;
mod fleet;
mod rules;
mod sum;
