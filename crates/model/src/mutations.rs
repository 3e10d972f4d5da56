//! Mutations: bugs that tests inject on purpose, to show that a check notices them.
//!
//! Each one tests one oracle of the simulator, or one rule of a model, which no other mutation tests. Any
//! other test is checked by breaking the code once by hand, because each switch interrupts the reader.
//! `multibeam-sim mutations --list` prints this list.
//!
//! Outside of tests and without the feature `mutations`, [`on`] is a constant `false`, and the compiler
//! removes them all.

macro_rules! mutations {
    ($($(#[doc = $doc:literal])* $name:ident $label:literal,)*) => {
        /// A bug that a test can inject.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub enum Mutation { $($(#[doc = $doc])* $name,)* }

        impl Mutation {
            pub const ALL: &[Self] = &[$(Self::$name,)*];

            /// Name on the command line and in reports.
            #[must_use]
            pub const fn name(self) -> &'static str {
                match self { $(Self::$name => $label,)* }
            }

            /// The doc comment, which says what the bug is and what it tests.
            #[must_use]
            pub fn description(self) -> &'static str {
                match self { $(Self::$name => concat!($($doc),*).trim_start(),)* }
            }

            #[must_use]
            pub fn by_name(name: &str) -> Option<Self> {
                Self::ALL.iter().copied().find(|mutation| mutation.name() == name)
            }
        }
    };
}

