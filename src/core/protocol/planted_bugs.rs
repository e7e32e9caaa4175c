//! The [planted bugs](kinfold_causality::planted_bugs) of this crate.

use kinfold_causality::planted_bugs::Bug;
pub(crate) use kinfold_causality::planted_bugs::is_planted;

/// A bug of this crate that tests can enable. Each variant describes the incorrect behaviour.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum PlantedBug {
    /// A restarting node continues its old actor epochs, although its disk may have been restored
    /// from a backup.
    IncarnationReused,
    /// A hint is deleted when it is sent, before it is acknowledged.
    HintDroppedEarly,
    /// The context token of a PUT covers siblings that the client never saw.
    TokenCoversUnseen,
    /// A replica acknowledges before its store has committed.
    AckBeforeCommit,
    /// A fallback node that has no data counts towards the read quorum.
    EmptyFallbackCounts,
    /// Anti-entropy compares only the first page of the differing buckets' leaves.
    LeafPagesSkipped,
    /// The status ignores that a removed node held replicas of tables with a small `n`.
    RemovedReplicaIgnored,
    /// A duplicate of a forwarded request is applied again.
    DuplicateForwardApplied,
    /// Read repair sends no updates to stale replicas.
    ReadRepairSkipped,
    /// No hint is stored for a primary that is slow but not down.
    SlowPrimaryUnhinted,
    /// A replica reports a failed read as an absent item.
    FailedReadIsAbsent,
    /// A write succeeds after only W - 1 acknowledgements.
    WriteQuorumOffByOne,
    /// Fallback nodes count towards strict quorums.
    StrictQuorumCountsFallbacks,
    /// A replica whose digest does not match counts towards the read quorum.
    MismatchedDigestCounts,
    /// A forwarded write that may have been applied is retried on another node.
    ForwardRetriedBlindly,
    /// Tombstones are purged by age alone, without confirmation from the replicas.
    TombstonesPurgedByAge,
    /// A node deletes a row that belongs on other nodes before those nodes have acknowledged
    /// receiving the row.
    MisplacedRowDroppedEarly,
    /// A primary confirms a handoff from its Merkle tree, without reading its rows.
    HandoffTrustsMerkleTree,
    /// An interrupted pull of a partition starts again at its first key.
    PullStartsOver,
    /// A rebuild relies on a pass over a peer's file, without a final Merkle comparison.
    RebuildTrustsFilePull,
    /// A handoff in storage order also deletes the rows that a primary has rejected.
    FilePassDeletesUnconfirmedRows,
    /// Expired and dropped rows are removed partition by partition.
    RemovalByPartition,
    /// A node reports its rebuild as complete without transferring data.
    RebuildSkipped,
    /// A rebuild never returns to a source that was down.
    RebuildForgetsDownSource,
    /// Another wiped node counts as a source of a rebuild.
    RebuildTrustsEmptySource,
    /// A rebuild finishes before the node has fetched the uploaded modules.
    RebuildSkipsModules,
    /// Anti-entropy pulls rows from the peer, but pushes none.
    AntiEntropyPullOnly,
    /// Removed rows stay in the Merkle trees.
    TreesKeepRemovedRows,
    /// A catalog change succeeds once a single node has stored it.
    PublishedWithoutQuorum,
    /// A node acknowledges WASM modules offered by a peer without having stored them.
    MissingModuleAcknowledged,
    /// A node acknowledges a catalog update before persisting it.
    CatalogAckBeforePersist,
    /// A table change is applied although the table has changed since it was read.
    CatalogBaseIgnored,
    /// A member grants the turn for a catalog change without sending its catalog.
    GrantOmitsCatalog,
    /// A member acknowledges a catalog change after it has granted the turn to another one.
    StaleCommitAcknowledged,
    /// A wiped node counts its replica towards read quorums before the rebuild finishes.
    RebuildingReplicaCounts,
    /// A node gossips the heartbeats of a lease that has not reached its disk.
    LeaseUsedBeforeSync,
    /// A scan page includes item keys from one replica beyond the key range that the other replicas
    /// returned.
    ShortRead,
    /// A scan cursor skips the item that did not fit on the previous page.
    CursorSkips,
    /// A scan stops when it finds only tombstones.
    StopsAtTombstones,
    /// A node expires items by its local clock, and removes them without consulting the other
    /// primaries.
    ExpiryByLocalClock,
    /// Although deletes win, a patch without a context creates an item that has left no trace.
    PatchCreatesPurgedItem,
    /// A write has the timestamp of its coordinator's own clock.
    WriteStampedByLocalClock,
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
    /// Replication between clusters omits deleted items.
    ReplicationSkipsTombstones,
    /// A replication's checkpoint covers changes that are not applied yet.
    ReplicationCheckpointsEarly,
    /// A source cluster sends an item from a replica that lacks the listed change.
    ReplicationAcceptsStaleRead,
    /// Tombstone GC does not wait until linked clusters have applied the delete.
    TombstoneHoldIgnored,
    /// A rebuild waits until its source can store the rows that the source lacks.
    RebuildWaitsForFullSource,
    /// Expiry and tombstone GC wait for a leaf index that does not fit on the disk.
    SweepsNeedLeafIndex,
    /// A group commit stores only the idempotency keys that fit in the item's context.
    GroupKeysDropped,
    /// A group commit includes a write whose deadline has passed.
    GroupIgnoresDeadlines,
    /// A request joins a group whose quorum read has begun.
    LateRequestSharesRead,
    /// A coordinator stores keyed operations before another replica has them.
    OperationStoredLocallyFirst,
    /// A retry is applied although another coordinator has claimed its key.
    ContestedKeyApplied,
    /// A replica stores a proposal whose key another attempt has taken over.
    ProposalIgnoresClaims,
    /// The end of one replica's change log counts as every acknowledged write.
    LagOmitsMissedWrites,
    /// A fallback counts towards a write quorum in place of a primary whose disk is full.
    FullPrimaryReplaced,
    /// The read after a delete does not wait for an operation that will undo the delete.
    RemovalCheckOvertakesOperation,
    /// A restarted node reports keys as unclaimed, although it has lost its claims.
    LostClaimsIgnored,
    /// A coordinator mints the dot of an unanswered proposal again.
    ProposedDotReused,
    /// An operation mints a dot while the store is minting one for a delete.
    OperationOvertakesPlainWrite,
    /// A delete that races with an operation keeps the contents that its client had read.
    TombstoneRemovesNothing,
    /// A read does not look up the evicted keys of siblings that may be duplicates.
    ReadIgnoresEvictedKeys,
    /// Evicted idempotency keys expire while a member is down.
    KeysExpireDuringOutage,
    /// A write is merged without asking other replicas for its idempotency key.
    MergeSkipsKeyLookup,
    /// A restarted node serves requests without the current version of a module.
    ReadyWithoutModule,
    /// A claim is taken over while its write is being stored.
    StoringClaimTakenOver,
    /// A coordinator retries its unanswered proposal, although a replica that may have it is silent.
    DoubtIgnored,
    /// A sloppy quorum fails if fewer than R primaries can be reached.
    SloppyReadNeedsPrimaries,
    /// A sloppy read ends without a primary that is slow but not down.
    SlowPrimaryCountsAsDown,
    /// A delete that finds no item, or a rejected operation, does not record that outcome.
    OutcomeNotRecorded,
    /// A coordinator stores a keyed merge before another replica has it.
    MergeStoredLocallyFirst,
    /// A proposal waits for its only other replica, although a fallback could accept it.
    ProposalNotHedged,
    /// A takeover does not ask the fallback that may accept a hedged proposal.
    TakeoverSkipsSpare,
    /// An attempt proposes although a later one on the same node has claimed its keys.
    OverlappingAttemptProposes,
    /// A coordinator hands over a key without saying that its own proposal may be stored.
    DoubtHandedOverSilently,
    /// A replica hands over a key without saying that another node has taken it over.
    TakeoverDisplacedSilently,
    /// An attempt continues although several live nodes have not responded to its takeover.
    TakeoverMissesTwoNodes,
    /// A takeover joins the state of every replica, including its stale attempts of other writes.
    EveryHandoverJoined,
    /// An attempt proposes to a replica that has not responded to its takeover.
    UnconfirmedTakeoverProposes,
    /// A delayed takeover replaces the claim of a later attempt from the same node.
    LateTakeoverAccepted,
    /// The API reports a stored save of a document as a failure, if no context describes its copy.
    StoredSaveRejected,
}

impl Bug for PlantedBug {
    fn index(self) -> u8 {
        self as u8
    }
}
