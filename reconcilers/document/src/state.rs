//! Whole states: a tree, its version vector and its log.
//!
//! ```text
//! state = 0xf5, 1, incarnation, clock, actor count, actors, history, tree
//! ```
//!
//! No JSON text starts with that byte. A plain JSON value is a state too, so a table of such values can
//! switch to this type, and a strict table stores nothing else.

use std::borrow::Cow;
use std::mem;

use kinfold_reconciler::bytes::hash;
use kinfold_reconciler::json::text;
use kinfold_reconciler::varint::{self, Fault, Reader};
use kinfold_reconciler::{Dot, Event};

use crate::codec::{self, Decoder};
use crate::digests::Retention;
use crate::history::History;
use crate::position::Position;
use crate::tree::{Content, Entry, Key, Node, Stamp, sort_children};

const MAGIC: u8 = 0xf5;
const FORMAT_VERSION: u8 = 1;

/// A range of one actor's writes that a state has seen. An actor starts another range if it writes to a
/// state without its earlier writes, as after a deletion.
#[derive(Clone, Debug)]
pub struct Actor<'a> {
    pub id: Cow<'a, [u8]>,
    /// 0 for an imported value, whose id is the hash of its JSON.
    pub first: u64,
    pub last: u64,
    /// The highest counter whose record was dropped from the log, or 0.
    pub forgotten: u64,
}

impl Actor<'_> {
    pub fn key(&self) -> (&[u8], u64) {
        (&self.id, self.first)
    }

    pub fn is_import(&self) -> bool {
        self.first == 0
    }

    /// Returns false for an actor that only names parts of sums.
    pub fn has_writes(&self) -> bool {
        self.last > 0
    }
}

/// Parses a document or a patch. Its numbers keep their spelling.
pub fn parse_json(bytes: &[u8]) -> Result<String, String> {
    let json = bytes.strip_prefix("\u{feff}".as_bytes()).unwrap_or(bytes);
    text::spelled_exact(json).map_err(|error| format!("invalid JSON {error}"))
}

/// Describes an error in a stored state.
pub fn invalid_state(fault: Fault) -> String {
    format!("invalid json state: {fault}")
}

/// The bytes of a stored version.
pub enum Stored<'a> {
    State(&'a [u8]),
    /// A plain value, and its canonical form if that differs.
    Plain(String, Option<String>),
}

impl<'a> Stored<'a> {
    pub fn new(bytes: &'a [u8]) -> Result<Self, String> {
        if let [MAGIC, ..] = bytes {
            return Ok(Stored::State(bytes));
        }
        let json = parse_json(bytes).map_err(|error| format!("the stored value is {error}"))?;
        let canonical = match text::normalized(&json) {
            Cow::Owned(canonical) => Some(canonical),
            Cow::Borrowed(_) => None,
        };
        Ok(Stored::Plain(json, canonical))
    }

    /// Decodes the state. A plain value counts as written at `time`.
    pub fn open(&self, time: u64) -> Result<State<'_>, Fault> {
        match self {
            Stored::State(bytes) => State::decode(bytes),
            Stored::Plain(json, canonical) => {
                // Every release must derive the same actor and the same positions from the value.
                let canonical = canonical.as_ref().unwrap_or(json);
                let id = hash(0, canonical.as_bytes()).to_le_bytes().to_vec().into();
                let stamp = Stamp { time, actor: 0, counter: 1 };
                let mut root = Node::new(stamp, Content::Json(canonical));
                root.respell(json);
                Ok(State {
                    clock: time,
                    actors: vec![Actor { id, first: 0, last: 1, forgotten: 0 }],
                    root,
                    ..State::default()
                })
            }
        }
    }
}

/// Returns whether a child of the root holds a *predecessor*: an earlier item with the same key, which was
/// edited while it was deleted. Its tree is the child's only child, so to release 0.7 it is an orphan.
pub fn is_predecessor(key: &Key<'_>) -> bool {
    matches!(key, Key::Slot(position) if position.segments().next() == Some(0))
}

/// A decoded state.
#[derive(Clone, Debug, Default)]
pub struct State<'a> {
    /// Rises when an item is created again. States of different incarnations never merge by field.
    pub incarnation: u64,
    /// The time of the newest edit.
    pub clock: u64,
    /// In the order of their arrival, so that the log's indexes stay valid.
    pub actors: Vec<Actor<'a>>,
    pub history: History<'a>,
    pub root: Node<'a>,
}

impl<'a> State<'a> {
    fn decode(bytes: &'a [u8]) -> Result<Self, Fault> {
        let mut reader = Reader::new(bytes);
        if reader.array()? != [MAGIC, FORMAT_VERSION] {
            return Err("unknown format");
        }
        let (incarnation, clock, mut actors) = (reader.number()?, reader.number()?, Vec::new());
        for _ in 0..reader.number()? {
            let (id, first) = (reader.bytes()?.into(), reader.number()?);
            actors.push(Actor { id, first, last: reader.number()?, forgotten: reader.number()? });
        }
        if actors.is_empty() {
            return Err("it has no actor");
        }
        let history = History::decode(&mut reader, &mut actors)?;
        let mut decoder = Decoder { reader, actor_count: actors.len() };
        let root = decoder.tree(Stamp::default())?;
        decoder.reader.end()?;
        Ok(State { incarnation, clock, actors, history, root })
    }

