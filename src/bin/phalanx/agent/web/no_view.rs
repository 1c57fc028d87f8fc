//! A stub for the live view in builds without the feature `ui`.

use hyper::Uri;
use tokio::sync::watch;

use crate::agent::{Service, web::response::HttpAnswer};

pub(super) use NoView as LiveView;

#[derive(Clone)]
pub(super) enum NoView {}

impl NoView {
    pub(super) fn new() -> Result<Self, String> {
        Err("ui: this phalanx was built without the live view; reinstall it with cargo install --path . --features ui"
            .into())
    }

    #[expect(clippy::unused_async, reason = "the live view waits")]
    pub(super) async fn answer(
        &self,
        _: &Uri,
        _: &Service,
        _: watch::Sender<()>,
    ) -> Option<HttpAnswer> {
        match *self {}
    }
}
