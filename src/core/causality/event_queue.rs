//! The event queue of the discrete-event simulations in other crates.

use std::collections::BTreeMap;

/// Events in virtual time. Those that are due at the same time keep the order of their insertion.
#[derive(Debug)]
pub struct EventQueue<E> {
    events: BTreeMap<(u64, u64), E>,
    sequence: u64,
}

impl<E> Default for EventQueue<E> {
    fn default() -> Self {
        EventQueue { events: BTreeMap::new(), sequence: 0 }
    }
}

impl<E> EventQueue<E> {
    /// Schedules an event for the time `at_ms`.
    pub fn push(&mut self, at_ms: u64, event: E) {
        self.sequence += 1;
        self.events.insert((at_ms, self.sequence), event);
    }

    /// Returns the time of the earliest event, or `None` if the queue is empty.
    pub fn next_due_ms(&self) -> Option<u64> {
        self.events.first_key_value().map(|((at_ms, _), _)| *at_ms)
    }

    /// Removes the earliest event and returns it with its time. Returns `None` if no event is due
    /// by `until_ms`.
    pub fn pop_due(&mut self, until_ms: u64) -> Option<(u64, E)> {
        let at_ms = self.next_due_ms().filter(|at_ms| *at_ms <= until_ms)?;
        self.events.pop_first().map(|(_, event)| (at_ms, event))
    }
}
