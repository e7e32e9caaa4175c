//! Tests write coordination with one replica set and with overlapping layouts, including a property
//! test against a reference model.

use proptest::prelude::*;

use super::*;

/// Creates a write coordinated by node 1. Nodes 1 to 3 are the primaries, and the rest are
/// fallbacks.
fn new_put(
    node_count: u64,
    w: usize,
    strict_quorum: bool,
    down_nodes: &[u64],
) -> (QuorumWrite, Vec<NodeId>) {
    let preference_list: Vec<NodeId> = (1..=node_count).map(NodeId).collect();
    let (primaries, fallbacks) = preference_list.split_at(3);
    let replica_sets = [primaries.to_vec()];
    QuorumWrite::new(
        &with_quorum(&replica_sets, w),
        fallbacks.to_vec(),
        strict_quorum,
        NodeId(1),
        |node| !down_nodes.contains(&node.0),
    )
}

fn store_action(node: u64, hint_for: Option<u64>) -> PutAction {
    PutAction::Store { node: NodeId(node), hint_for: hint_for.map(NodeId) }
}

fn hint_action(primary: u64) -> PutAction {
    PutAction::StoreLocalHint { primary: NodeId(primary) }
}

fn with_quorum(replica_sets: &[Vec<NodeId>], quorum: usize) -> Vec<ReplicaSet> {
    replica_sets
        .iter()
        .map(|primaries| ReplicaSet { primaries: primaries.clone(), quorum })
        .collect()
}

#[test]
fn client_is_acknowledged_after_exactly_w_acks() {
    let (mut put, local_hints) = new_put(3, 3, false, &[]);
    assert_eq!(local_hints, []);
    assert_eq!(put.on_stored(), [store_action(2, None), store_action(3, None)]);
    assert_eq!(put.on_ack(NodeId(3)), []);
    assert_eq!(put.on_ack(NodeId(3)), [], "a repeated ack is one ack");
    assert!(!put.is_finished());
    assert_eq!(put.on_ack(NodeId(2)), [PutAction::RespondSuccess]);
    assert!(put.is_finished());
}

#[test]
fn w_1_acknowledges_after_local_write() {
    let (mut put, _) = new_put(3, 1, false, &[]);
    let actions = put.on_stored();
    assert_eq!(actions, [store_action(2, None), store_action(3, None), PutAction::RespondSuccess]);
    assert!(!put.is_finished());
}

#[test]
fn a_dead_primary_is_replaced_by_the_next_fallback_with_a_hint() {
    let (mut put, local_hints) = new_put(5, 2, false, &[2]);
    assert_eq!(local_hints, []);
    assert_eq!(put.on_stored(), [store_action(4, Some(2)), store_action(3, None)]);
    assert_eq!(put.on_ack(NodeId(4)), [PutAction::RespondSuccess]);
}

#[test]
fn coordinator_stores_hint_when_no_fallback_remains() {
    // If the primaries are already known to be down, the hints are stored in the same transaction
    // as the write.
    let (mut put_with_down_primaries, local_hints) = new_put(3, 1, false, &[2, 3]);
    assert_eq!(local_hints, [NodeId(2), NodeId(3)]);
    assert_eq!(put_with_down_primaries.on_stored(), [PutAction::RespondSuccess]);
    // If the primaries fail during the write, the hints are stored afterwards.
    let (mut put_with_late_failures, _) = new_put(3, 1, false, &[]);
    put_with_late_failures.on_stored();
    assert_eq!(put_with_late_failures.on_failure(NodeId(2)), [hint_action(2)]);
    assert_eq!(put_with_late_failures.on_timeout(), [hint_action(3)]);
    assert!(put_with_late_failures.is_finished());
}

#[test]
fn failed_fallback_is_replaced() {
    let (mut put, _) = new_put(5, 2, false, &[2]);
    put.on_stored();
    assert_eq!(put.on_failure(NodeId(4)), [store_action(5, Some(2))]);
    assert_eq!(put.on_failure(NodeId(5)), [hint_action(2)]);
    assert_eq!(put.on_ack(NodeId(3)), [PutAction::RespondSuccess]);
}

#[test]
fn strict_quorum_counts_only_primaries_but_still_writes_hints() {
    let (mut put, _) = new_put(5, 2, true, &[2]);
    put.on_stored();
    assert_eq!(put.on_ack(NodeId(4)), [], "a fallback does not count");
    assert_eq!(put.on_ack(NodeId(3)), [PutAction::RespondSuccess]);
}

#[test]
fn down_primaries_are_tried_before_quorum_failure() {
    let (mut put, local_hints) = new_put(3, 2, false, &[2, 3]);
    assert_eq!(local_hints, [NodeId(2), NodeId(3)]);
    assert_eq!(put.on_stored(), [store_action(2, None), store_action(3, None)]);
    assert_eq!(put.on_failure(NodeId(2)), []);
    assert_eq!(put.on_failure(NodeId(3)), [PutAction::QuorumUnmet { acks: 1 }]);
}

