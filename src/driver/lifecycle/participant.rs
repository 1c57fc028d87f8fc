//! Lets the keeper of rate limits take part in the node's sync, leave and upgrade. Its buckets are no records, so the core
//! does not carry them.

use tokio::sync::{mpsc, oneshot};

use crate::{driver::Driver, util::sync::lock};

/// The node waits for each duty, so only a keeper that hangs lets so many queue up. Further ones are skipped.
const DUTIES_MAX: usize = 8;

/// A step for which the node waits. The keeper drops the reply's sender when it is done.
pub(crate) enum KeeperDuty {
    /// Get the buckets that this node is to keep.
    Receive,
    /// Send the peers all that they lack. The keeper limits the time.
    Flush,
    /// Reply with all buckets, for the next process.
    #[cfg_attr(not(unix), expect(dead_code, reason = "a hand-over needs a Unix socket"))]
    Export,
    /// Take the buckets of the previous process.
    Import(Vec<u8>),
}

pub(crate) type DutyReply = oneshot::Sender<Vec<u8>>;
pub(crate) type KeeperDuties = mpsc::Receiver<(KeeperDuty, DutyReply)>;

#[derive(Default)]
pub(in crate::driver) struct KeeperLink {
    duties: Option<mpsc::Sender<(KeeperDuty, DutyReply)>>,
    /// The buckets of the previous process, until a keeper is attached.
    inherited: Option<Vec<u8>>,
}

impl Driver {
    /// Makes the caller the node's keeper, until it drops the result.
    pub(crate) fn keeper_duties(&self) -> KeeperDuties {
        let (sender, duties) = mpsc::channel(DUTIES_MAX);
        let mut link = lock(&self.keeper);
        if let Some(buckets) = link.inherited.take() {
            let _ = sender.try_send((KeeperDuty::Import(buckets), oneshot::channel().0)); // nobody waits any more
        }
        link.duties = Some(sender);
        duties
    }

    /// The result is ready once the duty is done, and at once if the node has no keeper.
    pub(in crate::driver) fn ask_keeper(&self, duty: KeeperDuty) -> oneshot::Receiver<Vec<u8>> {
        let (reply, replied) = oneshot::channel();
        let mut link = lock(&self.keeper);
        if let Some(duties) = link.duties.as_ref().filter(|duties| !duties.is_closed()) {
            let _ = duties.try_send((duty, reply)); // a failure drops `reply`
        } else if let KeeperDuty::Import(buckets) = duty {
            link.inherited = Some(buckets);
        }
        replied
    }
}