    /// Encodes the state, which has about `size_hint` bytes.
    pub fn encode(&self, size_hint: usize) -> Vec<u8> {
        let mut out = Vec::with_capacity(size_hint + 256);
        out.extend_from_slice(&[MAGIC, FORMAT_VERSION]);
        for number in [self.incarnation, self.clock, self.actors.len() as u64] {
            varint::put(&mut out, number);
        }
        for actor in &self.actors {
            varint::put_bytes(&mut out, &actor.id);
            for number in [actor.first, actor.last, self.history.forgotten_by_old_release(actor)] {
                varint::put(&mut out, number);
            }
        }
        self.history.encode(&mut out, self.clock);
        codec::put_tree(&mut out, &self.root, Stamp::default());
        out
    }

    /// Adds an edit to the version vector, and returns its stamp.
    pub fn begin_edit(
        &mut self,
        Event { dot: Dot { actor: id, counter }, written_at }: &'a Event,
    ) -> Stamp {
        let ranges = self.actors.iter().enumerate().filter(|(_, actor)| *actor.id == id[..]);
        let latest = ranges.max_by_key(|(_, actor)| actor.first).map(|(index, _)| index);
        let actor = latest.unwrap_or_else(|| {
            self.actors.push(Actor { id: id.into(), first: *counter, last: 0, forgotten: 0 });
            self.actors.len() - 1
        });
        self.actors[actor].last = *counter;
        self.clock = self.clock.saturating_add(1).max(*written_at);
        Stamp { time: self.clock, actor, counter: *counter }
    }

    /// Turns the document into a [predecessor](is_predecessor) of a later incarnation.
    fn retire(&mut self, incarnation: u64) {
        let mut root = mem::take(&mut self.root);
        let mut children =
            Vec::from_iter(root.children.extract_if(.., |(key, _)| is_predecessor(key)));
        let position = Position::from_segments(&[0, self.incarnation]).expect("it has segments");
        let holder = Node { entries: Vec::new(), children: vec![(Key::Field("".into()), root)] };
        children.push((Key::Slot(position), holder));
        sort_children(&mut children);
        (self.incarnation, self.root.children) = (incarnation, children);
        // No write can refer to one of its versions any more.
        self.history = History::default();
        self.actors.iter_mut().for_each(|actor| actor.forgotten = 0);
    }

    /// Merges another state into this one. An earlier incarnation becomes a conflict, unless `deletes_win`.
    pub fn join(
        &mut self,
        mut other: State<'a>,
        deletes_win: bool,
        retention: Retention,
    ) -> Result<(), Fault> {
        if self.incarnation < other.incarnation {
            mem::swap(self, &mut other);
        }
        if other.incarnation < self.incarnation {
            if deletes_win {
                return Ok(());
            }
            other.retire(self.incarnation);
        }
        let mut indexes = Vec::with_capacity(other.actors.len());
        for actor in &other.actors {
            let index = self.actors.iter().position(|ours| ours.key() == actor.key());
            indexes.push(index.unwrap_or_else(|| {
                self.actors.push(Actor { last: 0, forgotten: 0, ..actor.clone() });
                self.actors.len() - 1
            }));
        }
        let our_counters = Vec::from_iter(self.actors.iter().map(|actor| actor.last));
        let mut their_counters = vec![0; our_counters.len()];
        for (actor, index) in other.actors.iter().zip(&indexes) {
            their_counters[*index] = actor.last;
            self.actors[*index].last = actor.last.max(our_counters[*index]);
        }
        other.root.remap(&indexes);
        let is_new_to =
            |counters: &[u64], entry: &Entry<'_>| entry.stamp.counter > counters[entry.stamp.actor];
        self.root.join(other.root, &|ours| is_new_to(&their_counters, ours), &|theirs| {
            is_new_to(&our_counters, theirs)
        });
        self.history = self.history.join(
            (&other.history, &other.actors),
            &indexes,
            &mut self.actors,
            retention,
        )?;
        self.clock = self.clock.max(other.clock);
        Ok(())
    }

    /// Returns an encoding that is the same for all equivalent states.
    pub fn normalized(self, retention: Retention) -> Result<Vec<u8>, Fault> {
        let mut actors =
            Vec::from_iter(self.actors.iter().map(|actor| Actor { last: 0, ..actor.clone() }));
        actors.sort_by(|one, other| one.key().cmp(&other.key()));
        let mut sorted = State { incarnation: self.incarnation, actors, ..State::default() };
        sorted.join(self, false, retention)?;
        sorted.root.normalize();
        Ok(sorted.encode(0))
    }
}
