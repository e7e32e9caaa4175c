//! Model checks Raft by exploring all interleavings of events among three members.
//!
//! A model state holds the production state machines, their disks with pending writes, and the
//! in-flight messages. `stateright` visits every state reachable within the [`ModelBounds`], and
//! reports the shortest trace to a violation.
//!
//! Messages may be reordered or lost. Time is not modelled: members campaign at any moment without
//! pre-vote, and grant votes even if they have a live leader. The randomized tests cover stale-term
//! messages, general membership changes and timers.

mod situations;

use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;

use stateright::{Model, Property};

use super::super::{Body, Deed, Message, Raft, Role};
use super::disk::{Disk, Write};
use super::promises::Promises;
use super::world::put;
use crate::entry::{Entry, Index, Member, Term};
use crate::groups::polls::{Count, Terms, Voucher};
use crate::id::NodeId;
use crate::sabotage::{self, Variant};

/// The fixed clock value, since the model has no time.
const NOW_MS: u64 = 1_000_000;

/// Limits on the events that the model checker explores.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
struct Bounds {
    /// The nodes that campaign, in order. The members start out symmetric, so a few orders cover
    /// all cases.
    elections: &'static [usize],
    /// The number of nodes. The first three are the initial members.
    nodes: u8,
    /// A node that receives no messages.
    away: Option<usize>,
    /// True if all AppendEntries messages are dropped, so that only elections are explored.
    votes_alone: bool,
    /// The maximum number of crashes.
    crashes: u8,
    /// The node that may propose one write. `reader` may issue one ReadIndex read.
    writer: Option<usize>,
    reader: Option<usize>,
    /// The node that may issue one read through batched ReadIndex.
    poller: Option<usize>,
}

/// The `stateright` model of a Raft group, optionally with a planted bug.
struct Machine {
    bounds: Bounds,
    /// Builds the state from which exploration starts.
    prologue: fn(&mut State),
    broken: Option<Variant>,
}

impl Machine {
    /// Applies a transition to the state, with the planted bug enabled if there is one.
    fn advance(&self, mut state: State, happen: impl FnOnce(&mut State)) -> State {
        match self.broken {
            Some(variant) => sabotage::with(variant, || happen(&mut state)),
            None => happen(&mut state),
        }
        state
    }
}

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
struct Place {
    me: Member,
    raft: Raft,
    disk: Disk,
    /// The log indexes of this member's pending proposals.
    proposed: Vec<Index>,
    /// A pending read: its ReadIndex round, and the lowest index that it must observe.
    reading: Option<(u64, Index)>,
    /// The node's term change counter for batched ReadIndex.
    terms: Terms,
    term: Term,
    voucher: Option<Voucher>,
    /// A read waiting for a probe: the follower's acknowledgement, the index read, and the lowest
    /// index that it must observe.
    polling: Option<(Voucher, Index, Index)>,
}

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
enum Letter {
    /// A Raft message with the sender's term change counter.
    Raft(Message, Count),
    Poll,
    Polled(Count),
}

/// An in-flight message: its hash, which is the sort key, then sender, recipient and payload.
type Flying = (u64, Member, usize, Letter);

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
struct State {
    places: Vec<Arc<Place>>,
    network: Vec<Arc<Flying>>,
    left: Bounds,
    promises: Promises,
}

#[derive(Clone, PartialEq, Eq, Debug)]
enum Action {
    Deliver(usize),
    Write(usize),
    Stand(usize),
    Crash(usize),
    Propose(usize),
    Read(usize),
    Poll(usize),
}

impl Place {
    fn on_message(&mut self, from: Member, message: Message, count: Count, deeds: &mut Vec<Deed>) {
        let followed = message.followed_term();
        self.raft.on_message(NOW_MS, from, message, deeds);
        if followed == Some(self.raft.vote.term) && count != 0 {
            self.voucher = Some(Voucher { by: from, count });
        }
    }
}

impl State {
    fn new(left: Bounds) -> Self {
        let member = |place: u64| Member { node: NodeId(place), life: 1 };
        let nodes: Vec<Member> = (0..u64::from(left.nodes)).map(member).collect();
        let place = |me: &Member| {
            let mut disk = Disk::new(nodes[..3].to_vec());
            if !nodes[..3].contains(me) {
                disk = Disk::new(Vec::new());
                disk.whole = false;
            }
            Arc::new(Place {
                me: *me,
                raft: forget_time(Raft::new(*me, &disk.saved(), NOW_MS, 0)),
                disk,
                proposed: Vec::new(),
                reading: None,
                terms: Terms::new(0),
                term: 0,
                voucher: None,
                polling: None,
            })
        };
        State {
            places: nodes.iter().map(place).collect(),
            network: Vec::new(),
            left,
            promises: Promises::default(),
        }
    }

