//! Tests whether a node may start, given what its peers report about the node and the cluster.

use super::*;

const HOUR_US: u64 = 3_600_000_000;
const OWN_ADDRESS: &str = "10.0.0.1:1";

fn process(id: u64, is_data_dir_moved: bool, started_us: u64) -> ProcessInstance {
    ProcessInstance { id, moved: is_data_dir_moved, began_us: started_us }
}

fn identity() -> NodeIdentity {
    NodeIdentity {
        name: "a".into(),
        node: NodeId::from_name("a"),
        address: OWN_ADDRESS.into(),
        weight_milli: 1000,
        zone: "z".into(),
        wire_version: format::NEWEST,
        seeds: vec![OWN_ADDRESS.into(), "10.0.0.2:1".into()],
        partitions: 16,
        replicas: 3,
    }
}

/// Returns the stored identity of a member of the cluster with id 7, last known to be running one
/// hour ago.
fn stored_identity() -> StoredIdentity {
    StoredIdentity {
        node: NodeId::from_name("a"),
        cluster: Some(ClusterId(7)),
        status: MemberStatus::Up,
        address: Some(OWN_ADDRESS.into()),
        join_incarnation: 1,
        incarnation: 5,
        peer_addresses: vec!["10.0.0.2:1".into()],
        lease: Some(HeartbeatLease { incarnation: 5, heartbeat: 100, alive_us: 60_000_000 }),
        file_lag_us: 0,
    }
}

fn member_report(incarnation: u64, heartbeat: u64) -> MemberReport {
    MemberReport {
        address: OWN_ADDRESS.into(),
        status: MemberStatus::Up,
        is_up: false,
        born: 1,
        incarnation,
        heartbeat,
        before: None,
    }
}

/// Returns node b's response to a startup admission query. Node b belongs to the cluster with id 7.
fn report_from_b(member: Option<MemberReport>) -> PeerReport {
    PeerReport {
        name: "b".into(),
        life: process(2, false, 0),
        serves: true,
        cluster: Some(ClusterId(7)),
        would_join: Vec::new(),
        oldest: format::OLDEST_PEER,
        newest: None,
        known: member,
        could_refill: true,
        sole_replicas: None,
        origin: None,
        abandoned: Vec::new(),
    }
}

fn outcomes_from(reports: Vec<(&str, PeerReport)>) -> QueryOutcomes {
    let to_outcome = |(address, report): (&str, PeerReport)| {
        (address.into(), QueryOutcome::Report(Box::new(report)))
    };
    reports.into_iter().map(to_outcome).collect()
}

fn decide_from_query_outcomes(
    stored_identity: Option<&StoredIdentity>,
    is_serving: bool,
    outcomes: &QueryOutcomes,
) -> AdmissionDecision {
    let identity = identity();
    let check = AdmissionCheck {
        identity: &identity,
        process: process(1, false, 10),
        stored_identity,
        is_forked: false,
        disk_was_full: false,
        tombstone_grace_us: HOUR_US,
        now_us: 60_000_000 + HOUR_US,
        is_serving,
    };
    check.decide_admission(outcomes)
}

fn decide_from_peer_reports(
    stored_identity: &StoredIdentity,
    reports: Vec<(&str, PeerReport)>,
) -> AdmissionDecision {
    decide_from_query_outcomes(Some(stored_identity), false, &outcomes_from(reports))
}

const START_UP_TO_DATE: AdmissionDecision = AdmissionDecision::Start { is_stale: false };
const START_STALE: AdmissionDecision = AdmissionDecision::Start { is_stale: true };

#[test]
fn exactly_one_of_two_processes_yields() {
    let processes =
        [process(1, false, 5), process(2, false, 5), process(3, false, 9), process(4, true, 1)];
    for (index, one) in processes.iter().enumerate() {
        for other in &processes[index + 1..] {
            assert!(other.yields_to(one) && !one.yields_to(other), "{one:?} {other:?}");
        }
    }
}

