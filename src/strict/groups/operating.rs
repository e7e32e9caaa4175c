//! Data type operations, which the leader runs in the table's module against the item's latest
//! state.
//!
//! The runtime calls the module asynchronously, so the operations on one item are queued and run
//! one at a time. If another write changes the item meanwhile, the operation is run again on the
//! new state. Only its result is logged.

use std::collections::VecDeque;

use bytes::Bytes;

use super::super::entry::Answer;
use super::super::id::ItemKey;
use super::super::judge::{Made, Ran};
use super::super::request::Item;
use super::group::Group;
use super::shell::{Job, Served, Shell};
use super::{Effect, Groups};

/// An operation for the runtime to run in a data type module.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Run {
    pub key: ItemKey,
    pub operation: Bytes,
    /// The item's current state, or `None` if the item does not exist.
    pub state: Option<Bytes>,
    /// An id that is unique among the item's operations, and the cluster time in microseconds since
    /// the Unix epoch.
    pub event: (u64, u64),
}

/// A request together with the stored state needed to evaluate it.
#[derive(Debug)]
pub(super) struct Matter {
    pub served: Served,
    /// The item as read from the store.
    pub stored: Option<Item>,
    pub answer: Option<Answer>,
    /// The job id of the store read, or 0 if there was none. The overlay retains later writes until
    /// this read is released.
    pub read: u64,
}

impl Matter {
    /// Wraps a request that holds no store read open and has no stored deduplication record.
    pub fn alone(served: Served, stored: Option<Item>) -> Self {
        Matter { served, stored, answer: None, read: 0 }
    }
}

impl Group {
    /// Runs the request's operation in the module, or queues it behind the item's running
    /// operation.
    pub(super) fn operate(&mut self, shell: &mut Shell, matter: Matter, item: Option<&Item>) {
        let request = &matter.served.request;
        let Some(operation) = request.ask.operation() else {
            return;
        };
        let key = request.key.clone();
        if let Some(waiting) = self.operating.get_mut(&key) {
            return waiting.push_back(matter);
        }
        let run = Run {
            operation: operation.clone(),
            state: item.map(|item| item.state.as_ref().unwrap_or(&item.value).clone()),
            event: (self.next_version().0, shell.time_us),
            key: key.clone(),
        };
        self.operating.insert(key, VecDeque::new());
        let (reign, on) = (self.reign, item.map(|item| item.version));
        shell.run(run, Job::Run { reign, on, matter: Box::new(matter) });
    }

    /// Evaluates a request with its module result, and starts the item's next queued operation.
    pub(super) fn on_ran(&mut self, shell: &mut Shell, reign: u64, matter: Matter, ran: &Ran) {
        let key = matter.served.request.key.clone();
        let mut waiting = self.operating.remove(&key).unwrap_or_default();
        if reign != self.reign {
            for matter in std::iter::once(matter).chain(waiting) {
                self.overlay.end_read(matter.read);
                self.take(shell, matter.served);
            }
            return self.carry_out(shell);
        }
        if matter.served.deadline_ms > shell.now_ms() {
            self.decide(shell, matter, Some(ran));
        } else {
            self.overlay.end_read(matter.read);
        }
        while !self.operating.contains_key(&key)
            && let Some(next) = waiting.pop_front()
        {
            self.decide(shell, next, None);
        }
        if let Some(others) = self.operating.get_mut(&key) {
            // Queued operations are concurrent, so reordering them is harmless.
            others.extend(waiting);
        }
        self.carry_out(shell);
    }
}

impl Groups {
    /// Passes the result of a module call to the group that requested it.
    pub(super) fn on_made(&mut self, job: u64, made: Made) {
        if let Some(Job::Run { reign, on, matter }) = self.shell.jobs.remove(&job) {
            let partition = matter.served.request.partition;
            let ran = Ran { on, made };
            self.with(partition, |group, shell| {
                group.on_ran(shell, reign, *matter, &ran);
            });
        }
    }
}

impl Shell {
    /// Emits the effect that runs an operation in the table's module.
    fn run(&mut self, run: Run, job: Job) {
        let job = self.note(job);
        let run = Box::new(run);
        self.effects.push(Effect::Run { job, run });
    }
}