    /// Completes disk writes and delivers messages on `active_nodes` until `is_done` holds or no
    /// event remains.
    fn run(&mut self, among: &[usize], is_done: impl Fn(&State) -> bool) {
        while !is_done(self) {
            let is_writing = |at: &&usize| !self.places[**at].disk.waiting.is_empty();
            let message = |it: &Arc<Flying>| among.contains(&it.2);
            let next = among.iter().find(is_writing).map(|at| Action::Write(*at));
            let message = self.network.iter().position(message);
            let Some(next) = next.or(message.map(Action::Deliver)) else {
                return;
            };
            self.happen(&next);
        }
    }

    fn happen(&mut self, action: &Action) {
        let mut deeds = Vec::new();
        let at = match *action {
            Action::Deliver(message) => self.network[message].2,
            Action::Write(at) | Action::Stand(at) | Action::Crash(at) => at,
            Action::Propose(at) | Action::Read(at) | Action::Poll(at) => at,
        };
        let answered = self.promises.answered();
        let place = Arc::make_mut(&mut self.places[at]);
        place.terms.begin_step();
        let mut polled_by = None;
        match *action {
            Action::Deliver(letter) => {
                let (_, from, _, letter) = Arc::unwrap_or_clone(self.network.remove(letter));
                match letter {
                    Letter::Raft(message, count) => {
                        place.on_message(from, message, count, &mut deeds);
                    }
                    Letter::Poll => polled_by = Some(from),
                    Letter::Polled(count) => {
                        let reading = place.polling.take();
                        let reading = reading.filter(|(voucher, ..)| voucher.count == count);
                        if let Some((_, read, answered)) = reading {
                            self.promises.on_read(place.me, read, answered);
                        }
                    }
                }
            }
            Action::Write(_) => {
                // The store batches all pending writes into one commit.
                while let Some(number) = place.disk.write() {
                    place.raft.on_saved(NOW_MS, number, &mut deeds);
                }
            }
            Action::Stand(_) => {
                self.left.elections = &self.left.elections[1..];
                place.raft.stand(false, &mut deeds);
                place.raft.settle(&mut deeds);
            }
            Action::Crash(_) => {
                self.left.crashes -= 1;
                place.disk.crash(0);
                place.proposed.clear();
                place.reading = None;
                (place.voucher, place.polling) = (None, None);
                // The term change counter must not repeat a value after a restart.
                place.terms = Terms::new(1_000 * (1 + u64::from(self.left.crashes)));
                place.raft = Raft::new(place.me, &place.disk.saved(), NOW_MS, 0);
            }
            Action::Propose(_) => {
                self.left.writer = None;
                // The entry is large enough to need its own AppendEntries message.
                let command = put(1, 300 * 1024);
                let index = place.raft.propose(NOW_MS, command, &mut deeds);
                place.proposed.extend(index);
            }
            Action::Read(_) => {
                self.left.reader = None;
                let round = place.raft.confirm(NOW_MS, &mut deeds);
                place.reading = round.map(|round| (round, answered));
            }
            Action::Poll(_) => {
                self.left.poller = None;
                let read = place.raft.log.committed();
                place.polling = place.voucher.map(|voucher| (voucher, read, answered));
            }
        }
        let polled = place.voucher.filter(|_| matches!(action, Action::Poll(_)));
        self.act(at, deeds);
        if let Some(voucher) = polled {
            self.post(at, voucher.by, Letter::Poll);
        }
        if let Some(by) = polled_by {
            let count = self.places[at].terms.said();
            self.post(at, by, Letter::Polled(count));
        }
    }

    fn act(&mut self, at: usize, deeds: Vec<Deed>) {
        let place = Arc::make_mut(&mut self.places[at]);
        if place.raft.vote.term != place.term {
            place.term = place.raft.vote.term;
            place.terms.on_entered();
        }
        for deed in deeds {
            match deed {
                Deed::Save { number, vote, append } => {
                    let place = Arc::make_mut(&mut self.places[at]);
                    place.disk.waiting.push_back(Write {
                        number: Some(number),
                        vote,
                        append,
                        ..Write::default()
                    });
                }
                Deed::Send { to, message } => self.send(at, to, message),
                Deed::Apply { entries } => self.on_applied(at, &entries),
                Deed::Follow { .. } => {
                    let place = Arc::make_mut(&mut self.places[at]);
                    place.proposed.clear();
                    place.reading = None;
                    (place.voucher, place.polling) = (None, None);
                }
                Deed::Confirmed { round, index } => self.on_confirmed(at, round, index),
                Deed::Lead { .. } => self.on_lead(at),
                Deed::Fetch { from } => {
                    let place = Arc::make_mut(&mut self.places[at]);
                    let entries = place.disk.read(from, usize::MAX);
                    let mut deeds = Vec::new();
                    place.raft.on_entries(NOW_MS, from, entries, &mut deeds);
                    self.act(at, deeds);
                }
                // The model never compacts logs.
                Deed::Behind { .. } => {}
            }
        }
        let place = Arc::make_mut(&mut self.places[at]);
        place.raft = forget_time(place.raft.clone());
        if matches!(place.raft.role, Role::Leader(_)) {
            self.promises.on_leader(place.raft.vote.term, place.me);
        }
        let places = &self.places;
        let matters = |flying: &Arc<Flying>| match &flying.3 {
            Letter::Raft(message, _) => does_matter(message, &places[flying.2].raft),
            Letter::Poll => true,
            Letter::Polled(_) => places[flying.2].polling.is_some(),
        };
        self.network.retain(matters);
    }

