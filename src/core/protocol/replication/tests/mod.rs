//! Runs a puller and its exports against clusters that are plain maps.

mod model;
mod recovery;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use data_encoding::HEXLOWER;
use kinfold_causality::context::{Context, ContextLimits};
use kinfold_causality::id::NodeId;
use kinfold_causality::planted_bugs::with_bug;
use kinfold_causality::samples::peer_delta;
use kinfold_causality::siblings::{SiblingSet, StateHash};

use super::wire::{ListedItem, Position};
use super::*;
use crate::changes::{
    CatchUpPoint, ChangeFeedCursor, ChangeFeedPage, ChangeFeedRequest, ChangeFeedStart,
    ChangeLogPosition, CursorSource,
};
use crate::effect::{PageItem, ScanPage};
use crate::io::tests::test_node::TestNode;
use crate::message::Response;
use crate::planted_bugs::PlantedBug;

const SECOND_US: u64 = 1_000_000;

fn cursor(sequence: usize) -> ChangeFeedCursor {
    let source = CursorSource {
        node: NodeId(2),
        partitions: [Partition(0)].into_iter().collect(),
        position: ChangeLogPosition { log_id: 3, last_read_sequences: vec![sequence as u64] },
        caught_up: CatchUpPoint { at_us: 5, layout_version: 6 },
    };
    ChangeFeedCursor { subscribed_at_us: 1, sources: vec![source] }
}

struct Cluster {
    site: Site,
    items: BTreeMap<ItemKey, SiblingSet>,
    log: Vec<ItemKey>,
    /// A read or a scan of fewer replicas than this finds nothing.
    needed_replicas: u32,
}

impl Cluster {
    fn new() -> Self {
        let table = TestNode::new().cluster.tables()["t"].clone();
        // Lower than the real limit, so that exceeding it takes less memory.
        let max_row_bytes = 58 << 20;
        let site =
            Site { table, partitions: 1, replicas: 3, are_all_nodes_up: true, max_row_bytes };
        Cluster { site, items: BTreeMap::new(), log: Vec::new(), needed_replicas: 1 }
    }

    fn write(&mut self, key: &[u8], set: &SiblingSet) {
        let key = ItemKey::new(self.site.table.id, key, None);
        let stored = self.items.entry(key.clone()).or_default();
        let previous = stored.clone();
        stored.sync(set);
        stored.truncate(ContextLimits::new(self.site.table.definition.max_actors as usize));
        if *stored != previous || stored.is_empty() {
            self.log.push(key);
        }
    }

    fn execute(&mut self, requests: Vec<ItemRequest>) -> Vec<Response> {
        let respond = |request: ItemRequest| {
            if let ItemOperation::Restore { set } = &request.operation {
                self.write(&request.key.parts().1, set);
                return Response::Written { context: Context::new() };
            }
            let set = self.items.get(&request.key).filter(|_| request.r >= self.needed_replicas);
            Response::Siblings { set: set.cloned().unwrap_or_default(), reason: None, raw: true }
        };
        requests.into_iter().map(respond).collect()
    }

    fn page_item(&self, key: &ItemKey) -> PageItem {
        PageItem {
            key: key.clone(),
            written_at_us: self.items[key].newest_us(),
            state_hash: self.items[key].hash(),
            response: Response::Absent { context: None },
            is_expired: false,
        }
    }

    fn changes(&self, request: ChangeFeedRequest) -> ChangeFeedPage {
        let start = match request.start {
            ChangeFeedStart::After(cursor) => {
                cursor.sources[0].position.last_read_sequences[0] as usize
            }
            _ => self.log.len(),
        };
        let end = self.log.len().min(start + request.limit as usize);
        // Like the real feed, return an item that changed twice only once.
        let keys: BTreeSet<&ItemKey> = self.log[start..end].iter().collect();
        let items = keys.into_iter().map(|key| self.page_item(key)).collect();
        ChangeFeedPage {
            items,
            cursor: cursor(end),
            has_more: end < self.log.len(),
            replica_lag_ms: 0,
        }
    }

