//! The table setting `reconciler_options`.
//!
//! Implement [`Configurable`], export it with [`export_options!`](crate::export_options), and call
//! [`parse`] in any function of the module. Nodes learn of a change at different times, so states that
//! were written with different options must still merge.

use std::cell::RefCell;
use std::rc::Rc;

use serde::de::DeserializeOwned;

thread_local! {
    static OPTIONS: RefCell<Option<Rc<[u8]>>> = const { RefCell::new(None) };
}

/// A merge or data type that takes options.
pub trait Configurable {
    /// Validates a JSON object before a table gets it as its options. See [`check`].
    fn check_options(options: &[u8]) -> Result<(), String>;
}

/// Returns the table's options as a JSON object, or `None` if it has none.
pub fn get() -> Option<Rc<[u8]>> {
    OPTIONS.with_borrow(Clone::clone)
}

/// Parses the table's options. A table without any has `{}`.
pub fn parse<T: DeserializeOwned>() -> Result<T, String> {
    serde_json::from_slice(get().as_deref().unwrap_or(b"{}")).map_err(|error| error.to_string())
}

/// Succeeds if `options` is a `T`.
pub fn check<T: DeserializeOwned>(options: &[u8]) -> Result<(), String> {
    serde_json::from_slice::<T>(options).map(drop).map_err(|error| error.to_string())
}

/// Sets the options for this thread. A node does that before each call, and so can a test.
pub fn set(options: &[u8]) {
    OPTIONS.set(Some(options.into()));
}
