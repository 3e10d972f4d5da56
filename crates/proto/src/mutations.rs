//! Mutations: bugs that tests inject on purpose, to show that a check notices them.
//!
//! Outside of tests and without the feature `mutations`, [`on`] is a constant `false`, and the compiler removes them all.

macro_rules! mutations {
    ($($(#[doc = $doc:literal])* $name:ident $label:literal,)*) => {
        /// A bug that a test can inject.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub enum Mutation { $($(#[doc = $doc])* $name,)* }

        impl Mutation {
            pub const ALL: &[Self] = &[$(Self::$name,)*];

            /// Name in the command line, in reports and in `docs/internals/mutations.md`.
            #[must_use]
            pub const fn name(self) -> &'static str {
                match self { $(Self::$name => $label,)* }
            }

            #[must_use]
            pub fn by_name(name: &str) -> Option<Self> {
                Self::ALL.iter().copied().find(|mutation| mutation.name() == name)
            }
        }
    };
}

mutations! {
    /// A short write counts as complete: the rest of the frame is lost.
    ShortWriteWhole "short-write-whole",
    /// A connection that used up its read budget is not queued again.
    NoRequeueAfterReadBudget "no-requeue-after-read-budget",
    /// The ring is checked before the doorbell is armed.
    LookBeforeArm "look-before-arm",
    /// A drained socket waits for an edge although the end of its stream was already reported.
    DrainedHidesEnd "drained-hides-end",
    /// EINTR is handled like EAGAIN: the loop waits for an edge that never comes.
    InterruptedAsAgain "interrupted-as-again",
    /// After ENOBUFS the loop waits for an edge that never comes.
    NoBuffersWaitsForEdge "no-buffers-waits-for-edge",
    /// A handle of a connection or topic log is used without a check of its generation.
    StaleToken "stale-token",
    /// EMFILE is handled like an empty backlog.
    OutOfDescriptorsAsEmpty "out-of-descriptors-as-empty",
    /// A socket that cannot be registered is not closed.
    RegisterLeaks "register-leaks",
    /// A thread that waits for space in a ring is not woken when a drain frees some.
    SpaceNotSignalled "space-not-signalled",
    /// The end of the peer's stream closes the connection although output is pending.
    EndCutsOutput "end-cuts-output",
    /// When the last socket of a shard closes, the clients that wait for a ring are dropped from their queue.
    RingQueueDropped "ring-queue-dropped",
    /// The internal client is not woken for its answers, so the shard is stuck.
    InternalClientNotWoken "internal-client-not-woken",
    /// A close with a reason does not read the remaining input, which resets the connection.
    NoLinger "no-linger",
    /// A subscriber that was overrun gets no GAP.
    GapOmitted "gap-omitted",
    /// A resumed subscription starts one message too early.
    DuplicateOnResume "duplicate-on-resume",
    /// A retried publish is stored again.
    RetryStoredTwice "retry-stored-twice",
    /// Deliveries ignore the client's window.
    WindowIgnored "window-ignored",
    /// Compact headers refer to frames that were staged but not sent.
    HeaderOfUnsent "header-of-unsent",
    /// A frame that has to wait counts as received before it is handled.
    StalledFrameCounts "stalled-frame-counts",
    /// Eviction does not raise the offset below which a topic is known to be incomplete.
    FloorNotRaised "floor-not-raised",
    /// Messages are evicted at half their age limit.
    AgeTooEarly "age-too-early",
    /// The limits for the number and the bytes of a topic's messages also evict young ones.
    BurstEvicted "burst-evicted",
    /// A message is delivered after its time to live.
    ExpiredDelivered "expired-delivered",
    /// An expired message is skipped without a GAP.
    ExpiredWithoutGap "expired-without-gap",
    /// A conflated delivery does not report that messages were skipped.
    SkippedNotSaid "skipped-not-said",
    /// All messages of a publish to several keys have the same sequence number.
    KeyNumbersReused "key-numbers-reused",
    /// The cursor of a filter is one message too far ahead.
    FilterCursorAhead "filter-cursor-ahead",
    /// An acknowledgement of some deliveries releases the bytes of all of them.
    AckReleasesRun "ack-releases-run",
    /// A filter only has its own log, so its subscribers miss what the topics still retain.
    FilterNotPaged "filter-not-paged",
    /// Input is handled in one turn, whatever work it causes.
    WorkUnlimited "work-unlimited",
    /// A filter does not get every eighth message.
    FilterMissesMessage "filter-misses-message",
    /// A receipt names the offset after the message's.
    ReceiptOffByOne "receipt-off-by-one",
    /// A silent client is never disconnected.
    HalfOpenNeverClosed "half-open-never-closed",
    /// A client is disconnected after one missed heartbeat.
    HeartbeatHasty "heartbeat-hasty",
    /// A lease counts from when the answer arrived, not from when it was requested.
    LeaseFromAnswer "lease-from-answer",
    /// A grant counts before its holder has the voter's epoch.
    GrantWithOldMetadata "grant-with-old-metadata",
    /// A voter grants leases to earlier incarnations of a member.
    StaleIncarnationGranted "stale-incarnation-granted",
    /// A voter loses its fencing votes when it restarts.
    FenceForgottenOnRestart "fence-forgotten-on-restart",
    /// A voter that restarts grants leases with metadata from before a fence ended.
    EndedForgottenOnRestart "ended-forgotten-on-restart",
    /// A voter that restarts ignores the leases that it may have granted before.
    StartIsNoGrant "start-is-no-grant",
    /// A fencing vote takes effect before the last grant has ended.
    FenceEffectiveAtOnce "fence-effective-at-once",
    /// A silent member is removed without fencing.
    TakeoverWithoutFence "takeover-without-fence",
    /// Members are removed right after the voters have changed.
    TakeoverAfterVoters "takeover-after-voters",
    /// A node sends no heartbeats to other nodes after two seconds.
    HeartbeatNeverFires "heartbeat-never-fires",
    /// A peer that sends nothing is never considered silent.
    SilenceNeverNoticed "silence-never-noticed",
    /// A node that lost its disk keeps its old disk id, and with it its vote.
    WipedDiskKeepsItsVote "wiped-disk-keeps-its-vote",
    /// Epochs count up by one, so they repeat after all disks were restored from a backup.
    EpochIgnoresTime "epoch-ignores-time",
    /// A node takes its own wall clock for the agreed time.
    OwnClockBelieved "own-clock-believed",
    /// Nodes do not notice that the disk of a voter has gone back to an earlier state.
    RollbackUnnoticed "rollback-unnoticed",
    /// Nodes of different clusters accept each other.
    ClustersJoined "clusters-joined",
    /// A partition record is changed whatever its partition_epoch is.
    CompareAndSetSkipped "compare-and-set-skipped",
    /// A Raft vote or entry is acknowledged before it is on disk.
    VoteBeforeFsync "vote-before-fsync",
    /// Clients may use descriptors that are reserved for the rest of the node.
    DescriptorReserveTaken "descriptor-reserve-taken",
    /// A leader commits without the replicas that it has proposed to add.
    RecordedSetOnly "recorded-set-only",
    /// A proposal that was not applied in time counts as rejected.
    TimeoutIsRejection "timeout-is-rejection",
    /// A leader commits without a replica that it has proposed to drop.
    DroppedReplicaIgnored "dropped-replica-ignored",
    /// A replica is added to the in-sync set before it has everything that is committed.
    AddedBelowCommit "added-below-commit",
    /// A leader commits as soon as one other replica has a message.
    OneAckEnough "one-ack-enough",
    /// A leader counts acknowledgements of an earlier leadership.
    AckOfEarlierEpoch "ack-of-earlier-epoch",
    /// A leader counts acknowledgements of an earlier incarnation of the replica.
    AckOfEarlierIncarnation "ack-of-earlier-incarnation",
    /// A leader commits without a lease.
    CommitWithoutLease "commit-without-lease",
    /// A leader that has proposed a successor commits however late the acknowledgements arrive.
    HandOverNotStopped "hand-over-not-stopped",
    /// A new leader treats the tail that it has as committed.
    InheritedTailCommitted "inherited-tail-committed",
    /// A node leads although it has accepted a later leader.
    LeadsBelowAccepted "leads-below-accepted",
    /// A replica accepts a leader that is older than the last one.
    LowerEpochAccepted "lower-epoch-accepted",
    /// A replica keeps its own tail if it is as long as the leader's.
    TailKeptByLength "tail-kept-by-length",
    /// A replica delivers messages that are not committed.
    TailDelivered "tail-delivered",
    /// A replica keeps its messages when a new generation begins.
    OldGenerationKept "old-generation-kept",
    /// A leader drops replicas although fewer than `min_in_sync` remain.
    DropBelowMinInSync "drop-below-min-in-sync",
    /// Replicas that are only proposed count for `min_in_sync`.
    ProposedCountAsInSync "proposed-count-as-in-sync",
    /// A replica discards its tail first, and gets the leader's in the next message.
    TailClearedFirst "tail-cleared-first",
    /// A replica commits up to an offset that the leader has sent before its tail.
    CommitBeforeOpen "commit-before-open",
    /// Removing a member removes its replicas from the in-sync sets.
    RemovedLeavesInSync "removed-leaves-in-sync",
    /// A takeover removes absent replicas from the in-sync set.
    TakeoverShrinksInSync "takeover-shrinks-in-sync",
    /// A leader cannot change the in-sync set while it has absent replicas.
    AbsentReplicaRefused "absent-replica-refused",
    /// A change without a difference makes no new partition_epoch.
    EqualSetIgnored "equal-set-ignored",
    /// A replica that has restarted is added for what the earlier process had.
    IncarnationIgnored "incarnation-ignored",
    /// A new generation begins although there is a leader.
    RenewedUnderLeader "renewed-under-leader",
    /// A new generation begins although the replicas may return.
    LivingReplicaIgnored "living-replica-ignored",
    /// A partition in memory begins a new generation as soon as its replicas are away.
    AbandonedAtOnce "abandoned-at-once",
    /// A new generation begins although a replica has returned.
    ReturnedReplicaIgnored "returned-replica-ignored",
    /// A process that was declared lost joins again.
    LostNodeJoins "lost-node-joins",
    /// Messages are read that came on an earlier connection between two nodes.
    EarlierLinkRead "earlier-link-read",
    /// A message replaces earlier ones before it is committed.
    EvictedOnAppend "evicted-on-append",
    /// A retry is stored again while the first attempt is not committed.
    TailNotDeduplicated "tail-not-deduplicated",
    /// A replica that catches up gets no numbers of producers.
    NumbersNotSent "numbers-not-sent",
    /// A subscription whose cursor is ahead of its node starts at what the node has.
    CursorRewound "cursor-rewound",
    /// A subscriber is not told that a new generation has begun.
    GenerationWithoutGap "generation-without-gap",
    /// A retry is stored although a generation has ended since the first attempt.
    FirstGenerationIgnored "first-generation-ignored",
    /// The refusal of a retry says that the message is not stored.
    RetryRefusedAsDefinite "retry-refused-as-definite",
    /// A node believes the refusal of an earlier attempt after it has sent the publish again.
    EarlierErrorBelieved "earlier-error-believed",
    /// After a change of leader, publishes count as never sent.
    AttemptForgotten "attempt-forgotten",
    /// A commit relies on a lease that was read before what it counts.
    LeaseReadEarly "lease-read-early",
    /// A lease counts before the shards have the metadata that it names.
    LeaseBeforeRoutes "lease-before-routes",
    /// Messages of other nodes for topic classes that this one does not know yet are dropped.
    LaterClassIgnored "later-class-ignored",
    /// A topic class keeps its id although other topics come to it.
    ClassIdKept "class-id-kept",
    /// A proxy reads messages of a node that it does not follow any more.
    FormerUpstreamRead "former-upstream-read",
    /// A node that a proxy follows anew sends only what comes after its own last message.
    FollowedFromEnd "followed-from-end",
    /// A proxy takes each message for the next one, whatever was lost before it.
    ProxyChainIgnored "proxy-chain-ignored",
    /// A proxy passes on messages that it had before, or that are of an earlier generation.
    OldMessagePassedOn "old-message-passed-on",
    /// A subscription from the first message, or from a time, is not told that earlier messages are gone.
    OpeningGapOmitted "opening-gap-omitted",
    /// A page does not say that matching messages were evicted.
    PageLossesHidden "page-losses-hidden",
    /// A replica that catches up keeps the last values that were deleted meanwhile.
    DeletedValueKept "deleted-value-kept",
    /// A replica that catches up does not get the last values.
    ValuesNotInSnapshot "values-not-in-snapshot",
    /// A new leader gives messages its own time, even if earlier ones have a later time.
    TimeGoesBack "time-goes-back",
    /// A group that has lost its progress begins like a new one, without a gap.
    LostProgressLooksNew "lost-progress-looks-new",
    /// A node counts as up to date with the first message that it gets.
    CaughtUpTooEarly "caught-up-too-early",
    /// A proxy does not request its topic logs from the next node that it follows.
    InterestNotRepeated "interest-not-repeated",
    /// Readers that change to another topic log begin at its start.
    ReadersMovedToStart "readers-moved-to-start",
    /// Topic logs that a node follows get a message together although it is not the next one of each.
    OtherMessageShared "other-message-shared",
    /// The feature level is raised although a node that is away does not support it.
    LevelIgnored "level-ignored",
    /// An excluded node joins again although it still does not reach all members (R12).
    ExcludedReturnsAtOnce "excluded-returns-at-once",
    /// An append of the consensus times out after one heartbeat.
    AppendTimesOutEarly "append-times-out-early",
    /// Encoded bytes are lost if the socket accepts none of them.
    UnsentRecordsDropped "unsent-records-dropped",
    /// Input that a transport can't decode yet is lost if a frame before it is incomplete.
    HeldInputDropped "held-input-dropped",
    /// A session continues after its token has expired.
    ExpiryIgnored "expiry-ignored",
    /// A revocation refuses new connections, and leaves open ones alone.
    RevokedSessionsKept "revoked-sessions-kept",
    /// A client may publish and subscribe to all topics.
    RightsIgnored "rights-ignored",
    /// A revocation misses the tokens of an issuer whose clock is ahead.
    SkewNotRevoked "skew-not-revoked",
    /// Subscriptions continue when the settings take their right away.
    ReducedRightsKept "reduced-rights-kept",
    /// A leader stores a publish from a node that was removed before its generation began.
    RemovedNodeBelieved "removed-node-believed",
    /// Each HELLO is admitted at once.
    BucketIgnored "bucket-ignored",
    /// All clients that are refused are sent to a node that has room for some.
    RoomUnlimited "room-unlimited",
    /// The progress of a group includes what a member was sent before it left.
    ProgressOfSent "progress-of-sent",
    /// A partition goes to the next member before the last one has acknowledged its messages.
    AcksNotAwaited "acks-not-awaited",
    /// A member gets a partition that another shard still owns.
    ClaimsIgnored "claims-ignored",
    /// A member still gets the messages of a partition that it has lost.
    RevokedPartKept "revoked-part-kept",
    /// Presence keeps the users that have left.
    LeaveOmitted "leave-omitted",
    /// A user leaves presence when any of its connections does.
    LeaveOfOneConnection "leave-of-one-connection",
    /// Presence keeps the users of a node that is gone.
    GoneNodeKept "gone-node-kept",
    /// A subscription continues after its token has expired.
    SubscriptionTokenKept "subscription-token-kept",
    /// A disconnect replaces the event of its connect if that is not stored yet.
    ConnectionEventReplaced "connection-event-replaced",
    /// The probe of readiness uses no partition of another node.
    ProbeStaysLocal "probe-stays-local",
    /// The entries of a filter in the index are charged to nobody.
    FilterIndexFree "filter-index-free",
    /// A leader stores a message of an HTTP batch although the one before it was refused.
    PredecessorIgnored "predecessor-ignored",
    /// Shards keep their settings after a reload.
    ReloadIgnored "reload-ignored",
    /// A message counts as sent to the subscribers of other topics of its partition.
    OtherTopicsCounted "other-topics-counted",
    /// The descriptor of a closed connection stays open.
    CloseLeaks "close-leaks",
    /// A broadcast wakes all its subscribers at once, and their output waits in the same queue as all other output.
    SingleOutputQueue "single-output-queue",
    /// A replica on disk acknowledges entries before they are synced (D1).
    AckBeforeSync "ack-before-sync",
    /// A leader on disk commits entries before it has synced them itself (D2).
    LeaderUnsynced "leader-unsynced",
    /// A sync of the tail that an OPEN has replaced still counts (D3).
    EarlierSyncCounts "earlier-sync-counts",
    /// An OPEN cuts the stored tail in one write, and adds the new entries in the next (D4).
    OpenInTwoWrites "open-in-two-writes",
    /// A restart discards the stored tail (D5).
    StoredTailCut "stored-tail-cut",
    /// A restart counts the stored tail as committed (D5).
    StoredTailCommitted "stored-tail-committed",
    /// A node that joins again with the same store loses its replicas on disk (D6).
    SameStoreDropped "same-store-dropped",
    /// A node that joins again with another store keeps its place in the in-sync sets (D7).
    OtherStoreKept "other-store-kept",
    /// A leader that has just started does not compare its log with those of other replicas (D8).
    LeadsUnproven "leads-unproven",
    /// Logs are compared by their lengths, without the epochs of their tails (D9).
    AheadByLength "ahead-by-length",
    /// A replica that has just started takes the leader's word that its stored tail is committed (D10).
    UnprovenTailTrusted "unproven-tail-trusted",
    /// A replica deletes itself without the consent of its leader (D11).
    DeletedWithoutDrop "deleted-without-drop",
    /// A replica that was closed in order counts as proven, although a later process has joined since (D18).
    EarlierCloseTrusted "earlier-close-trusted",
    /// A store that is closed in order lists all its replicas as proven (D18).
    UnprovenReplicaClosed "unproven-replica-closed",
    /// A replica that was closed in order is unproven after the next start (D18).
    CloseForgotten "close-forgotten",
    /// A partition on disk that is given up keeps the copy that is first by node id, and not the best one (D19).
    AnyCopyKept "any-copy-kept",
    /// The replica with the best copy discards it when the new generation begins (D19).
    BestCopyDiscarded "best-copy-discarded",
    /// A log of an earlier generation is relabelled even after other replicas have joined the in-sync set (D19).
    LateRelabel "late-relabel",
    /// A replica discards a log that the new generation begins with (D21).
    CommonLogDiscarded "common-log-discarded",
    /// A replica keeps its log in a new generation, although it has committed more than that begins with (D21).
    DivergedLogKept "diverged-log-kept",
    /// A subscription from an earlier generation gets the messages again that both generations have (D21).
    CommonLogRepeated "common-log-repeated",
    /// A second process with the name or the disk of a node is linked although the first one still answers.
    DuplicateAccepted "duplicate-accepted",
    /// A node is ready before it has got the vote that it is due.
    ReadyWithoutVote "ready-without-vote",
    /// A partition on disk begins a new generation when its replicas have been away for long (D12).
    DiskAbandoned "disk-abandoned",
    /// A change of the classes discards messages on disk without being asked to (D13).
    DiscardedUnasked "discarded-unasked",
    /// The journal drops its batches before the flush that has them is synced (D14).
    JournalTrimmedEarly "journal-trimmed-early",
    /// A damaged batch ends the journal, although valid ones follow (D15).
    DamagedBatchSkipped "damaged-batch-skipped",
    /// A damaged last batch of the journal is cut like one that a power loss has torn (D15).
    DamageTakenForTornWrite "damage-taken-for-torn-write",
    /// A user may have any number of bytes in publishes without a result (P7, P11).
    UserWindowUnlimited "user-window-unlimited",
    /// The publishes of a user enter their partitions at once, however many bytes they have (P11).
    IntakeUnlimited "intake-unlimited",
    /// The subscriptions of an MQTT client take turns, so that the messages of a partition overtake each other (P2).
    SubscriptionsNotMerged "subscriptions-not-merged",
    /// A message counts as a watermark although earlier ones still wait for the ring (P2).
    WatermarkTooEarly "watermark-too-early",
    /// The progress of a shared subscription stays after its last session has ended (P11).
    EndedGroupKept "ended-group-kept",
    /// A new message counts as old, so a full node may evict it at once (K1).
    YoungEvicted "young-evicted",
    /// A full node evicts the young topic that it has used last, instead of the oldest one (K1).
    NewestEvicted "newest-evicted",
    /// A full node evicts idempotency keys that are still within their window (K5).
    YoungKeyEvicted "young-key-evicted",
    /// A census marks nothing, so a full node evicts what sessions and groups have not read (K2).
    OwedNotMarked "owed-not-marked",
    /// MQTT sessions take the budget for last values (P11).
    SessionsTakeValues "sessions-take-values",
    /// The checksum of a block is not checked (D16).
    ChecksumIgnored "checksum-ignored",
    /// A damaged block becomes a gap, although another replica has its messages (D16).
    DamageNotRepaired "damage-not-repaired",
    /// A sweep removes a message because of a later one that is not committed (D17).
    RetentionCountsTail "retention-counts-tail",
    /// A replica that catches up keeps the limits that it had before (D22).
    TrimsNotCopied "trims-not-copied",
    /// A restart loses the sequence numbers of producers (D17).
    NumbersNotRestored "numbers-not-restored",
    /// A conditional publish is stored although the value has changed, so a former owner of an MQTT session is not fenced.
    ConditionIgnored "condition-ignored",
    /// A moved value undoes a deletion, and a delayed will follows the birth message of the next connection.
    ObsoleteMessageStored "obsolete-message-stored",
    /// A new connection gets its CONNACK before the will that its predecessor owes is stored.
    DueWillNotAwaited "due-will-not-awaited",
    /// Each copy of a will has its own producer.
    WillNotDeduplicated "will-not-deduplicated",
    /// The sessions of a node that has left the cluster are never closed.
    OrphansKept "orphans-kept",
    /// A resumed MQTT session goes on after the last message that was sent, and not after the last acknowledged one.
    InFlightForgotten "in-flight-forgotten",
    /// A PUBLISH at QoS 2 that is repeated on a new connection is stored again.
    RepeatedPublishStored "repeated-publish-stored",
    /// A transient MQTT session stays open when another connection has reserved its client id.
    DisplacedHolderKept "displaced-holder-kept",
    /// A shard does not reserve its MQTT client ids again for a new leader, or after it has missed evictions.
    RemindersOmitted "reminders-omitted",
    /// A publish of an MQTT client is stored although an earlier one has failed and will be repeated.
    MqttPublishOvertakes "mqtt-publish-overtakes",
    /// A publish of a former connection of an MQTT session is stored after those of the present one.
    FormerConnectionPublishes "former-connection-publishes",
    /// A new MQTT session is saved only seconds after its client has begun to use it.
    NewSessionSavedLate "new-session-saved-late",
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
