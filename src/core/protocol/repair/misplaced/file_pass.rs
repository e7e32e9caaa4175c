//! Plans the handoff of many partitions in one pass over their store file.
//!
//! The pass lists a window of rows, has their primaries confirm them partition by partition, and
//! deletes them in storage order, so that each page is rewritten once.
//!
//! Guarantees: a row is deleted only in the state that was confirmed, and only if its primaries are still
//! the same. Rows that the pass misses are left to the handoff in key order.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;

use kinfold_causality::id::{ItemKey, Partition};
use kinfold_causality::limits::Limit;
use kinfold_causality::siblings::StateHash;
use kinfold_cluster::ring::Ring;

use super::{HANDOFF_BATCH_SIZE, are_primaries_up, batch_size, misplaced_tables};
use crate::anti_entropy::estimate_row_bytes;
use crate::cluster::ClusterView;
use crate::effect::{ALL_ROW_IDS, FilePage, FileRow, FileScan, StoreRequest};
use crate::io::Io;
use crate::planted_bugs::{PlantedBug, is_planted};
use crate::repair::pulls::TreeId;
use crate::repair::storage_order::{self, DELETION_BYTES, DELETION_ROWS, MAX_PASS_ITEMS, file_of};
use crate::trees::MerkleTrees;

/// Maximum number of trees per pass. With more, a window would have too few rows per request.
const MAX_TREES: usize = 256;
/// The size of a window, in deletions. It takes about 6 MB of memory with typical keys.
const WINDOW_DELETIONS: usize = 8;

/// The next thing that a pass needs.
pub(super) enum PassStep {
    /// Submit these requests together, so that they share a transaction.
    Delete(Vec<StoreRequest>),
    /// Have all primaries confirm these items, and pass them to [`FilePass::on_confirmed`].
    Confirm(TreeId, Vec<(ItemKey, StateHash)>),
    /// Pass the reply to [`FilePass::on_page`].
    List(FileScan),
}

struct ListedRow {
    tree: TreeId,
    key: ItemKey,
    size_bytes: u64,
}

/// The state of a pass.
pub(super) struct FilePass {
    trees: Vec<TreeId>,
    layout_version: u64,
    unlisted_ids: Range<u64>,
    is_listing: bool,
    /// The listed rows, in storage order.
    window: VecDeque<ListedRow>,
    listed_bytes: u64,
    unconfirmed: BTreeMap<TreeId, BTreeMap<ItemKey, StateHash>>,
    confirmed: BTreeMap<(Partition, ItemKey), StateHash>,
}

impl FilePass {
    /// Starts a pass if some file has enough misplaced rows outside `tried`, to which it adds its trees.
    pub fn start(
        io: &Io<'_>,
        ring: &Ring,
        trees: &MerkleTrees,
        tried: &mut BTreeSet<TreeId>,
    ) -> Option<Self> {
        let mut files: BTreeMap<u32, BTreeMap<TreeId, u64>> = BTreeMap::new();
        for (partition, _, factor, item_count) in misplaced_tables(io.cluster, trees) {
            let tree = (partition, factor);
            if !tried.contains(&tree) && are_primaries_up(io.cluster, ring, tree) {
                let file = files.entry(file_of(partition, io.budget.file_count)).or_default();
                *file.entry(tree).or_default() += item_count;
            }
        }
        let selected = files.into_values().find_map(|counts| {
            let (mut selected, mut total) = (Vec::new(), 0);
            for (tree, item_count) in counts {
                if selected.len() < MAX_TREES && total + item_count <= MAX_PASS_ITEMS {
                    selected.push(tree);
                    total += item_count;
                }
            }
            let is_worthwhile = storage_order::is_large(total)
                && storage_order::is_dense(trees, &selected, io.budget.file_count);
            is_worthwhile.then_some(selected)
        })?;
        tried.extend(&selected);
        Some(FilePass {
            trees: selected,
            layout_version: ring.layout().version(),
            unlisted_ids: ALL_ROW_IDS,
            is_listing: true,
            window: VecDeque::new(),
            listed_bytes: 0,
            unconfirmed: BTreeMap::new(),
            confirmed: BTreeMap::new(),
        })
    }

