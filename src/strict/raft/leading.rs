//! The Raft leader: log replication, commitment, ReadIndex, heartbeats and quiescence.

use std::sync::Arc;

use super::super::entry::{Command, Entry, Index, Member, Members, Term};
use super::super::id::NodeId;
use super::super::sabotage::{Variant, broken};
use super::election::ELECTION_MS;
use super::following::Following;
use super::log::Log;
use super::progress::{Progress, reached};
use super::{Body, Deed, Message, Raft, Role};

/// The heartbeat interval of a group that is not quiescent. Followers learn that an entry is
/// committed with the next entry, or within two heartbeats.
const BEAT_MS: u64 = 100;

/// The maximum size of the entries in one AppendEntries message.
const APPEND_BYTES: usize = 256 * 1024;

/// The minimum interval between two [`Action::NeedsSnapshot`] actions for the same follower.
const BEHIND_MS: u64 = 5000;

/// The volatile state of a Raft leader.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct Leading {
    pub others: Vec<Progress>,
    /// The index of the no-op entry that starts this leader's term.
    pub first: Index,
    /// True once the first entry of the current term is committed.
    pub is_open: bool,
    /// True if the leader has announced quiescence to its followers.
    rests: bool,
    /// The latest ReadIndex round that a read waits for. The next two fields are the latest rounds
    /// sent to followers and acknowledged by a quorum.
    asked: u64,
    told: u64,
    confirmed: u64,
    /// The start index and start time of the in-flight read of log entries from disk.
    fetching: Option<(Index, u64)>,
    /// The commit index at the last heartbeat. Learners must reach it before they are promoted
    /// (thesis §4.2.1).
    pub mark: Index,
    /// The membership that the leader is moving the group to, if any.
    pub wish: Option<Members>,
    /// The leadership transfer in progress, if any.
    pub successor: Option<Successor>,
}

/// A leadership transfer in progress (thesis §3.10).
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct Successor {
    pub member: Member,
    /// When the leader aborts the transfer.
    pub until_ms: u64,
    /// True once `TimeoutNow` was sent to the target.
    pub is_urged: bool,
}

impl Leading {
    /// Returns true if an entry of this term is committed and no leadership transfer is in
    /// progress.
    pub fn serves(&self) -> bool {
        self.is_open && self.successor.is_none()
    }

    /// Returns true if every full replica in the target membership has the log up to
    /// `compaction_index`, where a witness's log starts. Any one of them can then recover the whole
    /// state together with that witness.
    pub fn is_covered(&self, wish: &Members, floor: Index) -> bool {
        let have_items = wish.voters.iter().filter(|voter| !wish.logs.contains(voter));
        let mut others = have_items.filter_map(|voter| self.find(*voter));
        others.all(|other| other.matched >= floor)
    }

    pub fn find(&self, member: Member) -> Option<&Progress> {
        self.others.iter().find(|other| other.member == member)
    }

    /// Selects the followers that receive a ReadIndex round, and returns the highest of them. It
    /// picks the lowest members that complete a majority, so that rounds of many groups share one
    /// message to the same peer. Returns `None` to select all, if the membership is changing or a
    /// selected follower is down or slow. The other followers get the round with the next heartbeat
    /// if it is still pending.
    fn who_confirms(&self, members: &Members, round: u64, down: &[NodeId]) -> Option<Member> {
        if self.others.iter().all(|other| other.told == round) {
            return None;
        }
        let is_changing = !members.outgoing.is_empty() || !members.learners.is_empty();
        let needed = members.voters.len() / 2;
        if is_changing || needed == 0 || self.others.len() + 1 != members.voters.len() {
            return None;
        }
        let mut others: Vec<&Progress> = self.others.iter().collect();
        others.sort_unstable_by_key(|other| other.member);
        let first = &others[..needed];
        let owes = |other: &&Progress| other.answered < other.told && other.told < round;
        let is_absent = |other: &&Progress| down.contains(&other.member.node);
        let is_lame = first.iter().any(|other| owes(other) || is_absent(other));
        (!is_lame).then(|| others[needed - 1].member)
    }
}

/// The fields that the leader includes in every AppendEntries message.
#[derive(Clone, Copy)]
struct Heading {
    term: Term,
    committed: Index,
    common: Index,
    round: u64,
    rest: bool,
}

impl Heading {
    /// Sends an AppendEntries message, possibly without entries, to a follower.
    fn send(
        self,
        other: &mut Progress,
        before: (Index, Term),
        entries: Vec<Arc<Entry>>,
        deeds: &mut Vec<Deed>,
    ) {
        other.on_sent(&entries);
        other.told = self.round;
        other.spoken = true;
        let body = Body::Append {
            before,
            entries,
            committed: self.committed,
            common: self.common,
            round: self.round,
            rest: self.rest,
        };
        let term = self.term;
        deeds.push(Deed::Send { to: other.member, message: Message { term, body } });
    }

