//! Tests the admission decision for various peer reports.

use super::*;

const HOUR_US: u64 = 3_600_000_000;
const ME: &str = "10.0.0.1:1";

fn life(id: u64, moved: bool, began_us: u64) -> Life {
    Life { id, moved, began_us }
}

fn identity() -> Identity {
    Identity {
        name: "a".into(),
        node: NodeId::of("a"),
        address: ME.into(),
        weight_milli: 1000,
        zone: "z".into(),
        wire_version: format::NEWEST,
        seeds: vec![ME.into(), "10.0.0.2:1".into()],
        partitions: 16,
        replicas: 3,
    }
}

/// Returns the identity of a data directory in cluster 7 whose lease is one hour old.
fn past() -> Past {
    Past {
        node: NodeId::of("a"),
        cluster: Some(ClusterId(7)),
        status: Status::Up,
        address: Some(ME.into()),
        born: 1,
        incarnation: 5,
        others: vec!["10.0.0.2:1".into()],
        lease: Some(Lease { incarnation: 5, heartbeat: 100, alive_us: 60_000_000 }),
    }
}

fn known(incarnation: u64, heartbeat: u64) -> Known {
    Known {
        address: ME.into(),
        status: Status::Up,
        is_up: false,
        born: 1,
        incarnation,
        heartbeat,
        before: None,
    }
}

/// Returns the peer report of node b, a member of cluster 7.
fn b(known: Option<Known>) -> Testimony {
    Testimony {
        name: "b".into(),
        life: Some(life(2, false, 0)),
        serves: true,
        cluster: Some(ClusterId(7)),
        would_join: Vec::new(),
        oldest: format::FIRST,
        known,
        could_refill: true,
    }
}

fn heard(answers: Vec<(&str, Testimony)>) -> Replies {
    let says = |(at, said): (&str, Testimony)| (at.into(), Reply::Says(Box::new(said)));
    answers.into_iter().map(says).collect()
}

fn judge_as(past: Option<&Past>, serves: bool, replies: &Replies) -> Verdict {
    judge_of(past, (serves, false), replies)
}

fn judge_of(past: Option<&Past>, (serves, is_own): (bool, bool), replies: &Replies) -> Verdict {
    let identity = identity();
    let applicant = Applicant {
        identity: &identity,
        life: life(1, false, 10),
        past,
        is_apart: false,
        is_own,
        reap_after_us: HOUR_US,
        now_us: 60_000_000 + HOUR_US,
        serves,
    };
    applicant.judge(replies)
}

fn judge(past: &Past, answers: Vec<(&str, Testimony)>) -> Verdict {
    judge_as(Some(past), false, &heard(answers))
}

const ENTER: Verdict = Verdict::Enter { behind: false };
const BEHIND: Verdict = Verdict::Enter { behind: true };

#[test]
fn of_two_lives_exactly_one_yields() {
    let lives = [life(1, false, 5), life(2, false, 5), life(3, false, 9), life(4, true, 1)];
    for (place, one) in lives.iter().enumerate() {
        for other in &lives[place + 1..] {
            assert!(other.yields_to(one) && !one.yields_to(other), "{one:?} {other:?}");
        }
    }
}

#[test]
fn where_nobody_answers_a_node_starts() {
    let silence = [Reply::Nobody, Reply::Silent].map(|reply| ("10.0.0.2:1".into(), reply));
    for (address, reply) in silence {
        assert_eq!(judge_as(Some(&past()), false, &[(address, reply)].into()), ENTER);
    }
}

