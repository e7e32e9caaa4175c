//! A replica that tracks contexts as a node does, and its clients.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::ops::Range;

use kinfold_document::{Document, Json};
use kinfold_reconciler::document::{
    Base, Details, DocumentType, Format, Report, Write, WriteError,
};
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

/// Returns `count` seeds, unless `KINFOLD_SEED` and `KINFOLD_RUNS` select others.
pub fn seeds(count: u64) -> Range<u64> {
    let number = |name| std::env::var(name).ok().map(|text| text.parse::<u64>().unwrap());
    let first = number("KINFOLD_SEED").unwrap_or(0);
    first..first + number("KINFOLD_RUNS").unwrap_or(count)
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
    /// The time of the latest deletion, or 0, and the writes that it has removed.
    deletion: (u64, Context),
    /// What the latest write has reported, without its state.
    pub report: Report,
}

/// Converts ascending writes to ranges.
fn to_spans<'c>(writes: impl IntoIterator<Item = &'c WriteId>) -> Vec<Span> {
    let mut spans: Vec<Span> = Vec::new();
    for &(actor, counter) in writes {
        let actor = vec![actor; testing::ACTOR_BYTES];
        match spans.last_mut() {
            Some(span) if span.actor == actor && span.last + 1 == counter => span.last = counter,
            _ => spans.push(Span { actor, first: counter, last: counter }),
        }
    }
    spans
}

/// Returns the details of a write without an idempotency key, in a cluster of this release.
pub fn details(seen: Option<&Context>) -> Details {
    let seen = seen.map(to_spans).unwrap_or_default();
    Details { seen, format_version: 11, ..Details::default() }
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

    /// Continues as another actor, which may have written before.
    pub fn switch_to(&mut self, actor: u8) {
        let last = self.context.range((actor, 0)..=(actor, u64::MAX)).next_back();
        (self.actor, self.counter) = (actor, last.map_or(0, |(_, counter)| *counter));
    }

    pub fn write(
        &mut self,
        format: Format,
        body: &str,
        seen: Option<&Context>,
    ) -> Result<WriteId, WriteError> {
        self.write_with(format, body, seen, &details(seen))
    }

    pub fn write_with(
        &mut self,
        format: Format,
        body: &str,
        seen: Option<&Context>,
        details: &Details,
    ) -> Result<WriteId, WriteError> {
        self.submit_with(&self.request(format, body, seen), details)
    }

    /// Returns what the node passes to the module for a request with the context `seen`.
    pub fn request(&self, format: Format, body: &str, seen: Option<&Context>) -> Write {
        let unseen = |seen| Base::Read(to_spans(self.context.difference(seen)));
        Write {
            body: body.into(),
            format,
            base: seen.map_or(Base::Current, unseen),
            incarnation: self.deletion.0,
            predates_deletion: seen.is_some_and(|seen| !self.deletion.1.is_subset(seen)),
            is_strict: false,
        }
    }

    pub fn next_event(&self) -> Event {
        Event { written_at: CLOCK.get() + 1_000, ..testing::event(self.actor, self.counter + 1) }
    }

    pub fn submit(&mut self, write: &Write) -> Result<WriteId, WriteError> {
        self.submit_with(write, &details(None))
    }

    pub fn submit_with(&mut self, write: &Write, details: &Details) -> Result<WriteId, WriteError> {
        let event = self.next_event();
        CLOCK.set(event.written_at);
        self.report = Doc::write_with_details(self.state.as_deref(), write, details, &event)?;
        self.state = Some(std::mem::take(&mut self.report.state));
        Ok(self.mint())
    }

    fn mint(&mut self) -> WriteId {
        self.counter += 1;
        self.context.insert((self.actor, self.counter));
        (self.actor, self.counter)
    }

    /// Deletes the item.
    pub fn delete(&mut self) {
        CLOCK.set(CLOCK.get() + 10_000_000);
        self.mint();
        (self.state, self.deletion) = (None, (CLOCK.get(), self.context.clone()));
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
        let is_deleted =
            |replica: &Replica, by: &Replica| replica.context.is_subset(&by.deletion.1);
        let ours = self.state.take().filter(|_| !is_deleted(self, other));
        let theirs = other.state.clone().filter(|_| !is_deleted(other, self));
        self.state = match (ours, theirs) {
            (Some(ours), Some(theirs)) => Some(testing::join::<Doc>(&[&ours, &theirs])),
            (ours, theirs) => ours.or(theirs),
        };
        self.deletion = self.deletion.clone().max(other.deletion.clone());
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
