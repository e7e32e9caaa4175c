//! Ages one item through writes, restarts, changes of membership, deletes and clock steps, and checks
//! that its tokens and context stop growing, and its state too, apart from actors and edit history.

use std::collections::BTreeSet;

use kinfold_causality::client_base::ClientBase;
use kinfold_causality::context::Context;
use kinfold_causality::dot::{Actor, Dot, Epoch};
use kinfold_causality::format::{row, token};
use kinfold_causality::id::ItemKey;
use kinfold_causality::replica::{Mutation, Row};
use kinfold_causality::siblings::SiblingSet;
use kinfold_protocol::editing::DocumentEdit;
use kinfold_protocol::effect::{Input, StoreRequest};
use kinfold_protocol::message::{ItemOperation, ItemRequest, Rejection, Response};
use serde_json::{Value, json};

use super::item_cluster::{self, KEY, MODULES, execute, final_value, operation, put};
use crate::client_requests::put_text;
use crate::disk::execute_sync;
use crate::random::Choose;
use crate::{NORMAL_REPAIR, SimSettings, Simulation};

const TABLE: &str = "aged";
const PLAIN: &str = "none";
const KINDS: [&str; 11] = [
    PLAIN,
    "lww",
    "cart-union",
    "pn-counter",
    "or-cart",
    "or-set",
    "lww-map",
    "text",
    "list",
    "yjs",
    "json",
];
const MAX_TOKEN_CHARS: usize = 2_000;
/// More restarts than a context has actors, so that an idle node's actor is truncated.
const RESTARTS_PER_CYCLE: u64 = 25;
/// The size of an actor's entry in a state. No state can drop it, since any backup may be restored.
const STATE_BYTES_PER_ACTOR: usize = 24;

/// The size of the tombstones that one save leaves in a text or list. Merges need them as positions.
const HISTORY_BYTES_PER_EDIT: u64 = 32;
/// The most that a document keeps of its last 1,000 edits. Each changes a sum, and removes a field and an
/// element, whose position takes most of that.
const DOCUMENT_HISTORY_BYTES: usize = 1_000 * 256;

/// The largest sizes during some period.
#[derive(Clone, Copy, Debug, Default)]
struct Sizes {
    token_chars: usize,
    /// The size of a row without its values.
    metadata_bytes: usize,
    state_bytes: usize,
}

struct AgedItem {
    sim: Simulation,
    kind: &'static str,
    key: ItemKey,
    writes: u64,
    /// The value of `writes` at the last delete.
    deleted_at: u64,
    /// The context that the last write returned, decoded from its token.
    chained_context: Context,
    actors: BTreeSet<Actor>,
    largest: Sizes,
}

/// Returns a PUT of a client's copy.
fn save(copy: &Value, client_context: Context) -> ItemOperation {
    let (body, is_full_document, minimal_response) = (copy.to_string().into(), true, true);
    ItemOperation::Edit(DocumentEdit {
        body,
        is_full_document,
        client_context,
        minimal_response,
        is_replacement: false,
    })
}

/// Returns a version of a document, in which fields and elements come and go.
fn document(number: u64) -> Value {
    let (field, rows) =
        (format!("field{}", number % 7), [number - 1, number].map(|id| json!({"_id": id})));
    json!({"revision": number, field: true, "rows": rows})
}

/// Encodes a Yjs update in which `client` replaces its only character.
fn yjs_update(client: u64, clock: u64) -> Vec<u8> {
    let numbers = |numbers: &[u64]| {
        Vec::from_iter(numbers.iter().flat_map(|number| postcard::to_vec(number).unwrap()))
    };
    let (position, deletions) = match clock.checked_sub(1) {
        None => (b"\x04\x01\x04text".to_vec(), vec![0]),
        Some(previous) => (
            [vec![0x84], numbers(&[client, previous])].concat(),
            numbers(&[1, client, 1, previous, 1]),
        ),
    };
    [numbers(&[1, 1, client, clock]), position, b"\x01x".to_vec(), deletions].concat()
}

impl AgedItem {
    fn new(kind: &'static str, seed: u64) -> Self {
        let settings = SimSettings {
            repair: NORMAL_REPAIR,
            partitions: 4,
            tick_ms: 50,
            ..item_cluster::settings(seed, 3)
        };
        let mut table = json!({"max_value_bytes": 1_024});
        if kind != PLAIN {
            table["reconciler"] = kind.into();
        }
        if kind == "json" {
            table["reconciler_options"] = json!({"fields": {"/revision": "sum"}});
        }
        let sim = item_cluster::start(seed, settings, &[(TABLE, table)]);
        let (_, key) = sim.locate_item(TABLE, KEY).unwrap();
        let mut item = AgedItem {
            sim,
            kind,
            key,
            writes: 0,
            deleted_at: 0,
            chained_context: Context::new(),
            actors: BTreeSet::new(),
            largest: Sizes::default(),
        };
        item.wait_until_stable();
        item
    }