#[test]
fn slow_primary_is_hedged_once_and_its_ack_counts() {
    let (mut put, _) = new_put(4, 2, false, &[]);
    put.on_stored();
    assert_eq!(put.on_hedge(), [store_action(4, Some(2))]);
    assert_eq!(put.on_hedge(), [], "there is no further fallback");
    assert_eq!(put.on_ack(NodeId(2)), [PutAction::RespondSuccess]);
    assert_eq!(put.on_ack(NodeId(4)), []);
    assert_eq!(put.on_ack(NodeId(3)), []);
    assert!(put.is_finished());
}

#[test]
fn hint_is_stored_when_hedge_and_primary_both_fail() {
    let (mut put, _) = new_put(4, 1, false, &[]);
    put.on_stored();
    put.on_hedge();
    assert_eq!(put.on_failure(NodeId(4)), []);
    assert_eq!(put.on_failure(NodeId(2)), [hint_action(2)]);
}

fn nodes(ids: &[u64]) -> Vec<NodeId> {
    ids.iter().copied().map(NodeId).collect()
}

#[test]
fn overlapping_layouts_each_need_write_quorum() {
    let replica_sets = [nodes(&[1, 4, 5]), nodes(&[1, 2, 3])];
    let (mut put, local_hints) =
        QuorumWrite::new(&with_quorum(&replica_sets, 2), [], false, NodeId(1), |_| true);
    assert_eq!(local_hints, []);
    let all_writes = [4, 5, 2, 3].map(|node| store_action(node, None));
    assert_eq!(put.on_stored(), all_writes);
    assert_eq!(put.on_ack(NodeId(2)), [], "the newer layout has one copy");
    assert_eq!(put.on_ack(NodeId(3)), []);
    assert_eq!(put.on_ack(NodeId(5)), [PutAction::RespondSuccess]);
    assert!(!put.is_finished());
}

#[test]
fn fallback_for_shared_primary_counts_in_both_layouts() {
    let replica_sets = [nodes(&[1, 2, 4]), nodes(&[1, 2, 3])];
    let is_up = |node: NodeId| node != NodeId(2);
    let (mut put, _) =
        QuorumWrite::new(&with_quorum(&replica_sets, 2), nodes(&[3, 6]), false, NodeId(1), is_up);
    put.on_stored();
    assert_eq!(put.on_ack(NodeId(6)), [PutAction::RespondSuccess]);
}

#[test]
fn quorum_of_older_layout_is_capped_at_its_size() {
    // Model a newly formed cluster with W = 2, whose older layout has the bootstrap node as its
    // only replica.
    let replica_sets = [nodes(&[1, 2, 3]), nodes(&[1])];
    let (mut put, _) =
        QuorumWrite::new(&with_quorum(&replica_sets, 2), [], false, NodeId(1), |_| true);
    put.on_stored();
    assert_eq!(put.on_ack(NodeId(3)), [PutAction::RespondSuccess]);
    // For the newest layout, W is not reduced to the replica count, so one replica cannot satisfy W
    // = 2.
    let replica_sets = [nodes(&[1]), nodes(&[1, 2, 3])];
    let (mut put, _) =
        QuorumWrite::new(&with_quorum(&replica_sets, 2), [], false, NodeId(1), |_| true);
    assert!(put.on_stored().contains(&PutAction::QuorumUnmet { acks: 1 }));
}

/// An event that affects a write in flight.
#[derive(Clone, Copy, Debug)]
enum WriteEvent {
    Ack(prop::sample::Index),
    Fail(prop::sample::Index),
    Hedge,
}

fn event() -> impl Strategy<Value = WriteEvent> {
    prop_oneof![
        4 => any::<prop::sample::Index>().prop_map(WriteEvent::Ack),
        3 => any::<prop::sample::Index>().prop_map(WriteEvent::Fail),
        1 => Just(WriteEvent::Hedge),
    ]
}

/// Reference model that tracks which nodes hold a write, and on behalf of which primary.
struct WriteModel {
    replica_sets: Vec<Vec<NodeId>>,
    w: usize,
    strict: bool,
    me: NodeId,
    down: Vec<NodeId>,
    in_flight: Vec<(NodeId, Option<NodeId>)>,
    durable: Vec<(NodeId, Option<NodeId>)>,
    hinted: Vec<NodeId>,
    client_response: Option<PutAction>,
}

