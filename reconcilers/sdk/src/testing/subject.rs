//! Adapts native Rust merges to the law check's `Subject` trait, converting panics to failures.

use std::cell::Cell;
use std::marker::PhantomData;
use std::panic::{self, AssertUnwindSafe};
use std::sync::Once;

use kinfold_laws::{self as laws, Failure, Kind, Subject};

use crate::{Change, DataType, Dot, Event, Item, Outcome, Reconciler, Sibling, Span};

thread_local! {
    /// True while this thread runs the code under test.
    static IN_SUBJECT: Cell<bool> = const { Cell::new(false) };
}

/// Runs the code under test and converts a panic to `Failure::Trapped`.
pub fn catch_panic<T>(call: impl FnOnce() -> Result<T, String>) -> Result<T, Failure> {
    static HOOK: Once = Once::new();
    // Suppress panic output from the code under test: shrinking panics many times, and only the
    // final case matters. Other panics are printed as usual.
    HOOK.call_once(|| {
        let default_hook = panic::take_hook();
        panic::set_hook(Box::new(move |info| {
            if !IN_SUBJECT.get() {
                default_hook(info);
            }
        }));
    });
    IN_SUBJECT.set(true);
    let result = panic::catch_unwind(AssertUnwindSafe(call));
    IN_SUBJECT.set(false);
    match result {
        Ok(result) => result.map_err(Failure::Refused),
        Err(message) => {
            let text = message.downcast_ref::<String>().map(String::as_str);
            let text = text.or_else(|| message.downcast_ref::<&str>().copied());
            Err(Failure::Trapped(format!("panicked: {}", text.unwrap_or("without a message"))))
        }
    }
}

pub fn to_laws(sibling: &Sibling) -> laws::Sibling {
    laws::Sibling {
        value: sibling.value.clone(),
        content_type: sibling.content_type.clone(),
        written_at_us: sibling.written_at,
        dot: laws::Dot { actor: sibling.dot.actor.clone(), counter: sibling.dot.counter },
    }
}

pub fn from_laws(sibling: &laws::Sibling) -> Sibling {
    Sibling {
        value: sibling.value.clone(),
        content_type: sibling.content_type.clone(),
        written_at: sibling.written_at_us,
        dot: from_laws_dot(&sibling.dot),
    }
}

fn from_laws_dot(dot: &laws::Dot) -> Dot {
    Dot { actor: dot.actor.clone(), counter: dot.counter }
}

fn from_laws_item(item: &laws::Item) -> Item {
    Item {
        table: item.table.clone(),
        partition_key: item.partition_key.clone(),
        sort_key: item.sort_key.clone(),
    }
}

/// The signature of a merge function.
pub type Fold = fn(&Item, &[Sibling]) -> Result<Outcome, String>;

fn call_fold(fold: Fold, item: &laws::Item, siblings: &[&laws::Sibling]) -> laws::Answer {
    let siblings: Vec<Sibling> = siblings.iter().map(|sibling| from_laws(sibling)).collect();
    let item = from_laws_item(item);
    catch_panic(|| fold(&item, &siblings)).map(|outcome| match outcome {
        Outcome::Merged(value) => laws::Outcome::Merged(value),
        Outcome::Deleted => laws::Outcome::Deleted,
        Outcome::Unresolved => laws::Outcome::Unresolved,
    })
}

/// The signature of [`SemanticEq::equal`](crate::SemanticEq::equal).
pub type Equal = fn(&[u8], &[u8]) -> bool;

fn call_equal(equal: Option<Equal>, one: &[u8], other: &[u8]) -> bool {
    equal.is_some_and(|equal| catch_panic(|| Ok(equal(one, other))) == Ok(true))
}

/// Returns `None` for an empty list, so that the law check falls back to generic samples.
fn non_empty(samples: Vec<Vec<u8>>) -> Option<Vec<Vec<u8>>> {
    (!samples.is_empty()).then_some(samples)
}

/// A bare merge function without samples, for checking given siblings.
pub struct FoldSubject(pub Fold);

