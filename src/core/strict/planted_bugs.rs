//! The [planted bugs](kinfold_causality::planted_bugs) of this crate.

use kinfold_causality::planted_bugs::Bug;
pub(crate) use kinfold_causality::planted_bugs::is_planted;

/// A bug of this crate that tests can enable. Each variant describes the incorrect behaviour.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum PlantedBug {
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
    /// The leadership check (ReadIndex) that is batched across Raft groups misses that one group
    /// has entered a new term.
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
    /// An unreachable Raft member and the witness (log-only voter) that replaces the member both
    /// have a vote.
    VoteCountsTwice,
    /// Witnesses (log-only voters) can form a majority by themselves.
    WitnessMajorityAllowed,
    /// Log compaction discards entries that a member still needs.
    LogCompactedEarly,
    /// A Raft leader rejects a request without confirming its leadership.
    RejectionSkipsReadIndex,
    /// A Raft leader acknowledges a write before it is committed.
    AnsweredUncommitted,
    /// A Raft leader expires deduplication entries locally instead of through the log, so a retried
    /// request is applied twice.
    DedupExpiredLocally,
    /// The rejection of a retried request is not recorded in the deduplication table.
    RejectionNotRecorded,
    /// A request's delayed first attempt is applied after the retry has already been applied.
    LateFirstAttemptApplied,
    /// A leader evaluates a request against a store read that predates an applied entry.
    StaleStoreReadUsed,
    /// Each node derives item version numbers from the time at which that node learned of the Raft
    /// bootstrap, so the numbers can decrease.
    ItemVersionRegresses,
    /// A node that bootstraps the Raft groups ignores proposals that other nodes have accepted.
    BootstrapIgnoresAcceptedProposal,
    /// After quorum loss, forced reconfiguration picks a survivor whose log is not the most
    /// complete.
    RecoveryFromShorterLog,
    /// Recovery from quorum loss continues from the surviving member's item version numbers, so a
    /// number can be issued twice.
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
    /// A witness (log-only voter), or a member that is still receiving a snapshot, serves requests.
    ServesWithoutFullState,
    /// A member applies a snapshot page that is older than its applied log entries.
    StaleSnapshotPageApplied,
    /// A corrupt row is repaired with an outdated copy.
    RepairedWithStaleRow,
    /// The replica consistency check also compares rows written after the log index being checked.
    AuditIgnoresConcurrentWrites,
    /// A member that installs a snapshot keeps its previous items.
    SnapshotKeepsOldItems,
    /// Snapshot transfer omits the deduplication table.
    SnapshotOmitsDedupTable,
    /// A transaction record expires although write intents still refer to it.
    TransactionRecordExpiresEarly,
    /// A coordinator removes its write intents without marking the transaction record as aborted.
    AbortNotRecorded,
    /// A retried write that times out is reported as not applied, although an earlier attempt may
    /// commit.
    RetryIgnoresEarlierAttempt,
    /// A retried transaction with an unknown outcome is reported as not applied.
    TransactionRetryIgnoresEarlierAttempt,
    /// An aborted transaction reports its provisional writes as applied.
    AbortReportsProvisionalWrites,
    /// A single-group transaction does not record its outcome for retries.
    SingleGroupOutcomeNotRecorded,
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
    /// A Raft group applies a stale secondary index update after a more recent update.
    StaleIndexUpdateApplied,
    /// A leader sends later index updates before the earlier ones are acknowledged.
    IndexUpdatesReordered,
    /// A leader deletes index updates from its outbox before they are acknowledged.
    OutboxRecordRemovedEarly,
    /// A request does not carry its table's index and history configuration to the leader.
    RequestOmitsDerivation,
    /// A corrupt row without another replica is never deleted.
    LostRowKept,
    /// A corrupt row is given up although a replica that may have it has not responded.
    RowGivenUpEarly,
    /// A row on an unreadable page is deleted as if it were corrupt.
    UnreadableRowGivenUp,
    /// A Raft group shrinks before a remaining member has verified its rows.
    GroupShrinksUnverified,
    /// A Raft member cannot free disk space until it has stored its pending writes.
    RemedyWaitsForSpace,
    /// A Raft leader executes a retry whose earlier attempt is not committed yet.
    UncommittedAttemptIgnored,
    /// A Raft leader sends a rejection before the write that caused it is committed.
    RejectionPrecedesCommit,
    /// A Raft leader gives up lost items before the node has durably recorded their loss.
    LossRecordNotAwaited,
}

impl Bug for PlantedBug {
    fn index(self) -> u8 {
        self as u8
    }
}
