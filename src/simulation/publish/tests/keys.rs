//! Tests creating, updating and revoking access keys under crashes and network partitions.

use super::*;
use crate::protocol::access::{Key, KeyId, Maker, Secret};

/// Builds the given revision of the test access key with this number.
fn key(number: u8, change: u64) -> Box<Key> {
    Box::new(Key {
        name: format!("k{number} {change}").into(),
        hash: Secret([number; 32]).hash(),
        allow: vec!["read:carts".parse().expect("a grant")],
        expires_us: None,
        made_by: Maker::Secret,
        made_us: change,
        limits: Default::default(),
        is_revoked: false,
        keeps_made: false,
        signing: None,
    })
}

fn id(number: u8) -> KeyId {
    KeyId([number; 10])
}

/// Applies random changes to a few access keys, so that the changes often conflict. Returns the
/// first violation, or `None` if there is none.
fn play_keys(seed: u64) -> Option<String> {
    let mut dice = Dice::from_seed(seed);
    let mut below = move |bound: u64| dice.next_u64() % bound;
    let nodes = if seed.is_multiple_of(2) { 3 } else { 5 };
    // Release 0.1 does not support access keys, so do not mix releases.
    let mut world = world_of(seed, nodes, 5, false);
    let mut revoked: BTreeSet<u8> = BTreeSet::new();
    for round in 0..30u64 {
        match below(6) {
            0 => {
                world.mend();
                let many = 1 + below(nodes as u64 - 1) as usize;
                cut_off(&mut world, &(0..many).collect::<Vec<_>>());
            }
            1 => {
                let node = below(nodes as u64) as usize;
                if world.is_up(node) {
                    world.crash(node);
                }
            }
            2 => world.heal(),
            _ => {}
        }
        let node = below(nodes as u64) as usize;
        let Some(machine) = world.machine(node) else {
            continue;
        };
        let number = below(6) as u8;
        let known = machine.catalog().key(id(number));
        let change = match known.filter(|known| !known.is_revoked) {
            Some(_) if below(3) == 0 => {
                CatalogChange::RevokeKeys { ids: [id(number)].into(), keeps_made: false }
            }
            seen => CatalogChange::SetKey {
                id: id(number),
                key: key(number, round),
                seen: seen.cloned().map(Box::new),
            },
        };
        let is_taken = matches!(outcome(&mut world, node, &change), Some(Ok(_)));
        let revokes = matches!(change, CatalogChange::RevokeKeys { .. });
        if is_taken && revokes {
            revoked.insert(number);
            let forgotten = |node: &usize| {
                let catalog = on_disk(&world, *node);
                catalog.key(id(number)).is_none_or(|known| !known.is_revoked)
            };
            let lack = (0..nodes).filter(forgotten).count();
            if lack > nodes / 2 {
                return Some(format!("k{number} is revoked, and {lack} of {nodes} do not know"));
            }
        }
    }
    world.heal();
    let agree = |world: &World| {
        let catalogs: BTreeSet<u64> = (0..nodes)
            .filter_map(|node| Some(world.machine(node)?.catalog().whole_digest()))
            .collect();
        world.is_settled() && catalogs.len() == 1
    };
    if !world.run_until(PATIENCE_MS, agree) {
        return Some("the catalogs differ for good".to_owned());
    }
    let catalog = world.machine(0).expect("it is up").catalog();
    let lives = |number: &&u8| catalog.keys().any(|(known, _)| known == id(**number));
    let back: Vec<&u8> = revoked.iter().filter(lives).collect();
    (!back.is_empty()).then(|| format!("revoked keys came back: {back:?}"))
}

#[test]
fn a_revoked_key_opens_nothing_again_whoever_was_cut_off() {
    for seed in 0..SEEDS {
        let violation = play_keys(seed);
        assert_eq!(violation, None, "seed {seed}");
    }
}

/// The response to an access key change lists the nodes that have not confirmed it.
#[test]
fn those_that_cannot_hear_are_named() {
    let mut world = world_of(4, 3, 0, false);
    let make = |number| CatalogChange::SetKey { id: id(number), key: key(number, 0), seen: None };
    let unconfirmed = |world: &mut World, change: &CatalogChange| {
        let Some(Ok(applied)) = outcome(world, 0, change) else {
            panic!("{change:?} was not taken");
        };
        applied.unconfirmed.len()
    };
    assert_eq!(unconfirmed(&mut world, &make(1)), 0);
    cut_off(&mut world, &[2]);
    assert_eq!(unconfirmed(&mut world, &make(2)), 1);
    let revoke = CatalogChange::RevokeKeys { ids: [id(1)].into(), keeps_made: false };
    assert_eq!(unconfirmed(&mut world, &revoke), 1);
    let catalog = |world: &World, node| world.machine(node).expect("it is up").catalog().clone();
    // The isolated node keeps its stale keys, and catches up after the partition heals.
    assert!(catalog(&world, 2).keys().any(|(known, _)| known == id(1)));
    world.mend();
    assert!(world.run_until(PATIENCE_MS, |world| {
        let known: Vec<KeyId> = catalog(world, 2).keys().map(|(id, _)| id).collect();
        known == [id(2)]
    }));
}
