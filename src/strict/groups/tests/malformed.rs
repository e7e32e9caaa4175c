//! Messages that decode but that no correct node sends. None of them may cause a panic.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use kinfold_attributes::edit::{Action, Edit, Returns};
use kinfold_attributes::schema::{Key, Keys, Shape};
use kinfold_attributes::{Attributes, Value};
use serde::de::DeserializeOwned;

use super::clients::key;
use super::derived::derivation;
use super::dice::Dice;
use super::outages::{ask, ask_of, is_done, put, three, value};
use super::world::{Plan, World, id};
use crate::derived::{Chore, Derivation, Shelf};
use crate::entry::{Command, Entry};
use crate::groups::{Effect, Event, Message, Reply};
use crate::id::{ItemKey, Partition, TableId};
use crate::raft;
use crate::range::KeyRange;
use crate::request::{
    Ask, Attempt, Begin, Condition, Ends, Following, Item, Listed, Listing, Name, Part as Shown,
    Refusal, Request, Response, Verdict, Version,
};
use crate::tests::seeded_tests;
use crate::transactions::{Decision, Part, Step, Transaction, Try};

/// How many earlier messages the mutator keeps to take parts from.
const POOL: usize = 64;
/// How many times the mutator tries to find a mutation that decodes and passes validation.
const ATTEMPTS: usize = 20;

/// Mutates some of the messages in flight. Like the frame decoder, it lets only well-formed ones pass.
pub struct Mutator {
    dice: Dice,
    /// How many of a thousand messages are mutated. Rare kinds are mutated more often.
    permille: u64,
    pool: Vec<Message>,
    mutated: u64,
}

impl Mutator {
    fn new(seed: u64, permille: u64) -> Self {
        Mutator { dice: Dice(!seed), permille, pool: Vec::new(), mutated: 0 }
    }

    /// Returns the message, or a mutation of it.
    pub fn mutate(&mut self, message: Message) -> Message {
        let is_rare = !message.talk.is_empty() || !message.founding_talk.is_empty();
        if !self.dice.happens(self.permille * if is_rare { 4 } else { 1 }) {
            return message;
        }
        let mut candidates = (0..ATTEMPTS).filter_map(|_| {
            if self.dice.happens(200) { self.graft(&message) } else { self.change_bytes(&message) }
        });
        let mutated = candidates.find(|it| *it != message && it.is_well_formed());
        self.mutated += u64::from(mutated.is_some());
        if self.pool.len() == POOL {
            self.pool.swap_remove(self.dice.below(POOL as u64) as usize);
        }
        self.pool.push(message.clone());
        mutated.unwrap_or(message)
    }

    /// Replaces requests and responses by those of an earlier message, and replays its other parts.
    fn graft(&mut self, message: &Message) -> Option<Message> {
        let other = self.pool.get(self.dice.below(self.pool.len() as u64) as usize)?;
        let mut message = message.clone();
        for ((_, reply), (_, other)) in message.replies.iter_mut().zip(&other.replies) {
            reply.clone_from(other);
        }
        for (ask, other) in message.asks.iter_mut().zip(&other.asks) {
            Arc::make_mut(&mut ask.request).ask = other.request.ask.clone();
        }
        message.raft.extend_from_slice(&other.raft);
        message.talk.extend_from_slice(&other.talk);
        message.founding_talk.extend_from_slice(&other.founding_talk);
        Some(message)
    }

    /// Replaces one varint of the encoding by a nearby or an extreme number.
    fn change_bytes(&mut self, message: &Message) -> Option<Message> {
        let bytes = postcard::to_stdvec(message).ok()?;
        let starts = (0..bytes.len()).filter(|at| *at == 0 || bytes[at - 1] < 0x80);
        let starts: Vec<usize> = starts.collect();
        let (head, rest) = bytes.split_at(starts[self.dice.below(starts.len() as u64) as usize]);
        let (old, tail) = postcard::take_from_bytes::<u64>(rest).ok()?;
        let new = match self.dice.below(8) {
            0 => 0,
            1 => old.wrapping_add(1),
            2 => old.wrapping_sub(1),
            3 => self.dice.below(16),
            4 => old.wrapping_add(self.dice.below(1_000)),
            5 => u64::from(u32::MAX),
            6 => 1 << 60,
            _ => u64::MAX,
        };
        let new = postcard::to_stdvec(&new).ok()?;
        postcard::from_bytes(&[head, &new, tail].concat()).ok()
    }
}

