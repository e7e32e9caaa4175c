//! Membership changes and leadership transfer.
//!
//! One change runs at a time. New members first catch up as learners, then the group enters joint
//! consensus, and finally it switches to the new voters (thesis §4.2.1, §4.3). Each step is a log
//! entry, and starts only after the previous step and an entry of the leader's own term are
//! committed.

use std::collections::BTreeSet;

use super::super::entry::{Command, Member, Members};
use super::super::sabotage::{Variant, broken};
use super::election::ELECTION_MS;
use super::following::Following;
use super::leading::Successor;
use super::progress::Progress;
use super::{Body, Deed, Raft, Role};

impl Raft {
    /// Starts a membership change towards `target`, whose first voter is the preferred leader.
    /// Returns immediately; a later call replaces the target. Only a leader acts on the target, and
    /// discards it on stepping down, so call this again after [`Action::BecameLeader`] while
    /// [`Raft::members`] differs.
    ///
    /// The target is ignored unless a majority of its voters are full replicas rather than
    /// witnesses.
    pub fn change_members(&mut self, now_ms: u64, wish: &Members, deeds: &mut Vec<Deed>) {
        self.now_ms = now_ms;
        let mut known = BTreeSet::new();
        let is_new = |voter: &&Member| known.insert(**voter);
        let wish = Members {
            voters: wish.voters.iter().filter(is_new).copied().collect(),
            ..wish.clone()
        };
        let have_items = wish.logs.is_empty()
            || wish.logs.len() * 2 < wish.voters.len()
            || broken(Variant::LogMajority);
        if let Role::Leader(leading) = &mut self.role {
            let is_so = wish.voters.is_empty() || self.log.members().1.are(&wish);
            leading.wish = Some(wish).filter(|_| !is_so && have_items);
            if leading.wish.is_some() {
                // The change needs fresh responses from the followers.
                self.stay_awake();
            }
            self.settle(deeds);
        }
    }

    /// Probes `peers` to find out whether this member still belongs to the group. The leader
    /// responds with a heartbeat or a [removal notice](Raft::is_removed).
    pub fn knock(&mut self, now_ms: u64, at: &[Member], deeds: &mut Vec<Deed>) {
        self.now_ms = now_ms;
        for member in at.iter().filter(|member| **member != self.me) {
            self.send(*member, Body::Knock, deeds);
        }
    }

    /// Appends the next step of a membership change once the previous step is committed. Returns
    /// false if nothing was appended.
    pub(super) fn go_on_with_change(&mut self) -> bool {
        let Role::Leader(leading) = &mut self.role else {
            return false;
        };
        let (index, members) = self.log.members();
        let is_decided = leading.is_open && *index <= self.log.committed();
        let is_inherited = *index < leading.first && broken(Variant::ChangeBeforeTerm);
        if !is_decided && !is_inherited || leading.successor.is_some() {
            return false;
        }
        let next = if members.outgoing.is_empty() {
            let Some(wish) = &leading.wish else {
                return false;
            };
            let is_ready = |member: &Member| {
                let keeps_log = wish.logs.contains(member);
                match leading.find(*member) {
                    Some(other) => {
                        let has = if keeps_log { other.matched } else { other.filled };
                        has >= leading.mark.max(*index)
                            && self.now_ms < other.heard_ms + ELECTION_MS
                            && (!keeps_log || leading.is_covered(wish, other.floor))
                    }
                    None => *member == self.me && (self.is_whole || keeps_log),
                }
            };
            let next = next_step(members, wish, is_ready);
            if members.are(wish) {
                leading.wish = None;
            }
            next
        } else {
            let mut next = members.clone();
            next.outgoing.clear();
            next.logs = members.logs.clone();
            next.logs.retain(|member| next.voters.contains(member));
            Some(next)
        };
        let Some(next) = next else {
            return false;
        };
        self.append(Command::Members(next));
        true
    }

    /// Updates the leader's follower list to the current membership, keeping the progress of
    /// existing followers.
    pub(super) fn find_others(&mut self) {
        let last = self.log.last().0;
        let members = &self.log.members().1;
        let Role::Leader(leading) = &mut self.role else {
            return;
        };
        let mut known = std::mem::take(&mut leading.others);
        for member in members.all() {
            let is_there = leading.find(member).is_some();
            if member == self.me || is_there {
                continue;
            }
            let place = known.iter().position(|other| other.member == member);
            leading.others.push(match place {
                Some(place) => known.swap_remove(place),
                None => Progress::new(member, last, self.now_ms),
            });
        }
    }

    /// Notifies the members that a committed membership change has removed. A removed leader
    /// transfers leadership and steps down (thesis §4.2.2).
    pub(super) fn dismiss(&mut self, replaced: &Members, deeds: &mut Vec<Deed>) {
        if !matches!(self.role, Role::Leader(_)) {
            return;
        }
        let members = self.log.members().1.clone();
        let mut gone: Vec<Member> =
            replaced.all().filter(|member| members.all().all(|other| other != *member)).collect();
        gone.sort_unstable();
        gone.dedup();
        let by = self.reached();
        for member in gone {
            if member != self.me {
                self.send(member, Body::Dismissed { member, by }, deeds);
                continue;
            }
            if let Some(next) = self.best_voter() {
                self.send(next, Body::Stand, deeds);
            }
            self.become_role(Role::Follower(Following::default()), deeds);
            self.dismissed = Some(by);
            self.deadline_ms = None;
        }
    }

