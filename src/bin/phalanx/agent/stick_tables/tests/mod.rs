//! Tests of the HAProxy peer without sockets, on virtual time. The tests with the real HAProxy are
//! in `tests/system/balancers`.

mod codec;
mod fleet;
mod rules;
mod sum;