    /// Sends a follower its missing entries, within the flow control window. Returns the index to
    /// fetch from disk if the next entry is not in memory.
    fn send_entries(self, other: &mut Progress, log: &Log, deeds: &mut Vec<Deed>) -> Option<Index> {
        while other.next <= log.last().0 && other.has_room() {
            let Some(before) = other.before(log) else {
                return Some(other.next - 1);
            };
            if !log.has(other.next) {
                return Some(other.next);
            }
            let entries = log.from(other.next, APPEND_BYTES);
            self.send(other, before, entries, deeds);
        }
        None
    }

    /// Sends an empty AppendEntries message, whose consistency check also detects lost messages.
    fn show(self, other: &mut Progress, log: &Log, deeds: &mut Vec<Deed>) {
        let before = other.before(log).unwrap_or_default();
        self.send(other, before, Vec::new(), deeds);
    }
}

impl Raft {
    /// Becomes the leader after winning an election, and appends the term's no-op entry.
    pub(super) fn lead(&mut self, deeds: &mut Vec<Deed>) {
        let leading = Leading {
            others: Vec::new(),
            first: self.log.last().0 + 1,
            is_open: false,
            rests: false,
            asked: 0,
            told: 0,
            confirmed: 0,
            fetching: None,
            mark: self.log.committed(),
            wish: None,
            successor: None,
        };
        self.become_role(Role::Leader(Box::new(leading)), deeds);
        self.deadline_ms = None;
        self.find_others();
        self.append(Command::Begin);
    }

    /// Appends an entry to the leader's log.
    pub(super) fn append(&mut self, command: Command) -> Index {
        let index = self.log.last().0 + 1;
        let changes_members = matches!(command, Command::Members(_));
        self.log.push(Arc::new(Entry { term: self.vote.term, index, command }));
        if changes_members {
            self.find_others();
        }
        self.stay_awake();
        index
    }

    /// Leaves quiescence: the leader sends heartbeats until all followers have caught up again.
    pub(super) fn stay_awake(&mut self) {
        self.stir();
        if let Role::Leader(leading) = &mut self.role {
            leading.rests = false;
        }
    }

    /// Starts the leader's heartbeat timer unless it is already running.
    fn stir(&mut self) {
        let Role::Leader(leading) = &mut self.role else {
            return;
        };
        if self.deadline_ms.is_none() {
            for other in &mut leading.others {
                other.heard_ms = self.now_ms;
            }
            self.deadline_ms = Some(self.now_ms + BEAT_MS);
        }
    }

    /// Returns a ReadIndex round that has not been sent yet, creating one if needed. Returns `None`
    /// if this member is not the leader.
    pub(super) fn ask_for_round(&mut self) -> Option<u64> {
        self.stir();
        let Role::Leader(leading) = &mut self.role else {
            return None;
        };
        if leading.asked == leading.told {
            leading.asked += 1;
        }
        Some(leading.asked)
    }

    /// Commits the entries that a quorum has persisted. An entry of an earlier term is committed
    /// only through an entry of the current term, since another leader could still overwrite it
    /// (thesis §3.6.2, figure 3.7).
    pub(super) fn count(&mut self) {
        let Role::Leader(leading) = &self.role else {
            return;
        };
        if self.log.committed() == self.log.last().0 {
            return;
        }
        let saved = self.log.saved();
        let matched = |member| match leading.find(member) {
            Some(other) => other.matched,
            None if member == self.me => saved,
            None => 0,
        };
        let index = reached(self.members(), matched);
        if index > self.log.committed()
            && (self.log.term(index) == Some(self.vote.term) || broken(Variant::OldTermCounted))
        {
            self.log.commit(index);
        }
    }

    /// Starts serving once the first entry of the term is committed. Only then does the leader know
    /// all entries that earlier leaders committed (thesis §6.4).
    pub(super) fn open(&mut self, deeds: &mut Vec<Deed>) {
        let Role::Leader(leading) = &mut self.role else {
            return;
        };
        let is_complete =
            self.log.committed() >= leading.first || broken(Variant::LeaderServesEarly);
        if !leading.is_open && is_complete {
            leading.is_open = true;
            let term = self.vote.term;
            deeds.push(Deed::Lead { term });
        }
    }

