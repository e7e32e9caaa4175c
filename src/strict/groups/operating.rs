//! Operations: the table's data type carries them out at the leader, on the newest state.
//!
//! The shell runs the module, and this takes a while. So one operation of an item is carried out at
//! a time, and the others wait for their turn. If something else changed the item meanwhile, the
//! operation is carried out again on what is there now. Only its result is logged.

use std::collections::VecDeque;

use bytes::Bytes;

use super::super::entry::Answer;
use super::super::id::ItemKey;
use super::super::judge::{Made, Ran};
use super::super::request::Item;
use super::group::Group;
use super::shell::{Job, Served, Shell};
use super::{Effect, Groups};

/// What a data type is to carry out.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Run {
    pub key: ItemKey,
    pub operation: Bytes,
    /// The present state; none if there is no item.
    pub state: Option<Bytes>,
    /// A number that no other operation on the item has, and the cluster's time in microseconds
    /// since the Unix epoch.
    pub event: (u64, u64),
}

/// A request that is to be decided.
#[derive(Debug)]
pub(super) struct Matter {
    pub served: Served,
    /// What the store has of the item, and of the answer to the request.
    pub stored: Option<Item>,
    pub answer: Option<Answer>,
    /// The job that read this; 0 if none did. The overlay keeps what came later until this ends.
    pub read: u64,
}

impl Matter {
    /// A request for which nothing was read, but perhaps for the item.
    pub fn alone(served: Served, stored: Option<Item>) -> Self {
        Matter { served, stored, answer: None, read: 0 }
    }
}

impl Group {
    /// Has the data type carry out the operation, or has it wait for its turn.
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

    /// The data type is done. The next operation has its turn.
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
            // One that changed its place with another is no worse off.
            others.extend(waiting);
        }
        self.carry_out(shell);
    }
}

impl Groups {
    /// A data type has carried out an operation, or says why it did not.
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
    /// Has the table's data type work.
    fn run(&mut self, run: Run, job: Job) {
        let job = self.note(job);
        let run = Box::new(run);
        self.effects.push(Effect::Run { job, run });
    }
}
