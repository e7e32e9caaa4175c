//! How a leader brings its log to the others, commits, confirms that it leads, and falls quiet.

use std::sync::Arc;

use super::super::entry::{Command, Entry, Index, Member, Members, Term};
use super::super::id::NodeId;
use super::super::sabotage::{Variant, broken};
use super::election::ELECTION_MS;
use super::following::Following;
use super::log::Log;
use super::progress::{Progress, reached};
use super::{Body, Deed, Message, Raft, Role};

/// How often a leader shows that it is there while its group is awake. The others learn that the
/// last entry is committed with the next one, or within two beats.
const BEAT_MS: u64 = 100;

/// How many bytes of entries travel in one message.
const APPEND_BYTES: usize = 256 * 1024;

/// How long a member that needs the group's items is left alone before the shell hears of it again.
const BEHIND_MS: u64 = 5000;

/// What a leader knows.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct Leading {
    pub others: Vec<Progress>,
    /// The first entry of its term.
    pub first: Index,
    /// Whether that entry is committed.
    pub is_open: bool,
    /// Whether the others were told that nothing is under way.
    rests: bool,
    /// Rounds of confirmations: the last that somebody waits for, the last that the others were
    /// told of, and the last that a majority answered.
    asked: u64,
    told: u64,
    confirmed: u64,
    /// What is read from the disk, and since when.
    fetching: Option<(Index, u64)>,
    /// What was committed at the last beat: newcomers must have it before they vote.
    pub mark: Index,
    /// Who is to belong to this group.
    pub wish: Option<Members>,
    /// Who is to take over, and until when.
    pub successor: Option<Successor>,
}

/// Who is to take over.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct Successor {
    pub member: Member,
    /// When the leader gives up waiting for it.
    pub until_ms: u64,
    /// Whether it was told to stand.
    pub is_urged: bool,
}

impl Leading {
    /// See [`Raft::serves`].
    pub fn serves(&self) -> bool {
        self.is_open && self.successor.is_none()
    }

    /// Whether all members with items that are wished for have the log up to this entry, where the log
    /// of one begins that keeps it alone: any of them has everything together with that one.
    pub fn is_covered(&self, wish: &Members, floor: Index) -> bool {
        let have_items = wish.voters.iter().filter(|voter| !wish.logs.contains(voter));
        let mut others = have_items.filter_map(|voter| self.find(*voter));
        others.all(|other| other.matched >= floor)
    }

    pub fn find(&self, member: Member) -> Option<&Progress> {
        self.others.iter().find(|other| other.member == member)
    }

    /// Who is asked to confirm a round: as many of the lowest members as make a majority, so that
    /// what a node asks for many groups goes to one peer in one message. Returns the last of them, or
    /// none if all have to be asked, because the members change or one of these is down or owes an
    /// answer. Whoever was not asked is asked with the next beat, if the round is still open.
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

/// What a leader says with each message.
#[derive(Clone, Copy)]
struct Heading {
    term: Term,
    committed: Index,
    common: Index,
    round: u64,
    rest: bool,
}

impl Heading {
    /// Sends entries, or none, to a member.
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

    /// Sends what a member lacks, as far as it has room and memory has the entries. Returns the
    /// entry from which the disk has to be read for it.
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

    /// Shows a member that the leader is there, and finds out whether messages were lost.
    fn show(self, other: &mut Progress, log: &Log, deeds: &mut Vec<Deed>) {
        let before = other.before(log).unwrap_or_default();
        self.send(other, before, Vec::new(), deeds);
    }
}

impl Raft {
    /// This member won the election.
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

    /// Something is under way: the leader shows itself until all have everything again.
    pub(super) fn stay_awake(&mut self) {
        self.stir();
        if let Role::Leader(leading) = &mut self.role {
            leading.rests = false;
        }
    }

    /// The leader waits for others.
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

    /// Starts a round of confirmations, or joins one of which nobody was told yet.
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

    /// Commits what a majority has on disk. An entry of an earlier term is committed only by a later
    /// one of this term: until then another leader may still replace it (figure 3.7 of the thesis).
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

    /// Begins to serve when the first entry of the term is committed: only then does this member
    /// know everything that earlier leaders committed.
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

    /// Sends everybody what it lacks.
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

    /// Starts the next round of confirmations as soon as the last one is complete, so that one round
    /// serves all who asked meanwhile.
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
        // Who is too far behind gets items instead of entries.
        let common = matched.fold(self.log.saved(), Index::min);
        let mut common = common.max(self.log.dispensable());
        let members = &self.log.members().1;
        if !members.logs.is_empty() {
            // Who lacks a part of the log could not get it as items from a majority.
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

    /// Answers a member that looks for the leader.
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

    /// A member answered.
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
            // The leader finds out anew what it has, as after an election.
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

    /// The disk has entries that some members lack.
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

    /// Whether every member that is up has everything, and nobody waits for anything.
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

    /// A leader's regular work, while its group is awake.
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
            // The others may have another leader already.
            self.become_role(Role::Follower(Following::default()), deeds);
            return self.wait_for_leader();
        }
        // A group that is written again and again stays awake: each entry commits the one before.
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

    /// Shows itself to those that did not hear of it since the last beat, or only to those that have
    /// to know that the group rests, or to answer.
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
            // Entries are answered late by a slow disk, so they alone do not show who is there.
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
