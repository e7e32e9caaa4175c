//! Runs a node's transaction coordinators, which reach the leaders through the request router like
//! any client.

use std::collections::BTreeMap;

use super::super::request::{Ask, Name, Request, Response};
use super::super::transactions::coordinator::{Coordinator, Deed, Means, Question};
use super::super::transactions::{Decision, Try};
use super::asking::Origin;
use super::shell::{Job, Shell};
use super::{Effect, Groups};

/// The running transaction coordinators of a node, by id.
#[derive(Debug, Default)]
pub(super) struct Transacting {
    running: BTreeMap<u64, Running>,
    last: u64,
    /// The ids of the coordinators that are recovering abandoned transactions, by transaction.
    finishing: BTreeMap<Name, u64>,
}

#[derive(Debug)]
struct Running {
    coordinator: Coordinator,
    /// The id of the client's request, or `None` for a recovery coordinator.
    client: Option<u64>,
    finishes: Option<Name>,
}

impl Transacting {
    pub fn is_busy(&self) -> bool {
        !self.running.is_empty()
    }

    fn insert(&mut self, running: Running) -> u64 {
        self.last += 1;
        if let Some(name) = running.finishes {
            self.finishing.insert(name, self.last);
        }
        self.running.insert(self.last, running);
        self.last
    }
}

impl Shell {
    fn means(&mut self) -> Means<'_> {
        Means { now_ms: self.now.monotonic_ms, time_us: self.time_us, dice: &mut *self.dice }
    }
}

impl Groups {
    /// Starts a coordinator for a client's transaction.
    pub(super) fn transact(&mut self, client: u64, request: Request, timeout_ms: u64) {
        let Ask::Transact(transaction) = request.ask else {
            return;
        };
        let mut deeds = Vec::new();
        let mut means = self.shell.means();
        let attempt = &request.attempt;
        let coordinator =
            Coordinator::begin(*transaction, attempt, timeout_ms, &mut means, &mut deeds);
        let number =
            self.transacting.insert(Running { coordinator, client: Some(client), finishes: None });
        self.act(number, deeds);
    }

    /// Starts a coordinator that resolves the intents of an abandoned committed transaction, unless
    /// one is running.
    fn finish_transaction(&mut self, of: Try, decision: Decision) {
        if self.transacting.finishing.contains_key(&of.name) {
            return;
        }
        let mut deeds = Vec::new();
        let coordinator = Coordinator::finish(of, decision, &mut self.shell.means(), &mut deeds);
        let number =
            self.transacting.insert(Running { coordinator, client: None, finishes: Some(of.name) });
        self.act(number, deeds);
    }

    /// Executes a coordinator's actions, and removes the coordinator if it has finished.
    fn act(&mut self, number: u64, deeds: Vec<Deed>) {
        let Some(running) = self.transacting.running.get_mut(&number) else {
            return;
        };
        let client = running.client;
        if running.coordinator.is_over() {
            let finishes = running.finishes;
            self.transacting.running.remove(&number);
            finishes.map(|name| self.transacting.finishing.remove(&name));
        }
        for deed in deeds {
            match deed {
                Deed::Answer(response) => {
                    let respond = client.map(|request| Effect::Respond { request, response });
                    self.shell.effects.extend(respond);
                }
                Deed::Ask { question, request, timeout_ms } => {
                    self.begin(Origin::Coordinator(number, question), request, timeout_ms)
                }
            }
        }
    }

    fn on_step(&mut self, number: u64, question: Question, response: Response) {
        let mut deeds = Vec::new();
        if let Some(running) = self.transacting.running.get_mut(&number) {
            let mut means = self.shell.means();
            let coordinator = &mut running.coordinator;
            coordinator.on_answer(question, response, &mut means, &mut deeds);
            self.act(number, deeds);
        }
    }

    /// Runs the timers of all coordinators.
    pub(super) fn attend_transactions(&mut self) {
        let mut all = Vec::new();
        for (number, running) in &mut self.transacting.running {
            let mut deeds = Vec::new();
            let mut means = self.shell.means();
            running.coordinator.on_time(&mut means, &mut deeds);
            if !deeds.is_empty() || running.coordinator.is_over() {
                all.push((*number, deeds));
            }
        }
        for (number, deeds) in all {
            self.act(number, deeds);
        }
    }

    /// Sends queued internal requests and delivers their responses. Returns false if the queues
    /// were empty.
    pub(super) fn run_errands(&mut self) -> bool {
        let shell = &mut self.shell;
        if shell.errands.is_empty() && shell.told.is_empty() && shell.unreleased.is_empty() {
            return false;
        }
        let errands = std::mem::take(&mut shell.errands);
        let told = std::mem::take(&mut shell.told);
        let unreleased = std::mem::take(&mut shell.unreleased);
        for (job, request, timeout_ms) in errands {
            self.begin(Origin::Errand(job), request, timeout_ms);
        }
        for (origin, response) in told {
            match origin {
                Origin::Coordinator(number, question) => self.on_step(number, question, response),
                Origin::Errand(job) => {
                    if let Some(Job::Errand(group, errand)) = self.shell.jobs.remove(&job) {
                        self.with(group, |group, shell| group.on_told(shell, errand, response));
                    }
                }
                Origin::Client(_) | Origin::Node(_) => {}
            }
        }
        for (of, decision) in unreleased {
            self.finish_transaction(of, decision);
        }
        true
    }
}