fn request(partition: Partition, key: ItemKey, ask: Ask, name: u64) -> Request {
    let attempt = Attempt {
        name: Name((u128::from(name) << 64).to_be_bytes()),
        digest: 1,
        sent_us: 0,
        is_first: true,
    };
    Request { partition, key, ask, attempt }
}

/// Returns a read, or a write of any kind, for one of four items.
fn random_part(dice: &mut Dice, item: u32, reads: bool) -> Part {
    let condition = Condition::None;
    let ask = match dice.below(6) {
        _ if reads => Ask::Get,
        0 => Ask::Delete { condition },
        1 => Ask::Check { condition },
        2 => Ask::Operate { operation: "1".into(), ends: Ends::Unchanged, condition },
        lot => Ask::Put {
            value: format!(r#"{{"colour":{}}}"#, dice.below(5)).into(),
            content_type: "application/json".into(),
            ends: if lot == 3 { Ends::After(200_000) } else { Ends::Never },
            condition,
        },
    };
    let key = ItemKey::new(derivation().table, &[1 + item as u8], None);
    Part { partition: Partition(item % 2), key, ask }
}

/// Returns a request of any kind that a client or a node's background tasks send.
fn random_request(dice: &mut Dice) -> Request {
    let (item, reads) = (dice.below(4) as u32, dice.happens(200));
    let first = random_part(dice, item, reads);
    let following = Following { begin: Begin::Start, limit: 3, max_bytes: 1_000 };
    let (mut key, partition) = (first.key.clone(), first.partition);
    let ask = match dice.below(20) {
        0 => Ask::GetStale,
        1 => Ask::List(Listing {
            range: KeyRange::of_table(key.table()),
            reverse: reads,
            limit: 3,
            max_bytes: 1_000,
            part: Shown::Values,
            background: false,
        }),
        2 => Ask::Follow(following),
        3 => Ask::History(Shelf([1; 8]), following),
        4 => Ask::Chore(Box::new(Chore::Adopt { built: None })),
        5 => {
            key = ItemKey::new(TableId(100 + dice.below(3)), b"dropped", None);
            Ask::Drop
        }
        6 => Ask::Restore {
            item: Box::new(Item {
                version: Version(super::world::BEGINNING_US + dice.below(1 << 30)),
                value: "restored".into(),
                content_type: "text/plain".into(),
                ends_us: None,
                written_us: 1,
                state: None,
            }),
            keeps_version: true,
        },
        7..12 => {
            let other = (item + 1 + dice.below(2) as u32) % 4;
            let parts = vec![first, random_part(dice, other, reads)];
            Ask::Transact(Box::new(Transaction { parts }))
        }
        _ => first.ask,
    };
    request(partition, key, ask, dice.roll())
}

/// Runs a cluster with faults and mutated messages, and returns how many were mutated. Every response to a
/// client must match its request.
fn run_with_mutations(seed: u64) -> u64 {
    let plan = Plan {
        clients: 0,
        moves: seed.is_multiple_of(2),
        rots: seed.is_multiple_of(3),
        ..Plan::ROUGH
    };
    let mut world = World::new(plan, seed);
    world.may_differ = true;
    world.mutator = Some(Mutator::new(seed, [10, 30, 100][seed as usize % 3]));
    world.begin();
    let mut asked = BTreeMap::new();
    for number in 1..=400 {
        let node = world.dice.below(plan.nodes as u64) as usize;
        world.step(node, Event::Derive(vec![derivation()]));
        match world.dice.below(200) {
            0 => world.step(
                node,
                Event::Recover { lost: Some(vec![id((node + 1) % 4), id((node + 2) % 4)]) },
            ),
            1..5 => world.step(node, Event::Look),
            _ => {}
        }
        let ask = Arc::new(random_request(&mut world.dice));
        asked.insert(number, ask.clone());
        world.step(node, Event::Client { request: number, ask, timeout_ms: 1_000 });
        world.run_until(world.now_ms + 15);
    }
    world.run_until(world.now_ms + 2_000);
    for (number, response) in &world.responses {
        let ask = &asked[number].ask;
        assert!(response.matches(ask), "{response:?} for {ask:?}");
    }
    world.mutator.map_or(0, |mutator| mutator.mutated)
}

fn mutated_messages_cause_no_panic(seeds: Range<u64>) {
    let run = |seed| {
        println!("seed {seed}");
        run_with_mutations(seed)
    };
    assert!(seeds.map(run).sum::<u64>() > 0, "no message was mutated");
}

seeded_tests!(mutated_messages_cause_no_panic, quick: 12, full: 60);

/// Reinterprets a value as another type with the same encoding, to reach private fields.
fn recode<T: DeserializeOwned>(value: &impl serde::Serialize) -> T {
    let bytes = postcard::to_stdvec(value).expect("the value encodes");
    postcard::from_bytes(&bytes).expect("the encodings agree")
}

/// Returns an AppendEntries message with no-op entries at these indexes.
fn append(before: u64, indexes: &[u64]) -> raft::Message {
    let entry = |index: &u64| Entry { term: 1, index: *index, command: Command::Begin };
    let entries: Vec<Entry> = indexes.iter().map(entry).collect();
    recode(&(1_u64, 0_u8, (before, 1_u64), entries, [0_u8; 4]))
}

/// Returns an empty message from this node.
fn message_from(world: &World, node: usize) -> Message {
    let shell = &world.nodes[node].groups.as_ref().expect("the node runs").shell;
    Message {
        founding: shell.founding,
        life: shell.me.life,
        wall_us: world.now(node).wall_us,
        ..Message::default()
    }
}

#[test]
fn entries_must_be_consecutive() {
    assert!(append(4, &[5, 6]).is_well_formed());
    for indexes in [&[6][..], &[4], &[5, 7], &[5, 5]] {
        assert!(!append(4, indexes).is_well_formed(), "{indexes:?}");
    }
    assert!(!append(u64::MAX, &[]).is_well_formed());
}

#[test]
fn peer_cannot_create_a_group_outside_the_layout() {
    let mut world = three();
    let mut message = message_from(&world, 0);
    message.raft.push((Partition(1), append(0, &[1])));
    world.step(1, Event::Peer { from: id(0), message });
    world.run_until(world.now_ms + 100);
    assert_eq!(world.nodes[1].store.groups.len(), 1);
}

#[test]
fn mismatched_response_is_ignored_and_the_request_completes() {
    // The first response has the wrong kind, and the second comes from a node that never got the
    // request.
    for (sender, response) in [(0, Response::Listed(Listed::default())), (2, Response::Item(None))]
    {
        let mut world = three();
        world.mutator = Some(Mutator::new(0, 0));
        let (now, mut effects) = (world.now(1), Vec::new());
        let event = Event::Client {
            request: 1,
            ask: Arc::new(request(Partition(0), key(0), Ask::Get, 1)),
            timeout_ms: 5_000,
        };
        let groups = world.nodes[1].groups.as_mut().expect("the node runs");
        groups.step(now, event, &mut effects);
        let [Effect::Send { message: sent, .. }] = &effects[..] else {
            panic!("expected one request to the leader: {effects:?}");
        };
        let mut message = message_from(&world, sender);
        message.replies.push((sent.asks[0].question, Reply::Told(response)));
        world.step(1, Event::Peer { from: id(sender), message });
        world.carry_out(1, effects);
        world.run_until(world.now_ms + 5_000);
        let response = world.responses.remove(&1).expect("the request completes");
        assert_eq!(value(response), Some("first".into()));
        assert_eq!(world.faults.len(), 1, "{:?}", world.faults);
    }
}

/// Stores a transaction record, as a faulty coordinator could, and returns its transaction.
fn plant_record(world: &mut World, begun_us: u64, told: Option<Vec<Option<Response>>>) -> Try {
    let of = Try { name: Name([9; 16]), digest: 1, home: Partition(0), begun_us };
    let decision = Decision { committed: true, told, ..Decision::aborted(&of) };
    let decide = Ask::Step(Box::new(Step::Decide { of, decision }));
    assert!(is_done(&ask_of(world, 1, (&of.home_key(), &decide), 1_000, (of.name, true))));
    of
}

#[test]
fn transaction_record_with_too_few_responses_yields_an_unknown_outcome() {
    let mut world = three();
    let of = plant_record(&mut world, 1, Some(Vec::new()));
    let parts = vec![Part { partition: of.home, key: key(0), ask: put("second") }];
    let transact = Ask::Transact(Box::new(Transaction { parts }));
    let response = ask_of(&mut world, 1, (&key(0), &transact), 1_000, (of.name, false));
    assert_eq!(response, Response::Refused(Refusal::QuorumUnmet { may_be_done: true }));
}

#[test]
fn transaction_record_from_the_far_future_expires() {
    for begun_us in [u64::MAX - 1, u64::MAX] {
        let mut world = three();
        let of = plant_record(&mut world, begun_us, None);
        world.set_clocks(3_600_000);
        world.run_until(world.now_ms + 5_000);
        assert!(!world.nodes[0].store.groups[&of.home].items.contains_key(&of.home_key()));
        // This write checks whether old responses are due to expire.
        ask(
            &mut world,
            1,
            &Ask::Chore(Box::new(Chore::Mend { index: Shelf([0; 8]), stale: None })),
            1_000,
        );
    }
}

#[test]
fn extreme_request_time_and_history_retention_do_not_overflow() {
    let mut world = three();
    let mut wanted = Derivation::clone(&derivation());
    wanted.history.as_mut().expect("the table has a history").for_us = u64::MAX;
    let key = ItemKey::new(wanted.table, b"key", None);
    world.step(1, Event::Derive(vec![Arc::new(wanted)]));
    world.nodes[2].groups.as_mut().expect("the node runs").max_answer_bytes = 0;
    let mut ask = request(Partition(0), key, put("second"), 1);
    ask.attempt.sent_us = u64::MAX;
    world.step(1, Event::Client { request: 1, ask: Arc::new(ask), timeout_ms: 1_000 });
    world.run_until(world.now_ms + 3_000);
    assert!(is_done(&world.responses[&1]));
}

#[test]
fn edit_with_an_invalid_number_is_rejected() {
    let number = Value::Number("77".parse().expect("a number"));
    let partition = Key { name: "n".into(), type_name: "N".into() };
    let edit = Edit {
        shape: Shape {
            keys: Keys { partition, sort: None },
            indexes: Vec::new(),
            expires_by: None,
        },
        condition: None,
        action: Action::Put(Attributes::from([("n".to_owned(), number)])),
        returns: Returns::Nothing,
        counts: false,
    };
    let mut world = three();
    let mut bytes = edit.write();
    let digits = bytes.windows(2).position(|pair| pair == b"77").expect("the digits");
    bytes[digits..digits + 2].copy_from_slice("é".as_bytes());
    let edit = Ask::Edit(Bytes::from(bytes));
    let response = ask_of(&mut world, 1, (&key(1), &edit), 1_000, (Name([9; 16]), true));
    assert!(
        matches!(response, Response::Written { verdict: Verdict::NotOperated { .. }, .. }),
        "{response:?}"
    );
}

/// Checks that `wrap` decodes at depth 1 and fails, without overflowing the stack, at a great depth.
fn check_nesting<T: serde::Serialize + DeserializeOwned>(inner: T, wrap: impl Fn(T) -> T) {
    let encode = |value: &T| postcard::to_stdvec(value).expect("the value encodes");
    let once = wrap(inner);
    let short = encode(&once);
    let long = encode(&wrap(once));
    assert!(postcard::from_bytes::<T>(&short).is_ok());
    // Each level adds the same prefix and suffix, and the encodings first differ at the innermost value.
    let prefix = short.iter().zip(&long).take_while(|(a, b)| a == b).count();
    let deep = short[..prefix].repeat(100_000);
    assert!(postcard::from_bytes::<T>(&deep).is_err());
}

#[test]
fn deep_nesting_fails_to_decode() {
    let of = Try { name: Name([9; 16]), digest: 1, home: Partition(0), begun_us: 1 };
    check_nesting(Ask::Get, |ask| Ask::Step(Box::new(Step::Claim { of, ask, waits: false })));
    check_nesting(Ask::Get, |ask| {
        let parts = vec![Part { partition: of.home, key: key(0), ask }];
        Ask::Transact(Box::new(Transaction { parts }))
    });
    check_nesting(Response::Item(None), |response| Response::Transacted {
        is_done: true,
        answers: vec![Some(response)],
    });
    check_nesting(Response::Item(None), |response| {
        Response::Decided(Some(Box::new(Decision {
            told: Some(vec![Some(response)]),
            ..Decision::aborted(&of)
        })))
    });
}