#[test]
fn node_starts_when_no_peer_responds() {
    let failures = [QueryOutcome::ConnectionRefused, QueryOutcome::NoResponse]
        .map(|outcome| ("10.0.0.2:1".into(), outcome));
    for (address, outcome) in failures {
        assert_eq!(
            decide_from_query_outcomes(
                Some(&stored_identity()),
                false,
                &[(address, outcome)].into()
            ),
            START_UP_TO_DATE
        );
    }
}

#[test]
fn running_node_keeps_its_name() {
    let at_other_address =
        MemberReport { address: "10.0.0.9:1".into(), is_up: true, ..member_report(5, 90) };
    let initial_reports = vec![("10.0.0.2:1", report_from_b(Some(at_other_address)))];
    let query_more = AdmissionDecision::QueryMore(vec!["10.0.0.9:1".into()]);
    assert_eq!(decide_from_peer_reports(&stored_identity(), initial_reports.clone()), query_more);
    assert_eq!(
        decide_from_query_outcomes(None, false, &outcomes_from(initial_reports.clone())),
        query_more
    );
    let same_name_report = |process, cluster| PeerReport {
        name: "a".into(),
        life: process,
        cluster,
        ..report_from_b(None)
    };
    let name_in_use_fault = MembershipFault::NameInUse { address: "10.0.0.9:1".into() };
    let decide_with_report = |report, is_serving| {
        let mut outcomes = outcomes_from(initial_reports.clone());
        outcomes.extend(outcomes_from(vec![("10.0.0.9:1", report)]));
        decide_from_query_outcomes(Some(&stored_identity()), is_serving, &outcomes)
    };
    let local_cluster = Some(ClusterId(7));
    let reject_decision = AdmissionDecision::Reject(name_in_use_fault.clone());
    assert_eq!(
        decide_with_report(same_name_report(process(9, true, 99), local_cluster), false),
        reject_decision
    );
    // If two same-named nodes are both running, the one with a moved data directory or the later
    // start withdraws.
    assert_eq!(
        decide_with_report(same_name_report(process(9, true, 0), local_cluster), true),
        START_UP_TO_DATE
    );
    assert_eq!(
        decide_with_report(same_name_report(process(9, false, 0), local_cluster), true),
        reject_decision
    );
    // There is no conflict if the report comes from this process under another address, or from
    // another cluster.
    assert_eq!(
        decide_with_report(same_name_report(process(1, false, 10), local_cluster), false),
        START_UP_TO_DATE
    );
    let peer_cluster = Some(ClusterId(8));
    assert_eq!(
        decide_with_report(same_name_report(process(9, false, 0), peer_cluster), false),
        START_UP_TO_DATE
    );
    // This node waits if the other process with its name does not respond but peers still see that
    // process as up.
    let mut outcomes = outcomes_from(initial_reports);
    outcomes.insert("10.0.0.9:1".into(), QueryOutcome::NoResponse);
    assert_eq!(
        decide_from_query_outcomes(Some(&stored_identity()), false, &outcomes),
        AdmissionDecision::Wait(name_in_use_fault)
    );
}

#[test]
fn stale_directory_is_detected_from_peer_reports() {
    let reports_with = |member| vec![("10.0.0.2:1", report_from_b(Some(member)))];
    let mut recent_identity = stored_identity();
    recent_identity.lease =
        recent_identity.lease.map(|lease| HeartbeatLease { alive_us: HOUR_US, ..lease });
    for (member, expected) in [
        (member_report(5, 100), START_UP_TO_DATE),
        (member_report(5, 101), START_STALE),
        (member_report(6, 0), START_STALE),
        // Stale: a peer saw heartbeat 101 in the previous incarnation, but this data directory's
        // lease covers only heartbeats up to 100.
        (MemberReport { before: Some((5, 101)), ..member_report(5, 0) }, START_STALE),
        // A peer running release 0.1 reports no incarnations, so the data directory counts as up to
        // date.
        (MemberReport { born: 0, ..member_report(0, 0) }, START_UP_TO_DATE),
    ] {
        assert_eq!(
            decide_from_peer_reports(&recent_identity, reports_with(member.clone())),
            expected,
            "{member:?}"
        );
    }
    // A data directory from kinfold 0.1 has no heartbeat lease, so it counts as stale only if a
    // peer reports a later incarnation.
    let without_lease = StoredIdentity { lease: None, ..stored_identity() };
    assert_eq!(
        decide_from_peer_reports(&without_lease, reports_with(member_report(5, 1_000))),
        START_UP_TO_DATE
    );
    assert_eq!(
        decide_from_peer_reports(&without_lease, reports_with(member_report(6, 0))),
        START_STALE
    );
}