    /// Sends each follower its missing entries and any new ReadIndex round.
    pub(super) fn replicate(&mut self, deeds: &mut Vec<Deed>) {
        self.confirm_rounds(deeds);
        let Some(heading) = self.heading() else {
            return;
        };
        self.log.raise_floor(heading.common);
        let Role::Leader(leading) = &mut self.role else {
            return;
        };
        let now_ms = self.now_ms;
        let enough = leading.who_confirms(&self.log.members().1, heading.round, &self.down);
        for other in &mut leading.others {
            let lacking = heading.send_entries(other, &self.log, deeds);
            let is_lost = other.lost.is_some_and(|(next, since_ms)| {
                next == other.next && now_ms < since_ms + BEHIND_MS
            });
            let is_reading =
                leading.fetching.is_some_and(|(_, since_ms)| now_ms < since_ms + ELECTION_MS);
            if let Some(from) = lacking.filter(|_| !is_lost && !is_reading) {
                leading.fetching = Some((from, now_ms));
                deeds.push(Deed::Fetch { from });
            }
            let is_needed = enough.is_none_or(|last| other.member <= last);
            if other.told < heading.round && is_needed {
                heading.show(other, &self.log, deeds);
            }
        }
        self.urge_successor(deeds);
    }

    /// Completes the current ReadIndex round if a quorum has acknowledged it, and starts the next,
    /// which batches all reads that arrived meanwhile.
    fn confirm_rounds(&mut self, deeds: &mut Vec<Deed>) {
        let members = &self.log.members().1;
        let Role::Leader(leading) = &mut self.role else {
            return;
        };
        while leading.asked > leading.confirmed {
            if leading.told == leading.confirmed {
                leading.told = leading.asked;
            }
            let told = leading.told;
            let answered = |member| match leading.find(member) {
                Some(other) => other.answered,
                None if member == self.me => told,
                None => 0,
            };
            let is_confirmed = reached(members, answered) >= told;
            if !is_confirmed && !broken(Variant::ReadUnconfirmed) {
                return;
            }
            leading.confirmed = told;
            deeds.push(Deed::Confirmed { round: told, index: self.log.committed() });
        }
    }

    fn heading(&self) -> Option<Heading> {
        let Role::Leader(leading) = &self.role else {
            return None;
        };
        let matched = leading.others.iter().map(|other| other.matched);
        // A follower that lags too far gets a snapshot, so that it does not block compaction.
        let common = matched.fold(self.log.saved(), Index::min);
        let mut common = common.max(self.log.dispensable());
        let members = &self.log.members().1;
        if !members.logs.is_empty() {
            // Witnesses cannot supply a snapshot, so retain every entry that a voter still needs.
            let has_vote = |other: &&Progress| {
                members.voters.contains(&other.member) || members.outgoing.contains(&other.member)
            };
            let voters = leading.others.iter().filter(has_vote);
            common = voters.fold(common, |common, other| common.min(other.matched));
        }
        Some(Heading {
            term: self.vote.term,
            committed: self.log.committed(),
            common: if broken(Variant::LogTrimmedEarly) { self.log.committed() } else { common },
            round: leading.told,
            rest: leading.rests,
        })
    }

    /// Sends a heartbeat to a member, or a removal notice if it no longer belongs to the group.
    pub(super) fn show_itself(&mut self, member: Member, deeds: &mut Vec<Deed>) {
        let Some(heading) = self.heading() else {
            return;
        };
        let Role::Leader(leading) = &mut self.role else {
            return;
        };
        let mut others = leading.others.iter_mut();
        match others.find(|other| other.member == member) {
            Some(other) => heading.show(other, &self.log, deeds),
            None => {
                if self.log.has_left(member, (0, 0)) {
                    let by = self.reached();
                    self.send(member, Body::Dismissed { member, by }, deeds);
                }
            }
        }
    }

    /// Updates a follower's progress from its AppendEntries response.
    pub(super) fn on_appended(
        &mut self,
        from: Member,
        (matched, refused): (Index, Option<Index>),
        round: u64,
        (whole, has_from): (bool, Index),
    ) {
        let (floor, last) = (self.log.floor(), self.log.last().0);
        let learners = &self.log.members().1.learners;
        let Role::Leader(leading) = &mut self.role else {
            return;
        };
        let mut others = leading.others.iter_mut();
        let Some(other) = others.find(|other| other.member == from) else {
            return;
        };
        if other.has_forgotten(matched, refused.is_some(), self.now_ms) {
            // The follower lost acknowledged entries, so probe its log again as after an election.
            *other = Progress::new(from, last, self.now_ms);
            return self.stay_awake();
        }
        let is_doubted = other.denies_ms.is_some();
        other.heard_ms = self.now_ms;
        other.answered = other.answered.max(round);
        if whole || broken(Variant::UnfilledVotes) {
            other.filled = other.filled.max(matched);
        }
        other.floor = other.floor.max(has_from);
        other.on_matched(matched);
        if let Some(refused) = refused {
            if learners.contains(&from) {
                other.may_lack(matched);
            }
            other.on_refused(refused, matched, floor);
        }
        if is_doubted {
            self.stay_awake();
        }
    }

