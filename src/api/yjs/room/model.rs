//! Runs real rooms and subscriptions under seeded schedules, and checks their guarantees.
//!
//! Two nodes have rooms, and a third stores the item. Messages between nodes are lost and reordered,
//! tasks fail before or after they take effect, nodes crash, and the item is written over HTTP,
//! deleted and restored. `KINFOLD_RUNS` sets the number of seeds.

mod table;
mod world;

use std::time::Duration;

use kinfold_causality::planted_bugs::assert_found;

use self::table::{Doc, OVERSIZED_EDIT};
use self::world::World;
use super::*;
use crate::frames::SyncKind;
use crate::outbox::CloseCause;
use crate::planted_bugs::PlantedBug;

/// The rarest planted bug appears in about one of 500 seeds.
const DEFAULT_SEEDS: u64 = 3_000;
const STEPS: usize = 300;

/// Runs one schedule. Returns the guarantee that it violates, if any.
fn run(seed: u64) -> Result<(), &'static str> {
    // A deletion is exact only with overlapping quorums, so other seeds have stale reads instead.
    let (has_deletions, has_subscriptions) = (seed.is_multiple_of(2), !seed.is_multiple_of(7));
    let mut world = World::new(seed, has_subscriptions);
    world.has_faults = true;
    world.has_stale_reads = !has_deletions;
    for _ in 0..STEPS {
        let (node, tab) = (world.pick(2), world.pick(world.tabs.len().max(1)));
        match world.pick(200) {
            0..6 => {
                let (has_edit, leaves_on_sync) = (world.pick(2) == 0, world.pick(4) == 0);
                let doc = Doc::from_iter(has_edit.then(|| world.new_edit()));
                world.connect(node, doc).leaves_on_sync = leaves_on_sync;
            }
            6..26 => {
                let edit = if world.pick(20) == 0 { OVERSIZED_EDIT } else { world.new_edit() };
                world.edit(tab, edit);
            }
            26..28 => world.disconnect(tab),
            28 => world.crash(node),
            29..32 => world.post(),
            32..35 if has_deletions => world.delete(),
            35 => world.advance(Duration::from_secs(70)),
            36..56 => world.advance(Duration::from_millis(500)),
            _ => world.deliver_one(),
        }
    }
    world.settle();
    check(&world)?;
    let task_count = world.task_count;
    world.settle();
    if has_subscriptions && world.task_count > task_count {
        return Err("an idle room accesses the item");
    }
    Ok(())
}

fn check(world: &World) -> Result<(), &'static str> {
    let (table, stored) = (&world.table, world.table.doc());
    for tab in &world.tabs {
        let saw_deletion = table.deletion_count > tab.deletions_before;
        let is_rejected = tab.doc.contains(&OVERSIZED_EDIT) && world.has_reported_drop;
        let is_excused = tab.close.is_some()
            || tab.has_crashed
            || (tab.has_left && (saw_deletion || is_rejected));
        if !is_excused && !tab.sent.is_subset(&table.ever_stored) {
            return Err("an edit was lost silently");
        }
        if tab.close == Some(CloseCause::Deleted) && !saw_deletion {
            return Err("a later visitor was disconnected");
        }
        if tab.is_open() && !(tab.is_synced && tab.doc == stored) {
            return Err("a client differs from the stored document");
        }
    }
    if table.has_resurrected { Err("a deleted edit came back") } else { Ok(()) }
}

#[test]
fn rooms_keep_their_guarantees() {
    for seed in kinfold_test_support::seeds(0..DEFAULT_SEEDS) {
        assert_eq!(run(seed), Ok(()), "seed {seed}");
    }
}

#[test]
fn model_finds_each_planted_bug() {
    for (bug, check) in [
        (PlantedBug::RoomRespondsBeforeRequest, "an edit was lost silently"),
        (PlantedBug::RoomRejectsSilently, "an edit was lost silently"),
        (PlantedBug::RoomDropsEditsAfterOutage, "an edit was lost silently"),
        (PlantedBug::RoomWriteHidesOthers, "a client differs from the stored document"),
        (PlantedBug::RoomSkipsResync, "a client differs from the stored document"),
        (PlantedBug::RoomMissesRecreation, "a deleted edit came back"),
        (PlantedBug::RoomWritesToAnyIncarnation, "a deleted edit came back"),
        (PlantedBug::RoomClosesLaterVisitors, "a later visitor was disconnected"),
        (PlantedBug::RoomRelaysAcrossIncarnations, "a deleted edit came back"),
        (PlantedBug::RoomNotifiedOnlyOnce, "a client differs from the stored document"),
    ] {
        assert_found(bug, check, 0..DEFAULT_SEEDS, |seed| run(seed).err().map(str::to_owned));
    }
}

#[test]
fn rejected_client_gets_no_document_and_causes_no_write_when_it_returns() {
    let mut world = World::new(0, true);
    for attempt in 0..4 {
        world.connect(0, [OVERSIZED_EDIT].into());
        world.run_for(2);
        let tab = &world.tabs[attempt];
        assert_eq!((tab.close, tab.is_synced), (Some(CloseCause::TooLarge), attempt == 0));
    }
    assert_eq!(world.table.rejected_count, 1);
    world.connect(0, [7].into());
    world.run_for(2);
    assert_eq!((check(&world), world.table.doc()), (Ok(()), [7].into()));
}

#[test]
fn more_sync_requests_than_one_round_takes_are_all_served() {
    let mut world = World::new(0, true);
    for edit in 1..50 {
        world.connect(0, [edit].into());
    }
    world.settle();
    assert_eq!((check(&world), world.table.doc().len()), (Ok(()), 49));
}

#[test]
fn backlog_pauses_only_its_own_client() {
    let now = Instant::now();
    let mut room = Room::new(Ok(1), now);
    (0..2).for_each(|id| room.join(id, Access::Write, now));
    for _ in 0..4 {
        assert!(!room.is_backlogged(0));
        room.on_update(0, (SyncKind::Update, vec![0; 1 << 20].into()), false, now);
    }
    assert!(room.is_backlogged(0) && !room.is_backlogged(1));
}