#[test]
fn old_database_file_is_discarded_only_if_it_predates_the_tombstone_grace() {
    let decide = |file_lag_us, reports| {
        decide_from_peer_reports(&StoredIdentity { file_lag_us, ..stored_identity() }, reports)
    };
    let reports = || vec![("10.0.0.2:1", report_from_b(Some(member_report(5, 100))))];
    let (staleness_us, kept) = (HOUR_US + 1, SoleReplicas::default());
    assert_eq!(decide(HOUR_US, reports()), START_UP_TO_DATE);
    assert_eq!(
        decide(staleness_us, reports()),
        AdmissionDecision::DiscardAndRebuild { staleness_us, kept }
    );
    assert_eq!(decide(staleness_us, Vec::new()), START_UP_TO_DATE, "it may be the only copy");
}

#[test]
fn copy_older_than_tombstone_grace_is_discarded_only_if_rebuildable() {
    let mut outdated_identity = stored_identity();
    outdated_identity.lease =
        outdated_identity.lease.map(|lease| HeartbeatLease { alive_us: 59_999_999, ..lease });
    let staleness_us = HOUR_US + 1;
    let newer_report = report_from_b(Some(member_report(6, 0)));
    let peer_reports = vec![("10.0.0.2:1", newer_report.clone())];
    assert_eq!(
        decide_from_peer_reports(&outdated_identity, peer_reports.clone()),
        AdmissionDecision::DiscardAndRebuild { staleness_us, kept: SoleReplicas::default() }
    );
    let cannot_rebuild_report =
        PeerReport { name: "c".into(), could_refill: false, ..newer_report };
    let peer_reports = [peer_reports, vec![("10.0.0.3:1", cannot_rebuild_report)]].concat();
    let wait_decision = AdmissionDecision::Wait(MembershipFault::DataDirTooOld { hours: 1 });
    assert_eq!(decide_from_peer_reports(&outdated_identity, peer_reports), wait_decision);
}

#[test]
fn member_waits_only_if_another_cluster_lists_it() {
    let report = PeerReport { cluster: Some(ClusterId(8)), ..report_from_b(None) };
    assert_eq!(
        decide_from_peer_reports(&stored_identity(), vec![("10.0.0.2:1", report.clone())]),
        START_UP_TO_DATE
    );
    // Expect a cluster id mismatch if the peer's cluster lists this node's name and address: the
    // node was started on another cluster's data directory.
    let report_listing_this_node = PeerReport { known: Some(member_report(3, 3)), ..report };
    let wait_decision = decide_from_peer_reports(
        &stored_identity(),
        vec![("10.0.0.2:1", report_listing_this_node)],
    );
    assert!(
        matches!(wait_decision, AdmissionDecision::Wait(MembershipFault::ClusterIdMismatch { .. })),
        "{wait_decision:?}"
    );
}

#[test]
fn forks_with_same_name_get_same_cluster_id() {
    let fork_id = |id, name| forked_cluster_id(ClusterId(id), name);
    assert_eq!(fork_id(7, "test"), fork_id(7, "test"));
    assert_ne!(fork_id(7, "test"), fork_id(7, "test2"));
    assert_ne!(fork_id(7, "test"), fork_id(8, "test"));
}