    fn serve(&mut self, request: SourceRequest) -> SourceResponse {
        assert!(request.is_well_formed(1));
        let (mut export, mut step) = Export::start(self.site.clone(), request, 0);
        loop {
            step = match step {
                ExportStep::ReadChanges(request) => export.on_changes(Ok(self.changes(request))),
                ExportStep::ReadItems(requests) => export.on_items(self.execute(requests)),
                ExportStep::Scan(request) => {
                    let keys = self.items.keys().filter(|_| request.r >= self.needed_replicas);
                    let items = keys.map(|key| self.page_item(key)).collect();
                    export.on_scan(Ok(ScanPage {
                        items,
                        next_position: None,
                        rows_scanned: 0,
                        source_node: None,
                    }))
                }
                ExportStep::Respond(response) => return response.expect("the source responds"),
            };
        }
    }
}

struct Link {
    puller: Puller,
    now_us: u64,
    traffic: Vec<u8>,
    drops_writes: bool,
}

impl Link {
    /// Creates a link and completes its initial copy.
    fn new(from: &mut Cluster, to: &mut Cluster) -> Self {
        let puller = Puller::new(to.site.clone(), Checkpoint::new(0));
        let mut link = Link { puller, now_us: 0, traffic: Vec::new(), drops_writes: false };
        link.run(from, to);
        assert!(link.puller.checkpoint().is_following());
        link
    }

    /// Advances the clock by a second, and executes actions until there are none.
    fn run(&mut self, from: &mut Cluster, to: &mut Cluster) {
        assert_eq!(self.try_run(from, to), Ok(()));
    }

    /// Replaces the puller, as its caller does after an error.
    fn restart(&mut self, to: &Cluster) {
        self.puller = Puller::new(to.site.clone(), self.puller.checkpoint().clone());
    }

    fn try_run(&mut self, from: &mut Cluster, to: &mut Cluster) -> Result<(), PullError> {
        self.now_us += SECOND_US;
        let mut actions = VecDeque::new();
        loop {
            actions.extend(self.puller.poll(self.now_us)?);
            let result = match actions.pop_front() {
                None => return Ok(()),
                Some((id, PullAction::Send(request))) => {
                    self.traffic.extend(wire::encode(&request));
                    let response = from.serve(request);
                    self.traffic.extend(wire::encode(&response));
                    self.puller.on_source_response(id, response)
                }
                Some((_, PullAction::Execute(requests)))
                    if self.drops_writes && !requests[0].operation.is_read() =>
                {
                    Ok(())
                }
                Some((id, PullAction::Execute(requests))) => {
                    self.puller.on_item_responses(id, to.execute(requests))
                }
            };
            assert_eq!(result, Ok(()));
        }
    }

    fn times_sent(&self, text: &str) -> usize {
        self.traffic.windows(text.len()).filter(|bytes| *bytes == text.as_bytes()).count()
    }
}

#[test]
fn each_sibling_crosses_the_link_once_and_idle_clusters_write_nothing() {
    let (a, b) = (&mut Cluster::new(), &mut Cluster::new());
    a.write(b"k", &peer_delta(1, "first"));
    let (mut to_b, mut to_a) = (Link::new(a, b), Link::new(b, a));
    a.write(b"k", &peer_delta(2, "second"));
    b.write(b"k", &peer_delta(3, "third"));
    for _ in 0..3 {
        to_b.run(a, b);
        to_a.run(b, a);
    }
    assert_eq!(a.items, b.items);
    assert_eq!((a.log.len(), b.log.len()), (3, 3));
    for value in ["first", "second", "third"] {
        assert_eq!(to_a.times_sent(value) + to_b.times_sent(value), 1, "{value}");
    }
}

#[test]
fn change_that_only_the_feeds_replica_has_is_replicated() {
    let converges = || {
        let (a, b) = (&mut Cluster::new(), &mut Cluster::new());
        let mut link = Link::new(a, b);
        a.needed_replicas = 3;
        a.write(b"k", &peer_delta(1, "v"));
        link.run(a, b);
        a.items == b.items
    };
    assert!(converges());
    assert!(!with_bug(PlantedBug::ReplicationAcceptsStaleRead, converges));
}

#[test]
fn copy_that_missed_a_replica_is_repeated() {
    let (a, b) = (&mut Cluster::new(), &mut Cluster::new());
    (a.needed_replicas, a.site.are_all_nodes_up) = (3, false);
    a.write(b"k", &peer_delta(1, "v"));
    let mut link = Link::new(a, b);
    assert!(b.items.is_empty());
    a.site.are_all_nodes_up = true;
    link.run(a, b);
    assert_eq!(a.items, b.items);
}

