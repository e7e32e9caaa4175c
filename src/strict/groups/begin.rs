//! Carries out what the founding asks for, and begins the groups that it brings.

use super::super::entry::Member;
use super::super::request::Refusal;
use super::super::sabotage::{Variant, broken};
use super::super::storage::{StrictReply, StrictRequest};
use super::founding::{self, Founded, Founding, Letters, Means, Wish};
use super::group::Group;
use super::shell::Job;
use super::{Groups, Message, NodeId};

/// How many messages wait at most until this node knows the founding: it does within milliseconds,
/// and each may have a value or two. What has no place is sent again.
const MAX_EARLY: usize = 64;

/// How often a node tells another one of its founding that knows another, in milliseconds.
const TELL_MS: u64 = 1_000;
/// After this time, in milliseconds, such a node has not just missed something.
const STRANGE_MS: u64 = 10_000;

/// A node that knows another founding.
#[derive(Debug)]
pub(super) struct Stranger {
    since_ms: u64,
    /// When it was last told of this node's founding.
    told_ms: Option<u64>,
    is_reported: bool,
}

impl Groups {
    /// The cluster has another layout. `is_first`: this node is its first seed.
    pub(super) fn on_wish(&mut self, wish: Wish, is_first: bool) {
        self.shell.partitions = wish.owners.len() as u32;
        self.founding.on_wish(self.shell.now_ms(), wish);
        self.shell.compare_members = true;
        self.take_copies(is_first);
        self.begin_founding();
    }

    /// Begins an attempt to found the groups, if it is time to.
    pub(super) fn begin_founding(&mut self) {
        let now_ms = self.shell.now_ms();
        let lags = self.lags() && self.notes == 0 && self.reading_ms.is_none();
        if self.founding.is_due(now_ms, lags) {
            self.found(|founding, dice, letters| founding.on_time(now_ms, dice, letters));
        }
    }

    /// Whether the groups are still those from before the last founding that this node knows.
    fn lags(&self) -> bool {
        let founded = self.founding.founded();
        founded.is_some_and(|founded| founded.id != self.shell.founding)
    }

    /// A node that knows the founding already sends something, and this one does not know it yet: it
    /// asks at once, and takes the rest of the message afterwards.
    pub(super) fn on_early(&mut self, from: NodeId, mut message: Message) {
        let now_ms = self.shell.now_ms();
        self.on_letters(from, std::mem::take(&mut message.founding_talk));
        self.found(|founding, _, _| founding.on_rumour(now_ms));
        if self.early.len() < MAX_EARLY {
            self.early.push((now_ms, from, message));
        }
    }

    /// Calls the founding's machine, and carries out what comes of it. What the machine says relies
    /// on its note, so it is said when the note is on disk.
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

    /// By how much the versions of the groups exceed indexes.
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
                // What this node has changes at this moment.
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

    /// The note is on disk, or could not be written.
    pub(super) fn on_noted(&mut self, letters: Letters, reply: Result<StrictReply, String>) {
        self.notes -= 1;
        if let Err(error) = reply {
            // The next message or attempt writes it again.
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

    /// The groups of the last founding are there: takes what came for them.
    pub(super) fn begin_groups(&mut self) {
        self.shell.know(self.founding.founded());
        for (came_ms, from, mut message) in std::mem::take(&mut self.early) {
            message.spend(self.shell.now_ms() - came_ms);
            self.on_peer(from, message);
        }
        self.ask_all();
    }

    /// A message from a node that knows another founding than this one.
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
        // One of the two may have missed that groups were founded anew.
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

    /// Why strict tables cannot be used yet; none once groups are founded.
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