    fn is_editable(&self) -> bool {
        matches!(self.kind, "text" | "list" | "json")
    }

    fn wait_until_stable(&mut self) {
        assert!(
            self.sim.run_until(600_000, Simulation::is_stable),
            "{:?}",
            self.sim.instability_reason()
        );
        // The simulated runtime reports only the counter.
        let modules =
            MODULES.iter().filter(|(name, _)| matches!(*name, "or-cart" | "or-set" | "lww-map"));
        let digests = Vec::from_iter(modules.map(|(_, module)| module.digest));
        for node in self.sim.members() {
            self.sim.step(node, Input::DeduplicatingModules { digests: digests.clone() });
        }
    }

    /// Makes the next write start a new actor, whichever node coordinates it.
    fn restart_all(&mut self) {
        for node in self.sim.members() {
            self.sim.crash(node);
            self.sim.start(node);
        }
        self.wait_until_stable();
    }

    /// Passes a token through a client, and returns its context.
    fn issue(&mut self, token: &str) -> Context {
        assert!(
            token.len() <= MAX_TOKEN_CHARS,
            "{}: {} after {} writes",
            self.kind,
            token.len(),
            self.writes
        );
        self.largest.token_chars = self.largest.token_chars.max(token.len());
        token::decode(&self.key, token).unwrap()
    }

    /// Sends a request, and repeats it while the node is not ready.
    fn request(&mut self, node: usize, number: u64, operation: ItemOperation) -> Response {
        // With an idempotency key, the first primary would coordinate all operations of some types.
        // A document needs one for its sum.
        let has_key = !matches!(self.kind, "text" | "list" | "yjs") || number.is_multiple_of(8);
        let customize = |request: ItemRequest| ItemRequest {
            idempotency: request.idempotency.filter(|_| has_key),
            ..request
        };
        for _ in 0..20 {
            let response =
                execute(&mut self.sim, (node, TABLE), (number, operation.clone()), customize);
            match response.split_warnings().0 {
                Response::Rejected(Rejection::NotReady(_) | Rejection::QuorumUnmet { .. }) => {
                    self.sim.run(500)
                }
                response => return response,
            }
        }
        panic!("{}: write {number} keeps failing", self.kind);
    }

    fn read(&mut self, node: usize) -> Context {
        let context = match self.request(node, 0, ItemOperation::Get { raw: false }) {
            Response::Value(value) => value.context,
            Response::Absent { context } => context.unwrap_or_default(),
            other => panic!("{}: {other:?}", self.kind),
        };
        self.issue(&token::encode_for_read(&self.key, &context))
    }

    fn next_write(&self) -> ItemOperation {
        let (number, client_context) = (self.writes, self.chained_context.clone());
        let (element, is_removal) = (number % 7, number.is_multiple_of(3));
        let body = match self.kind {
            "lww" if number.is_multiple_of(2) => return put(&number.to_string()),
            PLAIN | "lww" => return put_text(client_context, number.to_string().into()),
            "cart-union" => {
                return put_text(client_context, json!({"fig": number}).to_string().into());
            }
            "text" | "list" => return save(&json!(["revision", number]), client_context),
            "json" => return save(&document(number), client_context),
            "yjs" => {
                let operation = yjs_update(self.deleted_at, number - self.deleted_at - 1).into();
                return ItemOperation::ApplyOperation {
                    operation,
                    minimal_response: false,
                    incarnation: None,
                };
            }
            "pn-counter" => json!({"add": 1}),
            "lww-map" if is_removal => json!({"unset": [element.to_string()]}),
            "lww-map" => json!({"set": {element.to_string(): number}}),
            _ if is_removal => json!({"remove": element.to_string()}),
            _ => json!({"add": element.to_string()}),
        };
        operation(&body.to_string())
    }

    /// Writes with the context of the last write, as the documented loop does.
    fn write(&mut self, node: usize) {
        self.writes += 1;
        self.chained_context = match self.request(node, self.writes, self.next_write()) {
            Response::Written { context } if context.is_empty() => self.read(node),
            Response::Written { context } if !self.is_editable() => {
                self.issue(&token::encode_for_write(&self.key, &context))
            }
            Response::Written { context } => {
                self.issue(&token::encode_for_read(&self.key, &context))
            }
            Response::Value(value) => {
                self.issue(&token::encode_for_read(&self.key, &value.context))
            }
            other => panic!("{}: write {}: {other:?}", self.kind, self.writes),
        };
        if self.writes.is_multiple_of(16) {
            self.measure();
        }
    }