#[test]
fn the_holder_of_a_name_keeps_it() {
    let elsewhere = Known { address: "10.0.0.9:1".into(), is_up: true, ..known(5, 90) };
    let asked = vec![("10.0.0.2:1", b(Some(elsewhere)))];
    let ask = Verdict::Ask(vec!["10.0.0.9:1".into()]);
    assert_eq!(judge(&past(), asked.clone()), ask);
    assert_eq!(judge_as(None, false, &heard(asked.clone())), ask);
    let holder = |life, cluster| Testimony { name: "a".into(), life, cluster, ..b(None) };
    let in_use = Fault::NameInUse { address: "10.0.0.9:1".into() };
    let meet = |testimony, serves| {
        let mut replies = heard(asked.clone());
        replies.extend(heard(vec![("10.0.0.9:1", testimony)]));
        judge_as(Some(&past()), serves, &replies)
    };
    let ours = Some(ClusterId(7));
    let refused = Verdict::Refuse(in_use.clone());
    assert_eq!(meet(holder(Some(life(9, true, 99)), ours), false), refused);
    // A 0.1 node reports only its name.
    assert_eq!(meet(holder(None, None), false), refused);
    // If both are running, the one with a moved directory or the later start withdraws. An unmoved
    // node does not withdraw for a 0.1 node.
    assert_eq!(meet(holder(Some(life(9, true, 0)), ours), true), ENTER);
    assert_eq!(meet(holder(Some(life(9, false, 0)), ours), true), refused);
    assert_eq!(meet(holder(None, None), true), ENTER);
    // There is no conflict if the report comes from this process under another address, or from
    // another cluster.
    assert_eq!(meet(holder(Some(life(1, false, 10)), ours), false), ENTER);
    let theirs = Some(ClusterId(8));
    assert_eq!(meet(holder(Some(life(9, false, 0)), theirs), false), ENTER);
    // Peers see the name's holder as up, but it does not respond, so this node waits.
    let mut replies = heard(asked);
    replies.insert("10.0.0.9:1".into(), Reply::Silent);
    assert_eq!(judge_as(Some(&past()), false, &replies), Verdict::Wait(in_use));
}

#[test]
fn a_disk_that_went_back_is_known_by_what_others_heard() {
    let said = |known| vec![("10.0.0.2:1", b(Some(known)))];
    let mut recent = past();
    recent.lease = recent.lease.map(|lease| Lease { alive_us: HOUR_US, ..lease });
    for (known, verdict) in [
        (known(5, 100), ENTER),
        (known(5, 101), BEHIND),
        (known(6, 0), BEHIND),
        // A peer recorded a heartbeat beyond the lease for the previous incarnation.
        (Known { before: Some((5, 101)), ..known(5, 0) }, BEHIND),
        // A 0.1 peer does not report incarnations.
        (Known { born: 0, ..known(0, 0) }, ENTER),
    ] {
        assert_eq!(judge(&recent, said(known.clone())), verdict, "{known:?}");
    }
    // A directory from 0.1 has no lease, so only a later incarnation shows that it is stale, and
    // its age is unknown.
    let unleased = Past { lease: None, ..past() };
    assert_eq!(judge(&unleased, said(known(5, 1_000))), ENTER);
    assert_eq!(judge(&unleased, said(known(6, 0))), BEHIND);
}

#[test]
fn a_copy_from_before_forgotten_deletions_is_emptied_only_where_others_can_fill_it() {
    let mut old = past();
    old.lease = old.lease.map(|lease| Lease { alive_us: 59_999_999, ..lease });
    let behind_us = HOUR_US + 1;
    let proof = b(Some(known(6, 0)));
    let others = vec![("10.0.0.2:1", proof.clone())];
    assert_eq!(judge(&old, others.clone()), Verdict::Renew { behind_us });
    let unsure = Testimony { name: "c".into(), could_refill: false, ..proof };
    let others = [others, vec![("10.0.0.3:1", unsure)]].concat();
    let wait = Verdict::Wait(Fault::TooOld { hours: 1 });
    assert_eq!(judge(&old, others), wait);
}

