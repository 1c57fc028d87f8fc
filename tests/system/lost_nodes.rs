//! A drain waits a minute of real time for a node that is lost.

use crate::support::{agents::Desk, wait::until};

#[tokio::test]
async fn a_drain_names_the_node_whose_balancer_never_confirmed() {
    let desk = Desk::new();
    let one = desk.start("lb-1", &[]).await;
    let _majority = desk.start("lb-3", &[&one]).await;
    let cluster = format!("bind-port = 0\nseeds = [{:?}]", one.address);
    desk.configure("lb-2", &cluster, "[haproxy]\nsocket = 'nowhere.sock'");
    let mut two = desk.start_configured("lb-2").await;
    until("all are members", || {
        desk.status(&one, &["lb-2", "lb-3"]) == ["alive"; 2]
    })
    .await;
    desk.ok(&one, &["backends", "add", "web-1", "10.0.0.1:80"]);
    until("its balancer is known", || {
        desk.ok(&one, &["keys"]).contains("lb-balancers")
    })
    .await;
    two.kill();
    assert!(
        desk.fails(&one, &["drain", "web-1", "--wait", "2s"], 1)
            .contains("lb-2")
    );
    let at = desk.json(&one, &["backends"])["backends"][0]["balancers"][0].take();
    assert!(
        at["node_id"] == "lb-2" && at["answer"]["because"].is_string(),
        "{at}"
    );
    let lenient = desk.fails(&one, &["drain", "web-1", "--wait", "2m"], 0);
    assert!(lenient.contains("lb-2 never confirmed"), "{lenient}");
    let strict = desk.fails(&one, &["drain", "web-1", "--wait", "--strict"], 1);
    assert!(strict.contains("lb-2 never confirmed"), "{strict}");
}