#[test]
fn each_lease_covers_the_next_block_of_heartbeats() {
    let lease_at = |incarnation, heartbeat| HeartbeatLease { incarnation, heartbeat, alive_us: 1 };
    let first_lease =
        HeartbeatLease::renew_if_due(None, 1_000, lease_at(5, 0)).expect("the first lease is due");
    let block = 1 << 32;
    assert_eq!(first_lease, lease_at(5, 2 * block - 1));
    for (interval_ms, incarnation, used_count, is_due) in
        [(1_000, 5, 2, false), (1_000, 5, 3, true), (1_000, 6, 0, true), (100, 5, 9, false)]
    {
        let current = lease_at(incarnation, block + used_count);
        assert_eq!(
            HeartbeatLease::renew_if_due(Some(first_lease), interval_ms, current),
            is_due.then_some(lease_at(incarnation, 3 * block - 1))
        );
    }
    // Unknown fields from a later release are ignored, and a corrupt lease counts as absent.
    assert_eq!(HeartbeatLease::from_bytes(&first_lease.to_bytes()), Some(first_lease));
    let with_extra_field = br#"{"incarnation":5,"heartbeat":4,"alive_us":1,"mood":"fine"}"#;
    assert_eq!(HeartbeatLease::from_bytes(with_extra_field), Some(lease_at(5, 4)));
    assert_eq!(HeartbeatLease::from_bytes(b"{"), None);
}

#[test]
fn single_node_never_joins_the_cluster_of_its_seed() {
    let single_node = StoredIdentity { peer_addresses: Vec::new(), ..stored_identity() };
    let (address, local_cluster, peer_cluster) = ("10.0.0.2:1", ClusterId(7), ClusterId(8));
    let decide = |is_serving, known| {
        let report = PeerReport { cluster: Some(peer_cluster), ..report_from_b(known) };
        let outcomes = outcomes_from(vec![(address, report)]);
        decide_from_query_outcomes(Some(&single_node), is_serving, &outcomes)
    };
    let fault = MembershipFault::SeedInOtherCluster {
        address: address.into(),
        peer_cluster,
        local_cluster,
    };
    assert_eq!(decide(false, None), AdmissionDecision::Wait(fault));

    // A running node stops only if the other cluster expects one of its members at this address.
    assert_eq!(decide(true, None), START_UP_TO_DATE);
    let fault =
        MembershipFault::ClusterIdMismatch { address: address.into(), peer_cluster, local_cluster };
    assert_eq!(decide(true, Some(member_report(3, 3))), AdmissionDecision::Wait(fault));
}

#[test]
fn older_member_holds_back_only_a_node_that_is_starting_or_joining() {
    let (name, address) = (Some("b".into()), Address::from("10.0.0.2:1"));
    let outcomes = [(address.clone(), QueryOutcome::TooOld { name: name.clone() })].into();
    let wait = AdmissionDecision::Wait(MembershipFault::PeerTooOld { name, address });
    let joining = StoredIdentity { cluster: None, ..stored_identity() };
    assert_eq!(decide_from_query_outcomes(None, false, &outcomes), wait);
    assert_eq!(decide_from_query_outcomes(Some(&stored_identity()), false, &outcomes), wait);
    assert_eq!(decide_from_query_outcomes(Some(&joining), true, &outcomes), wait);
    assert_eq!(
        decide_from_query_outcomes(Some(&stored_identity()), true, &outcomes),
        START_UP_TO_DATE
    );
}

#[test]
fn node_without_a_cluster_says_that_it_is_too_old_for_its_seed() {
    let report = PeerReport { oldest: format::NEWEST + 1, ..report_from_b(None) };
    let outcomes = outcomes_from(vec![("10.0.0.2:1", report)]);
    let wait =
        AdmissionDecision::Wait(MembershipFault::ReleaseTooOld { address: "10.0.0.2:1".into() });
    let joining = StoredIdentity { cluster: None, ..stored_identity() };
    assert_eq!(decide_from_query_outcomes(None, false, &outcomes), wait);
    assert_eq!(decide_from_query_outcomes(Some(&joining), true, &outcomes), wait);
}
