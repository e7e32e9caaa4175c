//! Tests of outages, clock steps, and items that the clusters cannot simply join.

use kinfold_causality::limits::{Limit, Limits, with_limits};

use bytes::Bytes;
use kinfold_causality::dot::{Actor, Dot, Epoch};
use kinfold_causality::siblings::Version;

use super::*;
use crate::message::Rejection;

const HOUR_US: u64 = 3_600 * SECOND_US;
const SHORT_RETENTION: SourceStatus =
    SourceStatus { retention_ms: 60_000, reverse_applied_until_us: None };

/// Returns the first write of `node`, which replaces `seen`. `None` deletes the item.
fn write(node: u64, seen: &SiblingSet, value: Option<Bytes>, at_us: u64) -> SiblingSet {
    let dot = Dot { actor: Actor { node: NodeId(node), epoch: Epoch(1) }, counter: 1 };
    SiblingSet::delta(seen.context(), dot, Version::new(value, "".into(), at_us))
}

fn first_item(cluster: &Cluster) -> SiblingSet {
    cluster.items.values().next().expect("an item").clone()
}

#[test]
fn source_decides_whether_a_lag_beyond_the_known_retention_is_a_gap() {
    for (outage_us, accepts_new_replica) in [(90 * SECOND_US, true), (HOUR_US, false)] {
        let (a, b) = (&mut Cluster::new(), &mut Cluster::new());
        let mut link = Link::new(a, b);
        link.puller.on_source_status(SHORT_RETENTION, link.now_us);
        link.restart(b);
        let actions = link.puller.poll(outage_us).expect("no gap");
        let [(_, PullAction::Send(SourceRequest::List(Some(position))))] = &actions[..] else {
            panic!("expected a listing: {actions:?}");
        };
        let mut expected = cursor(0);
        if !accepts_new_replica {
            expected.sources[0].caught_up.at_us = 0;
        }
        assert_eq!(position.cursor, expected);
    }
}

#[test]
fn purged_tombstone_is_a_gap_only_for_an_old_cursor() {
    let mut source = Cluster::new();
    source.write(b"purged", &SiblingSet::new());
    for (now_us, expected) in [(SECOND_US, None), (HOUR_US, Some(Rejection::CursorExpired))] {
        let position = Position { cursor: cursor(0), scan: None, rescan: None };
        let (mut export, step) =
            Export::start(source.site.clone(), SourceRequest::List(Some(position)), now_us);
        let ExportStep::ReadChanges(request) = step else { panic!("expected a read: {step:?}") };
        let step = export.on_changes(Ok(source.changes(request)));
        let ExportStep::Respond(response) = step else { panic!("expected a response: {step:?}") };
        assert_eq!(response.err(), expected);
    }
}

#[test]
fn checkpoint_follows_a_clock_that_is_stepped_and_corrected() {
    let (a, b) = (&mut Cluster::new(), &mut Cluster::new());
    let mut link = Link::new(a, b);
    for hour in [5, 6, 5, 4, 5] {
        let is_set_back = hour * HOUR_US < link.now_us;
        link.now_us = hour * HOUR_US;
        if is_set_back {
            assert!(matches!(link.try_run(a, b), Err(PullError::Retry(_))));
            link.restart(b);
        }
        link.puller.on_source_status(SHORT_RETENTION, link.now_us);
        a.write(&a.log.len().to_be_bytes(), &peer_delta(1, "v"));
        link.run(a, b);
        assert_eq!(a.items, b.items);
        assert_eq!(link.puller.checkpoint().applied_until_us, link.now_us);
        assert!(link.puller.checkpoint().purge_before_us < link.now_us);
    }
}