#[test]
fn fetch_of_large_values_continues_after_a_partial_response() {
    let (a, b) = (&mut Cluster::new(), &mut Cluster::new());
    let set = peer_delta(1, "v".repeat(200_000).leak());
    (1..=100).for_each(|key| a.write(&[key], &set));
    Link::new(a, b);
    assert!(a.items == b.items);
}

#[test]
fn stalled_writes_stop_the_listing_the_checkpoint_and_tombstone_gc() {
    let (a, b) = (&mut Cluster::new(), &mut Cluster::new());
    let mut link = Link::new(a, b);
    let status = SourceStatus { retention_ms: 60_000, reverse_applied_until_us: Some(7) };
    link.puller.on_source_status(status, link.now_us);
    let checkpoint = link.puller.checkpoint().clone();
    (0..17_000_u32).for_each(|key| a.write(&key.to_be_bytes(), &peer_delta(1, "v")));
    a.write(b"last key", &peer_delta(1, "v"));
    link.drops_writes = true;
    link.run(a, b);
    assert_eq!(link.times_sent("last key"), 0);
    assert_eq!((link.puller.checkpoint(), checkpoint.purge_before_us), (&checkpoint, 0));

    (link.puller, link.drops_writes) = (Puller::new(b.site.clone(), checkpoint), false);
    link.puller.on_source_status(status, link.now_us);
    link.run(a, b);
    assert!(a.items == b.items);
    assert_eq!(link.puller.checkpoint().purge_before_us, 7);
}

fn assert_pinned<T>(message: T, expected: &str)
where
    T: serde::Serialize + serde::de::DeserializeOwned + PartialEq + std::fmt::Debug,
{
    let mut bytes = wire::encode(&message);
    let hex = HEXLOWER.encode(&bytes);
    assert_eq!(hex, expected.replace(' ', ""), "a changed encoding needs a new format version");
    assert_eq!(wire::decode(&bytes), Some(message));
    bytes[0] = u8::MAX;
    assert_eq!(wire::decode::<T>(&bytes), None);
}

/// The encoding of a sibling set is pinned together with the messages between nodes.
#[test]
fn messages_and_checkpoints_are_pinned() {
    let (key, key_hex) = (ItemKey::new(TableId(1), b"k", None), "0b 0000000000000001 6b 0001");
    let position =
        Position { cursor: cursor(4), scan: Some((Partition(8), Some(key.clone()))), rescan: None };
    let position_hex = format!("01 01 02 010000 03 0104 0506 010801 {key_hex} 00");
    let item = ListedItem { key, hash: StateHash([7; 16]), replaceable_after_us: 9 };
    let item_hex = format!("{key_hex} {} 09", "07".repeat(16));
    assert_pinned(SourceRequest::List(Some(position.clone())), &format!("0a 00 01 {position_hex}"));
    assert_pinned(
        SourceRequest::Fetch(vec![(item.clone(), SiblingSet::new())]),
        &format!("0a 01 01 {item_hex} 0000"),
    );
    assert_pinned(
        SourceResponse::Page { items: vec![item], position, backlog_us: Some(10) },
        &format!("0a 00 01 {item_hex} {position_hex} 010a"),
    );
    assert_pinned(SourceResponse::Sets(vec![None, Some(SiblingSet::new())]), "0a 01 02 00 010000");
    let checkpoint =
        Checkpoint { source_retention_ms: Some(2), purge_before_us: 4, ..Checkpoint::new(3) };
    assert_pinned(checkpoint.clone(), "0a 00 0102 03 04");
    // Earlier releases have stored it in format 6.
    assert_eq!(wire::decode(&[6, 0, 1, 2, 3, 4]), Some(checkpoint));
}

#[test]
fn changes_of_expiry_reach_the_destination() {
    let response = |set| SourceResponse::Sets(vec![Some(set)]);
    let sent = response(crate::format::samples::set_with_changed_expiry());
    assert_eq!(wire::decode(&wire::encode_for(&sent, 200)).as_ref(), Some(&sent));
}
