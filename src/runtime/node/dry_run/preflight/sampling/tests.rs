//! Tests the sampler on generated pages, in virtual time.

use bytes::Bytes;
use kinfold_causality::dot::{Actor, Dot, Epoch};
use kinfold_causality::siblings::Version;

use super::*;

fn row(sibling_count: u64, value_bytes: usize) -> SampledRow {
    let actor = Actor { node: NodeId::from_name("a"), epoch: Epoch(0) };
    let mut set = SiblingSet::new();
    for counter in 1..=sibling_count {
        let version = Version::new(Some(Bytes::from(vec![0; value_bytes])), "".into(), counter);
        set.put(&Default::default(), Dot { actor, counter }, version);
    }
    (actor.node, ItemKey::new(TableId(1), b"key", None), set)
}

fn new_sampler(table_count: usize) -> Sampler {
    let request = SampleRequest { table: TableId(1), is_exhaustive: false };
    Sampler::new(&vec![request; table_count], RING_SEGMENT_COUNT)
}

/// Reads one batch per millisecond. `page` returns the items of a table and a partition.
fn run(
    mut sampler: Sampler,
    budget_ms: u64,
    page: impl Fn(usize, u32) -> Vec<SampledRow>,
) -> Vec<ItemSample> {
    for _ in 0..budget_ms {
        let batch = sampler.next_batch(1);
        assert!(batch.len() <= MAX_CONCURRENT_PAGES);
        for (index, segment) in batch {
            sampler.advance(index, page(index, segment.cursor.partition.0), None);
        }
    }
    assert!(sampler.bytes <= 2 * MAX_SAMPLE_BYTES);
    sampler.into_samples()
}

#[test]
fn empty_tables_do_not_starve_a_table_with_items() {
    for populated in [0, 199] {
        // Reading all tables would take 400 ms.
        let samples = run(new_sampler(200), 50, |table, partition| {
            Vec::from_iter(
                (table == populated).then(|| row(if partition == 15 { 2 } else { 1 }, 1)),
            )
        });
        assert_eq!(samples[populated].conflicts.len(), 1);
        for (table, sample) in samples.iter().enumerate() {
            assert_eq!(sample.is_complete, table == populated);
        }
    }
}

#[test]
fn large_items_leave_memory_for_conflicts_and_other_tables() {
    let (large, large_conflict) = (row(1, 1 << 20), row(2, 1 << 20));
    let samples = run(new_sampler(3), 100, |table, partition| match (table, partition) {
        (0, _) => vec![large.clone(); 10],
        (1, 10..) => vec![large_conflict.clone(); 10],
        (2, 15) => vec![row(2, 1)],
        _ => Vec::new(),
    });
    let results = samples.iter().map(|sample| (sample.item_count(), sample.is_complete));
    assert_eq!(Vec::from_iter(results), [(16, false), (8, false), (1, true)]);
}

#[test]
fn sample_that_omits_an_item_is_incomplete() {
    for (sibling_count, pages, kept) in [
        (1, 1, MAX_NON_CONFLICTS_PER_PAGE),
        (1, 16, MAX_SAMPLED_NON_CONFLICTS),
        (2, 16, MAX_SAMPLED_CONFLICTS),
    ] {
        let page =
            |_, partition| vec![row(sibling_count, 1); if partition < pages { 100 } else { 0 }];
        let sample = &run(new_sampler(1), 100, page)[0];
        assert_eq!((sample.item_count(), sample.is_complete), (kept as u64, false));
    }
}

#[test]
fn sample_with_an_unavailable_partition_is_incomplete() {
    assert!(run(new_sampler(1), 100, |_, _| Vec::new())[0].is_complete);
    let mut sampler = new_sampler(1);
    let (index, segment) = sampler.next_batch(0).remove(0);
    sampler.on_page(index, segment, Err(Rejection::Overloaded));
    assert!(!run(sampler, 100, |_, _| Vec::new())[0].is_complete);
}

#[test]
fn conflicts_of_all_tables_are_tested_first() {
    let samples = [(0, 2), (2, 1), (0, 0), (1, 0)].map(|(conflicts, others)| ItemSample {
        conflicts: vec![row(2, 1); conflicts],
        non_conflicts: vec![row(1, 1); others],
        ..ItemSample::default()
    });
    assert_eq!(Vec::from_iter(in_test_order(&samples).map(|(table, _)| table)), [1, 3, 1, 0, 1, 0]);
}
