//! Planted bugs: deliberate protocol errors that the tests must detect.
//!
//! They exist only in builds with debug assertions; in release builds [`is_planted`] is constant
//! `false`. Enable one bug at a time, per thread with [`with_bug`] or per process with the
//! environment variable `KINFOLD_BROKEN`. To add a bug, add a variant to [`PlantedBug`] and guard
//! the faulty code with `is_planted`.

/// Whether this build contains the planted bugs. Not a Cargo feature, because a test-only feature
/// would make `cargo test` rebuild every crate after `cargo run`.
pub const ARE_COMPILED_IN: bool = cfg!(debug_assertions);

/// A bug that tests can enable. Each variant describes the incorrect behaviour.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum PlantedBug {
    /// Planted bug: a node that lost its write counter for an item reuses its old actor epoch, and
    /// so issues duplicate dots (write ids).
    EpochReused,
    /// A restarting node continues its old actor epochs, although its disk may have been restored
    /// from a backup.
    IncarnationReused,
    /// A causal context ignores gaps, and covers every counter below its highest one.
    VectorCoversCloud,
    /// A hint is deleted when it is sent, before it is acknowledged.
    HintDroppedEarly,
    /// The context token of a PUT covers siblings that the client never saw.
    TokenCoversUnseen,
    /// A replica acknowledges before its store has committed.
    AckBeforeCommit,
    /// A fallback node that has no data counts towards the read quorum.
    EmptyFallbackCounts,
    /// A duplicate of a forwarded request is applied again.
    DuplicateForwardApplied,
    /// Planted bug: merging two replicas' states keeps siblings that the other replica has
    /// superseded.
    SyncKeepsDominated,
    /// Planted bug: a replicated write carries the causal context of the entire row instead of the
    /// client's context.
    DeltaCarriesRow,
    /// Planted bug: read repair sends no updates to stale replicas.
    ReadRepairSkipped,
    /// No hint is stored for a primary that is slow but not down.
    SlowPrimaryUnhinted,
    /// Contexts are truncated on replication, but not on client writes.
    WriteSkipsTruncation,
    /// A replica reports a failed read as an absent item.
    FailedReadIsAbsent,
    /// A write succeeds after only W - 1 acknowledgements.
    WriteQuorumOffByOne,
    /// Fallback nodes count towards strict quorums.
    StrictQuorumCountsFallbacks,
    /// A merge result is stored although the item was modified concurrently.
    SwapWithoutCompare,
    /// A replica whose digest does not match counts towards the read quorum.
    MismatchedDigestCounts,
    /// A write takes the wall clock as its timestamp, even if a causal predecessor has a later one.
    TimestampIgnoresCausality,
    /// A forwarded write that may have been applied is retried on another node.
    ForwardRetriedBlindly,
    /// Tombstones are purged by age alone, without confirmation from the replicas.
    TombstonesPurgedByAge,
    /// Planted bug: a node deletes a row that belongs on other nodes before those nodes have
    /// acknowledged receiving the row.
    MisplacedRowDroppedEarly,
    /// A node reports its rebuild as complete without transferring data.
    RebuildSkipped,
    /// Anti-entropy pulls rows from the peer, but pushes none.
    AntiEntropyPullOnly,
    /// Removed rows stay in the Merkle trees.
    TreesKeepRemovedRows,
    /// A catalog change succeeds once a single node has stored it.
    PublishedWithoutQuorum,
    /// Planted bug: a node acknowledges WASM modules offered by a peer without having stored them.
    MissingModuleAcknowledged,
    /// A node acknowledges a catalog update before persisting it.
    CatalogAckBeforePersist,
    /// A wiped node counts its replica towards read quorums before the rebuild finishes.
    RebuildingReplicaCounts,
    /// Nodes do not record idempotency keys.
    IdempotencyKeysIgnored,
    /// Stores ignore idempotency keys that were evicted from an item's context.
    EvictedKeysIgnored,
    /// A store removes the old row and writes the new one in two commits.
    NonAtomicRowUpdate,
    /// A node starts on another node's data directory.
    ForeignDataDirAccepted,
    /// A starting node ignores a running node that has the same name.
    DuplicateNodeNameIgnored,
    /// A node does not detect that its disk was rolled back to a snapshot taken while it was
    /// running.
    DiskRollbackUndetected,
    /// Planted bug: a node restored from a backup older than the last tombstone GC replicates its
    /// stale rows, which can resurrect deleted items.
    StaleDiskMerged,
    /// Planted bug: a node that formed a single-node cluster never abandons that cluster to join
    /// the existing one.
    SingletonClusterNeverJoins,
    /// A scan page includes keys from one replica beyond the range that the other replicas
    /// returned.
    ShortRead,
    /// A scan cursor skips the item that did not fit on the previous page.
    CursorSkips,
    /// A scan stops when it finds only tombstones.
    StopsAtTombstones,
    /// A node expires items by its local clock, and removes them without consulting the other
    /// primaries.
    ExpiryByLocalClock,
    /// Expired values remain as siblings of later writes.
    ExpiredValueResurrected,
    /// Removing an expired item also supersedes a write that the removing node has not seen.
    RemovalCoversUnseen,
    /// Rows transferred from a peer are not added to the change log.
    TransferUnlogged,
    /// A change feed cursor advances past the last committed change.
    CursorAheadOfCommit,
    /// A change feed consumer loses its position when it fails over to another primary.
    FeedRestartsOnFailover,
    /// Network transit time is not deducted from a request's timeout.
    TransitTimeIgnored,
    /// After a process pause, a node executes requests that have long timed out.
    ProcessPauseIgnored,
    /// Under last-write-wins, an expired item is not removed until its losing siblings have also
    /// expired.
    LwwLosersDelayExpiry,
    /// Modules do not receive the operation ids that they need to deduplicate retries.
    OperationIdsOmitted,
    /// The first seed bootstraps the Raft groups before the other seeds have responded.
    BootstrapWithoutSeeds,
    /// A leader keeps the match index of a follower that has lost log entries.
    FollowerLogLossIgnored,
    /// A node executes both copies of a request that the network duplicated.
    DuplicateRequestAccepted,
    /// A Raft member grants a vote, or counts its own, before persisting it (Ongaro's thesis,
    /// section 3.8).
    VoteBeforeSync,
    /// A Raft member acknowledges log entries before persisting them (Ongaro's thesis, section
    /// 3.8).
    EntryBeforeSync,
    /// A leader commits entries from earlier terms by counting replicas (Ongaro's thesis, section
    /// 3.6.2).
    OldTermCounted,
    /// A leader serves reads without confirming its leadership through ReadIndex (Ongaro's thesis,
    /// section 6.4).
    ReadIndexSkipped,
    /// Batched ReadIndex does not notice that one of the node's Raft groups has entered a new term.
    TermChangeIgnored,
    /// A new leader serves requests before committing an entry in its term (Ongaro's thesis,
    /// section 6.4).
    LeaderServesEarly,
    /// A node that lost its disk keeps its identity as a Raft member.
    WipedMemberCounts,
    /// Joint consensus requires only a majority of the new voters (Ongaro's thesis, section 4.3).
    JointQuorumIgnoresOldVoters,
    /// A new leader treats a membership change from an earlier term as committed.
    InheritedConfigAssumedCommitted,
    /// Planted bug: an unreachable Raft member and the witness (log-only voter) that replaces the
    /// member both have a vote.
    VoteCountsTwice,
    /// Witnesses (log-only voters) can form a majority by themselves.
    WitnessMajorityAllowed,
    /// Log compaction discards entries that a member still needs.
    LogCompactedEarly,
    /// A Raft leader rejects a request without confirming its leadership.
    RejectionSkipsReadIndex,
    /// A Raft leader acknowledges a write before it is committed.
    AnsweredUncommitted,
    /// Planted bug: a Raft leader expires deduplication entries locally instead of through the log,
    /// so a retried request is applied twice.
    DedupExpiredLocally,
    /// The rejection of a retried request is not recorded in the deduplication table.
    RejectionNotRecorded,
    /// Planted bug: a request's delayed first attempt is applied after the retry has already been
    /// applied.
    LateFirstAttemptApplied,
    /// A leader evaluates a request against a store read that predates an applied entry.
    StaleStoreReadUsed,
    /// Planted bug: each node derives item version numbers from the time at which that node learned
    /// of the Raft bootstrap, so the numbers can decrease.
    ItemVersionRegresses,
    /// A node that bootstraps the Raft groups ignores proposals that other nodes have accepted.
    BootstrapIgnoresAcceptedProposal,
    /// After quorum loss, forced reconfiguration picks a survivor whose log is not the most
    /// complete.
    RecoveryFromShorterLog,
    /// Planted bug: recovery from quorum loss continues from the surviving member's item version
    /// numbers, so a number can be issued twice.
    RecoveryReusesVersions,
    /// A lock expires by the wall clock, which can jump.
    LockExpiresByWallClock,
    /// An operation's result is applied although the item was modified concurrently.
    OperationOnStaleState,
    /// A new leader expires locks granted by earlier leaders without waiting for their TTL.
    LockTtlNotRestarted,
    /// A new Raft member becomes a voter before it has received a snapshot.
    VoterBeforeSnapshot,
    /// A node that leaves a Raft group discards its last log position.
    RemovedMemberLosesLogPosition,
    /// Planted bug: a witness (log-only voter), or a member that is still receiving a snapshot,
    /// serves requests.
    ServesWithoutFullState,
    /// A member applies a snapshot page that is older than its applied log entries.
    StaleSnapshotPageApplied,
    /// Planted bug: a corrupt row is repaired with an outdated copy.
    RepairedWithStaleRow,
    /// Planted bug: the replica consistency check also compares rows written after the log index
    /// being checked.
    AuditIgnoresConcurrentWrites,
    /// A member that installs a snapshot keeps its previous items.
    SnapshotKeepsOldItems,
    /// Snapshot transfer omits the deduplication table.
    SnapshotOmitsDedupTable,
    /// A transaction record expires although write intents still refer to it.
    TransactionRecordExpiresEarly,
    /// A coordinator removes its write intents without marking the transaction record as aborted.
    AbortNotRecorded,
    /// A transaction coordinator can still commit after a long pause.
    PausedCoordinatorCommits,
    /// A read-only transaction skips the second read that validates its snapshot.
    ReadOnlySkipsValidation,
    /// A read-only transaction ignores write intents instead of checking their transaction record.
    ReadOnlyIgnoresIntents,
    /// Intent resolution does not check which transaction wrote the intent.
    ForeignIntentResolved,
    /// A non-transactional write overwrites a write intent.
    WriteIgnoresIntent,
    /// A read that finds a write intent returns the old value, regardless of the transaction
    /// record.
    IntentReadAsAborted,
    /// A read that finds a write intent returns the new value, regardless of the transaction
    /// record.
    IntentReadAsCommitted,
    /// A delayed duplicate request writes an intent again after it was resolved.
    IntentWrittenTwice,
    /// A blocked request removes a write intent whose transaction is still pending.
    PendingIntentDropped,
    /// A transaction writes no intents on items whose conditions it only checks.
    ConditionCheckWithoutIntent,
    /// A Raft group applies index updates that are older than those it has applied.
    StaleIndexUpdateApplied,
    /// A leader sends later index updates before the earlier ones are acknowledged.
    IndexUpdatesReordered,
    /// A leader deletes index updates from its outbox before they are acknowledged.
    OutboxRecordRemovedEarly,
    /// A request does not carry its table's index and history configuration to the leader.
    RequestOmitsDerivation,
}

