//! Serves change feeds. The state machine reads those of eventual tables.
//!
//! The rest of this module concerns strict tables.
//! A cursor holds one position per Raft group. All groups are polled in parallel, and those without
//! changes respond without reading their store. During a long poll, local replicas signal their
//! changes, so only those groups are polled again. Groups without a local replica are polled every
//! second.

pub(crate) mod history;
mod item_watch;
mod page;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use kinfold_causality::id::{NodeId, Partition, TableId};
use kinfold_causality::siblings::StateHash;
use kinfold_cluster::catalog::Table;
use kinfold_protocol::changes::{
    CatchUpPoint, ChangeFeedCursor, ChangeFeedPage, ChangeFeedRequest, ChangeFeedStart,
    ChangeLogPosition, CursorSource as CursorSegment,
};
use kinfold_protocol::effect::{PageItem, StoreRequest};
use kinfold_protocol::message::{Rejection, Response};
use kinfold_protocol::strict_tables::{StrictItemRequest, conversions};
use kinfold_strict::entry::{Change, Entry};
use kinfold_strict::request::{
    ChangeQuery, ChangeQueryStart as FeedPosition, ChangedItem, ItemAfterChange, RequestKind,
    Response as StrictResponse, Version,
};
use kinfold_strict::storage::StrictStoreRequest;
use tokio::sync::{Notify, Semaphore};

use self::history::tail::HistoryTails;
use self::item_watch::ItemWatchers;
use self::page::PageBuilder;
use crate::metrics::Metrics;
use crate::strict_client::table_request;
use crate::{ClusterState, Readiness, Requests, lock};

/// Timeout for a Raft group's response, long enough to span a leader election.
const GROUP_TIMEOUT_MS: u64 = 5_000;
/// Poll interval for Raft groups that have no local replica or have more changes pending.
const REMOTE_POLL_INTERVAL_MS: u64 = 1_000;
/// Fallback poll interval for Raft groups with a local replica, which may be lagging.
const LOCAL_POLL_INTERVAL_MS: u64 = 10_000;
/// Delay between a change notification and the next poll, so that a burst of changes is returned
/// together.
const DEBOUNCE_DELAY: Duration = Duration::from_millis(5);

/// The number of pages that are read at once, each of about 4 MiB. Further readers wait.
const MAX_CONCURRENT_POLLS: usize = 32;

/// Builds the request sent to each Raft group: a change feed read or a history read.
type FeedRequestBuilder<'a> = &'a (dyn Fn(ChangeQuery) -> RequestKind + Sync);

/// Registry of the clients that are long-polling change feeds of strict tables.
#[derive(Default)]
pub(crate) struct FeedSubscribers {
    /// Number of tables with subscribers, readable without taking the lock.
    table_count: AtomicUsize,
    tables: Mutex<BTreeMap<TableId, Arc<ChangeNotifier>>>,
}

/// Wakes a table's change feed subscribers when a local replica applies writes.
#[derive(Default)]
struct ChangeNotifier {
    /// Number of local commits that changed the table, per partition.
    change_counts: Mutex<BTreeMap<Partition, u64>>,
    change_signal: Notify,
}

impl ChangeNotifier {
    fn notify(&self, partition: Partition) {
        *lock(&self.change_counts).entry(partition).or_default() += 1;
        self.change_signal.notify_waiters();
    }

    fn change_count(&self, partition: Partition) -> u64 {
        let changes = lock(&self.change_counts);
        changes.get(&partition).copied().unwrap_or_default()
    }
}

impl FeedSubscribers {
    /// Wakes the subscribers of the tables that these committed entries modify.
    pub fn on_committed(&self, group: Partition, entries: &[Arc<Entry>]) {
        if self.table_count.load(Ordering::Relaxed) == 0 {
            return;
        }
        let writes = entries.iter().flat_map(|entry| entry.command.writes());
        let writes = writes.filter(|write| write.change != Change::Keep);
        let written_tables: BTreeSet<TableId> = writes.map(|write| write.key.table()).collect();
        for (table, notifier) in &*lock(&self.tables) {
            if written_tables.contains(table) {
                notifier.notify(group);
            }
        }
    }

    /// Wakes all subscribers if this store request installs snapshot data, which replaces log entries.
    pub fn on_store_request(&self, request: &StoreRequest) {
        if let StoreRequest::Strict(StrictStoreRequest::Commit(commit)) = request
            && commit.snapshot_update.is_some()
        {
            lock(&self.tables).values().for_each(|notifier| notifier.notify(commit.group));
        }
    }

    /// Wakes all subscribers so that they can respond before the node shuts down.
    pub fn wake_all(&self) {
        let tables = lock(&self.tables);
        tables.values().for_each(|notifier| notifier.change_signal.notify_waiters());
    }
}

