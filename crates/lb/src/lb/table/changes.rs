//! The changes of a table, as its logic collects them and as subscribers receive them.

use std::{
    fmt,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
};

use futures_core::Stream;
use phalanx_node::{
    driver::{Driver, Publishable, SubscriberStream, Subscribers},
    util::sync::AfterUnlock,
};

use crate::lb::views::Views;

/// Capacity of the change queues into and out of a table. A joining node gets records faster than a
/// table applies them, and the death of a node may change all views together. A queued change costs
/// about 300 bytes.
pub(super) const QUEUE_CAPACITY: usize = 65_536;

pub(in crate::lb) type TableSubscribers<V> = Arc<Subscribers<Change<V>>>;

pub(in crate::lb) fn table_subscribers<V: Clone + Send + Sync + 'static>(
    driver: &Driver,
) -> TableSubscribers<V> {
    let subscribers = Subscribers::new(Arc::clone(driver.threads()));
    Arc::new(subscribers.with_queue_capacity(QUEUE_CAPACITY))
}

/// A change in a table, as delivered by [`changes`](crate::lb::health::HealthTable::changes).
///
/// # Examples
/// ```
/// use phalanx::lb::{Change, health::{Health, HealthTable}};
/// # fn example(cluster: &phalanx::Cluster) -> Result<(), phalanx::Error> {
/// let table = HealthTable::attach(cluster)?;
/// table.on_change(|change| match change {
///     Change::Changed { key, new: Some(view), .. } => {
///         println!("{key} is {:?}: {}", view.status, view.reason);
///     }
///     Change::Changed { key, new: None, .. } => println!("no node reports on {key} any more"),
///     Change::Lagged { missed } => println!("{missed} changes were missed; read the table again"),
///     _ => {}
/// });
/// table.report("web-1", Health::healthy())?; // "web-1 is Healthy: 0 of 1 say it is unhealthy"
/// # Ok(())
/// # }
/// # example(&phalanx::Cluster::new(phalanx::Config::default())?)?;
/// # Ok::<(), phalanx::Error>(())
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Change<V> {
    /// The view under a key changed.
    Changed {
        /// The key: a target's name, or a counter's.
        key: String,
        /// The previous view; `None` if the key is new.
        old: Option<Arc<V>>,
        /// The current view; `None` if the key was removed.
        new: Option<Arc<V>>,
    },
    /// The reader was too slow, and changes were dropped. The table itself is up to date.
    Lagged {
        /// The number of dropped changes.
        missed: u64,
    },
}

impl<V: Clone + Send + Sync + 'static> Publishable for Change<V> {
    fn lagged(missed: u64) -> Self {
        Self::Lagged { missed }
    }
}

/// A stream of a table's changes. Ends when the table's last handle is dropped.
#[must_use = "a stream that is not polled does nothing"]
pub struct ChangeStream<V: Clone + Send + Sync + 'static>(
    pub(in crate::lb) SubscriberStream<Change<V>>,
);

/// Calls a quick internal callback with each change, on the node's background thread.
#[cfg(all(feature = "control", unix))]
pub fn follow<V: Clone + Send + Sync>(
    changes: ChangeStream<V>,
    callback: impl Fn(&Change<V>) + Send + 'static,
) -> phalanx_node::Subscription {
    changes.0.spawn_callback(callback)
}

impl<V: Clone + Send + Sync + 'static> Stream for ChangeStream<V> {
    type Item = Change<V>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Change<V>>> {
        Pin::new(&mut self.0).poll_next(cx)
    }
}

impl<V: Clone + Send + Sync + 'static> fmt::Debug for ChangeStream<V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ChangeStream").finish_non_exhaustive()
    }
}

/// The changes made during one call; only collected if there are subscribers.
pub struct Changes<V> {
    is_collecting: bool,
    entries: Vec<Change<V>>,
    pub(in crate::lb) after_unlock: AfterUnlock<'static>,
}

impl<V> Default for Changes<V> {
    fn default() -> Self {
        let is_collecting = true;
        Self::new(is_collecting)
    }
}

impl<V> Changes<V> {
    pub fn new(is_collecting: bool) -> Self {
        Self {
            is_collecting,
            entries: Vec::new(),
            after_unlock: AfterUnlock::default(),
        }
    }

    pub(in crate::lb) fn is_collecting(&self) -> bool {
        self.is_collecting
    }

    pub(in crate::lb) fn push(&mut self, key: &str, old: Option<Arc<V>>, new: Option<Arc<V>>) {
        if self.is_collecting {
            self.entries.push(Change::Changed {
                key: key.into(),
                old,
                new,
            });
        }
    }

    /// The key and the new view of each change; `None` for a key that was removed.
    pub(in crate::lb) fn new_views(&self) -> impl Iterator<Item = (Arc<str>, Option<&Arc<V>>)> {
        self.entries.iter().filter_map(|change| match change {
            Change::Changed { key, new, .. } => Some((key.as_str().into(), new.as_ref())),
            Change::Lagged { .. } => None,
        })
    }

    /// Queues the changes for the subscribers. No callback runs here.
    pub(in crate::lb) fn publish(
        self,
        subscribers: &TableSubscribers<V>,
        after_unlock: &mut AfterUnlock<'static>,
    ) where
        V: Clone + Send + Sync + 'static,
    {
        for change in self.entries {
            subscribers.publish(change);
        }

        after_unlock.append(self.after_unlock);
    }

    /// Replaces a key's view and records that, unless the view is unchanged.
    pub(in crate::lb) fn set_view(&mut self, views: &Views<V>, key: &Arc<str>, new: Option<V>)
    where
        V: PartialEq,
    {
        let old = views.get(key);
        if old.as_deref() == new.as_ref() {
            return;
        }

        let new = new.map(Arc::new);
        views.set(key, new.as_ref());
        self.push(key, old, new);
    }
}
