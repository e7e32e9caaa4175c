//! Tests the responses of nodes that lack the catalog, a table or their data.

use kinfold_causality::id::{ItemKey, Partition, TableId};
use kinfold_causality::siblings::{SiblingSet, StateHash};
use kinfold_protocol::anti_entropy::{AntiEntropyRequest, AntiEntropyResponse};
use kinfold_protocol::effect::{BucketHashRequest, Effect, Input, RequestId};
use kinfold_protocol::message::{Message, MessageId, Rejection};
use kinfold_protocol::rpc::{PeerRequest, PeerResponse};

use crate::{RAW_TABLE, SimSettings, Simulation};

/// Returns a healthy cluster, and the id of one of its tables.
fn start_cluster() -> (Simulation, TableId) {
    let settings = SimSettings::fault_free(3);
    let mut sim = Simulation::new(1, settings);
    assert!(sim.run_until(60_000, Simulation::is_stable));
    let table = sim.table_id(RAW_TABLE).expect("the table exists");
    (sim, table)
}

/// Returns the effects of one input, without executing them.
fn effects_of(sim: &mut Simulation, node: usize, input: Input) -> Vec<Effect> {
    let now = sim.now(node);
    sim.nodes[node].machine.as_mut().expect("the node is up").step(now, input)
}

/// Sends a message from n0 to n1. Returns the response if n1 gives one without using its store.
fn immediate_response(sim: &mut Simulation, message: Message) -> Option<Message> {
    let input = Input::Peer { from: sim.node_id(0), message };
    effects_of(sim, 1, input).into_iter().find_map(|effect| match effect {
        Effect::Send { message, .. } => Some(message),
        _ => None,
    })
}

/// Such a read would report an item as absent, and such a write would bypass the change log.
#[test]
fn wiped_node_neither_reads_nor_writes_before_it_has_joined() {
    let (mut sim, table) = start_cluster();
    let (id, partition, key) = (MessageId(1), Partition(0), ItemKey::new(table, b"k", None));
    let requests = [
        Message::Read { id, partition, key: key.clone(), hash_only: false, idempotency: None },
        Message::Write { id, partition, key, set: SiblingSet::new(), hint_for: None },
    ];
    let uses_store = |sim: &mut Simulation| {
        requests.clone().map(|message| {
            let input = Input::Peer { from: sim.node_id(0), message };
            effects_of(sim, 1, input).iter().any(|effect| matches!(effect, Effect::Store { .. }))
        })
    };
    assert_eq!(uses_store(&mut sim), [true; 2]);
    sim.lose_disk(1);
    sim.start(1);
    assert_eq!(uses_store(&mut sim), [false; 2]);
}

#[test]
fn node_votes_against_purging_the_tombstones_of_an_unknown_table() {
    let (mut sim, table) = start_cluster();
    let layout = sim.machine(0).and_then(|machine| machine.membership().layout());
    let layout_version = layout.expect("a layout").version();
    let mut is_vetoed = |table| {
        let request = PeerRequest::AntiEntropy(AntiEntropyRequest::RequestGcVote {
            partition: Partition(0),
            class: 3,
            layout_version,
            since_first_vote_ms: 0,
            items: vec![(ItemKey::new(table, b"k", None), StateHash::EMPTY)],
        });
        let veto = AntiEntropyResponse::Vote { is_safe_to_purge: false, matching_indexes: vec![] };
        let (id, response) = (MessageId(1), PeerResponse::AntiEntropy(Ok(veto)));
        immediate_response(&mut sim, Message::PeerRequest { id, request: request.into() })
            == Some(Message::PeerResponse { id, response })
    };
    assert!(!is_vetoed(table));
    assert!(is_vetoed(TableId::from_name("unknown", 1)));
}

/// An incremental backup skips the buckets on which a quorum agrees.
#[test]
fn rebuilding_node_does_not_count_towards_the_quorum_of_backup_checksums() {
    let (mut sim, table) = start_cluster();
    let is_quorum_unmet = |sim: &mut Simulation| {
        let params = BucketHashRequest { table, partition: Partition(0), r: 3, timeout_ms: 1_000 };
        let effects = effects_of(sim, 0, Input::BucketHashes { request: RequestId(0), params });
        matches!(
            effects[..],
            [Effect::BucketHashes { hashes: Err(Rejection::QuorumUnmet { .. }), .. }]
        )
    };
    assert!(!is_quorum_unmet(&mut sim));
    sim.lose_disk(1);
    sim.start(1);
    assert!(sim.run_until(60_000, |sim| {
        let membership = sim.machine(0).expect("the node is up").membership();
        membership.is_up(sim.node_id(1)) && !membership.is_up_and_synced(sim.node_id(1))
    }));
    assert!(is_quorum_unmet(&mut sim));
}
