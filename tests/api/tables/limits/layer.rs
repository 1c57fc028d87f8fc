//! Tests the tower layer for servers.

use hyper::{Request, Response};
use phalanx::{
    Cluster, Config,
    lb::limits::{LimitLayer, LimitRule, LimitRules, Limits, Rate},
};
use tower::{BoxError, Layer as _, ServiceExt as _, service_fn};

#[tokio::test]
async fn a_limit_layer_follows_the_rules_and_keeps_the_headers_of_a_backend() -> Result<(), BoxError>
{
    let cluster = Cluster::new(Config::default())?;
    let rules = LimitRules::attach(&cluster)?;
    let layer = LimitLayer::by_rules(Limits::attach(&cluster)?, rules.clone(), |head| {
        Some(head.uri.to_string())
    });
    let backend = service_fn(|request: Request<()>| async move {
        let own = request
            .uri()
            .path()
            .ends_with("own")
            .then_some(("x-ratelimit-limit", "5000"));
        own.into_iter()
            .fold(Response::builder(), |head, (name, value)| {
                head.header(name, value)
            })
            .body(())
    });
    let ask = async |path: &str| {
        let response = layer
            .layer(backend)
            .oneshot(Request::get(path).body(()).unwrap())
            .await
            .unwrap();
        let limit = response
            .headers()
            .get("x-ratelimit-limit")
            .map_or("none", |it| it.to_str().unwrap());
        format!("{} {limit}", response.status().as_u16())
    };
    assert_eq!(ask("/a").await, "200 none");
    let mut dry_run = LimitRule::new("/a*", Rate::per_hour(0));
    dry_run.dry_run = true;
    rules.set("trial", dry_run)?;
    rules.set("all", LimitRule::new("*", Rate::per_hour(1)))?;
    rules.set("free", LimitRule::unlimited("/free"))?;
    for (path, answers) in [
        ("/a", ["200 1", "429 1"]),
        ("/own", ["200 5000", "429 1"]),
        ("/free", ["200 none", "200 none"]),
    ] {
        assert_eq!([ask(path).await, ask(path).await], answers, "{path}");
    }
    Ok(())
}