#[test]
fn backlog_is_not_understated_after_the_sources_clock_is_set_back() {
    let mut cursor = cursor(0);
    cursor.sources[0].caught_up.at_us = 2 * HOUR_US;
    let position = Position { cursor: cursor.clone(), scan: None, rescan: None };
    let page = ChangeFeedPage { items: Vec::new(), cursor, has_more: true, replica_lag_ms: 0 };
    let (mut export, mut step) =
        Export::start(Cluster::new().site, SourceRequest::List(Some(position)), HOUR_US);
    while let ExportStep::ReadChanges(_) = step {
        step = export.on_changes(Ok(page.clone()));
    }
    let ExportStep::Respond(Ok(SourceResponse::Page { backlog_us, .. })) = step else {
        panic!("expected a page: {step:?}");
    };
    assert_eq!(backlog_us, Some(u64::MAX));
}

#[test]
fn unknown_replica_lag_does_not_age_the_cursor_after_the_clock_is_set_back() {
    let (a, b) = (&mut Cluster::new(), &mut Cluster::new());
    let mut link = Link::new(a, b);
    link.now_us = 5 * HOUR_US;
    link.puller.on_source_status(SHORT_RETENTION, link.now_us);
    link.run(a, b);
    let now_us = link.now_us - SECOND_US;
    for _ in 0..2 {
        link.restart(b);
        let actions = link.puller.poll(now_us).expect("no gap");
        let [(id, PullAction::Send(list @ SourceRequest::List(Some(position))))] = &actions[..]
        else {
            panic!("expected a listing: {actions:?}");
        };
        assert_eq!(position.cursor, cursor(0));
        let (mut export, step) = Export::start(a.site.clone(), list.clone(), now_us);
        let ExportStep::ReadChanges(request) = step else { panic!("expected a read: {step:?}") };
        let page = ChangeFeedPage { replica_lag_ms: u64::MAX, ..a.changes(request) };
        let step = export.on_changes(Ok(page));
        let ExportStep::Respond(Ok(response)) = step else { panic!("expected a page: {step:?}") };
        link.puller.on_source_response(*id, response).expect("a valid page");
        link.puller.poll(now_us).expect("no gap");
    }
}

#[test]
fn oversized_join_holds_the_checkpoint_until_either_site_resolves_its_siblings() {
    let value = Bytes::from(vec![0; 7_000_000]);
    for resolves_at_source in [true, false] {
        let (a, b) = (&mut Cluster::new(), &mut Cluster::new());
        let mut link = Link::new(a, b);
        // After a few pages, the comparison reads one replica, which misses the local siblings.
        (0..4).for_each(|_| link.run(a, b));
        b.needed_replicas = 2;
        for node in 1..=5 {
            a.write(b"big", &write(node, &SiblingSet::new(), Some(value.clone()), 1));
            b.write(b"big", &write(node + 5, &SiblingSet::new(), Some(value.clone()), 1));
        }
        a.write(b"small", &peer_delta(1, "v"));
        let checkpoint = link.puller.checkpoint().clone();
        let result = link.try_run(a, b);
        assert!(matches!(result, Err(PullError::ItemTooLarge { key, .. }) if key == a.log[0]));
        assert_eq!(link.puller.checkpoint(), &checkpoint);
        assert_eq!((first_item(b).len(), b.items.len()), (5, 2));

        let site = if resolves_at_source { &mut *a } else { &mut *b };
        site.write(b"big", &write(11, &first_item(site), Some(value.clone()), 2));
        link.restart(b);
        link.run(a, b);
        assert_eq!(first_item(b).len(), 6);
    }
}

#[test]
fn large_items_are_fetched_separately() {
    let (a, b) = (&mut Cluster::new(), &mut Cluster::new());
    let mut link = Link::new(a, b);
    for key in [b"a", b"b", b"c"] {
        a.write(key, &write(1, &SiblingSet::new(), Some(vec![0; 6_000].into()), 1));
    }
    with_limits(Limits::PRODUCTION.with(Limit::RowBytes, 10_000), || {
        link.run(a, b);
        assert_eq!((b.items.len(), Limit::RowBytes.reached_count()), (3, 2));
    });
}