    /// Returns the live non-witness voter with the longest log, or `None` if there is none or this
    /// member is not the leader.
    fn best_voter(&self) -> Option<Member> {
        let Role::Leader(leading) = &self.role else {
            return None;
        };
        let members = self.members();
        let others = leading.others.iter();
        let is_fit = |other: &&Progress| {
            let may_serve =
                members.voters.contains(&other.member) && !members.logs.contains(&other.member);
            may_serve && !self.is_down(other.member)
        };
        // Prefer a voter with full state, since any other would have to transfer leadership again.
        others
            .filter(is_fit)
            .max_by_key(|other| (other.filled > 0, other.matched))
            .map(|other| other.member)
    }

    /// Transfers leadership to the voter `to`, or by default to the most up-to-date one (thesis
    /// §3.10). Proposals are rejected during the transfer, which ends with
    /// [`Action::BecameFollower`]. After an election timeout the transfer is aborted, and
    /// [`Action::BecameLeader`] is emitted again. Does nothing if there is no other live voter.
    pub fn hand_over(&mut self, now_ms: u64, to: Option<Member>, deeds: &mut Vec<Deed>) {
        self.now_ms = now_ms;
        let is_voter = |member: &Member| self.members().voters.contains(member);
        let Some(next) = to.filter(is_voter).or_else(|| self.best_voter()) else {
            return;
        };
        if next == self.me {
            return;
        }
        self.stay_awake();
        if let Role::Leader(leading) = &mut self.role {
            leading.successor =
                Some(Successor { member: next, until_ms: now_ms + ELECTION_MS, is_urged: false });
        }
        self.settle(deeds);
    }

    /// Sends `TimeoutNow` to the transfer target once its log has caught up.
    pub(super) fn urge_successor(&mut self, deeds: &mut Vec<Deed>) {
        let Role::Leader(leading) = &mut self.role else {
            return;
        };
        let last = self.log.last().0;
        let mut others = leading.others.iter();
        let Some(next) = leading.successor.as_mut().filter(|next| !next.is_urged) else {
            return;
        };
        if others.any(|other| other.member == next.member && other.matched == last) {
            next.is_urged = true;
            let member = next.member;
            self.send(member, Body::Stand, deeds);
        }
    }

    /// Resumes serving if a leadership transfer has timed out. A leader without full state keeps
    /// prompting the runtime to transfer, even if no target was available at first.
    pub(super) fn give_up_successor(&mut self, deeds: &mut Vec<Deed>) {
        let Role::Leader(leading) = &mut self.role else {
            return;
        };
        let is_late = |next: &mut Successor| next.until_ms <= self.now_ms;
        let is_free = leading.successor.take_if(is_late).is_some();
        let is_unfit = leading.successor.is_none() && !self.is_whole;
        if (is_free || is_unfit) && leading.is_open {
            let term = self.vote.term;
            deeds.push(Deed::Lead { term });
        }
    }
}

fn sorted<'m>(members: impl IntoIterator<Item = &'m Member>) -> BTreeSet<Member> {
    members.into_iter().copied().collect()
}

/// Returns the next membership on the way to `target`, or `None` if the target is reached or must
/// wait. Learners are promoted once all of them, and a majority of the new voters, are ready.
fn next_step(
    members: &Members,
    wish: &Members,
    is_ready: impl Fn(&Member) -> bool,
) -> Option<Members> {
    let keeps_log = |member: &&Member| wish.logs.contains(member);
    // A witness that becomes a full replica has to catch up like a new member.
    let lacks_items = |member: &&Member| members.logs.contains(member) && !keeps_log(member);
    let is_new = |member: &&Member| !members.voters.contains(member) || lacks_items(member);
    let new: Vec<&Member> = wish.voters.iter().filter(is_new).collect();
    let are_there = |member: &&Member| !members.voters.contains(member);
    let absent = wish.learners.iter().filter(are_there);
    let has_vote = |member: &&Member| members.voters.contains(member);
    let known_logs = members.logs.iter().filter(has_vote);
    let learners = sorted(new.iter().copied().chain(absent));
    let logs = sorted(known_logs.chain(new.iter().copied().filter(keeps_log)));
    if learners != sorted(&members.learners) || logs != sorted(&members.logs) {
        return Some(Members {
            voters: members.voters.clone(),
            outgoing: Vec::new(),
            learners: learners.into_iter().collect(),
            logs: logs.into_iter().collect(),
        });
    }
    let ready = wish.voters.iter().filter(|member| is_ready(member)).count();
    let can_decide = ready > wish.voters.len() / 2 && new.into_iter().all(is_ready);
    if members.are(wish) || !can_decide {
        return None;
    }
    let outgoing_logs =
        members.logs.iter().filter(|log| !lacks_items(log) || !wish.voters.contains(log));
    Some(Members {
        voters: wish.voters.clone(),
        outgoing: members.voters.clone(),
        learners: wish.learners.clone(),
        logs: sorted(wish.logs.iter().chain(outgoing_logs)).into_iter().collect(),
    })
}
