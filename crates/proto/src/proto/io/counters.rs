//! Protocol counters, and the explanation of a member's status.

use std::{net::SocketAddr, time::Duration};

use serde::Serialize;

use crate::NodeId;

/// Defines a struct of counters whose names and doc comments become metric names and help texts.
macro_rules! counters {
    (
        $(#[$about:meta])+
        pub struct $name:ident {
            $($(#[doc = $doc:literal])+ pub $field:ident: $type:ty,)+
        }
    ) => {
        $(#[$about])+
        pub struct $name {
            $($(#[doc = $doc])+ pub $field: $type,)+
        }

        #[cfg(feature = "metrics")]
        impl $name {
            pub(crate) fn for_each(&self, mut visit: impl FnMut(&'static str, &'static str, u64)) {
                $(visit(stringify!($field), concat!($($doc),+), self.$field.into());)+
            }

            /// Gives each counter a distinct value.
            #[cfg(any(test, feature = "test-hooks"))]
            pub(crate) fn numbered(mut next: impl FnMut() -> u32) -> Self {
                Self { $($field: next().into(),)+ }
            }
        }
    };
}

/// The failure detector's reasons for a member's status.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct MemberExplanation {
    /// The reason for the latest change of status, for people to read.
    pub cause: String,
    /// Time since the latest change of status.
    pub since: Duration,
    /// Time since the last message directly from the member, or `None` if there has been none.
    pub last_heard: Option<Duration>,
    /// Whether this node has a connection to the member.
    pub connected: bool,
    /// The nodes that reported the member. The list is empty unless the member is suspect.
    pub accusers: Vec<NodeId>,
    /// Time until this node's last check of the member, or `None` if the member is not suspect.
    pub suspicion_ends_in: Option<Duration>,
    /// The address that the member sees this node dial from, if its IP differs from the advertised
    /// one. See
    /// [`MembershipStats::seen_at`](../stats/struct.MembershipStats.html#structfield.seen_at).
    pub sees_this_node_at: Option<SocketAddr>,
}

counters! {
    /// Protocol counters since the node started.
    #[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
    #[non_exhaustive]
    pub struct ProtoCounters {
        /// Messages sent to peers.
        pub messages_sent: u64,
        /// Messages received from peers.
        pub messages_received: u64,
        /// Bytes of the messages sent.
        pub bytes_sent: u64,
        /// Messages ignored because the sender is not a member.
        pub messages_from_strangers: u64,
        /// Undecodable messages and frames. A datagram is dropped; on a stream, the connection is
        /// closed.
        pub malformed: u64,
        /// Message parts skipped because they belong to a newer wire version.
        pub parts_skipped: u64,
        /// Protocol violations by peers. Each closes the connection.
        pub violations: u64,
        /// Probes started.
        pub probes: u64,
        /// Extra probes of a member whose scheduled ping did not come. Many indicate clock skew.
        pub pings_missed: u64,
        /// Indirect pings requested from peers.
        pub indirect_probes: u64,
        /// Probes that succeeded only through an indirect ping.
        pub probes_saved: u64,
        /// Probes that failed both directly and indirectly.
        pub probes_failed: u64,
        /// Probes discarded because no peer was heard meanwhile, which suggests a local fault.
        pub probes_void: u64,
        /// Requests to ping or poll on behalf of a peer that this node refused.
        pub helps_refused: u64,
        /// Acks and nacks that matched no ping: late, duplicate or forged.
        pub answers_ignored: u64,
        /// Suspicions started.
        pub suspicions: u64,
        /// Last checks of a suspect before declaring it dead.
        pub self_checks: u64,
        /// Last checks discarded because too few other members answered.
        pub self_checks_void: u64,
        /// Members that this node declared dead.
        pub deaths: u64,
        /// Times a whole zone became unreachable.
        pub zones_lost: u64,
        /// Times this node refuted a report that it is suspect or dead.
        pub refutations: u64,
        /// Times this process woke up more than 100 ms late.
        pub late_wakeups: u64,
        /// Membership claims refused as undecodable, over a limit, or by the revocation lists.
        pub claims_refused: u64,
        /// Membership claims dropped by the sender's rate limit. Push-pull delivers them later.
        pub claims_over_budget: u64,
        /// Suspect or dead reports dropped for an impossible epoch or incarnation, or by the
        /// sender's rate limit.
        pub accusations_ignored: u64,
        /// Membership claims with an invalid signature.
        pub claims_forged: u64,
        /// Membership claims refused because their root is not trusted, as after a rotation. Each
        /// certificate counts once.
        pub claims_unknown: u64,
        /// Members refused because the member table was full.
        pub members_refused: u64,
        /// Times this node's key failed to sign a claim or batch, or took over a second.
        pub sign_failures: u64,
        /// Signs that another process uses this node's id.
        pub conflicts: u64,
        /// Times a member signed two different claims or records under one number.
        pub signed_twice: u64,
        /// Records under this node's name that it did not write.
        pub impersonations: u64,
        /// Times this node raised its epoch while running.
        pub epochs_begun: u64,
        /// Batches that this node originated.
        pub batches_spread: u64,
        /// Records in the batches that this node originated.
        pub records_spread: u64,
        /// Hand-offs of a batch to a relay, including retries.
        pub handoffs: u64,
        /// Hand-offs that were not acknowledged in time.
        pub handoffs_lost: u64,
        /// Hand-offs left to gossip because their retries ran out.
        pub handoffs_given_up: u64,
        /// Hand-offs to a relay outside the target range, for lack of a connection into it.
        pub detours: u64,
        /// Hand-offs refused because too many were in flight.
        pub handoffs_refused: u64,
        /// Duplicate batches received.
        pub duplicates: u64,
        /// Gossip digests sent.
        pub gossip_sent: u64,
        /// Gossip digests received that revealed missing records.
        pub gossip_useful: u64,
        /// Requests for missing records that were answered.
        pub pulls_served: u64,
        /// Push-pull exchanges that this node started.
        pub exchanges_begun: u64,
        /// Push-pull exchanges completed, inbound and outbound.
        pub exchanges_completed: u64,
        /// Push-pull exchanges refused or aborted. That happens if too many run at once, if several
        /// compete for a slow link, if too many records were refused, or if an outage has made the
        /// exchange outdated.
        pub exchanges_refused: u64,
        /// Push-pull exchanges aborted after ten seconds without progress.
        pub exchanges_stalled: u64,
        /// Push-pull exchanges started early because digests differed.
        pub early_syncs: u64,
        /// Bytes sent in push-pull exchanges.
        pub sync_bytes_sent: u64,
        /// Records received in push-pull exchanges.
        pub records_synced: u64,
        /// Records accepted from peers.
        pub records_accepted: u64,
        /// Records received that lost to the stored version.
        pub records_superseded: u64,
        /// Records received that were already known.
        pub records_known: u64,
        /// Records refused as over a limit. They may be accepted later.
        pub records_refused: u64,
        /// Local records signed: when first sent, and again for each new certificate.
        pub records_signed: u64,
        /// Signatures replaced after their writer's certificate changed.
        pub records_renewed: u64,
        /// Records refused for lack of a required signature.
        pub records_unsigned: u64,
        /// Records with an invalid signature or without their grant, and writer certificates that
        /// no trusted authority issued.
        pub records_forged: u64,
        /// Orders refused because they lack the signature of a certificate in force with the grant.
        /// Once per arrival.
        pub orders_refused: u64,
        /// Orders accepted with `roles = "report"` that `"enforce"` would refuse.
        pub orders_tolerated: u64,
        /// Orders without a valid signer that this node has written again in its own name.
        pub orders_adopted: u64,
        /// Orders without a valid signer that this node has dropped.
        pub orders_overruled: u64,
        /// Records refused because their root is not trusted. Each record counts once.
        pub records_unknown: u64,
        /// Records that could not be verified, and were left to push-pull. The writer's certificate
        /// was missing, the sender was over its rate limit, or an expiry came too early.
        pub records_unproved: u64,
        /// Batches not relayed because a record in them could not be verified.
        pub batches_withheld: u64,
        /// Records dropped because a peer knew of a deletion whose tombstone is gone.
        pub records_bygone: u64,
        /// Reports of old deletions that were ignored. They did not come from the live owner, were
        /// over a limit, or came with records that were refused.
        pub bygone_refused: u64,
        /// Times a peer's version vector equalled ours but its records differed.
        pub digests_unexplained: u64,
        /// Times two different records had the same source, epoch and sequence number.
        pub dots_doubled: u64,
        /// Records repaired after a peer with an equal version vector had different records.
        pub records_healed: u64,
        /// Exchanges and writes of nodes whose wall clock differs from this node's by over ten
        /// minutes.
        pub clock_differences: u64,
        /// Newer revocation lists received from peers and applied.
        pub lists_taken: u64,
        /// Revocation lists received that were already known.
        pub lists_known: u64,
        /// Revocation lists refused as untrusted or older than advertised. The sender is not asked
        /// for a minute.
        pub lists_bad: u64,
        /// Unsolicited revocation lists ignored.
        pub lists_unasked: u64,
        /// Revocation lists sent to peers that asked for them.
        pub lists_served: u64,
        /// Revocation list requests refused because they were repeated too soon, or the list is too
        /// large.
        pub lists_withheld: u64,
        /// The local health score of Lifeguard, from 0 for a healthy node to 8.
        pub health_score: u32,
        /// Records stored, without tombstones.
        pub records_held: u64,
    }
}