    /// Sends entries fetched from disk to the followers that need them, or requests a snapshot if
    /// the entries were compacted.
    pub(super) fn on_fetched(&mut self, from: Index, entries: Vec<Entry>, deeds: &mut Vec<Deed>) {
        let Some(heading) = self.heading() else {
            return;
        };
        let Role::Leader(leading) = &mut self.role else {
            return;
        };
        leading.fetching.take_if(|(asked, _)| *asked == from);
        let entries: Vec<Arc<Entry>> = entries.into_iter().map(Arc::new).collect();
        for other in &mut leading.others {
            let before = other.before(&self.log);
            let wanted = other.next - u64::from(before.is_none());
            let is_in_memory = before.is_some() && self.log.has(other.next);
            if wanted != from || is_in_memory || !other.has_room() {
                continue;
            }
            match (before, entries.first()) {
                (_, None) => {
                    other.lost = Some((other.next, self.now_ms));
                    let member = other.member;
                    deeds.push(Deed::Behind { member });
                }
                (Some(before), _) => heading.send(other, before, entries.clone(), deeds),
                (None, Some(first)) => {
                    let before = (first.index, first.term);
                    other.is_after(before);
                    let rest = entries[1..].to_vec();
                    heading.send(other, before, rest, deeds);
                }
            }
        }
    }

    /// Returns true if all live followers have caught up and no commit, leadership transfer or
    /// feasible membership change is pending.
    fn is_calm(&self, leading: &Leading) -> bool {
        let last = self.log.last().0;
        let has_all = |other: &Progress| {
            other.matched == last && other.denies_ms.is_none() || self.is_down(other.member)
        };
        let is_up = |member: &Member| !self.is_down(*member);
        let wish = leading.wish.as_ref();
        !wish.is_some_and(|wish| wish.voters.iter().all(is_up))
            && leading.successor.is_none()
            && self.is_whole
            && self.log.committed() == last
            && self.log.saved() == last
            && leading.others.iter().all(has_all)
    }

    /// Handles the heartbeat timer: steps down without a quorum (thesis §6.2), decides whether to
    /// quiesce, and sends heartbeats.
    pub(super) fn beat(&mut self, deeds: &mut Vec<Deed>) {
        self.give_up_successor(deeds);
        let Role::Leader(leading) = &self.role else {
            return;
        };
        let now_ms = self.now_ms;
        let is_heard = |member| match leading.find(member) {
            Some(other) => u64::from(now_ms < other.heard_ms + ELECTION_MS),
            None => u64::from(member == self.me),
        };
        if reached(self.members(), is_heard) == 0 {
            // The unreachable majority may already have elected another leader.
            self.become_role(Role::Follower(Following::default()), deeds);
            return self.wait_for_leader();
        }
        // A group under steady writes does not quiesce: each append carries the commit index of the
        // previous one.
        let is_in_use = !leading.rests && leading.others.iter().any(|other| other.spoken);
        let is_calm = !is_in_use && self.is_calm(leading);
        let Role::Leader(leading) = &mut self.role else {
            return;
        };
        let falls_quiet = is_calm && !leading.rests;
        leading.rests = is_calm;
        leading.mark = self.log.committed();
        let is_done = is_calm && leading.asked == leading.confirmed;
        self.deadline_ms = (!is_done).then_some(now_ms + BEAT_MS);
        self.show_to_all(falls_quiet, deeds);
    }

    /// Sends a heartbeat to the followers that got no message in the last interval. A quiescent
    /// leader sends one only to announce quiescence or to complete a ReadIndex round.
    fn show_to_all(&mut self, falls_quiet: bool, deeds: &mut Vec<Deed>) {
        let Some(heading) = self.heading() else {
            return;
        };
        let Role::Leader(leading) = &mut self.role else {
            return;
        };
        let now_ms = self.now_ms;
        let is_open = leading.asked > leading.confirmed;
        for other in &mut leading.others {
            // A slow disk delays the acknowledgement of entries, so heartbeats are still needed to
            // detect liveness.
            let is_heard = now_ms < other.heard_ms + 3 * BEAT_MS;
            let was_spoken_to = std::mem::take(&mut other.spoken) && is_heard;
            let is_due = if heading.rest {
                let is_down = self.down.contains(&other.member.node);
                falls_quiet && !is_down || is_open && other.answered < heading.round
            } else {
                !was_spoken_to
            };
            if is_due {
                heading.show(other, &self.log, deeds);
                other.spoken = false;
            }
        }
    }
}