/// Registers one long-polling client as a table's subscriber until dropped.
struct FeedSubscription<'n> {
    subscribers: &'n FeedSubscribers,
    table: TableId,
    notifier: Arc<ChangeNotifier>,
}

impl<'n> FeedSubscription<'n> {
    fn new(subscribers: &'n FeedSubscribers, table: TableId) -> Self {
        let mut tables = lock(&subscribers.tables);
        let notifier = tables.entry(table).or_default().clone();
        subscribers.table_count.store(tables.len(), Ordering::Relaxed);
        FeedSubscription { subscribers, table, notifier }
    }
}

impl Drop for FeedSubscription<'_> {
    fn drop(&mut self) {
        let mut tables = lock(&self.subscribers.tables);
        // Drop the notifier reference while holding the lock, so that the last subscriber to leave
        // reliably removes the table's entry.
        drop(std::mem::take(&mut self.notifier));
        if tables.get(&self.table).is_some_and(|notifier| Arc::strong_count(notifier) == 1) {
            tables.remove(&self.table);
        }
        self.subscribers.table_count.store(tables.len(), Ordering::Relaxed);
    }
}

/// A change feed reader's position and polling state for one Raft group.
struct GroupFeedState {
    partition: Partition,
    position: FeedPosition,
    /// The number of local commits to this partition as of the last poll, or `None` to force
    /// another poll.
    seen_change_count: Option<u64>,
    /// Monotonic time at which the Raft group was last polled.
    polled_at_ms: u64,
    /// Whether this node has a replica of the group, and so is notified of its changes.
    has_local_replica: bool,
    /// A lower bound on the timestamps of the Raft group's unread changes, in microseconds since
    /// the Unix epoch. `None` if there are no unread changes.
    oldest_unread_us: Option<u64>,
}

impl GroupFeedState {
    /// Returns the time of the group's next poll, unless a notification arrives first.
    fn next_poll_ms(&self) -> u64 {
        let expects_notification = self.has_local_replica && self.seen_change_count.is_some();
        self.polled_at_ms
            + if expects_notification { LOCAL_POLL_INTERVAL_MS } else { REMOTE_POLL_INTERVAL_MS }
    }
}

/// Serves change feeds, histories and item watches, and wakes the clients that wait for them.
pub struct Feeds {
    cluster: Arc<ClusterState>,
    readiness: Arc<Readiness>,
    requests: Arc<Requests>,
    metrics: Arc<Metrics>,
    feed_subscribers: FeedSubscribers,
    item_watchers: ItemWatchers,
    history_tails: HistoryTails,
    poll_slots: Semaphore,
}

impl Feeds {
    pub(crate) fn new(
        cluster: &Arc<ClusterState>,
        readiness: &Arc<Readiness>,
        requests: &Arc<Requests>,
        metrics: &Arc<Metrics>,
    ) -> Arc<Self> {
        Arc::new(Feeds {
            cluster: cluster.clone(),
            readiness: readiness.clone(),
            requests: requests.clone(),
            metrics: metrics.clone(),
            feed_subscribers: FeedSubscribers::default(),
            item_watchers: ItemWatchers::default(),
            history_tails: HistoryTails::default(),
            poll_slots: Semaphore::new(MAX_CONCURRENT_POLLS),
        })
    }

    /// Reads one page of a table's change feed and records the consumer's lag.
    pub async fn read_changes(
        &self,
        query: ChangeFeedRequest,
    ) -> Result<ChangeFeedPage, Rejection> {
        let table = query.table;
        let changes = match self.cluster.strict_table(table) {
            Some(strict_table) => self.strict_changes(&strict_table, query).await?,
            None => self.requests.eventual_changes(query).await?,
        };
        let lag_us = match changes.items.last().filter(|_| changes.has_more) {
            Some(last_change) => {
                self.cluster.clock.now().wall_us.saturating_sub(last_change.written_at_us)
            }
            None => 0,
        };
        let metrics = &self.metrics;
        metrics.record_change_feed_lag(table, lag_us / 1_000_000);
        Ok(changes)
    }

    /// Reads one page of a strict table's change feed.
    pub(crate) async fn strict_changes(
        &self,
        table: &Table,
        request: ChangeFeedRequest,
    ) -> Result<ChangeFeedPage, Rejection> {
        let (changed_items, cursor, has_more) =
            self.long_poll_groups(table, request, &RequestKind::ReadChanges).await?;
        let items = page::latest_per_item(changed_items).into_iter().map(to_page_item).collect();
        Ok(ChangeFeedPage { items, cursor, has_more, replica_lag_ms: 0 })
    }