    /// Returns the next step, or `None` if the pass has ended.
    pub fn next_step(&mut self, io: &Io<'_>, ring: &Ring) -> Option<PassStep> {
        // Large deletions do not fit in the reserve of a full disk.
        if ring.layout().version() != self.layout_version || io.is_disk_full() {
            return None;
        }
        self.trees.retain(|tree| are_primaries_up(io.cluster, ring, *tree));
        self.unconfirmed
            .retain(|tree, items| !items.is_empty() && self.trees.binary_search(tree).is_ok());
        if !self.is_listing {
            if let Some((tree, items)) = self.unconfirmed.iter_mut().next() {
                let items = std::iter::from_fn(|| items.pop_first()).take(batch_size(io));
                return Some(PassStep::Confirm(*tree, items.collect()));
            }
            let requests = self.next_deletion(io);
            if !requests.is_empty() {
                return Some(PassStep::Delete(requests));
            }
            (self.is_listing, self.listed_bytes) = (true, 0);
        }
        if self.trees.is_empty() || self.unlisted_ids.is_empty() {
            return None;
        }
        let scan = storage_order::page_request(&io.budget, &self.trees, self.unlisted_ids.clone());
        Some(PassStep::List(FileScan { precedes_deletion: true, ..scan }))
    }

    /// Adds a page to the window.
    pub fn on_page(&mut self, cluster: &ClusterView, page: FilePage) {
        for FileRow { partition, key, set, state_hash } in page.rows {
            let tree = (partition, cluster.replication_factor_of(key.table()));
            if self.trees.binary_search(&tree).is_err() {
                continue;
            }
            if is_planted(PlantedBug::FilePassDeletesUnconfirmedRows) {
                self.confirmed.insert((partition, key.clone()), state_hash);
            }
            let size_bytes = estimate_row_bytes(&key, &set);
            self.listed_bytes += size_bytes;
            self.unconfirmed.entry(tree).or_default().insert(key.clone(), state_hash);
            self.window.push_back(ListedRow { tree, key, size_bytes });
        }
        self.unlisted_ids = page.remaining_ids;
        self.is_listing = !self.unlisted_ids.is_empty()
            && self.window.len() < WINDOW_DELETIONS * Limit::TransferRows.or(DELETION_ROWS)
            && self.listed_bytes < WINDOW_DELETIONS as u64 * DELETION_BYTES;
    }

    /// Records that all primaries store these items.
    pub fn on_confirmed(&mut self, partition: Partition, items: Vec<(ItemKey, StateHash)>) {
        self.confirmed.extend(items.into_iter().map(|(key, hash)| ((partition, key), hash)));
    }

    /// Takes the next confirmed rows from the window. Returns no request if it is empty.
    fn next_deletion(&mut self, io: &Io<'_>) -> Vec<StoreRequest> {
        let max_rows =
            Limit::TransferRows.or(io.budget.step_size(DELETION_ROWS, HANDOFF_BATCH_SIZE));
        let mut partitions: BTreeMap<Partition, Vec<_>> = BTreeMap::new();
        let (mut row_count, mut bytes) = (0, 0);
        while row_count < max_rows
            && bytes < DELETION_BYTES
            && let Some(row) = self.window.pop_front()
        {
            let (partition, factor) = row.tree;
            if let Some(((_, key), hash)) = self.confirmed.remove_entry(&(partition, row.key))
                && self.trees.binary_search(&row.tree).is_ok()
                && io.cluster.replication_factor_of(key.table()) == factor
                && io.cluster.is_misplaced(partition, factor)
            {
                partitions.entry(partition).or_default().push((key, hash));
                (row_count, bytes) = (row_count + 1, bytes + row.size_bytes);
            }
        }
        storage_order::deletion_requests(partitions)
    }
}
