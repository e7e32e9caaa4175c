//! Injects one fault at each place in turn, as SQLite's own tests do.

use std::ops::Range;
use std::path::Path;

use kinfold_causality::planted_bugs::{assert_detects, catch_panic};
use kinfold_store::planted_bugs::PlantedBug;
use kinfold_store::sqlite::Durability;
use kinfold_test_support::env_number;

use super::faults::{PAGE_BYTES, structural_offsets};
use super::items::Item;
use super::world::World;
use crate::{Corruption, Crash, Fault};

/// Returns a host with a few items of both table types, and the smallest limits.
fn small_world(seed: u64) -> World {
    let mut world = World::new(seed);
    world.items = (0..6).map(|number| Item::new(number, number < 3, 8)).collect();
    let options = &mut world.options;
    (options.durability, options.file_count) = (Durability::Commit, Some(1));
    (options.checkpoint_pages, options.max_unindexed_rows, options.max_buffered_leaves) = (8, 1, 4);
    world
}

/// Writes all items twice, except that the second write of some is a deletion.
fn write_items(world: &mut World) {
    for round in 0..2 {
        for number in 0..world.items.len() {
            world.write(number, (round == 0 || number % 3 != 0).then_some(40));
        }
        world.drain();
    }
}

/// Creates a store, writes, recovers from a crash, writes again, and shuts down.
fn short_workload(world: &mut World) {
    for end in [World::crash, World::stop] {
        world.start();
        write_items(world);
        end(world);
    }
}

/// Returns a stopped host with the files and the expectations of `original`.
fn copy_of(original: &World) -> World {
    // The original's seed would repeat its incarnation.
    let mut world = small_world(original.seed + 1);
    for (path, _) in original.disk.files() {
        let name = path.strip_prefix(original.disk.path()).expect("the file is on its disk");
        world.disk.replace(name, Some(&original.disk.read(&path)));
    }
    (world.items, world.logs) = (original.items.clone(), original.logs.clone());
    (world.is_bootstrapped, world.is_damaged) = (original.is_bootstrapped, original.is_damaged);
    world
}

/// Runs every case, or only the one whose number is `KINFOLD_CASE`.
fn check_each<T>(cases: impl IntoIterator<Item = T>, check: impl Fn(T)) {
    let (selected, mut failures) = (env_number("KINFOLD_CASE"), Vec::new());
    for (case, number) in cases.into_iter().zip(0..) {
        if selected.is_none_or(|selected| selected == number)
            && let Err(message) = catch_panic(|| check(case))
        {
            failures.push(format!("KINFOLD_CASE={number} fails: {message}"));
        }
    }
    assert!(failures.is_empty(), "{failures:#?}");
}

/// Injects a fault at the first I/O call of `workload`, then at the second, and so on.
fn fail_each_call(original: &World, workload: fn(&mut World), fault: Fault, count: u64) {
    let mut world = copy_of(original);
    workload(&mut world);
    println!("the workload makes {} calls", world.disk.call_count());
    check_each(0..world.disk.call_count(), |call| {
        let mut world = copy_of(original);
        world.disk.inject(fault, call, count);
        workload(&mut world);
        assert!(world.disk.failed_call_count() > 0, "the fault did not happen");
        assert!(world.audit(), "the store does not open");
    });
}

#[test]
#[ignore = "long tier"]
fn store_survives_an_error_at_each_io_call() {
    fail_each_call(&small_world(0), short_workload, Fault::AnyError, 1);
}

#[test]
#[ignore = "long tier"]
fn store_survives_a_lasting_error_or_a_crash_at_each_io_call() {
    fail_each_call(&small_world(0), short_workload, Fault::AnyError, u64::MAX);
    fail_each_call(&small_world(0), short_workload, Fault::Halt, 1);
}

/// With a rollback journal, an open read snapshot would block all writes.
#[test]
fn failed_fsync_during_creation_leaves_no_file_without_a_wal() {
    /// The offset of a database's format version, which is 2 in WAL mode.
    const VERSION_OFFSET: usize = 18;
    for call in 0.. {
        let mut world = small_world(0);
        world.options.file_count = Some(2);
        world.disk.inject(Fault::FsyncError, call, 1);
        world.start();
        if world.server.is_some() {
            assert_eq!(
                world.disk.read(Path::new("data/items-01.db"))[VERSION_OFFSET],
                2,
                "fsync {call}"
            );
            if !world.has_io_failed() {
                break;
            }
        }
    }
}

