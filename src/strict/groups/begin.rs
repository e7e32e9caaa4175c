//! Drives the bootstrap state machine: persists its state, sends its messages, and starts the
//! resulting groups.

use super::super::entry::Member;
use super::super::request::Refusal;
use super::super::sabotage::{Variant, broken};
use super::super::storage::{StrictReply, StrictRequest};
use super::founding::{self, Founded, Founding, Letters, Means, Wish};
use super::group::Group;
use super::shell::Job;
use super::{Groups, Message, NodeId};

/// How many messages are buffered until this node learns the bootstrap decision, which takes
/// milliseconds. Each may carry a value or two. Excess messages are dropped, and their senders
/// retry.
const MAX_EARLY: usize = 64;

/// How often a node sends its bootstrap decision to a peer with a different bootstrap id, in
/// milliseconds.
const TELL_MS: u64 = 1_000;
/// How long a bootstrap id mismatch must last before it is logged, in milliseconds. A shorter one
/// may be a missed message.
const STRANGE_MS: u64 = 10_000;

/// A peer whose bootstrap id differs from this node's.
#[derive(Debug)]
pub(super) struct Stranger {
    since_ms: u64,
    /// When this node last sent its bootstrap decision to the peer.
    told_ms: Option<u64>,
    is_reported: bool,
}

impl Groups {
    /// Handles a change of the cluster layout.
    pub(super) fn on_wish(&mut self, wish: Wish, is_first: bool) {
        self.shell.partitions = wish.owners.len() as u32;
        self.founding.on_wish(self.shell.now_ms(), wish);
        self.shell.compare_members = true;
        self.take_copies(is_first);
        self.begin_founding();
    }

    /// Starts a bootstrap Paxos round if one is due.
    pub(super) fn begin_founding(&mut self) {
        let now_ms = self.shell.now_ms();
        let lags = self.lags() && self.notes == 0 && self.reading_ms.is_none();
        if self.founding.is_due(now_ms, lags) {
            self.found(|founding, dice, letters| founding.on_time(now_ms, dice, letters));
        }
    }

    /// Returns true if the running groups predate the latest known bootstrap decision.
    fn lags(&self) -> bool {
        let founded = self.founding.founded();
        founded.is_some_and(|founded| founded.id != self.shell.founding)
    }

    /// Handles a message from a bootstrapped peer before this node knows the decision. Schedules an
    /// immediate Paxos round to learn it, and buffers the rest of the message.
    pub(super) fn on_early(&mut self, from: NodeId, mut message: Message) {
        let now_ms = self.shell.now_ms();
        self.on_letters(from, std::mem::take(&mut message.founding_talk));
        self.found(|founding, _, _| founding.on_rumour(now_ms));
        if self.early.len() < MAX_EARLY {
            self.early.push((now_ms, from, message));
        }
    }

    /// Runs `callback` on the bootstrap state machine, and sends the resulting messages once its
    /// state is durable.
    pub(super) fn found(
        &mut self,
        what: impl FnOnce(&mut Founding, &mut dyn FnMut() -> u64, &mut Letters),
    ) {
        let mut letters = Letters::new();
        what(&mut self.founding, &mut self.shell.dice, &mut letters);
        let note = self.founding.note();
        let is_known = |founded: &Founded| founded.id == self.shell.founding;
        let is_begun = self.founding.founded().is_none_or(is_known) || self.reading_ms.is_some();
        if note == self.noted && self.notes == 0 && is_begun {
            return self.shell.send_letters(letters);
        }
        if note == self.noted && letters.is_empty() {
            return;
        }
        self.noted = note.clone();
        self.notes += 1;
        let founded = self.founding.founded();
        let request = StrictRequest::Note {
            founding: note,
            groups: founded.map_or_else(Vec::new, |it| it.groups_of(self.shell.me)),
            offset: founded.map_or(0, |founded| self.offset(founded)),
        };
        self.shell.store(request, Job::Note(letters));
    }

    /// Returns the offset between log indexes and item versions for newly bootstrapped groups.
    fn offset(&self, founded: &Founded) -> u64 {
        if broken(Variant::VersionGoesBack) {
            return self.shell.now.wall_us;
        }
        founded.offset
    }