#[test]
fn of_two_lone_clusters_that_name_each_other_one_stays() {
    let alone = |ours| Past { cluster: Some(ClusterId(ours)), others: Vec::new(), ..past() };
    let meets = |ours, theirs, would_join: &[&str]| {
        let said = Testimony {
            cluster: Some(ClusterId(theirs)),
            would_join: would_join.iter().map(|&seed| seed.into()).collect(),
            ..b(None)
        };
        judge(&alone(ours), vec![("10.0.0.2:1", said)])
    };
    let joins = |theirs| Verdict::Join { address: "10.0.0.2:1".into(), theirs: ClusterId(theirs) };
    assert_eq!(meets(7, 8, &[ME]), ENTER);
    assert_eq!(meets(8, 7, &[ME]), joins(7));
    assert_eq!(meets(7, 8, &[]), joins(8));
    // A cluster with several members never joins another.
    let said = Testimony { cluster: Some(ClusterId(8)), ..b(None) };
    assert_eq!(judge(&past(), vec![("10.0.0.2:1", said.clone())]), ENTER);
    // If the other cluster lists this node at its address, the data directory belongs to the wrong
    // cluster.
    let expected = Testimony { known: Some(known(3, 3)), ..said };
    let wait = judge(&past(), vec![("10.0.0.2:1", expected)]);
    assert!(matches!(wait, Verdict::Wait(Fault::OtherCluster { .. })), "{wait:?}");
}

#[test]
fn copies_that_are_given_one_name_are_one_cluster() {
    let of = |id, name| cluster_of_copy(ClusterId(id), name);
    assert_eq!(of(7, "test"), of(7, "test"));
    assert_ne!(of(7, "test"), of(7, "test2"));
    assert_ne!(of(7, "test"), of(8, "test"));
}

#[test]
fn a_lease_is_renewed_before_it_ends() {
    let at = |incarnation, heartbeat| Lease { incarnation, heartbeat, alive_us: 1 };
    let first = Lease::next(None, 1_000, at(5, 0)).expect("there is none");
    assert_eq!(first, at(5, 4));
    assert_eq!(Lease::next(Some(first), 1_000, at(5, 2)), None);
    assert_eq!(Lease::next(Some(first), 1_000, at(5, 3)), Some(at(5, 7)));
    assert_eq!(Lease::next(Some(first), 1_000, at(6, 0)), Some(at(6, 4)));
    // With a short interval, a lease covers more heartbeats, so that a slow disk can keep up.
    assert_eq!(Lease::next(None, 100, at(5, 0)), Some(at(5, 20)));
    assert!(Lease::last(at(5, 0)).heartbeat > 1_000);
    // Unknown fields from a later release are ignored, and a corrupt lease counts as absent.
    assert_eq!(Lease::from_bytes(&first.to_bytes()), Some(first));
    let more = br#"{"incarnation":5,"heartbeat":4,"alive_us":1,"mood":"fine"}"#;
    assert_eq!(Lease::from_bytes(more), Some(first));
    assert_eq!(Lease::from_bytes(b"{"), None);
}

#[test]
fn a_cluster_that_was_founded_alone_joins_no_other() {
    let alone = Past { others: Vec::new(), ..past() };
    let other = ClusterId(8);
    let says = |would_join: &[&str]| {
        let would_join = would_join.iter().map(|address| (*address).into()).collect();
        let said = Testimony { cluster: Some(other), would_join, ..b(None) };
        heard(vec![("10.0.0.2:1", said)])
    };
    let judge = |serves, is_own, replies| judge_of(Some(&alone), (serves, is_own), &replies);
    // A node that booted before its seeds joins their cluster.
    let joins = judge(false, false, says(&[]));
    assert!(matches!(joins, Verdict::Join { theirs, .. } if theirs == other));
    // A standalone node whose seeds are in another cluster (staging pointed at production) reports
    // a fault.
    let waits = judge(false, true, says(&[]));
    assert!(matches!(waits, Verdict::Wait(Fault::OwnCluster { .. })), "{waits:?}");
    // The node proceeds if it is already running, or if the other node would join it.
    assert_eq!(judge(true, true, says(&[])), ENTER);
    assert_eq!(judge(false, true, says(&[ME])), ENTER);
}
