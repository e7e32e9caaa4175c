//! Membership changes and leadership transfer.
//!
//! One change runs at a time. New members first catch up as learners, then the group enters joint
//! consensus, and finally it switches to the new voters (thesis §4.2.1, §4.3). Each step is a log
//! entry, and starts only after the previous step and an entry of the leader's own term are
//! committed.

use std::collections::BTreeSet;

use kinfold_causality::id::NodeId;

use super::election::ELECTION_TIMEOUT_MS;
use super::follower::FollowerState;
use super::leader::LeadershipTransfer;
use super::progress::FollowerProgress;
use super::{Action, MessageBody, Raft, Role};
use crate::entry::{Command, Index, Member, Membership};
use crate::planted_bugs::{PlantedBug, is_planted};

impl Raft {
    /// Starts a membership change towards `target`, whose first voter is the preferred leader.
    /// Returns immediately; a later call replaces the target.
    ///
    /// Only a leader acts on the target, and a leader that steps down discards the target. Call
    /// this method again after [`Action::BecameLeader`] if [`Raft::members`] still differs from the
    /// target.
    ///
    /// The target is ignored unless a majority of its voters are full replicas rather than
    /// witnesses (log-only voters).
    pub fn change_members(&mut self, now_ms: u64, target: &Membership, actions: &mut Vec<Action>) {
        self.now_ms = now_ms;
        let mut seen_voters = BTreeSet::new();
        let is_first_occurrence = |voter: &&Member| seen_voters.insert(**voter);
        let target = Membership {
            voters: target.voters.iter().filter(is_first_occurrence).copied().collect(),
            ..target.clone()
        };
        let has_full_replica_majority = target.witnesses.is_empty()
            || target.witnesses.len() * 2 < target.voters.len()
            || is_planted(PlantedBug::WitnessMajorityAllowed);
        if let Role::Leader(leader_state) = &mut self.role {
            let is_unchanged =
                target.voters.is_empty() || self.log.members().1.has_same_roles(&target);
            leader_state.target_membership =
                (!is_unchanged && has_full_replica_majority).then_some(target);
            if leader_state.target_membership.is_some() {
                // Resume heartbeats: the membership change needs fresh responses from the
                // followers.
                self.unquiesce();
            }
            self.advance(actions);
        }
    }

    /// Probes `peers` to find out whether this member still belongs to the group. The leader
    /// responds with a heartbeat or a [removal notice](Raft::is_removed).
    pub fn probe_membership(&mut self, now_ms: u64, peers: &[Member], actions: &mut Vec<Action>) {
        self.now_ms = now_ms;
        for member in peers.iter().filter(|member| **member != self.me) {
            self.send(*member, MessageBody::ProbeLeader, actions);
        }
    }

    /// Appends the next step of a membership change once the previous step is committed. Returns
    /// false if nothing was appended.
    pub(super) fn advance_membership_change(&mut self) -> bool {
        let Role::Leader(leader_state) = &mut self.role else {
            return false;
        };
        let (membership_index, members) = self.log.members();
        let has_durable_term = self.log.commit_index() >= leader_state.term_start_index;
        let is_committed = has_durable_term && *membership_index <= self.log.commit_index();
        let is_from_earlier_term = *membership_index < leader_state.term_start_index
            && is_planted(PlantedBug::InheritedConfigAssumedCommitted);
        if !is_committed && !is_from_earlier_term || leader_state.transfer.is_some() {
            return false;
        }
        let next_config = if members.outgoing_voters.is_empty() {
            let Some(target) = &leader_state.target_membership else {
                return false;
            };
            let is_caught_up = |member: &Member| {
                let is_witness = target.witnesses.contains(member);
                match leader_state.progress_of(*member) {
                    Some(follower) => {
                        let reached_index = if is_witness {
                            follower.match_index
                        } else {
                            follower.full_state_index
                        };
                        reached_index >= leader_state.catch_up_index.max(*membership_index)
                            && self.now_ms < follower.last_contact_ms + ELECTION_TIMEOUT_MS
                            && (!is_witness
                                || leader_state.full_replicas_have_log_up_to(
                                    target,
                                    follower.compaction_index,
                                ))
                    }
                    None => *member == self.me && (self.has_full_state || is_witness),
                }
            };
            let next_config = next_membership(members, target, is_caught_up);
            if members.has_same_roles(target) {
                leader_state.target_membership = None;
            }
            next_config
        } else {
            let mut next_config = members.clone();
            next_config.outgoing_voters.clear();
            next_config.witnesses = members.witnesses.clone();
            next_config.witnesses.retain(|member| next_config.voters.contains(member));
            Some(next_config)
        };
        let Some(next_config) = next_config else {
            return false;
        };
        self.append(Command::SetMembership(next_config));
        true
    }