#[test]
fn tombstone_becomes_a_sibling_only_of_concurrent_writes() {
    let purged = SiblingSet::new();
    let original = write(1, &purged, Some("old".into()), 1);
    let tombstone = write(2, &original, None, 2);
    for (seen, at_us, sibling_count) in
        [(&purged, HOUR_US, 1), (&purged, SECOND_US, 2), (&original, HOUR_US, 2)]
    {
        let value = write(3, seen, Some("new".into()), at_us);
        for (first, second) in [(&value, &tombstone), (&tombstone, &value)] {
            let (a, b) = (&mut Cluster::new(), &mut Cluster::new());
            a.write(b"k", first);
            b.write(b"k", second);
            Link::new(a, b);
            Link::new(b, a);
            assert_eq!(a.items, b.items);
            let mut item = first_item(a);
            assert_eq!((item.len(), item.is_absent()), (sibling_count, false));
            assert!(!item.sync(&original), "the deleted value must not return");
        }
    }
}

#[test]
fn tombstones_of_two_clusters_do_not_remove_each_other() {
    // Each delete is an hour older than a duplicate attempt, whose coordinator's clock was ahead.
    let deleted = |node| write(node, &write(node + 1, &SiblingSet::new(), None, HOUR_US), None, 1);
    let (a, b) = (&mut Cluster::new(), &mut Cluster::new());
    a.write(b"k", &deleted(1));
    b.write(b"k", &deleted(3));
    Link::new(a, b);
    assert_eq!(first_item(b).len(), 2);
}

#[test]
fn clusters_agree_after_a_replicated_write_truncates_the_context() {
    let (a, b) = (&mut Cluster::new(), &mut Cluster::new());
    let (mut to_b, mut to_a) = (Link::new(a, b), Link::new(b, a));
    let value = || Some(Bytes::from_static(b"v"));
    let old = write(1, &SiblingSet::new(), value(), 1);
    a.write(b"k", &old);
    b.write(b"k", &write(2, &old, value(), 2));
    to_b.run(a, b);
    // These actors displace the old one from `b`'s context, before `a` learns that it is superseded.
    for node in 3..3 + u64::from(a.site.table.definition.max_actors) {
        a.write(b"k", &write(node, &SiblingSet::new(), value(), node));
    }
    to_b.run(a, b);
    let stored = first_item(b);
    assert!(first_item(a).siblings().all(|(dot, _)| stored.context().covers(dot)));
    to_a.run(b, a);
    assert_eq!(first_item(a), first_item(b));
}

#[test]
fn clusters_agree_after_a_late_removal_that_truncation_forgets() {
    let (a, b) = (&mut Cluster::new(), &mut Cluster::new());
    let (mut to_b, mut to_a) = (Link::new(a, b), Link::new(b, a));
    let value = || Some(Bytes::from_static(b"v"));
    let old = write(1, &SiblingSet::new(), value(), 1);
    let overwrite = write(2, &old, value(), 2);
    a.write(b"k", &overwrite);
    for node in 3..2 + u64::from(a.site.table.definition.max_actors) {
        a.write(b"k", &write(node, &SiblingSet::new(), value(), node));
    }
    // The overwrite is truncated from the context, so the old value returns.
    a.write(b"k", &old);
    to_b.run(a, b);
    to_a.run(b, a);
    // A late hint removes it again, and brings nothing that `b` lacks.
    a.write(b"k", &overwrite);
    assert_eq!(first_item(a).len() + 1, first_item(b).len());
    assert!(!first_item(b).sync(&first_item(a)));

    to_b.run(a, b);
    to_a.run(b, a);
    assert_eq!(first_item(a), first_item(b));
    let log_lengths = (a.log.len(), b.log.len());
    to_b.run(a, b);
    to_a.run(b, a);
    assert_eq!((a.log.len(), b.log.len()), log_lengths, "replication must become idle");
}
