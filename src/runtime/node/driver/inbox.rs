//! The queue of inputs that wait for the state machine.

use std::sync::Mutex;

use kinfold_base::clock::Stopwatch;
use kinfold_causality::time::PAUSE_THRESHOLD_MS;
use kinfold_protocol::effect::Input;
use tokio::sync::Notify;

use crate::lock;

/// Queue of inputs for the state machine from clients and other threads. It is bounded indirectly,
/// by admission control and by the store's and sandbox's queues.
#[derive(Default)]
pub(crate) struct Inbox {
    queue: Mutex<InputQueue>,
    pub input_signal: Notify,
}

#[derive(Default)]
struct InputQueue {
    inputs: Vec<Input>,
    /// Time since the oldest queued input arrived.
    oldest_input_age: Option<Stopwatch>,
}

impl Inbox {
    /// Appends an input, and wakes the inbox task if the queue was empty.
    pub fn push(&self, input: Input) {
        let mut queue = lock(&self.queue);
        let was_empty = queue.inputs.is_empty();
        if was_empty {
            queue.oldest_input_age = Some(Stopwatch::start());
        }
        queue.inputs.push(input);
        drop(queue);
        if was_empty {
            self.input_signal.notify_one();
        }
    }

    /// Moves all queued inputs to the front of `inputs`.
    pub fn drain_to_front(&self, inputs: &mut Vec<Input>) {
        let mut queue = lock(&self.queue);
        let oldest_age = queue.oldest_input_age.take();
        if oldest_age.is_some_and(|oldest_age| oldest_age.elapsed_ms() >= PAUSE_THRESHOLD_MS) {
            // The process was paused, so expire the queued requests: their clients may have timed
            // out.
            queue.inputs.iter_mut().for_each(Input::mark_timed_out);
        }
        queue.inputs.append(inputs);
        std::mem::swap(&mut queue.inputs, inputs);
    }
}
