//! Tests that neither a write nor a drain counts as confirmed by nodes that have not answered.

use std::assert_matches;

use phalanx::{
    Error,
    lb::{
        Fleet,
        drain::{DrainRules, DrainState, Drains},
        external::{BalancerView, Carried},
    },
    testing::TestCluster,
};
use tokio::time::{advance, sleep};

use super::{order, secs};

#[tokio::test(start_paused = true)]
async fn a_node_that_is_cut_off_names_its_lost_members_as_missing() -> Result<(), Error> {
    let nodes = TestCluster::start(3).await?;
    nodes.partition(&[&[0]]);
    nodes
        .until("it is alone", |all| {
            all[0].cluster_size() == 1 && all[1].cluster_size() == 2
        })
        .await;
    let alone = nodes[0]
        .broadcast_confirmed("routes", "a", &1, secs(5))
        .await?;
    assert!(
        alone
            .missing
            .iter()
            .eq(&[nodes[1].node_id(), nodes[2].node_id()]),
        "{alone:?}"
    );
    let majority = nodes[1]
        .broadcast_confirmed("routes", "b", &1, secs(5))
        .await?;
    assert!(
        majority.missing.is_empty() && majority.reached.len() == 2,
        "{majority:?}"
    );
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_leaver_is_waited_for_unless_it_said_that_no_balancer_outlasts_it() -> Result<(), Error> {
    for has_said in [true, false] {
        let nodes = TestCluster::start(2).await?;
        let mut rules = DrainRules::default();
        rules.doubts_leavers = true;
        let drains = Drains::attach_with(&nodes[0], rules)?;
        drains.set_serving("web-1", false)?;
        let _fleet = has_said.then(|| Fleet::attach(&nodes[1])).transpose()?;
        sleep(secs(5)).await;
        nodes[1].stop().await?;
        drains.start("web-1", order())?;
        sleep(secs(30)).await;
        assert_eq!(
            drains.status("web-1").state == DrainState::Drained,
            has_said
        );
        let ended = drains.wait_drained("web-1", secs(400)).await;
        assert_eq!(ended.is_ok(), has_said, "{ended:?}");
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_query_gets_a_fresh_count_of_twenty_thousand_backends_or_else_the_last_report()
-> Result<(), Error> {
    let nodes = TestCluster::start(2).await?;
    let (asking, counting) = (Fleet::attach(&nodes[0])?, Fleet::attach(&nodes[1])?);
    let (balancer, mut view) = (counting.balancer("haproxy"), BalancerView::default());
    let names = || (0..20_000).map(|number| format!("checkout-frankfurt-{number:05}"));
    view.carried = names()
        .map(|name| {
            (
                name,
                Carried {
                    open: 1,
                    obeys: false,
                },
            )
        })
        .collect();
    view.members.insert("checkout".into(), names().collect());
    let mut queries = balancer.load_queries();
    let count = async {
        let _query = queries.recv().await;
        balancer.report_all(view);
    };
    let (fresh, ()) = tokio::join!(asking.everywhere(secs(5)), count);
    for mut answers in [fresh?, asking.everywhere(secs(5)).await?] {
        assert_eq!(
            answers.remove(&nodes[1].node_id()).unwrap()?["haproxy"]
                .carried
                .len(),
            20_000
        );
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_query_names_a_silent_node_although_the_process_was_paused_meanwhile() -> Result<(), Error>
{
    let nodes = TestCluster::start(2).await?;
    let asking = Fleet::attach(&nodes[0])?;
    let _silent = Fleet::attach(&nodes[1])?;
    nodes.partition(&[&[0]]);

    let pause = async {
        sleep(secs(1)).await;
        advance(secs(10)).await;
    };
    let (answers, ()) = tokio::join!(asking.everywhere(secs(2)), pause);

    let answers = answers?;
    assert_matches!(answers.get(&nodes[0].node_id()), Some(Ok(_)));
    assert_matches!(answers.get(&nodes[1].node_id()), Some(Err(_)));
    Ok(())
}