    /// Polls the Raft groups until there are changes or the wait time ends. Returns the changes,
    /// the next cursor, and whether more are available.
    pub(crate) async fn long_poll_groups(
        &self,
        table: &Table,
        request: ChangeFeedRequest,
        build_request: FeedRequestBuilder<'_>,
    ) -> Result<(Vec<ChangedItem>, ChangeFeedCursor, bool), Rejection> {
        let partition_count = self.cluster.partition_count();
        let positions = match &request.start {
            ChangeFeedStart::Now => vec![FeedPosition::Now; partition_count as usize],
            ChangeFeedStart::Start => vec![FeedPosition::Oldest; partition_count as usize],
            ChangeFeedStart::After(cursor) if request.limit > 0 => {
                decode_feed_cursor(cursor, partition_count)?
            }
            ChangeFeedStart::After(cursor) => return Ok((Vec::new(), cursor.clone(), false)),
        };
        let now_ms = || self.cluster.now_ms();
        let start_ms = now_ms();
        let subscription = FeedSubscription::new(&self.feed_subscribers, table.id);
        let notifier = &subscription.notifier;
        let mut groups = self.initial_feed_states(positions);
        loop {
            let mut change_notification = std::pin::pin!(notifier.change_signal.notified());
            change_notification.as_mut().enable();
            let poll_start_ms = now_ms();
            let is_due = |group: &&mut GroupFeedState| {
                group.next_poll_ms() <= poll_start_ms
                    || group.seen_change_count != Some(notifier.change_count(group.partition))
            };
            let due_groups: Vec<&mut GroupFeedState> = groups.iter_mut().filter(is_due).collect();
            let (items, has_more) = self
                .poll_groups((table, build_request), due_groups, notifier, request.limit)
                .await?;
            let remaining_ms = (start_ms + request.wait_ms).saturating_sub(now_ms());
            if !items.is_empty() || remaining_ms == 0 || self.readiness.is_shutting_down() {
                return Ok((items, self.encode_feed_cursor(&groups), has_more));
            }
            let next_poll_ms =
                groups.iter().map(GroupFeedState::next_poll_ms).min().unwrap_or_default();
            let timeout_ms = next_poll_ms.saturating_sub(now_ms()).min(remaining_ms);
            // Poll again after either a notification or the timeout.
            let timeout = Duration::from_millis(timeout_ms);
            if tokio::time::timeout(timeout, change_notification).await.is_ok() {
                tokio::time::sleep(DEBOUNCE_DELAY).await;
            }
        }
    }

    /// Creates the polling state of every Raft group, starting at the given positions.
    fn initial_feed_states(&self, positions: Vec<FeedPosition>) -> Vec<GroupFeedState> {
        let machine = self.cluster.machine();
        let new_group_state = |(partition, position)| GroupFeedState {
            partition: Partition(partition),
            position,
            seen_change_count: None,
            polled_at_ms: 0,
            oldest_unread_us: None,
            has_local_replica: machine.is_strict_replica(Partition(partition)),
        };
        (0..).zip(positions).map(new_group_state).collect()
    }

