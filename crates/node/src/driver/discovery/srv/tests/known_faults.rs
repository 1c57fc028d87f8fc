//! The faults of lookups that docs/internals/known-faults.md lists. Each test expects to fail.

use super::{
    SERVICE, TYPE, Via, encode, query_type, reply, server,
    sources::{LOOKUP_TIMEOUT, ONLY_TCP, a_record},
    srv_record,
};
use crate::driver::discovery::srv::records::{DnsRecords, look_up};

#[tokio::test]
#[should_panic(expected = "all addresses are found")]
async fn a_services_host_keeps_all_addresses_at_a_server_that_shortens_its_datagrams() {
    let server = server(|question, transport| {
        let last = if transport == Via::Tcp { 8 } else { 3 };
        let records = if query_type(question) == TYPE::SRV {
            vec![srv_record(0, 0, 80, "web.test")]
        } else {
            (1..=last).map(a_record).collect()
        };
        vec![encode(&reply(question, records))]
    })
    .await;

    let servers = [server];
    let answer = look_up(SERVICE, DnsRecords::Srv, &servers, ONLY_TCP, LOOKUP_TIMEOUT).await;

    assert_eq!(answer.unwrap().targets.len(), 8, "all addresses are found");
}