    /// Returns each follower with its match index. Empty unless this member is the leader.
    pub fn follower_match_indexes(&self) -> impl Iterator<Item = (Member, Index)> {
        let followers = match &self.role {
            Role::Leader(leader_state) => &leader_state.followers[..],
            _ => &[],
        };
        followers.iter().map(|follower| (follower.member, follower.match_index))
    }

    /// Updates the leader's follower list to the current membership, keeping the progress of
    /// existing followers.
    pub(super) fn sync_followers(&mut self) {
        let last_index = self.log.last_index_and_term().0;
        let members = &self.log.members().1;
        let Role::Leader(leader_state) = &mut self.role else {
            return;
        };
        let mut previous_followers = std::mem::take(&mut leader_state.followers);
        for member in members.all_members() {
            let is_tracked = leader_state.progress_of(member).is_some();
            if member == self.me || is_tracked {
                continue;
            }
            let position = previous_followers.iter().position(|follower| follower.member == member);
            leader_state.followers.push(match position {
                Some(position) => previous_followers.swap_remove(position),
                None => FollowerProgress::new(member, last_index, self.now_ms),
            });
        }
    }

    /// Notifies the members that a committed membership change has removed. A removed leader
    /// transfers leadership and steps down (thesis §4.2.2).
    pub(super) fn notify_removed_members(
        &mut self,
        old_membership: &Membership,
        actions: &mut Vec<Action>,
    ) {
        if !matches!(self.role, Role::Leader(_)) {
            return;
        }
        let members = self.log.members().1.clone();
        let mut removed_members: Vec<Member> = old_membership
            .all_members()
            .filter(|member| members.all_members().all(|other| other != *member))
            .collect();
        removed_members.sort_unstable();
        removed_members.dedup();
        let as_of = self.last_known_committed();
        for member in removed_members {
            if member != self.me {
                self.send(member, MessageBody::Removed { member, as_of }, actions);
                continue;
            }
            if let Some(successor) = self.best_transfer_target() {
                self.send(successor, MessageBody::TimeoutNow, actions);
            }
            self.become_role(Role::Follower(FollowerState::default()), actions);
            self.removed_as_of = Some(as_of);
            self.deadline_ms = None;
        }
    }

    /// Returns the live non-witness voter with the longest log, or `None` if there is none or this
    /// member is not the leader.
    fn best_transfer_target(&self) -> Option<Member> {
        let Role::Leader(leader_state) = &self.role else {
            return None;
        };
        let members = self.members();
        let followers = leader_state.followers.iter();
        let is_eligible = |follower: &&FollowerProgress| {
            let is_full_voter = members.voters.contains(&follower.member)
                && !members.witnesses.contains(&follower.member);
            is_full_voter && !self.is_down(follower.member)
        };
        // Prefer a voter that has all items, since any other voter would have to transfer
        // leadership again.
        followers
            .filter(is_eligible)
            .max_by_key(|follower| (follower.is_complete(), follower.match_index))
            .map(|follower| follower.member)
    }

    /// Returns true if this member is the leader, and no other live voter is known to be complete.
    pub fn leads_only_incomplete_voters(&self) -> bool {
        let Role::Leader(leader_state) = &self.role else {
            return false;
        };
        let successor =
            self.best_transfer_target().and_then(|member| leader_state.progress_of(member));
        !successor.is_some_and(FollowerProgress::is_complete)
    }

    /// Returns true if this member is the leader, and has compacted the entries that `node` needs.
    pub fn lacks_entries_for(&self, node: NodeId) -> bool {
        let Role::Leader(leader_state) = &self.role else {
            return false;
        };
        let mut followers = leader_state.followers.iter();
        followers.any(|follower| follower.member.node == node && follower.needs_snapshot())
    }

    /// Returns a voter that could take over, and whose log starts earlier than this leader's.
    pub fn voter_with_older_entries(&self) -> Option<Member> {
        let Role::Leader(leader_state) = &self.role else {
            return None;
        };
        let (members, compaction_index) = (self.members(), self.log.compaction_index());
        let is_eligible = |follower: &&FollowerProgress| {
            members.voters.contains(&follower.member)
                && !members.is_witness(follower.member)
                && follower.compaction_index < compaction_index
                && follower.match_index >= compaction_index
                && !follower.needs_snapshot()
        };
        leader_state.followers.iter().find(is_eligible).map(|follower| follower.member)
    }