    /// Polls the given Raft groups for one page and advances their positions. Returns the changes
    /// and whether more are available.
    async fn poll_groups(
        &self,
        (table, build_request): (&Table, FeedRequestBuilder<'_>),
        mut groups: Vec<&mut GroupFeedState>,
        notifier: &ChangeNotifier,
        limit: u32,
    ) -> Result<(Vec<ChangedItem>, bool), Rejection> {
        let _slot = self.poll_slots.acquire().await;
        let polled_at_ms = self.cluster.now_ms();
        for group in &mut groups {
            (group.seen_change_count, group.polled_at_ms) =
                (Some(notifier.change_count(group.partition)), polled_at_ms);
        }
        let mut page = PageBuilder::new(groups, limit);
        while let Some(queries) = page.next_round() {
            let requests = queries.into_iter().map(|(partition, query)| StrictItemRequest {
                timeout_ms: GROUP_TIMEOUT_MS,
                ..table_request(table.id, partition, build_request(query))
            });
            let responses = self.requests.execute_strict_batch(requests.collect()).await;
            let batches = responses.into_iter().map(|response| match response {
                StrictResponse::Changes(batch) => Ok(batch),
                StrictResponse::Rejected(rejection) => {
                    Err(self.requests.to_scan_rejection(rejection))
                }
                other => unreachable!("unexpected response to a change feed read: {other:?}"),
            });
            page.add_round(batches.collect::<Result<_, _>>()?);
        }
        Ok(page.finish())
    }

    /// Encodes each Raft group's feed position (a version number) into one cursor. The positions
    /// are close together, so each is stored as a delta from the smallest.
    fn encode_feed_cursor(&self, groups: &[GroupFeedState]) -> ChangeFeedCursor {
        let versions = groups.iter().map(|group| match group.position {
            FeedPosition::After(Version(version)) => version,
            FeedPosition::Now | FeedPosition::Oldest => 0,
        });
        let min_version = versions.clone().min().unwrap_or_default();
        let partitions = groups.iter().map(|group| group.partition);
        // Backdate the cursor's timestamp by one poll interval, because a Raft group may have
        // changed since it was last polled.
        let oldest_poll_us =
            self.cluster.cluster_time_us().saturating_sub(LOCAL_POLL_INTERVAL_MS * 1_000);
        let unread_times_us = groups.iter().filter_map(|group| group.oldest_unread_us);
        ChangeFeedCursor {
            subscribed_at_us: unread_times_us.fold(oldest_poll_us, u64::min),
            sources: vec![CursorSegment {
                node: NodeId::UNSPECIFIED,
                partitions: partitions.collect(),
                position: ChangeLogPosition {
                    log_id: min_version,
                    last_read_sequences: versions.map(|version| version - min_version).collect(),
                },
                caught_up: CatchUpPoint::default(),
            }],
        }
    }

    /// Makes all Raft groups start recording a strict table's changes, and waits up to `timeout_ms`
    /// for the groups to confirm.
    pub(crate) async fn start_change_feed(&self, name: &str, timeout_ms: u64) {
        let Some(table) = self.cluster.tables().get(name).cloned() else {
            return;
        };
        let request = ChangeFeedRequest {
            table: table.id,
            start: ChangeFeedStart::Now,
            limit: 0,
            wait_ms: 0,
            raw: false,
        };
        let first_read = self.strict_changes(&table, request);
        let result = tokio::time::timeout(Duration::from_millis(timeout_ms), first_read).await;
        if !matches!(result, Ok(Ok(_))) {
            tracing::warn!(
                table = name,
                "failed to start the change feed; it starts at the first read"
            );
        }
    }

    /// Wakes the clients that wait for these committed entries.
    pub(crate) fn on_committed(&self, group: Partition, entries: &[Arc<Entry>]) {
        self.history_tails.on_committed(group, entries);
        self.item_watchers.on_committed(entries);
        self.feed_subscribers.on_committed(group, entries);
    }

    /// Wakes the clients whose changes this store request replaces with a snapshot.
    pub(crate) fn on_store_request(&self, request: &StoreRequest) {
        self.feed_subscribers.on_store_request(request);
    }

    /// Wakes all clients, so that they can respond before the node shuts down.
    pub(crate) fn wake_all(&self) {
        self.item_watchers.wake_all();
        self.feed_subscribers.wake_all();
    }
}

/// Decodes a cursor into one position per Raft group. Fails if it does not match the partition
/// count.
fn decode_feed_cursor(
    cursor: &ChangeFeedCursor,
    partition_count: u32,
) -> Result<Vec<FeedPosition>, Rejection> {
    let [segment] = &cursor.sources[..] else {
        return Err(Rejection::CursorExpired);
    };
    let ChangeLogPosition { log_id, last_read_sequences: sequences } = &segment.position;
    if sequences.len() != partition_count as usize {
        return Err(Rejection::CursorExpired);
    }
    let decode_position = |version_delta: &u64| match log_id.saturating_add(*version_delta) {
        // Start at the oldest change: position 0 means that no page has included this Raft group's
        // changes yet.
        0 => FeedPosition::Oldest,
        version => FeedPosition::After(Version(version)),
    };
    Ok(sequences.iter().map(decode_position).collect())
}

/// Converts a strict-table change to the item format returned to clients.
pub(super) fn to_page_item(changed_item: ChangedItem) -> PageItem {
    let ChangedItem { key, version, changed_at_us, new_state, source_version } = changed_item;
    let version = source_version.unwrap_or(version);
    let is_expired = new_state == ItemAfterChange::Expired;
    match new_state {
        ItemAfterChange::Item(item) => PageItem {
            key,
            written_at_us: item.written_us,
            state_hash: conversions::to_sibling_set(&item).hash(),
            response: Response::Value(conversions::to_value_response(*item)),
            is_expired,
        },
        ItemAfterChange::Deleted | ItemAfterChange::Expired => PageItem {
            key,
            written_at_us: changed_at_us,
            state_hash: StateHash::EMPTY,
            // Return a causal context that carries the item version of the deletion.
            response: Response::Absent {
                context: Some(conversions::version_to_context(Some(version))),
            },
            is_expired,
        },
    }
}
