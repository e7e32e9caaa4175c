//! Fills a disk through the store.

use std::sync::mpsc;

use kinfold_causality::context::ContextLimits;
use kinfold_causality::id::{ItemKey, Partition, TableId};
use kinfold_causality::samples::peer_delta;
use kinfold_protocol::effect::StoreRequest;
use kinfold_store::Store;

use super::items::Item;
use super::world::World;

/// If a write or a checkpoint took the last free space, not even a deletion could commit.
#[test]
#[ignore = "full tier"]
fn both_table_types_together_leave_the_reserve() {
    const FREE_BYTES: usize = 32 << 20;
    const VALUE_BYTES: usize = 100_000;
    for seed in 0..8 {
        let mut world = World::new(seed);
        world.options.checkpoint_pages = 8_192;
        // The table types take turns. A long burst leaves a long WAL, whose checkpoint needs space.
        let burst = [1, 30, 60, 100][seed as usize % 4];
        world.items = (0..(FREE_BYTES / VALUE_BYTES) as u32)
            .map(|number| Item::new(number, number / burst % 2 == 1, 8))
            .collect();
        world.disk.set_free_bytes(Some(FREE_BYTES as u64));
        world.was_space_limited = true;
        world.start();
        for number in 0..world.items.len() {
            world.write(number, Some(VALUE_BYTES));
            if world.below(4) == 0 {
                world.drain();
            }
        }
        world.write(0, None);
        world.drain();
        assert_eq!(world.items[0].acknowledged, 2, "seed {seed}: the deletion succeeds");
        assert_eq!(world.items[world.items.len() - 2].acknowledged, 0, "the disk is full");
        world.stop();
        assert_eq!(world.disk.failed_call_count(), 0, "seed {seed}: a write found no space");
    }
}

/// Each deleted row may rewrite a page, so a large transaction might not fit in the reserve.
#[test]
fn deletions_share_a_commit_unless_the_disk_is_nearly_full() {
    let commit_count = |free_bytes| {
        let mut world = World::new(0);
        (world.items, world.options.file_count) = (Vec::new(), Some(1));
        world.disk.set_free_bytes(free_bytes);
        world.start();
        let (partition, set) = (Partition(0), peer_delta(1, "value"));
        let items = (0..600_u32).map(|number| {
            let key = ItemKey::new(TableId(1), &number.to_be_bytes(), None);
            let limits = ContextLimits::new(20);
            let request = StoreRequest::sync(partition, key.clone(), set.clone(), limits, vec![]);
            world.call(request).expect("the row fits");
            (key, set.hash())
        });
        let items: Vec<_> = items.collect();

        let (store, (sender, replies)) = (world.server().store.clone(), mpsc::channel());
        let entered = world.server().process.enter();
        let commits_before = store.stats().commits;
        for items in items.chunks(100) {
            let (items, sender) = (items.to_vec(), sender.clone());
            let request = StoreRequest::DeleteRows { partition, items, hints: true };
            store.submit(request, Box::new(move |reply| drop(sender.send(reply))));
        }
        drop(entered);
        world.call(StoreRequest::CountPartitionHints { partition }).expect("an ordered read");
        assert_eq!(replies.try_iter().filter(Result::is_ok).count(), 6);
        let _entered = world.server().process.enter();
        store.stats().commits - commits_before
    };
    assert_eq!([None, Some(12 << 20)].map(commit_count), [1, 2]);
}