/// Damages a file of a stopped store, and injects `fault` at each call of the next startup.
fn interrupt_recovery(name: &str, offset: usize, fault: Fault, seed: u64) {
    let mut world = small_world(seed);
    world.items.retain(|item| !item.is_strict);
    world.options.checkpoint_pages = 1_000;
    world.start();
    write_items(&mut world);
    world.crashes = &[Crash::Process];
    if name.ends_with("-wal") {
        world.crash()
    } else {
        world.stop()
    }
    world.damage(&world.options.data_dir.join(name), (offset, Corruption::FlipBit(1)));
    fail_each_call(
        &world,
        |world| {
            world.crashes = &[Crash::PowerLoss];
            world.start();
        },
        fault,
        1,
    );
}

#[test]
#[ignore = "full tier"]
fn interrupted_recovery_still_reports_a_loss() {
    // In a WAL, this offset is in the first frame. In a database, it is the type of the schema's page.
    for name in ["items-00.db-wal", "items-00.db"] {
        interrupt_recovery(name, 100, Fault::AnyError, 0);
    }
}

#[test]
#[ignore = "long tier"]
fn power_loss_during_a_salvage_keeps_the_readable_rows() {
    /// Startup reads this table, which holds no items.
    const PROPERTIES_PAGE: usize = 9 * PAGE_BYTES;
    assert_detects(PlantedBug::SalvagedCopyNotSynced, "an intact write is lost", || {
        // The seed decides which unsynced writes survive.
        (0..3)
            .for_each(|seed| interrupt_recovery("items-00.db", PROPERTIES_PAGE, Fault::Halt, seed))
    });
}

/// The kernel may have dropped pages, so only the WAL as it is on the disk can be trusted.
#[test]
fn shutdown_keeps_the_wal_after_any_failed_fsync() {
    for call in 0.. {
        let mut world = small_world(0);
        world.items.retain(|item| !item.is_strict);
        (world.options.durability, world.crashes) = (Durability::Os, &[Crash::Process]);
        world.start();
        write_items(&mut world);
        world.disk.inject(Fault::FsyncError, call, 1);
        world.stop();
        let has_wal = world.disk.files().iter().any(|(path, _)| path.ends_with("items-00.db-wal"));
        assert_eq!(has_wal, world.disk.failed_call_count() > 0, "fsync {call}");
        assert!(world.audit(), "the store does not open");
        if !has_wal {
            return assert!(call > 0);
        }
    }
}

#[test]
#[ignore = "full tier"]
fn flipped_bit_in_rows_or_keys_is_harmless_or_reported() {
    // These pages are the roots of the rows and of the key index.
    flip_structural_bits(2..4);
}

#[test]
#[ignore = "long tier"]
fn flipped_bit_in_any_page_is_harmless_or_reported() {
    flip_structural_bits(0..usize::MAX);
}

#[test]
fn index_entry_with_a_flipped_row_id_costs_no_item() {
    let mut original = small_world(0);
    original.crashes = &[Crash::Process];
    short_workload(&mut original);
    for (name, number) in [("data/strict/items-00.db", 1), ("data/items-00.db", 4)] {
        // The key index is on the fourth page, and an entry's row id follows its key.
        let (key, start) = (original.items[number].key.as_bytes(), 3 * PAGE_BYTES);
        let page = &original.disk.read(Path::new(name))[start..][..PAGE_BYTES];
        let offset = start
            + key.len()
            + page.windows(key.len()).position(|bytes| bytes == key).expect("the item is indexed");
        for (bit, writes_item) in (0..3).flat_map(|bit| [(bit, false), (bit, true)]) {
            let mut world = copy_of(&original);
            world.damage(&world.disk.path().join(name), (offset, Corruption::FlipBit(bit)));
            world.start();
            // The second write applies the first in a strict table.
            for _ in (0..2).filter(|_| writes_item) {
                world.write(number, Some(40));
                world.drain();
            }
            assert!(world.audit(), "the store does not open");
        }
    }
}

/// Flips a bit of each structural byte in these pages of both stores.
fn flip_structural_bits(pages: Range<usize>) {
    let mut original = small_world(0);
    original.crashes = &[Crash::Process];
    short_workload(&mut original);
    let mut cases = Vec::new();
    for name in ["data/items-00.db", "data/strict/items-00.db"] {
        for (index, page) in original.disk.read(Path::new(name)).chunks(PAGE_BYTES).enumerate() {
            for offset in structural_offsets(page) {
                cases.push((name, index * PAGE_BYTES + offset, original.below(8) as u8));
            }
        }
    }
    cases.retain(|(_, offset, _)| pages.contains(&(offset / PAGE_BYTES)));
    println!("{} cases", cases.len());
    check_each(cases, |(name, offset, bit)| {
        let mut world = copy_of(&original);
        world.damage(&world.disk.path().join(name), (offset, Corruption::FlipBit(bit)));
        world.audit();
    });
}
