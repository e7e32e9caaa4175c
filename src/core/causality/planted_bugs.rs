//! Planted bugs: deliberate protocol errors that the tests must detect.
//!
//! They exist only in builds with debug assertions; in release builds [`is_planted`] is constant
//! `false`. Enable one bug at a time, per thread with [`with_bug`] or per process with
//! [`enable_for_process`]. A server never calls either. To add a bug, add a variant to
//! [`PlantedBug`] and guard the faulty code with `is_planted`.

/// Whether this build contains the planted bugs. Not a Cargo feature, because a test-only feature
/// would make `cargo test` rebuild every crate after `cargo run`.
pub const ARE_COMPILED_IN: bool = cfg!(debug_assertions);

/// A bug that tests can enable. Each variant describes the incorrect behaviour.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum PlantedBug {
    /// Planted bug: a node that lost its write counter for an item reuses its old actor epoch, and
    /// so issues duplicate dots (write ids).
    EpochReused,
    /// Planted bug: a restarting node continues its old actor epochs, although its disk may have
    /// been restored from a backup.
    IncarnationReused,
    /// Planted bug: a causal context ignores gaps, and covers every counter below its highest one.
    VectorCoversCloud,
    /// Planted bug: a hint is deleted when it is sent, before it is acknowledged.
    HintDroppedEarly,
    /// Planted bug: the context token of a PUT covers siblings that the client never saw.
    TokenCoversUnseen,
    /// Planted bug: a replica acknowledges before its store has committed.
    AckBeforeCommit,
    /// Planted bug: a fallback node that has no data counts towards the read quorum.
    EmptyFallbackCounts,
    /// Planted bug: anti-entropy compares only the first page of the differing buckets' leaves.
    LeafPagesSkipped,
    /// Planted bug: after a change of `n`, reads use the new primaries at once.
    NewPrimariesReadEarly,
    /// Planted bug: during a change of `n`, writes need no quorum of the old primaries.
    OldPrimariesNotWritten,
    /// Planted bug: a change of `n` ends while some nodes still read from the old primaries.
    OldPrimariesDroppedEarly,
    /// Planted bug: the status ignores that a removed node held replicas of tables with a small `n`.
    RemovedReplicaIgnored,
    /// Planted bug: a duplicate of a forwarded request is applied again.
    DuplicateForwardApplied,
    /// Planted bug: merging two replicas' states keeps siblings that the other replica has
    /// superseded.
    SyncKeepsDominated,
    /// Planted bug: a replicated write carries the causal context of the entire row instead of the
    /// client's context.
    DeltaCarriesRow,
    /// Planted bug: read repair sends no updates to stale replicas.
    ReadRepairSkipped,
    /// Planted bug: no hint is stored for a primary that is slow but not down.
    SlowPrimaryUnhinted,
    /// Planted bug: contexts are truncated on replication, but not on client writes.
    WriteSkipsTruncation,
    /// Planted bug: a replica reports a failed read as an absent item.
    FailedReadIsAbsent,
    /// Planted bug: a write succeeds after only W - 1 acknowledgements.
    WriteQuorumOffByOne,
    /// Planted bug: fallback nodes count towards strict quorums.
    StrictQuorumCountsFallbacks,
    /// Planted bug: a merge result is stored although the item was modified concurrently.
    SwapWithoutCompare,
    /// Planted bug: a replica whose digest does not match counts towards the read quorum.
    MismatchedDigestCounts,
    /// Planted bug: a write takes the wall clock as its timestamp, even if a causal predecessor has
    /// a later one.
    TimestampIgnoresCausality,
    /// Planted bug: a forwarded write that may have been applied is retried on another node.
    ForwardRetriedBlindly,
    /// Planted bug: tombstones are purged by age alone, without confirmation from the replicas.
    TombstonesPurgedByAge,
    /// Planted bug: a node deletes a row that belongs on other nodes before those nodes have
    /// acknowledged receiving the row.
    MisplacedRowDroppedEarly,
    /// Planted bug: a primary confirms a handoff from its Merkle tree, without reading its rows.
    HandoffTrustsMerkleTree,
    /// Planted bug: an interrupted pull of a partition starts again at its first key.
    PullStartsOver,
    /// Planted bug: a rebuild relies on a pass over a peer's file, without a final Merkle comparison.
    RebuildTrustsFilePull,
    /// Planted bug: a handoff in storage order also deletes the rows that a primary has rejected.
    FilePassDeletesUnconfirmedRows,
    /// Planted bug: a node reports its rebuild as complete without transferring data.
    RebuildSkipped,
    /// Planted bug: a rebuild is planned once, for the tables that the node knows at that moment.
    RebuildIgnoresLateTables,
    /// Planted bug: a rebuild never returns to a source that was down.
    RebuildForgetsDownSource,
    /// Planted bug: another wiped node counts as a source of a rebuild.
    RebuildTrustsEmptySource,
    /// Planted bug: a rebuild finishes before the node has fetched the uploaded modules.
    RebuildSkipsModules,
    /// Planted bug: anti-entropy pulls rows from the peer, but pushes none.
    AntiEntropyPullOnly,
    /// Planted bug: removed rows stay in the Merkle trees.
    TreesKeepRemovedRows,
    /// Planted bug: a store does not journal row changes, so its Merkle trees are stale after a crash.
    LeafJournalSkipped,
    /// Planted bug: a catalog change succeeds once a single node has stored it.
    PublishedWithoutQuorum,
    /// Planted bug: a node acknowledges WASM modules offered by a peer without having stored them.
    MissingModuleAcknowledged,
    /// Planted bug: a node acknowledges a catalog update before persisting it.
    CatalogAckBeforePersist,
    /// Planted bug: a wiped node counts its replica towards read quorums before the rebuild
    /// finishes.
    RebuildingReplicaCounts,
    /// Planted bug: nodes do not record idempotency keys.
    IdempotencyKeysIgnored,
    /// Planted bug: stores ignore idempotency keys that were evicted from an item's context.
    EvictedKeysIgnored,
    /// Planted bug: a store removes the old row and writes the new one in two commits.
    NonAtomicRowUpdate,
    /// Planted bug: a node starts on another node's data directory.
    ForeignDataDirAccepted,
    /// Planted bug: a starting node ignores a running node that has the same name.
    DuplicateNodeNameIgnored,
    /// Planted bug: a node does not detect that its disk was rolled back to a snapshot taken while
    /// it was running.
    DiskRollbackUndetected,
    /// Planted bug: a node restored from a backup older than the last tombstone GC replicates its
    /// stale rows, which can resurrect deleted items.
    StaleDiskMerged,
    /// Planted bug: a node that formed a single-node cluster never abandons that cluster to join
    /// the existing one.
    SingletonClusterNeverJoins,
    /// Planted bug: a node gossips the heartbeats of a lease that has not reached its disk.
    LeaseUsedBeforeSync,
    /// Planted bug: a provisional cluster with several members never rejoins the original cluster.
    ProvisionalClusterNeverRejoins,
    /// Planted bug: a provisional cluster yields to a cluster that was formed after it.
    OriginalClusterYields,
    /// Planted bug: a scan page includes item keys from one replica beyond the key range that the
    /// other replicas returned.
    ShortRead,
    /// Planted bug: a scan cursor skips the item that did not fit on the previous page.
    CursorSkips,
    /// Planted bug: a scan stops when it finds only tombstones.
    StopsAtTombstones,
    /// Planted bug: a node expires items by its local clock, and removes them without consulting
    /// the other primaries.
    ExpiryByLocalClock,
    /// Planted bug: expired values remain as siblings of later writes.
    ExpiredValueResurrected,
    /// Planted bug: removing an expired item also supersedes a write that the removing node has not
    /// seen.
    RemovalCoversUnseen,
    /// Planted bug: rows transferred from a peer are not added to the change log.
    TransferUnlogged,
    /// Planted bug: a change feed cursor advances past the last committed change.
    CursorAheadOfCommit,
    /// Planted bug: a change feed consumer loses its position when it fails over to another
    /// primary.
    FeedRestartsOnFailover,
    /// Planted bug: a backup saves the bucket hashes from before its scan, without comparing them
    /// with the items that it has read.
    BackupHashesUnverified,
    /// Planted bug: network transit time is not deducted from a request's timeout.
    TransitTimeIgnored,
    /// Planted bug: after a process pause, a node executes requests that have long timed out.
    ProcessPauseIgnored,
    /// Planted bug: under last-write-wins, an expired item is not removed until its losing siblings
    /// have also expired.
    LwwLosersDelayExpiry,
    /// Planted bug: modules do not receive the operation ids that they need to deduplicate retries.
    OperationIdsOmitted,
    /// Planted bug: the first seed bootstraps the Raft groups before the other seeds have
    /// responded.
    BootstrapWithoutSeeds,
    /// Planted bug: a leader keeps the match index of a follower that has lost log entries.
    FollowerLogLossIgnored,
    /// Planted bug: a node executes both copies of a request that the network duplicated.
    DuplicateRequestAccepted,
    /// Planted bug: a Raft member grants a vote, or counts its own, before persisting it (Ongaro's
    /// thesis, section 3.8).
    VoteBeforeSync,
    /// Planted bug: a Raft member acknowledges log entries before persisting them (Ongaro's thesis,
    /// section 3.8).
    EntryBeforeSync,
    /// Planted bug: a leader commits entries from earlier terms by counting replicas (Ongaro's
    /// thesis, section 3.6.2).
    OldTermCounted,
    /// Planted bug: a leader serves reads without confirming its leadership through ReadIndex
    /// (Ongaro's thesis, section 6.4).
    ReadIndexSkipped,
    /// Planted bug: the leadership check (ReadIndex) that is batched across Raft groups misses that
    /// one group has entered a new term.
    TermChangeIgnored,
    /// Planted bug: a new leader serves requests before committing an entry in its term (Ongaro's
    /// thesis, section 6.4).
    LeaderServesEarly,
    /// Planted bug: a node that lost its disk keeps its identity as a Raft member.
    WipedMemberCounts,
    /// Planted bug: joint consensus requires only a majority of the new voters (Ongaro's thesis,
    /// section 4.3).
    JointQuorumIgnoresOldVoters,
    /// Planted bug: a new leader treats a membership change from an earlier term as committed.
    InheritedConfigAssumedCommitted,
    /// Planted bug: an unreachable Raft member and the witness (log-only voter) that replaces the
    /// member both have a vote.
    VoteCountsTwice,
    /// Planted bug: witnesses (log-only voters) can form a majority by themselves.
    WitnessMajorityAllowed,
    /// Planted bug: log compaction discards entries that a member still needs.
    LogCompactedEarly,
    /// Planted bug: a Raft leader rejects a request without confirming its leadership.
    RejectionSkipsReadIndex,
    /// Planted bug: a Raft leader acknowledges a write before it is committed.
    AnsweredUncommitted,
    /// Planted bug: a Raft leader expires deduplication entries locally instead of through the log,
    /// so a retried request is applied twice.
    DedupExpiredLocally,
    /// Planted bug: the rejection of a retried request is not recorded in the deduplication table.
    RejectionNotRecorded,
    /// Planted bug: a request's delayed first attempt is applied after the retry has already been
    /// applied.
    LateFirstAttemptApplied,
    /// Planted bug: a leader evaluates a request against a store read that predates an applied
    /// entry.
    StaleStoreReadUsed,
    /// Planted bug: each node derives item version numbers from the time at which that node learned
    /// of the Raft bootstrap, so the numbers can decrease.
    ItemVersionRegresses,
    /// Planted bug: a node that bootstraps the Raft groups ignores proposals that other nodes have
    /// accepted.
    BootstrapIgnoresAcceptedProposal,
    /// Planted bug: after quorum loss, forced reconfiguration picks a survivor whose log is not the
    /// most complete.
    RecoveryFromShorterLog,
    /// Planted bug: recovery from quorum loss continues from the surviving member's item version
    /// numbers, so a number can be issued twice.
    RecoveryReusesVersions,
    /// Planted bug: a lock expires by the wall clock, which can jump.
    LockExpiresByWallClock,
    /// Planted bug: an operation's result is applied although the item was modified concurrently.
    OperationOnStaleState,
    /// Planted bug: a new leader expires locks granted by earlier leaders without waiting for their
    /// TTL.
    LockTtlNotRestarted,
    /// Planted bug: a new Raft member becomes a voter before it has received a snapshot.
    VoterBeforeSnapshot,
    /// Planted bug: a node that leaves a Raft group discards its last log position.
    RemovedMemberLosesLogPosition,
    /// Planted bug: a witness (log-only voter), or a member that is still receiving a snapshot,
    /// serves requests.
    ServesWithoutFullState,
    /// Planted bug: a member applies a snapshot page that is older than its applied log entries.
    StaleSnapshotPageApplied,
    /// Planted bug: a corrupt row is repaired with an outdated copy.
    RepairedWithStaleRow,
    /// Planted bug: the replica consistency check also compares rows written after the log index
    /// being checked.
    AuditIgnoresConcurrentWrites,
    /// Planted bug: a member that installs a snapshot keeps its previous items.
    SnapshotKeepsOldItems,
    /// Planted bug: snapshot transfer omits the deduplication table.
    SnapshotOmitsDedupTable,
    /// Planted bug: a transaction record expires although write intents still refer to it.
    TransactionRecordExpiresEarly,
    /// Planted bug: a coordinator removes its write intents without marking the transaction record
    /// as aborted.
    AbortNotRecorded,
    /// Planted bug: a retried write that times out is reported as not applied, although an earlier
    /// attempt may commit.
    RetryIgnoresEarlierAttempt,
    /// Planted bug: a retried transaction with an unknown outcome is reported as not applied.
    TransactionRetryIgnoresEarlierAttempt,
    /// Planted bug: an aborted transaction reports its provisional writes as applied.
    AbortReportsProvisionalWrites,
    /// Planted bug: a single-group transaction does not record its outcome for retries.
    SingleGroupOutcomeNotRecorded,
    /// Planted bug: a transaction coordinator can still commit after a long pause.
    PausedCoordinatorCommits,
    /// Planted bug: a read-only transaction skips the second read that validates its snapshot.
    ReadOnlySkipsValidation,
    /// Planted bug: a read-only transaction ignores write intents instead of checking their
    /// transaction record.
    ReadOnlyIgnoresIntents,
    /// Planted bug: intent resolution does not check which transaction wrote the intent.
    ForeignIntentResolved,
    /// Planted bug: a non-transactional write overwrites a write intent.
    WriteIgnoresIntent,
    /// Planted bug: a read that finds a write intent returns the old value, regardless of the
    /// transaction record.
    IntentReadAsAborted,
    /// Planted bug: a read that finds a write intent returns the new value, regardless of the
    /// transaction record.
    IntentReadAsCommitted,
    /// Planted bug: a delayed duplicate request writes an intent again after it was resolved.
    IntentWrittenTwice,
    /// Planted bug: a blocked request removes a write intent whose transaction is still pending.
    PendingIntentDropped,
    /// Planted bug: a transaction writes no intents on items whose conditions it only checks.
    ConditionCheckWithoutIntent,
    /// Planted bug: a Raft group applies a stale secondary index update after a more recent update.
    StaleIndexUpdateApplied,
    /// Planted bug: a leader sends later index updates before the earlier ones are acknowledged.
    IndexUpdatesReordered,
    /// Planted bug: a leader deletes index updates from its outbox before they are acknowledged.
    OutboxRecordRemovedEarly,
    /// Planted bug: a request does not carry its table's index and history configuration to the
    /// leader.
    RequestOmitsDerivation,
    /// Planted bug: replication between clusters omits deleted items.
    ReplicationSkipsTombstones,
    /// Planted bug: a replication's checkpoint covers changes that are not applied yet.
    ReplicationCheckpointsEarly,
    /// Planted bug: a source cluster sends an item from a replica that lacks the listed change.
    ReplicationAcceptsStaleRead,
    /// Planted bug: tombstone GC does not wait until linked clusters have applied the delete.
    TombstoneHoldIgnored,
    /// Planted bug: a failed read from the disk counts as corruption.
    ReadErrorTakenForCorruption,
    /// Planted bug: a commit that SQLite rejects after a corrupt read stops the node.
    CorruptPageIsFatal,
    /// Planted bug: a corrupt database file is replaced without copying its readable rows.
    CorruptFileNotSalvaged,
    /// Planted bug: an old copy of one database file goes unnoticed.
    OutdatedFileUndetected,
    /// Planted bug: a corrupt row without another replica is never deleted.
    LostRowKept,
    /// Planted bug: a corrupt row is given up although a replica that may have it has not responded.
    RowGivenUpEarly,
    /// Planted bug: a Raft group shrinks before a remaining member has verified its rows.
    GroupShrinksUnverified,
    /// Planted bug: a rebuild waits until its source can store the rows that the source lacks.
    RebuildWaitsForFullSource,
    /// Planted bug: expiry and tombstone GC wait for a leaf index that does not fit on the disk.
    SweepsNeedLeafIndex,
    /// Planted bug: a Raft member cannot free disk space until it has stored its pending writes.
    RemedyWaitsForSpace,
    /// Planted bug: a group commit stores only the idempotency keys that fit in the item's context.
    GroupKeysDropped,
    /// Planted bug: a group commit includes a write whose deadline has passed.
    GroupIgnoresDeadlines,
    /// Planted bug: a request joins a group whose quorum read has begun.
    LateRequestSharesRead,
    /// Planted bug: a retry whose first attempt may be stored elsewhere is recorded among the node's
    /// ordinary operations, which soon evict it.
    ContestedRetryUsesMainActor,
    /// Planted bug: a write is merged without asking other replicas for its idempotency key.
    MergeSkipsKeyLookup,
    /// Planted bug: a Raft leader executes a retry whose earlier attempt is not committed yet.
    UncommittedAttemptIgnored,
    /// Planted bug: a Raft leader sends a rejection before the write that caused it is committed.
    RejectionPrecedesCommit,
    /// Planted bug: a Yjs room sends the document before it asks for the client's edits.
    RoomRespondsBeforeRequest,
    /// Planted bug: a Yjs room drops a rejected edit without disconnecting its author.
    RoomRejectsSilently,
    /// Planted bug: a Yjs room gives up the edit of a client that left without an error.
    RoomDropsEditsAfterOutage,
    /// Planted bug: a Yjs room takes its own write for the only change.
    RoomWriteHidesOthers,
    /// Planted bug: a Yjs room does not ask its clients for edits that another node relayed.
    RoomSkipsResync,
    /// Planted bug: a Yjs room notices a deletion only while the item is absent.
    RoomMissesRecreation,
    /// Planted bug: a Yjs room stores edits of a deleted document.
    RoomWritesToAnyIncarnation,
    /// Planted bug: a Yjs room also disconnects the clients that joined after a deletion.
    RoomClosesLaterVisitors,
    /// Planted bug: a Yjs room sends a deleted document's edits to later visitors.
    RoomRelaysAcrossIncarnations,
    /// Planted bug: a Yjs room misses a change whose notification was lost.
    RoomNotifiedOnlyOnce,
    /// Planted bug: the SQLite store does not fsync its commits.
    CommitSkipsFsync,
    /// Planted bug: the SQLite store acknowledges a batch of writes before its COMMIT.
    StoreAcksBeforeCommit,
    /// Planted bug: the stored indexing progress omits a row that is not in the key index yet.
    UnindexedRowLost,
    /// Planted bug: a commit is acknowledged before it is published to the readers.
    AckBeforePublication,
    /// Planted bug: after a failed fsync, startup reads pages that are only in the OS page cache.
    PageCacheTrusted,
    /// Planted bug: a salvaged copy replaces the corrupt file without an fsync.
    SalvagedCopyNotSynced,
    /// Planted bug: a node adds its config file's tables to the catalog before it joins.
    ConfigAppliedBeforeJoin,
    /// Planted bug: a restarted node serves requests without the current version of a module.
    ReadyWithoutModule,
    /// Planted bug: the driver executes ordered effects after it has unlocked the state machine.
    EffectsOutOfOrder,
}