    pub(super) fn on_letters(&mut self, from: NodeId, letters: Vec<founding::Message>) {
        for message in letters {
            let message = match message {
                founding::Message::Look { number } => {
                    self.on_asked_for_holdings(from, number);
                    continue;
                }
                founding::Message::Holds { number, founding, life, holdings } => {
                    let is_known = founding == self.shell.founding;
                    let holdings = if is_known { holdings } else { Vec::new() };
                    self.on_holdings(Member { node: from, life }, number, holdings);
                    continue;
                }
                message => message,
            };
            let wants_holdings = message.asks_for_holdings();
            if wants_holdings && (self.is_renewing() || self.lags()) {
                // The local replicas are being reconfigured, so a report would be stale.
                continue;
            }
            let means = Means {
                now_us: self.shell.time_us,
                now_ms: self.shell.now_ms(),
                id: (self.shell.dice)().max(1),
                holdings: match wants_holdings {
                    true => self.holdings(),
                    false => Vec::new(),
                },
            };
            self.found(|founding, _, letters| founding.on_message(from, message, means, letters));
        }
    }

    /// Handles the completion or failure of writing the bootstrap record.
    pub(super) fn on_noted(&mut self, letters: Letters, reply: Result<StrictReply, String>) {
        self.notes -= 1;
        if let Err(error) = reply {
            // Force the next message or Paxos round to write the record again.
            self.noted.clear();
            return self.shell.report(&error);
        }
        self.shell.send_letters(letters);
        let Some(founded) = self.founding.founded() else {
            return;
        };
        if self.shell.founding == founded.id || self.notes > 0 || self.reading_ms.is_some() {
            return;
        }
        if self.shell.founding != 0 || founded.after != 0 {
            return self.read_again();
        }
        let offset = self.offset(founded);
        for (partition, members) in founded.groups_of(self.shell.me) {
            let saved = Group::founded(partition, members, offset);
            self.resting.entry(partition).or_insert(saved);
        }
        self.begin_groups();
    }

    /// Activates the latest bootstrap decision, and processes the messages and requests that were
    /// waiting for it.
    pub(super) fn begin_groups(&mut self) {
        self.shell.know(self.founding.founded());
        for (came_ms, from, mut message) in std::mem::take(&mut self.early) {
            message.spend(self.shell.now_ms() - came_ms);
            self.on_peer(from, message);
        }
        self.ask_all();
    }

    /// Handles a message from a peer with a different bootstrap id.
    pub(super) fn on_stranger(&mut self, from: NodeId, founding: u64) {
        if founding == 0 {
            return;
        }
        let now_ms = self.shell.now_ms();
        let stranger = self.strangers.entry(from).or_insert(Stranger {
            since_ms: now_ms,
            told_ms: None,
            is_reported: false,
        });
        if stranger.told_ms.is_some_and(|ms| now_ms < ms + TELL_MS) {
            return;
        }
        stranger.told_ms = Some(now_ms);
        let is_over = now_ms > stranger.since_ms + STRANGE_MS;
        let is_new = is_over && !std::mem::replace(&mut stranger.is_reported, is_over);
        // One of the two nodes may have missed a forced reconfiguration.
        if let Some(founded) = self.founding.founded().cloned() {
            let decided = founding::Message::Decided { founded };
            self.shell.send_letters(vec![(from, decided)]);
        }
        if is_new {
            self.shell.fault(format!(
                "node {from} belongs to strict tables that were founded elsewhere, so this node \
                 takes nothing from it"
            ));
        }
    }

    /// Returns the reason why strict tables are unavailable, or `None` once the groups are
    /// bootstrapped.
    pub fn not_ready(&self) -> Option<Refusal> {
        if self.shell.founding != 0 {
            return None;
        }
        if let Some(damage) = &self.damage {
            return Some(Refusal::NotReady(format!(
                "its store cannot read what it knows of the founding of strict tables ({damage}); \
                 give the node an empty data directory, and it gets its copies from the others"
            )));
        }
        let (there, all) = self.founding.progress();
        Some(Refusal::NotReady(format!(
            "strict tables begin when all nodes of the cluster have agreed to it, and {there} of \
             {all} have; start the others, or remove them from the cluster"
        )))
    }
}
