//! A hash of all messages of a run, which shows whether two runs were identical.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::{Arc, Mutex};

use tokio::time::Instant;

/// Hashes messages in order, with their virtual times. Clones add to the same hash.
#[derive(Clone)]
pub struct MessageTrace {
    started_at: Instant,
    hasher: Arc<Mutex<DefaultHasher>>,
}

impl MessageTrace {
    /// Starts an empty trace at the current virtual time.
    pub fn start() -> Self {
        MessageTrace { started_at: Instant::now(), hasher: Arc::default() }
    }

    /// Appends a message.
    pub fn record(&self, message: impl Hash) {
        (self.started_at.elapsed(), message).hash(&mut *self.hasher.lock().unwrap());
    }

    /// Returns the hash of the messages so far. Only hashes from the same build are comparable.
    pub fn hash(&self) -> u64 {
        self.hasher.lock().unwrap().finish()
    }
}