    fn measure(&mut self) {
        for node in self.sim.members() {
            let set = self.sim.stored_state(node, TABLE, KEY);
            let actors = set.context().iter().map(|(actor, _)| actor);
            self.actors.extend(actors.filter(|actor| !actor.is_idempotency_key()));
            let sizes = Vec::from_iter(
                set.siblings().filter_map(|(_, version)| Some(version.value.as_ref()?.len())),
            );
            let (hash, mut bytes) = (set.hash(), Vec::new());
            row::encode(&self.key, &Row { last_minted: None, set }, hash, &mut bytes);
            let Sizes { metadata_bytes, state_bytes, .. } = &mut self.largest;
            *metadata_bytes = (bytes.len() - sizes.iter().sum::<usize>()).max(*metadata_bytes);
            *state_bytes = sizes.into_iter().fold(*state_bytes, usize::max);
        }
        // The simulator would otherwise keep every state.
        self.sim.value_by_dot.clear();
        assert_eq!(self.sim.violation, None);
    }

    fn delete(&mut self, node: usize) {
        self.writes += 1;
        self.request(node, self.writes, ItemOperation::Delete { client_context: None });
        self.deleted_at = self.writes;
        self.chained_context = self.read(node);
    }

    /// Restarts one node many times, lets the others take `writes` more writes, and replaces a node.
    fn run_cycle(&mut self, cycle: u64, writes: u64) {
        let members = self.sim.members();
        let restarting = self.sim.rng.choose(&members);
        members.iter().for_each(|node| self.write(*node));
        // Modules record the age of their operation ids in minutes.
        self.sim.run(180_000);
        for _ in 0..RESTARTS_PER_CYCLE {
            self.sim.crash(restarting);
            self.sim.start(restarting);
            self.wait_until_stable();
            self.write(restarting);
        }

        let stepped = self.sim.rng.choose(&members);
        self.sim.nodes[stepped].clock.offset_us = [-3_600_000_000, 60_000_000][cycle as usize % 2];
        for _ in 0..writes {
            let node = self.sim.rng.choose(&members);
            self.write(node);
        }
        self.sim.nodes[stepped].clock.offset_us = 0;
        self.read(restarting);

        self.sim.join_node();
        self.wait_until_stable();
        if cycle.is_multiple_of(2) {
            assert!(self.sim.leave(members[0]));
        } else {
            self.sim.fail_permanently(members[0]);
        }
        assert!(self.sim.run_until(600_000, |sim| sim.is_removed(members[0])));
        self.wait_until_stable();
    }
}

/// Ages an item of each kind by about this many writes, or a tenth of that for texts and lists, in an
/// even number of cycles.
fn sizes_level_off(writes: u64, cycles: u64) {
    for (seed, kind) in (0..).zip(KINDS) {
        let mut item = AgedItem::new(kind, seed);
        // The cost of an edit grows with the history.
        let writes = if item.is_editable() { writes / 10 } else { writes };
        let mut halves = Vec::new();
        for cycle in 0..cycles {
            // Deletes reset the state, so they end early.
            if cycle < 2 {
                item.write(item.sim.members()[0]);
                item.delete(item.sim.members()[1]);
            }
            item.run_cycle(cycle, writes / cycles);
            if (cycle + 1).is_multiple_of(cycles / 2) {
                halves.push((std::mem::take(&mut item.largest), item.actors.len(), item.writes));
            }
        }
        let [(early, early_actors, early_writes), (late, actors, _)] = halves[..] else {
            unreachable!()
        };
        println!("{kind}: {} writes by {actors} actors: {early:?}, then {late:?}", item.writes);
        assert!(actors as u64 <= cycles * (RESTARTS_PER_CYCLE + 8), "{kind}: {actors} actors");
        assert!(late.metadata_bytes <= early.metadata_bytes * 11 / 10, "{kind}");
        let history_bytes = if item.is_editable() {
            HISTORY_BYTES_PER_EDIT * (item.writes - early_writes)
        } else {
            0
        };
        let added_bytes = (actors - early_actors) * STATE_BYTES_PER_ACTOR + history_bytes as usize;
        let max_bytes = match kind {
            // Each actor also has a part of the sum.
            "json" => DOCUMENT_HISTORY_BYTES + 2 * actors * STATE_BYTES_PER_ACTOR,
            _ => early.state_bytes * 11 / 10 + added_bytes,
        };
        assert!(late.state_bytes <= max_bytes, "{kind}");

        let value = final_value(&mut item.sim, TABLE);
        match kind {
            "pn-counter" => assert_eq!(value, (item.writes - item.deleted_at).to_string()),
            "text" | "list" => assert_eq!(value, json!(["revision", item.writes]).to_string()),
            "json" => assert_eq!(value.parse::<Value>().unwrap(), document(item.writes)),
            PLAIN | "lww" => assert_eq!(value, item.writes.to_string()),
            _ => {}
        }
    }
}