mutations! {
    // The event loop.
    /// The ring is checked before the doorbell is armed. It tests the simulator's check that a sleeping loop
    /// has no pending work.
    LookBeforeArm "look-before-arm",
    /// Clients may use descriptors that are reserved for the rest of the node. It tests the simulator's check
    /// of the descriptors that are reserved.
    DescriptorReserveTaken "descriptor-reserve-taken",
    /// The internal client is not woken for its answers, so the shard is stuck. It tests the watchdog, whose
    /// verdict fails a simulated run.
    InternalClientNotWoken "internal-client-not-woken",
    /// A short write counts as complete: the rest of the frame is lost. It tests the check that the byte
    /// stream of a client consists of whole frames.
    ShortWriteWhole "short-write-whole",
    /// A close with a reason does not read the remaining input, which resets the connection. It tests the
    /// oracle for P9, that a closed client learns the reason.
    NoLinger "no-linger",
    /// A silent client is never disconnected. It tests the oracle for P8, that dead clients are detected.
    HalfOpenNeverClosed "half-open-never-closed",
    /// A client is disconnected after one missed heartbeat. It tests the oracle for P8, that living clients
    /// are not closed.
    HeartbeatHasty "heartbeat-hasty",

    // Publishing and delivery.
    /// A receipt names the offset after the message's. It tests the oracle for P2, that a receipt names the
    /// position of its message.
    ReceiptOffByOne "receipt-off-by-one",
    /// The refusal of a retry says that the message is not stored. It tests the oracle that a message which
    /// was refused as not stored never appears.
    RetryRefusedAsDefinite "retry-refused-as-definite",
    /// A retried publish is stored again. It tests the oracle for P4, that a message is stored once.
    RetryStoredTwice "retry-stored-twice",
    /// A resumed subscription starts one message too early. It tests the oracle for P4, that a message is
    /// delivered once.
    DuplicateOnResume "duplicate-on-resume",
    /// A subscriber that was overrun gets no GAP. It tests the oracle for P3, that no gap is silent.
    GapOmitted "gap-omitted",
    /// A conflated delivery does not report that messages were skipped. It tests the oracle for P3 in
    /// conflated subscriptions.
    SkippedNotSaid "skipped-not-said",
    /// A filter does not get every eighth message. It tests the oracle that a filter delivers what its topics
    /// would (R14).
    FilterMissesMessage "filter-misses-message",
    /// A message is delivered after its time to live. It tests the oracle for times to live.
    ExpiredDelivered "expired-delivered",
    /// A new leader gives messages its own time, even if earlier ones have a later time. It tests the check
    /// that the times of a partition's messages never decrease.
    TimeGoesBack "time-goes-back",
    /// A proxy does not request its topic logs from the next node that it follows. It tests the oracle for
    /// P10, that each subscriber gets a fresh message after the recovery.
    InterestNotRepeated "interest-not-repeated",

    // Retention.
    /// Messages are evicted at half their age limit. It tests the oracle for P3, that whatever should be
    /// retained is delivered.
    AgeTooEarly "age-too-early",
    /// The limits for the number and the bytes of a topic's messages also evict young ones. It tests the
    /// oracle that a subscriber which is a little late misses nothing (P14).
    BurstEvicted "burst-evicted",
    /// A full node evicts the young topic that it has used last, instead of the oldest one. It tests the
    /// oracle for the order of eviction on a full node (K1).
    NewestEvicted "newest-evicted",
    /// A backlog scan sets no retention pins, so a full node evicts what sessions and groups have not read.
    /// It tests the oracle that unread messages are evicted last (K2).
    OwedNotMarked "owed-not-marked",
    /// A replica that catches up keeps the limits that it had before. It tests the check that in-sync
    /// replicas retain the same messages (K4).
    TrimsNotCopied "trims-not-copied",
    /// A full node evicts idempotency keys that are still within their window. It tests the oracle for the
    /// window of idempotency keys (K5).
    YoungKeyEvicted "young-key-evicted",

    // Limits and fair shares.
    /// Deliveries ignore the client's window. It tests the oracle for P7, that the window of a client is
    /// never exceeded.
    WindowIgnored "window-ignored",
    /// The entries of a filter in the index are charged to nobody. It tests the check that a node stays
    /// within its memory.
    FilterIndexFree "filter-index-free",
    /// Input is handled in one turn, whatever work it causes. It tests the check of the work in one turn
    /// (P11).
    WorkUnlimited "work-unlimited",
    /// The publishes of a user enter their partitions at once, however many bytes they have. It tests the
    /// oracle that a flood does not delay other users (P11).
    PublishQueueUnlimited "publish-queue-unlimited",
    /// The progress of a shared subscription stays after its last session has ended. It tests the check that
    /// nothing is left of clients that are gone.
    EndedGroupKept "ended-group-kept",
    /// Each HELLO is admitted at once. It tests the oracle of the scenario `storm`, that a node keeps to its
    /// admission rate.
    BucketIgnored "bucket-ignored",

    // Access.
    /// A client may publish and subscribe to all topics. It tests the oracle for P13, for the rights of a
    /// token.
    RightsIgnored "rights-ignored",
    /// A session continues after its token has expired. It tests the oracle for P13, for the expiry of a
    /// token.
    ExpiryIgnored "expiry-ignored",
    /// A revocation refuses new connections, and leaves open ones alone. It tests the oracle for P13, for
    /// revocations.
    RevokedSessionsKept "revoked-sessions-kept",

    // Groups, presence and MQTT.
    /// The progress of a group includes what a member was sent before it left. It tests the oracle that a
    /// group gets each message at least once.
    ProgressOfSent "progress-of-sent",
    /// A member gets a partition that another shard still owns. It tests the oracle that only one member of a
    /// group reads a partition at a time.
    ClaimsIgnored "claims-ignored",
    /// Presence keeps the users that have left. It tests the oracle for the lists of presence.
    LeaveOmitted "leave-omitted",
    /// A subscription without presence makes its user present. It tests the oracle that such a user is never
    /// listed.
    UnlistedListed "unlisted-listed",
    /// The subscriptions of an MQTT client take turns, so that the messages of a partition overtake each
    /// other. It tests the oracle for the order of deliveries to an MQTT client.
    SubscriptionsNotMerged "subscriptions-not-merged",
    /// A publish of an MQTT client is stored although an earlier one has failed and will be repeated. It
    /// tests the oracle for P2, that the messages of a publisher keep their order.
    MqttPublishOvertakes "mqtt-publish-overtakes",
    /// A resumed MQTT session goes on after the last message that was sent, and not after the last
    /// acknowledged one. It tests the oracle that a persistent session gets each message at least once.
    InFlightForgotten "in-flight-forgotten",
    /// A PUBLISH at QoS 2 that is repeated on a new connection is stored again. It tests the oracle that a
    /// message at QoS 2 is stored once.
    RepeatedPublishStored "repeated-publish-stored",
    /// Each copy of a will has its own producer. It tests the oracle that a will is published once.
    WillNotDeduplicated "will-not-deduplicated",

    // Leases and the metadata of the cluster.
    /// A lease counts from when the answer arrived, not from when it was requested. It tests the rule, in the
    /// model of leases, for when a lease begins.
    LeaseFromAnswer "lease-from-answer",
    /// A grant counts before its holder has the voter's epoch. It tests the rule, in the model of leases,
    /// that a holder needs the voter's metadata.
    GrantWithOldMetadata "grant-with-old-metadata",
    /// A voter that restarts ignores the leases that it may have granted before. It tests the rule, in the
    /// model of leases, that a restart counts as a grant.
    StartIsNoGrant "start-is-no-grant",
    /// A voter loses its fencing votes when it restarts. It tests the rule, in the model of leases, that
    /// fencing votes are durable.
    FenceForgottenOnRestart "fence-forgotten-on-restart",
    /// A fencing vote takes effect before the last grant has ended. It tests the rule, in the model of
    /// leases, that a fence waits for the last grant.
    FenceEffectiveAtOnce "fence-effective-at-once",
    /// Members are removed right after the voters have changed. It tests the rule, in the model of leases,
    /// that grants of former voters are awaited.
    TakeoverAfterVoters "takeover-after-voters",
    /// A partition state is changed whatever its partition_epoch is. It tests the rule, in the model of
    /// leases, that a partition state is changed by compare-and-set.
    CompareAndSetSkipped "compare-and-set-skipped",
    /// A silent member is removed without fencing. It tests the simulator's check for P5, that a partition
    /// has one leader.
    TakeoverWithoutFence "takeover-without-fence",
    /// A Raft vote or entry is acknowledged before it is on disk. It tests the simulator's check for P6, that
    /// an epoch has one version of the metadata.
    VoteBeforeFsync "vote-before-fsync",
    /// A node sends no heartbeats to other nodes after two seconds. It tests the simulator's check that nodes
    /// keep their links alive.
    HeartbeatNeverFires "heartbeat-never-fires",
    /// An excluded node joins again although it still does not reach all members. It tests the oracle for
    /// P12, that the cluster is available while a fault lasts.
    ExcludedReturnsAtOnce "excluded-returns-at-once",
    /// Epochs count up by one, so they repeat after all disks were restored from a backup. It tests the
    /// oracle that generations never repeat (R13).
    EpochIgnoresTime "epoch-ignores-time",
    /// Nodes do not notice that the disk of a voter has gone back to an earlier state. It tests the
    /// simulator's check that a voter with an old disk is noticed.
    RollbackUnnoticed "rollback-unnoticed",

    // Answers to operators.
    /// `why` judges by the positions of subscriptions alone. It tests the oracle for its verdicts.
    WhyWithoutEvidence "why-without-evidence",
    /// A filter gets a gap for each hole before any evicted topic, whatever its name. It tests the oracle
    /// that counts false gaps.
    GapsForAnyEvictedTopic "gaps-for-any-evicted-topic",

    // Changes of the classes.
    /// A cursor has no position in a child until it has read that. It tests that the oracles follow a
    /// subscription from a parent to its children (G6).
    CursorNotInherited "cursor-not-inherited",
    /// A leader does not pause for its seal. It tests that the oracles take no message after a seal
    /// for one of the children (G4).
    SealedLeaderAppends "sealed-leader-appends",

    // Replication.
    /// A leader commits as soon as one other replica has a message. It tests the oracle for P1, that no
    /// acknowledged message is lost.
    OneAckEnough "one-ack-enough",
    /// A partition in memory begins a new generation as soon as its replicas are away. It tests the
    /// simulator's check that a generation ends only when its replicas are gone.
    AbandonedAtOnce "abandoned-at-once",
    /// A replica that catches up does not get the last values. It tests the oracle for last values.
    ValuesNotInSnapshot "values-not-in-snapshot",
    /// A damaged block becomes a gap, although another replica has its messages. It tests the oracle that a
    /// damaged block costs no message while a replica has it.
    DamageNotRepaired "damage-not-repaired",
    /// A replica is added to the in-sync set before it has everything that is committed. It tests the rule,
    /// in the model of replication, for joining the in-sync set.
    AddedBelowCommit "added-below-commit",
    /// A leader drops replicas although fewer than `min_in_sync` remain. It tests the rule, in the model of
    /// replication, for leaving the in-sync set.
    DropBelowMinInSync "drop-below-min-in-sync",
    /// A replica accepts a leader that is older than the last one. It tests the rule, in the model of
    /// replication, that a replica refuses earlier leaders.
    LowerEpochAccepted "lower-epoch-accepted",
    /// A replica keeps its own tail if it is as long as the leader's. It tests the rule, in the model of
    /// replication, that a new leader replaces all tails.
    TailKeptByLength "tail-kept-by-length",
    /// A new leader treats the tail that it has as committed. It tests the rule, in the model of replication,
    /// that a new leader replicates its tail again.
    InheritedTailCommitted "inherited-tail-committed",
    /// A replica on disk acknowledges entries before they are synced. It tests the rule, in the model of
    /// replication, that only synced entries are acknowledged (D1).
    AckBeforeSync "ack-before-sync",
    /// A leader that has just started does not compare its log with those of other replicas. It tests the
    /// rule, in the model of replication, that a restarted leader validates its log (D8).
    LeadsUnvalidated "leads-unvalidated",
}

#[cfg(any(test, feature = "mutations"))]
mod switch {
    use super::Mutation;
    use std::cell::Cell;

    thread_local! {
        static ON: Cell<Option<Mutation>> = const { Cell::new(None) };
    }

    /// Injects `mutation` on this thread, and no other one.
    pub fn activate(mutation: Option<Mutation>) {
        ON.with(|on| on.set(mutation));
    }

    /// Whether `mutation` is active on this thread.
    #[must_use]
    pub fn on(mutation: Mutation) -> bool {
        ON.with(Cell::get) == Some(mutation)
    }

    /// Runs a test, and again with a mutation, which has to make it fail.
    ///
    /// # Panics
    /// If the test fails, or does not detect the mutation.
    pub fn detects(mutation: Mutation, test: fn()) {
        test();
        activate(Some(mutation));
        let result = std::panic::catch_unwind(test);
        activate(None);
        assert!(result.is_err(), "{} is not detected", mutation.name());
    }
}

#[cfg(not(any(test, feature = "mutations")))]
mod switch {
    use super::Mutation;

    /// Whether `mutation` is active: never in this build.
    #[must_use]
    pub const fn on(_mutation: Mutation) -> bool {
        false
    }
}

pub use switch::*;