impl Subject for FoldSubject {
    fn kind(&self) -> Kind {
        Kind::Reconciler
    }

    fn samples(&self, _: u64, _: u32) -> Result<Option<Vec<Vec<u8>>>, Failure> {
        Ok(None)
    }

    fn fold(&self, item: &laws::Item, siblings: &[&laws::Sibling]) -> laws::Answer {
        call_fold(self.0, item, siblings)
    }
}

/// Adapts a `Reconciler` and its optional equality function to the law check.
pub struct ReconcilerSubject<M>(pub Option<Equal>, pub PhantomData<M>);

impl<M: Reconciler> Subject for ReconcilerSubject<M> {
    fn kind(&self) -> Kind {
        Kind::Reconciler
    }

    fn samples(&self, seed: u64, count: u32) -> Result<Option<Vec<Vec<u8>>>, Failure> {
        catch_panic(|| Ok(non_empty(M::samples(seed, count))))
    }

    fn allows_mutation(&self) -> bool {
        M::MUTATE_SAMPLES
    }

    fn fold(&self, item: &laws::Item, siblings: &[&laws::Sibling]) -> laws::Answer {
        call_fold(M::fold, item, siblings)
    }

    fn calls_equal(&self, one: &[u8], other: &[u8]) -> Result<bool, Failure> {
        Ok(call_equal(self.0, one, other))
    }
}

/// The signature of [`Editable::edit`](crate::Editable::edit).
pub type Edit = fn(&Item, Option<&[u8]>, &Change, &Event) -> Result<Vec<u8>, String>;

/// Adapts an eventual or strict `DataType` to the law check.
pub struct DataTypeSubject<D>(pub Kind, pub Option<Equal>, pub Option<Edit>, pub PhantomData<D>);

impl<D: DataType> Subject for DataTypeSubject<D> {
    fn kind(&self) -> Kind {
        self.0
    }

    fn samples(&self, seed: u64, count: u32) -> Result<Option<Vec<Vec<u8>>>, Failure> {
        catch_panic(|| Ok(non_empty(D::operations(seed, count))))
    }

    fn allows_mutation(&self) -> bool {
        D::MUTATE_SAMPLES
    }

    fn fold(&self, item: &laws::Item, siblings: &[&laws::Sibling]) -> laws::Answer {
        call_fold(D::fold, item, siblings)
    }

    fn calls_equal(&self, one: &[u8], other: &[u8]) -> Result<bool, Failure> {
        Ok(call_equal(self.1, one, other))
    }

    fn apply(
        &self,
        item: &laws::Item,
        state: Option<&[u8]>,
        operation: &[u8],
        event: &laws::Event,
    ) -> Result<Vec<u8>, Failure> {
        let item = from_laws_item(item);
        let event = Event { dot: from_laws_dot(&event.dot), written_at: event.written_at_us };
        catch_panic(|| D::apply(&item, state, operation, &event))
    }

    fn is_editable(&self) -> bool {
        self.2.is_some()
    }

    fn edit(
        &self,
        item: &laws::Item,
        state: &[u8],
        document: &[u8],
        unseen: &[laws::Dot],
        event: &laws::Event,
    ) -> Result<Vec<u8>, Failure> {
        let span = |dot: &laws::Dot| Span {
            actor: dot.actor.clone(),
            first: dot.counter,
            last: dot.counter,
        };
        let change = Change {
            body: document.to_vec(),
            is_whole: true,
            unseen: unseen.iter().map(span).collect(),
        };
        let event = Event { dot: from_laws_dot(&event.dot), written_at: event.written_at_us };
        let edit = self.2.expect("the type is editable");
        catch_panic(|| edit(&from_laws_item(item), Some(state), &change, &event))
    }

    fn render(&self, state: &[u8]) -> Result<laws::View, Failure> {
        catch_panic(|| D::render(state))
            .map(|view| laws::View { body: view.body, content_type: view.content_type.to_owned() })
    }
}