    fn send(&mut self, from: usize, to: Member, message: Message) {
        if self.left.votes_alone && message.is_of_leader() {
            return;
        }
        // Omit the counter when no batched read needs it, to keep the state space small.
        let is_needed = self.left.poller.is_some();
        let count = is_needed.then(|| self.places[from].terms.said());
        self.post(from, to, Letter::Raft(message, count.unwrap_or(0)));
    }

    fn post(&mut self, from: usize, to: Member, letter: Letter) {
        let from = self.places[from].me;
        let to = to.node.0 as usize;
        if self.left.away == Some(to) {
            return;
        }
        let mut hasher = DefaultHasher::new();
        (from, to, &letter).hash(&mut hasher);
        let hash = hasher.finish();
        if let Err(place) = self.network.binary_search_by_key(&hash, |it| it.0) {
            self.network.insert(place, Arc::new((hash, from, to, letter)));
        }
    }

    fn on_applied(&mut self, at: usize, entries: &[Arc<Entry>]) {
        let place = &self.places[at];
        for entry in entries {
            if place.proposed.contains(&entry.index) {
                self.promises.on_answered(entry.index);
            }
            self.promises.on_applied(place.me, entry);
        }
    }

    /// Makes a new leader without full state transfer leadership, as the real runtime does.
    fn on_lead(&mut self, at: usize) {
        let place = Arc::make_mut(&mut self.places[at]);
        if !place.disk.whole && !sabotage::broken(Variant::UnfilledServes) {
            let mut deeds = Vec::new();
            place.raft.hand_over(NOW_MS, None, &mut deeds);
            self.act(at, deeds);
        }
    }

    fn on_confirmed(&mut self, at: usize, round: u64, index: Index) {
        let place = Arc::make_mut(&mut self.places[at]);
        if let Some((_, answered)) = place.reading.take_if(|(asked, _)| *asked <= round) {
            self.promises.on_read(place.me, index, answered);
            let me = place.me;
            let has_items = place.disk.whole;
            self.promises.check(has_items, || format!("{me:?} serves without items"));
        }
    }
}

/// Returns false if delivering the message can no longer change the receiver's state.
fn does_matter(message: &Message, raft: &Raft) -> bool {
    let is_current = message.term == raft.vote.term;
    let is_later = message.term > raft.vote.term;
    match message.body {
        Body::Append { .. } => is_current || is_later,
        Body::Appended { .. } => is_current && matches!(raft.role, Role::Leader(_)) || is_later,
        Body::Ask { .. } => is_current && raft.vote.given_to.is_none() || is_later,
        Body::Answer { granted, .. } => {
            is_current && granted && matches!(raft.role, Role::Candidate { .. })
        }
        Body::Stand | Body::Knock | Body::Dismissed { .. } => false,
    }
}

/// Resets all timers, so that states differing only in time are equal and followers never withhold
/// votes for a live leader.
fn forget_time(mut raft: Raft) -> Raft {
    raft.now_ms = NOW_MS;
    raft.deadline_ms = None;
    raft.dice = 0;
    match &mut raft.role {
        Role::Follower(following) => {
            following.heard_ms = 0;
            following.rests = false;
        }
        Role::Leader(leading) => {
            for other in &mut leading.others {
                other.heard_ms = NOW_MS;
                other.spoken = false;
            }
        }
        Role::Trial { .. } | Role::Candidate { .. } => {}
    }
    raft
}

impl Model for Machine {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        vec![self.advance(State::new(self.bounds), self.prologue)]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        if state.promises.wrong.is_some() {
            return;
        }
        actions.extend((0..state.network.len()).map(Action::Deliver));
        let left = &state.left;
        for (at, place) in state.places.iter().enumerate() {
            let leads = matches!(place.raft.role, Role::Leader(_));
            let serves = match self.broken {
                Some(variant) => sabotage::with(variant, || place.raft.serves()),
                None => place.raft.serves(),
            };
            let stands = left.elections.first() == Some(&at) && !leads;
            let members = place.raft.members();
            let is_vouched =
                serves && place.voucher.is_some_and(|it| it.is_enough(place.me, members));
            let possible = [
                (!place.disk.waiting.is_empty(), Action::Write(at)),
                (stands, Action::Stand(at)),
                (left.crashes > 0, Action::Crash(at)),
                (left.writer == Some(at) && serves, Action::Propose(at)),
                (left.reader == Some(at) && serves, Action::Read(at)),
                (left.poller == Some(at) && is_vouched, Action::Poll(at)),
            ];
            let possible = possible.into_iter().filter(|(is_possible, _)| *is_possible);
            actions.extend(possible.map(|(_, action)| action));
        }
    }

    fn next_state(&self, state: &State, action: Action) -> Option<State> {
        Some(self.advance(state.clone(), |state| state.happen(&action)))
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![Property::always("all is well", |_, state: &State| state.promises.wrong.is_none())]
    }
}
