//! Tests creating, updating and revoking access keys under crashes and network partitions.

use kinfold_cluster::access::{AccessKey, KeyCreator, KeyId, Secret};

use super::*;

/// Builds a test access key. `number` identifies the access key, and `revision` distinguishes its
/// successive updates.
fn access_key(number: u8, revision: u64) -> Box<AccessKey> {
    Box::new(AccessKey {
        name: format!("k{number} {revision}").into(),
        secret_hash: Secret([number; 32]).hash(),
        grants: vec!["read:carts".parse().expect("a grant")],
        expires_at_us: None,
        created_by: KeyCreator::ClusterSecret,
        created_at_us: revision,
        limits: Default::default(),
        is_revoked: false,
        child_keys_stay_valid: false,
        signing_secret: None,
    })
}

fn key_id(number: u8) -> KeyId {
    KeyId([number; 10])
}

/// Applies random changes to a few access keys, so that the changes often conflict. Returns the
/// first violation, or `None` if there is none.
fn run_random_key_changes(seed: u64) -> Option<String> {
    let mut rng = SeededRng::from_seed(seed);
    let mut random_below = move |bound: u64| rng.next_u64() % bound;
    let nodes = if seed.is_multiple_of(2) { 3 } else { 5 };
    // Release 0.1 does not support access keys, so do not mix releases.
    let mut sim = start_cluster(seed, nodes, 5);
    let mut revoked_keys: BTreeSet<u8> = BTreeSet::new();
    for round in 0..30u64 {
        match random_below(6) {
            0 => {
                sim.restore_links();
                let isolated_count = 1 + random_below(nodes as u64 - 1) as usize;
                isolate_nodes(&mut sim, &(0..isolated_count).collect::<Vec<_>>());
            }
            1 => {
                let node = random_below(nodes as u64) as usize;
                if sim.is_up(node) {
                    sim.crash(node);
                }
            }
            2 => sim.heal(),
            _ => {}
        }
        let node = random_below(nodes as u64) as usize;
        let Some(machine) = sim.machine(node) else {
            continue;
        };
        let number = random_below(6) as u8;
        let existing_key = machine.catalog().key(key_id(number));
        let change = match existing_key.filter(|existing_key| !existing_key.is_revoked) {
            Some(_) if random_below(3) == 0 => {
                CatalogChange::RevokeKeys { ids: [key_id(number)].into(), keeps_children: false }
            }
            previous_key => CatalogChange::SetKey {
                id: key_id(number),
                key: access_key(number, round),
                base: previous_key.cloned().map(Box::new),
            },
        };
        let is_acknowledged = matches!(try_publish(&mut sim, node, &change), Some(Ok(_)));
        let is_revocation = matches!(change, CatalogChange::RevokeKeys { .. });
        if is_acknowledged && is_revocation {
            revoked_keys.insert(number);
            let misses_revocation = |node: &usize| {
                let catalog = stored_catalog(&sim, *node);
                catalog.key(key_id(number)).is_none_or(|existing_key| !existing_key.is_revoked)
            };
            let missing_count = (0..nodes).filter(misses_revocation).count();
            if missing_count > nodes / 2 {
                return Some(format!(
                    "k{number} is revoked, but not on {missing_count} of {nodes} nodes"
                ));
            }
        }
    }
    sim.heal();
    let catalogs_converged = |sim: &Simulation| {
        let catalog_digests: BTreeSet<u64> = (0..nodes)
            .filter_map(|node| Some(sim.machine(node)?.catalog().root_digest()))
            .collect();
        sim.is_stable() && catalog_digests.len() == 1
    };
    if !sim.run_until(WAIT_TIMEOUT_MS, catalogs_converged) {
        return Some("the catalogs never converged".to_owned());
    }
    let catalog = sim.machine(0).expect("the node is up").catalog();
    let is_active =
        |number: &&u8| catalog.keys().any(|(existing_key, _)| existing_key == key_id(**number));
    let resurrected_keys: Vec<&u8> = revoked_keys.iter().filter(is_active).collect();
    (!resurrected_keys.is_empty()).then(|| format!("revoked keys came back: {resurrected_keys:?}"))
}

#[test]
fn revoked_key_stays_revoked_across_partitions() {
    for seed in 0..SEED_COUNT {
        let violation = run_random_key_changes(seed);
        assert_eq!(violation, None, "seed {seed}");
    }
}

/// The response to an access key change lists the nodes that have not confirmed it.
#[test]
fn key_change_reports_unreachable_nodes() {
    let mut sim = start_cluster(4, 3, 0);
    let create_key = |number| CatalogChange::SetKey {
        id: key_id(number),
        key: access_key(number, 0),
        base: None,
    };
    let count_unconfirmed_nodes = |sim: &mut Simulation, change: &CatalogChange| {
        let Some(Ok(change_outcome)) = try_publish(sim, 0, change) else {
            panic!("{change:?} was rejected");
        };
        change_outcome.unconfirmed_nodes.len()
    };
    assert_eq!(count_unconfirmed_nodes(&mut sim, &create_key(1)), 0);
    isolate_nodes(&mut sim, &[2]);
    assert_eq!(count_unconfirmed_nodes(&mut sim, &create_key(2)), 1);
    let revoke_change =
        CatalogChange::RevokeKeys { ids: [key_id(1)].into(), keeps_children: false };
    assert_eq!(count_unconfirmed_nodes(&mut sim, &revoke_change), 1);
    let catalog_on =
        |sim: &Simulation, node| sim.machine(node).expect("the node is up").catalog().clone();
    // The isolated node still lists the revoked access key, and catches up after the partition
    // heals.
    assert!(catalog_on(&sim, 2).keys().any(|(listed_id, _)| listed_id == key_id(1)));
    sim.restore_links();
    assert!(sim.run_until(WAIT_TIMEOUT_MS, |sim| {
        let listed_id: Vec<KeyId> = catalog_on(sim, 2).keys().map(|(id, _)| id).collect();
        listed_id == [key_id(2)]
    }));
}