    /// Transfers leadership to the voter `to`, or by default to the most up-to-date one (thesis
    /// §3.10). Proposals are rejected during the transfer, which ends with
    /// [`Action::BecameFollower`]. After an election timeout the transfer is aborted, and
    /// [`Action::BecameLeader`] is emitted again. Does nothing if there is no other live voter.
    pub fn transfer_leadership(
        &mut self,
        now_ms: u64,
        to: Option<Member>,
        actions: &mut Vec<Action>,
    ) {
        self.now_ms = now_ms;
        let is_voter = |member: &Member| self.members().voters.contains(member);
        let Some(target) = to.filter(is_voter).or_else(|| self.best_transfer_target()) else {
            return;
        };
        if target == self.me {
            return;
        }
        self.unquiesce();
        if let Role::Leader(leader_state) = &mut self.role {
            leader_state.transfer = Some(LeadershipTransfer {
                member: target,
                deadline_ms: now_ms + ELECTION_TIMEOUT_MS,
                timeout_now_sent: false,
            });
        }
        self.advance(actions);
    }

    /// Sends `TimeoutNow` to the transfer target once its log has caught up.
    pub(super) fn send_timeout_now(&mut self, actions: &mut Vec<Action>) {
        let Role::Leader(leader_state) = &mut self.role else {
            return;
        };
        let last_index = self.log.last_index_and_term().0;
        let mut followers = leader_state.followers.iter();
        let Some(transfer) =
            leader_state.transfer.as_mut().filter(|transfer| !transfer.timeout_now_sent)
        else {
            return;
        };
        if followers.any(|follower| {
            follower.member == transfer.member && follower.match_index == last_index
        }) {
            transfer.timeout_now_sent = true;
            let member = transfer.member;
            self.send(member, MessageBody::TimeoutNow, actions);
        }
    }

    /// Aborts a leadership transfer that has timed out, and resumes serving. A leader whose replica
    /// is incomplete also re-emits `BecameLeader`, so that the runtime retries the transfer.
    pub(super) fn abort_overdue_transfer(&mut self, actions: &mut Vec<Action>) {
        let Role::Leader(leader_state) = &mut self.role else {
            return;
        };
        let is_overdue = |transfer: &mut LeadershipTransfer| transfer.deadline_ms <= self.now_ms;
        let was_aborted = leader_state.transfer.take_if(is_overdue).is_some();
        let must_transfer = leader_state.transfer.is_none()
            && !self.has_full_state
            && !is_planted(PlantedBug::ServesWithoutFullState);
        if (was_aborted || must_transfer) && leader_state.knows_all_commits {
            let term = self.hard_state.term;
            actions.push(Action::BecameLeader { term });
        }
    }
}

fn to_member_set<'m>(members: impl IntoIterator<Item = &'m Member>) -> BTreeSet<Member> {
    members.into_iter().copied().collect()
}

/// Returns the next membership on the way to `target`, or `None` if the target is reached or must
/// wait. Learners are promoted once all of them, and a majority of the new voters, are ready.
fn next_membership(
    members: &Membership,
    target: &Membership,
    is_ready: impl Fn(&Member) -> bool,
) -> Option<Membership> {
    let is_witness = |member: &&Member| target.witnesses.contains(member);
    // Treat a witness (log-only voter) that becomes a full replica as a new member, which must
    // catch up first.
    let is_promoted_witness =
        |member: &&Member| members.witnesses.contains(member) && !is_witness(member);
    let is_new_voter =
        |member: &&Member| !members.voters.contains(member) || is_promoted_witness(member);
    let new_voters: Vec<&Member> = target.voters.iter().filter(is_new_voter).collect();
    let is_non_voter = |member: &&Member| !members.voters.contains(member);
    let target_learners = target.learners.iter().filter(is_non_voter);
    let has_vote = |member: &&Member| members.voters.contains(member);
    let voting_witnesses = members.witnesses.iter().filter(has_vote);
    let learners = to_member_set(new_voters.iter().copied().chain(target_learners));
    let witnesses =
        to_member_set(voting_witnesses.chain(new_voters.iter().copied().filter(is_witness)));
    if learners != to_member_set(&members.learners)
        || witnesses != to_member_set(&members.witnesses)
    {
        return Some(Membership {
            voters: members.voters.clone(),
            outgoing_voters: Vec::new(),
            learners: learners.into_iter().collect(),
            witnesses: witnesses.into_iter().collect(),
        });
    }
    let ready_count = target.voters.iter().filter(|member| is_ready(member)).count();
    let has_ready_quorum =
        ready_count > target.voters.len() / 2 && new_voters.into_iter().all(is_ready);
    if members.has_same_roles(target) || !has_ready_quorum {
        return None;
    }
    let outgoing_witnesses = members
        .witnesses
        .iter()
        .filter(|witness| !is_promoted_witness(witness) || !target.voters.contains(witness));
    Some(Membership {
        voters: target.voters.clone(),
        outgoing_voters: members.voters.clone(),
        learners: target.learners.clone(),
        witnesses: to_member_set(target.witnesses.iter().chain(outgoing_witnesses))
            .into_iter()
            .collect(),
    })
}