#[test]
#[ignore = "long tier"]
fn sizes_level_off_over_100_000_writes_to_all_kinds() {
    sizes_level_off(12_000, 8);
}

#[test]
#[ignore = "long tier"]
fn sizes_level_off_over_100_000_writes_to_each_kind() {
    sizes_level_off(100_000, 16);
}

#[test]
fn context_of_a_put_without_one_works_at_any_age() {
    let mut item = AgedItem::new("json", 0);
    let put = |item: &mut AgedItem, node, copy: Value, context| {
        item.writes += 1;
        match item.request(node, item.writes, save(&copy, context)) {
            Response::Written { context } => {
                item.issue(&token::encode_for_read(&item.key, &context))
            }
            other => panic!("{copy}: {other:?}"),
        }
    };
    put(&mut item, 0, json!({"other": 1}), Context::new());
    for restart in 0..RESTARTS_PER_CYCLE {
        item.restart_all();
        let node = item.sim.rng.choose(&item.sim.members());
        let mut copy = json!({"other": 1, "revision": restart, "starting": true});
        let context = put(&mut item, node, copy.clone(), Context::new());
        copy.as_object_mut().unwrap().remove("starting");
        copy["revision"] = json!(restart + 100);
        put(&mut item, node, copy, context);
        let expected = json!({"other": 1, "revision": restart + 100});
        assert_eq!(final_value(&mut item.sim, TABLE), expected.to_string());
    }
    item.measure();
    assert!(item.actors.len() >= 20, "the item's context has dropped no actor");
}

#[test]
fn saves_of_a_partial_copy_never_remove_a_field_that_it_lacks() {
    let mut item = AgedItem::new("json", 0);
    item.request(0, 1, save(&json!({"other": 1}), Context::new()));
    // The client has read a 404, and then only the contexts of its own saves.
    let mut context = ClientBase::Absent.to_context();
    for number in 2..2 + RESTARTS_PER_CYCLE {
        item.restart_all();
        match item.request(0, number, save(&json!({"n": number}), context)) {
            Response::Written { context: next } if !next.is_empty() => context = next,
            Response::Written { .. } | Response::Rejected(Rejection::VersionTooOld) => {
                assert!(final_value(&mut item.sim, TABLE).contains(r#""other":1"#));
                return assert!(number > 10, "save {number} has needed a read");
            }
            other => panic!("save {number}: {other:?}"),
        }
        assert_eq!(final_value(&mut item.sim, TABLE), json!({"n": number, "other": 1}).to_string());
    }
    panic!("the client must read once the actor of the other field is truncated");
}

#[test]
fn item_and_token_that_have_grown_recover_with_the_next_write() {
    for kind in [PLAIN, "pn-counter", "text"] {
        let mut item = AgedItem::new(kind, 0);
        item.write(0);
        // An earlier release has continued an actor whose entry was truncated.
        let mut set = item.sim.stored_state(0, TABLE, KEY);
        let (mut grown, written_at_us) = (set.context().clone(), set.newest_us());
        let actor = Actor { node: item.sim.node_id(1), epoch: Epoch(1) };
        (2..6_000).for_each(|counter| grown.add(Dot { actor, counter }, written_at_us));
        let (dot, version) =
            set.siblings().map(|(dot, version)| (dot, version.clone())).next().unwrap();
        set = SiblingSet::delta(&grown, dot, version);
        let (partition, key) = item.sim.locate_item(TABLE, KEY).unwrap();
        for node in 0..3 {
            let row = Row { last_minted: None, set: set.clone() };
            let expected = item.sim.stored_state(node, TABLE, KEY).hash();
            let (key, mutation) = (key.clone(), Mutation::Replace { expected, row });
            let request = StoreRequest::Update { partition, key, mutation, hints: Vec::new() };
            execute_sync(item.sim.nodes[node].disk.memory(), request).unwrap();
        }
        assert_eq!(item.sim.stored_state(2, TABLE, KEY), set);

        item.chained_context = grown;
        item.write(2);
        item.sim.run(100);
        item.measure();
        assert!(item.largest.metadata_bytes < 1_000, "{kind}: {:?}", item.largest);
        item.read(1);
        item.write(1);
        let expected = if kind == "text" { r#"["revision",3]"# } else { "3" };
        assert_eq!(final_value(&mut item.sim, TABLE), expected);
    }
}