impl WriteModel {
    /// Returns whether every replica set has a write quorum, assuming that `nodes_with_write` have
    /// stored the write.
    fn is_quorum_met(&self, nodes_with_write: &[(NodeId, Option<NodeId>)]) -> bool {
        self.replica_sets.iter().enumerate().all(|(layout_index, replica_set)| {
            let is_coordinator_fallback = !self.replica_sets.concat().contains(&self.me)
                || replica_set
                    .iter()
                    .any(|node| self.down.contains(node) || self.hinted.contains(node));
            let counts_toward_quorum = |node: NodeId, covered_primary: Option<NodeId>| {
                replica_set.contains(&node)
                    || !self.strict
                        && (node == self.me && is_coordinator_fallback
                            || covered_primary.is_some_and(|p| replica_set.contains(&p)))
            };
            let mut counted_nodes: Vec<NodeId> = vec![];
            for &(node, covered_primary) in nodes_with_write.iter().chain(&[(self.me, None)]) {
                if counts_toward_quorum(node, covered_primary) && !counted_nodes.contains(&node) {
                    counted_nodes.push(node);
                }
            }
            let required_acks =
                if layout_index == 0 { self.w } else { self.w.min(replica_set.len()) };
            counted_nodes.len() >= required_acks
        })
    }

    fn apply_and_check(&mut self, actions: Vec<PutAction>) -> Result<(), TestCaseError> {
        for action in actions {
            match action {
                PutAction::Store { node, hint_for } => {
                    prop_assert_ne!(node, self.me);
                    let mut contacted_nodes = self.in_flight.iter().chain(&self.durable);
                    prop_assert!(contacted_nodes.all(|(other, _)| *other != node), "{node} twice");
                    self.in_flight.push((node, hint_for));
                }
                PutAction::StoreLocalHint { primary } => self.hinted.push(primary),
                client_response => {
                    prop_assert_eq!(
                        self.client_response.replace(client_response),
                        None,
                        "two client responses"
                    );
                }
            }
        }
        let quorum_met = self.is_quorum_met(&self.durable);
        match &self.client_response {
            Some(PutAction::QuorumUnmet { .. }) => {}
            Some(_) => prop_assert!(quorum_met),
            None => {
                prop_assert!(!quorum_met, "quorum met without a client response");
                let possible_ackers = [self.in_flight.clone(), self.durable.clone()].concat();
                prop_assert!(
                    self.is_quorum_met(&possible_ackers),
                    "quorum unreachable without a client response"
                );
            }
        }
        Ok(())
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 4_000, ..ProptestConfig::default() })]

    /// For any layouts and events, the client gets exactly one correct response, and every primary
    /// either stores the write or has a hint.
    #[test]
    fn every_primary_gets_write_or_hint(
        replica_sets in prop::collection::vec(prop::sample::subsequence((1..=8).collect::<Vec<u64>>(), 1..5), 1..4),
        fallbacks in prop::sample::subsequence((1..=11).collect::<Vec<u64>>(), 0..8),
        down in prop::sample::subsequence((1..=11).collect::<Vec<u64>>(), 0..6),
        me in 1u64..=11,
        w in 1usize..5,
        strict: bool,
        events in prop::collection::vec(event(), 0..24),
    ) {
        let replica_sets: Vec<Vec<NodeId>> = replica_sets.iter().map(|replica_set| nodes(replica_set)).collect();
        let me = NodeId(me);
        let (mut put, local_hints) = QuorumWrite::new(&with_quorum(&replica_sets, w), nodes(&fallbacks), strict, me, |node| {
            !down.contains(&node.0)
        });
        let mut model = WriteModel {
            replica_sets: replica_sets.clone(),
            w,
            strict,
            me,
            down: nodes(&down),
            in_flight: vec![],
            durable: vec![],
            hinted: local_hints,
            client_response: None,
        };
        model.apply_and_check(put.on_stored())?;
        for event in events {
            let actions = match event {
                WriteEvent::Hedge => put.on_hedge(),
                WriteEvent::Ack(_) | WriteEvent::Fail(_) if model.in_flight.is_empty() => continue,
                WriteEvent::Ack(choice) => {
                    let write = model.in_flight.swap_remove(choice.index(model.in_flight.len()));
                    model.durable.push(write);
                    put.on_ack(write.0)
                }
                WriteEvent::Fail(choice) => {
                    let write = model.in_flight.swap_remove(choice.index(model.in_flight.len()));
                    put.on_failure(write.0)
                }
            };
            // The model does not track failures, so a failed node may be retried.
            model.apply_and_check(actions)?;
            prop_assert_eq!(put.is_finished(), model.in_flight.is_empty());
        }
        let finished = put.is_finished();
        let actions = put.on_timeout();
        prop_assert!(!finished || actions.is_empty());
        for action in actions {
            match action {
                PutAction::StoreLocalHint { primary } => model.hinted.push(primary),
                PutAction::QuorumUnmet { .. } => prop_assert_eq!(model.client_response.replace(action), None),
                other => prop_assert!(false, "{other:?} after the end"),
            }
        }
        prop_assert!(model.client_response.is_some());
        for primary in replica_sets.iter().flatten() {
            let has_write = *primary == me || model.durable.contains(&(*primary, None));
            let hinted = model.hinted.contains(primary)
                || model.durable.iter().any(|(_, covered_primary)| *covered_primary == Some(*primary));
            prop_assert!(has_write || hinted, "{primary} has neither the write nor a hint");
        }
    }
}