/// Returns whether the planted bug is enabled.
#[inline(always)]
pub fn is_planted(bug: PlantedBug) -> bool {
    ARE_COMPILED_IN && is_enabled(bug)
}

fn is_enabled(bug: PlantedBug) -> bool {
    let matches_name = |name: &String| *name == format!("{bug:?}");
    ENABLED_BUG.get() == Some(bug) || PROCESS_BUG.get().is_some_and(matches_name)
}

/// The name of the bug that is enabled on all threads.
static PROCESS_BUG: std::sync::OnceLock<String> = std::sync::OnceLock::new();

/// Enables the bug with this variant name on all threads. Only the first call has an effect.
pub fn enable_for_process(name: String) {
    PROCESS_BUG.get_or_init(|| name);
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
    let previous_bug = ENABLED_BUG.replace(Some(bug));
    assert!(is_planted(bug), "planted bugs need debug assertions; run this test without --release");
    let result = run();
    ENABLED_BUG.set(previous_bug);
    result
}

/// Asserts that a test scenario passes without the planted bug and panics with it.
pub fn assert_detects(bug: PlantedBug, scenario: fn()) {
    scenario();
    let scenario_failed = std::panic::catch_unwind(|| with_bug(bug, scenario)).is_err();
    clear();
    assert!(scenario_failed, "{bug:?} was not detected");
}
