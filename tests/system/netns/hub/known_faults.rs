//! The faults behind a hub that docs/internals/known-faults.md lists. Each test expects to fail.

use super::{Net, require, start, until_steered};

#[tokio::test]
#[should_panic(expected = "the undrain is confirmed")]
async fn an_undrain_in_one_spoke_is_confirmed_by_the_balancer_of_the_other() {
    let net = Net::new(&["ip", "nft"]).filter(|_| require("haproxy", "-v"));
    // A skipped test must end with the expected panic too.
    let mut net = net.expect("skipped: whether the undrain is confirmed");

    let (_relay, sites) = start(&mut net).await;
    until_steered(&sites).await;
    sites.run("east-1", "drain web-1 --force --wait 60");

    let undrain = "undrain web-1 --wait 5 --socket east-1.sock";
    let outcome = sites.desk.run_line(undrain);
    assert_eq!(outcome.code, Some(0), "the undrain is confirmed");
}
