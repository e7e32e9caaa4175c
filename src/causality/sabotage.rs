//! Planted bugs: deliberately broken variants of the protocol, which tests must detect.
//!
//! Only builds with debug assertions contain them; in a release build [`broken`] is a constant
//! `false`. One variant at a time is enabled, for one thread by [`with`] or for a whole process by
//! the variable `KINFOLD_BROKEN`. To add one, add a line to [`Variant`], and test
//! `broken(Variant::It)` where the code is to misbehave.

/// Whether this build contains the planted bugs. This is no Cargo feature, because a feature that
/// only tests enable makes `cargo test` rebuild every crate that `cargo run` has built.
pub const ARE_BUILT_IN: bool = cfg!(debug_assertions);

/// The possible faults. Each comment says what the code then does wrong.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Variant {
    /// A node that lost its memory of an item mints under the epoch it had.
    EpochReused,
    /// A starting node continues the epochs of its disk, which may have been restored from a copy.
    LifeGoesOn,
    /// A context's vector covers everything below its highest counter.
    VectorCoversCloud,
    /// A hint is forgotten when it is sent, not when it is acknowledged.
    HintDroppedEarly,
    /// A PUT's token covers siblings that its client never saw.
    TokenCoversUnseen,
    /// A replica acknowledges before its store has committed.
    AckBeforeCommit,
    /// A stand-in that holds nothing counts towards R.
    EmptyFallbackCounts,
    /// A forwarded request that comes twice is carried out twice.
    ForwardTwice,
    /// Syncing keeps siblings that the other side has superseded.
    SyncKeepsDominated,
    /// A delta carries the context of the whole row.
    DeltaCarriesRow,
    /// Read repair sends nothing.
    RepairReachesNobody,
    /// An owner that is slow but not down gets no hint.
    SlowPrimaryUnhinted,
    /// Contexts are truncated when peers send states, but not at writes.
    TruncatedOnOnePath,
    /// A replica that failed to read says that it has nothing.
    FailedReadIsAbsent,
    /// A write is answered one acknowledgement early.
    AnsweredOneEarly,
    /// Strict quorums count stand-ins.
    StrictCountsAnyone,
    /// A fold is stored although its item has changed since.
    SwapWithoutCompare,
    /// A replica whose hash differs counts towards R all the same.
    StrangeHashCounts,
    /// A write's time is the wall clock's, whatever the write saw.
    WallClockRules,
    /// A forwarded write that may have been carried out is tried elsewhere.
    ForwardRetriedBlindly,
    /// Tombstones are reaped by their age, without a vote.
    ReapedByTime,
    /// A stray is forgotten before its owners confirm that they hold it.
    StrayDroppedEarly,
    /// A node claims at once that it is filled.
    FilledByWord,
    /// An exchange takes what the peer has, and gives nothing.
    ExchangeOneWay,
    /// Removed rows stay in the trees.
    TreesKeepTheGone,
    /// A change of the catalog succeeds when one node has it.
    PublishedByOne,
    /// A node accepts an offer of modules that it does not hold.
    OfferUnheld,
    /// A node accepts a part of the catalog before it is on disk.
    AdoptInMemory,
    /// A node whose disk was wiped counts its own copy towards reads before it is
    /// filled again.
    UnfilledCounts,
    /// Nodes do not remember the keys of writes.
    KeysForgotten,
    /// Stores forget keys for which an item's context has no room any more.
    OlderKeysForgotten,
    /// A store removes the old row and writes the new one in two commits.
    RowInTwoBatches,
    /// A node accepts the directory of any other node.
    AnyonesMemory,
    /// A starting node ignores other nodes that run under its name.
    NamesakeIgnored,
    /// A copy of a running node's disk counts as the disk.
    SnapshotUnnoticed,
    /// A copy older than the oldest deletions is merged like a newer one.
    OldCopyMerged,
    /// A cluster of one does not give itself up.
    SecondClusterStays,
    /// A page includes what one owner knows beyond the last keys of the others.
    ShortRead,
    /// A page begins after the item that did not fit on the last one.
    CursorSkips,
    /// A page ends where it finds only deleted items.
    StopsAtTombstones,
    /// A node ends items by its own clock, and removes them without asking other owners.
    OwnClockExpires,
    /// Expired values stay beside later writes.
    ExpiredComesBack,
    /// Removing an expired item covers a write that the removing node did not see.
    RemovalCoversUnseen,
    /// Rows that a peer sends enter no log of changes.
    TransferUnlogged,
    /// A reader's cursor covers more than was committed.
    PlaceOutrunsCommit,
    /// A reader that loses its owner begins again at another one.
    FeedStartsOver,
    /// The time that messages travel does not count towards the clients' time.
    TimeStandsStill,
    /// A node that stood still goes on with requests whose clients gave up long ago.
    StandstillUnnoticed,
    /// Where the last write wins, an item is removed only when the last of its versions ends,
    /// although clients do not see it any more before that.
    LosersOutlive,
    /// Modules do not get the names by which they recognise repeated operations.
    OperationsUnnamed,
    /// A first seed founds strict groups although its other seeds have not answered.
    SeedsUnheard,
    /// A leader goes on believing that a member has entries which it has lost.
    ForgetterIgnored,
    /// A node takes both copies of a question that the network has repeated.
    AskedTwice,
    /// A member of a strict group votes, or counts its own vote, before the vote is on disk.
    VoteBeforeSync,
    /// A member acknowledges entries before they are on disk.
    EntryBeforeSync,
    /// A leader commits entries of earlier terms by their copies alone.
    OldTermCounted,
    /// A leader reads without asking whether it still is one.
    ReadUnconfirmed,
    /// A node does not notice that one of its members voted for another leader.
    TermsUncounted,
    /// A new leader serves before its first entry is committed.
    LeaderServesEarly,
    /// A node that lost its disk counts as the member that it was.
    WipedMemberCounts,
    /// While members change, a majority of the new voters is enough.
    NewVotersAlone,
    /// A new leader takes an inherited change of members for decided.
    ChangeBeforeTerm,
    /// The vote of a member that is away counts at the one that keeps the log for it, and still at
    /// itself.
    VoteCountsTwice,
    /// Members that keep the log alone may be a majority.
    LogMajority,
    /// A log is trimmed although a member still needs it.
    LogTrimmedEarly,
    /// A strict table's leader refuses a request without asking whether it still leads.
    RefusalUnconfirmed,
    /// A strict table's leader answers a write before it is committed.
    AnsweredUncommitted,
    /// A strict table's leader forgets old answers by itself, and carries the requests out again.
    ForgottenAlone,
    /// The refusal of a request that was sent again is not remembered.
    RefusalNotKept,
    /// A first attempt that arrives after a repetition is carried out as well.
    FirstJudgedAnew,
    /// A leader decides on what its store had before an entry was applied.
    ReadOvertakesEntry,
    /// Each node counts versions from the time at which it heard of the founding.
    VersionGoesBack,
    /// A node that founds strict tables ignores what others have accepted.
    FoundedAnew,
    /// Groups that lost a majority go on with a member that has less of the log than another one.
    FoundedFromLess,
    /// They go on with the versions of the member that is left.
    VersionsGivenTwice,
    /// A lock ends when the wall clock says so, which may have been set.
    EndsByWallClock,
    /// The result of an operation counts, although its item has changed since.
    OldStateOperated,
    /// A new leader ends locks of earlier ones without having waited for them.
    EndNotCountedAnew,
    /// A newcomer gets a vote in a strict group before it has the group's items.
    UnfilledVotes,
    /// A node that leaves a strict group forgets how far it knew the log.
    LeaverForgets,
    /// A member of a strict group without all items serves: one that still copies them, or one that
    /// keeps the log alone.
    UnfilledServes,
    /// A member that copies items takes a page that is older than the entries it has applied.
    OlderPageTaken,
    /// A damaged row is replaced by an older one.
    MendedByOlder,
    /// The audit compares rows that were written after the entry that it picked.
    AuditForgetsWrites,
    /// A member that copies items keeps those that it had before.
    OldItemsStay,
    /// A member that copies items leaves the remembered answers behind.
    AnswersStayBehind,
    /// The home item of a transaction goes after its time, whether claims are left or not.
    HomeGoesByTime,
    /// The coordinator of a refused transaction drops its claims without deciding at the home item.
    AbortUnwritten,
    /// A coordinator that slept for long may still commit.
    SleeperCommits,
    /// A picture of several items reads them once.
    PictureTakenOnce,
    /// It shows claimed items as they were before the transaction, without asking its home item.
    PictureIgnoresClaims,
    /// Whoever ends a transaction does not look whose claim it is.
    ClaimSettledBlindly,
    /// A single write replaces a claim.
    WriteIgnoresClaim,
    /// A reader that meets a claim gets the old value, whatever the home item says.
    ClaimReadAsOld,
    /// It gets the new one.
    ClaimReadAsNew,
    /// A group forgets that it laid a claim, and a late copy of the request lays it again.
    ClaimMadeTwice,
    /// Whoever needs a claimed item drops the claim, though nothing is decided.
    ClaimDroppedUndecided,
    /// Items that a transaction only checks are not claimed.
    CheckUnclaimed,
    /// A group takes changes of an index that are older than those it has.
    LettersTakenAgain,
    /// A leader sends a group later changes of an index, though earlier ones may not have arrived.
    LetterOvertakes,
    /// It forgets changes of an index that may not have arrived.
    LetterRemovedEarly,
    /// A request does not tell the leader what its table derives.
    WishStaysBehind,
}

/// Returns whether the variant is enabled.
#[inline(always)]
pub fn broken(variant: Variant) -> bool {
    ARE_BUILT_IN && is_enabled(variant)
}

fn is_enabled(variant: Variant) -> bool {
    static NAMED: std::sync::LazyLock<Option<String>> =
        std::sync::LazyLock::new(|| std::env::var("KINFOLD_BROKEN").ok());
    let is_named = |name: &String| *name == format!("{variant:?}");
    ON.get() == Some(variant) || NAMED.as_ref().is_some_and(is_named)
}

thread_local! {
    static ON: std::cell::Cell<Option<Variant>> = const { std::cell::Cell::new(None) };
}

/// Disables this thread's variant, after a test that panicked.
pub fn clear() {
    ON.set(None);
}

/// Calls `run` with a variant enabled on this thread.
///
/// # Panics
/// In a release build, which has no planted bugs.
pub fn with<T>(variant: Variant, run: impl FnOnce() -> T) -> T {
    let before = ON.replace(Some(variant));
    assert!(broken(variant), "planted bugs need debug assertions; run this test without --release");
    let result = run();
    ON.set(before);
    result
}
