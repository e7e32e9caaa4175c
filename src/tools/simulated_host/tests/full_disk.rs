//! Fills a disk through the store.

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
