//! A replica that tracks contexts as a node does, and its clients.

use std::cell::Cell;
use std::collections::BTreeSet;

use kinfold_document::{Document, Json};
use kinfold_reconciler::document::{Base, DocumentType, Format, Write, WriteError};
use kinfold_reconciler::{Event, Span, testing};
use serde_json::Value;

pub type Doc = Document<Json>;
/// An actor and its counter.
pub type WriteId = (u8, u64);
pub type Context = BTreeSet<WriteId>;

thread_local! {
    /// Orders all writes of a test, so that "the later write" is the later call.
    static CLOCK: Cell<u64> = const { Cell::new(1_800_000_000_000_000) };
}

pub fn parse(json: &str) -> Value {
    serde_json::from_str(json).unwrap_or_else(|error| panic!("{json}: {error}"))
}

/// Sets the policies of the test's table.
pub fn set_fields(fields: &str) {
    kinfold_reconciler::options::set(format!(r#"{{"fields":{fields}}}"#).as_bytes());
}

#[derive(Clone, Default)]
pub struct Replica {
    actor: u8,
    counter: u64,
    pub state: Option<Vec<u8>>,
    pub context: Context,
}

impl Replica {
    pub fn new(actor: u8) -> Self {
        Replica { actor, ..Replica::default() }
    }

    /// Returns a replica that has created `json`.
    pub fn with(json: &str) -> Self {
        let mut replica = Replica::new(1);
        replica.write(Format::Whole, json, None).unwrap();
        replica
    }

    /// Returns another replica with the same state.
    pub fn fork(&self, actor: u8) -> Self {
        Replica { actor, counter: 0, ..self.clone() }
    }

    fn unseen(&self, seen: &Context) -> Vec<Span> {
        let mut spans: Vec<Span> = Vec::new();
        for &(actor, counter) in self.context.difference(seen) {
            let actor = vec![actor; testing::ACTOR_BYTES];
            match spans.last_mut() {
                Some(span) if span.actor == actor && span.last + 1 == counter => {
                    span.last = counter
                }
                _ => spans.push(Span { actor, first: counter, last: counter }),
            }
        }
        spans
    }

    pub fn write(
        &mut self,
        format: Format,
        body: &str,
        seen: Option<&Context>,
    ) -> Result<WriteId, WriteError> {
        let base = seen.map_or(Base::Current, |seen| Base::Read(self.unseen(seen)));
        self.submit(&Write { body: body.into(), format, base, ..Write::default() })
    }

    pub fn submit(&mut self, write: &Write) -> Result<WriteId, WriteError> {
        CLOCK.set(CLOCK.get() + 1_000);
        let event =
            Event { written_at: CLOCK.get(), ..testing::event(self.actor, self.counter + 1) };
        self.state = Some(Doc::write(self.state.as_deref(), write, &event)?);
        self.counter += 1;
        self.context.insert((self.actor, self.counter));
        Ok((self.actor, self.counter))
    }

    /// PUTs a document with the context `seen`.
    #[track_caller]
    pub fn put(&mut self, json: &str, seen: &Context) -> WriteId {
        self.write(Format::Whole, json, Some(seen)).unwrap()
    }

    /// PUTs a document as a client that has read the current version.
    #[track_caller]
    pub fn save(&mut self, json: &str) -> WriteId {
        let write = Write {
            body: json.into(),
            format: Format::Whole,
            base: Base::Read(Vec::new()),
            ..Write::default()
        };
        self.submit(&write).unwrap()
    }

    /// Applies a patch of either format to the current version.
    #[track_caller]
    pub fn patch(&mut self, patch: &str) {
        self.write(Format::Patch, patch, None).unwrap();
    }

    pub fn receive(&mut self, other: &Replica) {
        self.state = match (self.state.take(), &other.state) {
            (Some(ours), Some(theirs)) => Some(testing::join::<Doc>(&[&ours, theirs])),
            (ours, theirs) => ours.or_else(|| theirs.clone()),
        };
        self.context.extend(&other.context);
    }

    pub fn bytes(&self) -> &[u8] {
        self.state.as_deref().expect("the item exists")
    }

    pub fn text(&self) -> String {
        testing::view::<Doc>(self.bytes())
    }

    pub fn json(&self) -> Value {
        parse(&self.text())
    }

    /// Returns the conflicts, and checks that a read counts them.
    pub fn conflicts(&self) -> Value {
        let conflicts: Value =
            serde_json::from_slice(&Doc::conflicts(self.bytes()).unwrap()).unwrap();
        assert_eq!(
            Doc::read(self.bytes()).unwrap().conflicts as usize,
            conflicts.as_array().unwrap().len()
        );
        conflicts
    }
}