/// Returns whether the planted bug is enabled.
#[inline(always)]
pub fn is_planted(bug: PlantedBug) -> bool {
    ARE_COMPILED_IN && is_enabled(bug)
}

fn is_enabled(bug: PlantedBug) -> bool {
    static BUG_FROM_ENV: std::sync::LazyLock<Option<String>> =
        std::sync::LazyLock::new(|| std::env::var("KINFOLD_BROKEN").ok());
    let matches_name = |name: &String| *name == format!("{bug:?}");
    ENABLED_BUG.get() == Some(bug) || BUG_FROM_ENV.as_ref().is_some_and(matches_name)
}

thread_local! {
    static ENABLED_BUG: std::cell::Cell<Option<PlantedBug>> = const { std::cell::Cell::new(None) };
}

/// Disables this thread's planted bug. Needed after a test has panicked.
pub fn clear() {
    ENABLED_BUG.set(None);
}

/// Calls `run` with `bug` enabled on this thread.
///
/// # Panics
/// In a release build, which has no planted bugs.
pub fn with_bug<T>(bug: PlantedBug, run: impl FnOnce() -> T) -> T {
    let previous = ENABLED_BUG.replace(Some(bug));
    assert!(is_planted(bug), "planted bugs need debug assertions; run this test without --release");
    let result = run();
    ENABLED_BUG.set(previous);
    result
}
