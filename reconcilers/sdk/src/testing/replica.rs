//! A simulated replica for testing data types.
//!
//! Like a node, it assigns each operation a new dot of its own actor and joins states with `fold`.

use std::marker::PhantomData;

use super::{ACTOR_BYTES, item, sibling};
use crate::{DataType, Deduplicating, Dot, Event, Sibling};

/// A simulated replica of a single item of data type `D`.
pub struct Replica<D> {
    actor: u8,
    counter: u64,
    now: Option<u64>,
    state: Option<Vec<u8>>,
    data_type: PhantomData<D>,
}

/// Implemented manually because the derive would require `D: Clone`.
impl<D> Clone for Replica<D> {
    fn clone(&self) -> Self {
        Replica { state: self.state.clone(), ..*self }
    }
}

impl<D: DataType> Replica<D> {
    /// Creates an empty replica. Each replica needs a distinct actor.
    pub fn new(actor: u8) -> Self {
        Replica { actor, counter: 0, now: None, state: None, data_type: PhantomData }
    }

    /// Sets the clock, which otherwise ticks once for each operation.
    pub fn at(&mut self, now: u64) -> &mut Self {
        self.now = Some(now);
        self
    }

    fn next_event(&mut self) -> Event {
        self.skip();
        Event { dot: self.dot(), written_at: self.now.unwrap_or(self.counter) }
    }

    /// Applies an operation, returning the error that a client would receive.
    pub fn apply(&mut self, operation: &str) -> Result<(), String> {
        let event = self.next_event();
        let operation = operation.as_bytes();
        self.state = Some(D::apply(&item(), self.state.as_deref(), operation, &event)?);
        Ok(())
    }

    /// Like [`Replica::apply`], but panics if the operation is rejected.
    #[track_caller]
    pub fn does(&mut self, operation: &str) -> &mut Self {
        if let Err(error) = self.apply(operation) {
            panic!("{operation} was rejected: {error}");
        }
        self
    }

    /// Merges `other`'s state into this replica.
    #[track_caller]
    pub fn receive(&mut self, other: &Replica<D>) -> &mut Self {
        self.state = match (self.state.take(), &other.state) {
            (Some(ours), Some(theirs)) => Some(join::<D>(&[&ours, theirs])),
            (ours, theirs) => ours.or_else(|| theirs.clone()),
        };
        self
    }

    /// Deletes the item on this replica. The next operation starts from an empty state with a later
    /// dot.
    pub fn forget(&mut self) -> &mut Self {
        self.state = None;
        self
    }

    /// Consumes a dot without applying an operation, as a node sometimes does.
    pub fn skip(&mut self) -> &mut Self {
        self.counter += 1;
        self
    }

    /// Returns the most recently allocated dot.
    pub fn dot(&self) -> Dot {
        Dot { actor: vec![self.actor; ACTOR_BYTES], counter: self.counter }
    }

    /// Returns the encoded state, or `None` if the item does not exist.
    pub fn state(&self) -> Option<&[u8]> {
        self.state.as_deref()
    }

    /// Returns the rendered state, or an empty string if the item does not exist.
    #[track_caller]
    pub fn view(&self) -> String {
        self.state().map_or(String::new(), view::<D>)
    }
}

impl<D: Deduplicating> Replica<D> {
    /// Like [`Replica::does`], for a retryable operation whose id is `name`.
    #[track_caller]
    pub fn does_once(&mut self, operation: &str, name: u64) -> &mut Self {
        let event = self.next_event();
        let bytes = operation.as_bytes();
        match D::apply_once(&item(), self.state.as_deref(), bytes, &event, name) {
            Ok(state) => self.state = Some(state),
            Err(error) => panic!("{operation} was rejected: {error}"),
        }
        self
    }
}

/// Syncs two replicas in both directions, asserts that they converge, and returns the rendered
/// state.
#[track_caller]
pub fn meet<D: DataType>(one: &mut Replica<D>, other: &mut Replica<D>) -> String {
    let before = one.clone();
    one.receive(other);
    other.receive(&before);
    assert_eq!(one.state, other.state, "replicas did not converge");
    one.view()
}

/// Joins one or more states. Panics if the merge fails.
#[track_caller]
pub fn join<D: DataType>(states: &[&[u8]]) -> Vec<u8> {
    let numbered = states.iter().zip(1..);
    let siblings: Vec<Sibling> = numbered.map(|(state, n)| sibling(Some(state), n, 1, n)).collect();
    let folded = D::fold(&item(), &siblings).expect("states join");
    folded.into_value().expect("states join to a state")
}

/// Renders a state as text. Panics if rendering fails.
#[track_caller]
pub fn view<D: DataType>(state: &[u8]) -> String {
    let view = D::render(state).expect("a state renders");
    String::from_utf8(view.body).expect("the view is text")
}
