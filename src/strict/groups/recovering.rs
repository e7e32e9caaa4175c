//! Founds groups anew when a majority of their members is gone for good.
//!
//! An operator says which nodes are lost. Those that are left decide on one founding that follows on
//! the last one (`founding.rs`). Groups that still have a majority go on as they are. Each other one
//! begins again at the member that has most of its log: this one applies all of it, and then is the
//! group's only member, with a log that begins far beyond all indexes that were known. Whoever else
//! had the group lets go of it. Others become members as they always do.
//!
//! Nodes take nothing from those that know an earlier founding, so a lost one that comes back takes
//! part in nothing.
//!
//! Promises: what any member that is left has in its log stays, unless another one has more of it; no
//! version is given twice; the versions of all items in these groups rise, since their last writes may
//! be lost.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::super::entry::{Index, Member, Members, Term};
use super::super::id::{NodeId, Partition};
use super::super::judge::AHEAD_US;
use super::super::request::Version;
use super::super::sabotage::{Variant, broken};
use super::super::storage::{Commit, Copied, Lack, Saved, State, StrictReply, StrictRequest, Vote};
use super::super::well_formed::in_range;
use super::Groups;
use super::dropping::Drops;
use super::founding::{Founded, Means};
use super::group::Group;
use super::looks::{Holding, are_usable, holders};
use super::shell::{Job, Work};

/// How many indexes the log of such a group skips: more than entries can be under way, so that its
/// index tells whether a member's state is from before or after.
const SKIPPED: Index = 1 << 20;
/// How many versions may have been given that nobody knows of any more. The present time, with what
/// [versions may be ahead](AHEAD_US) of it, exceeds all of them by itself, unless clocks were wrong:
/// these are more than a group writes in days.
const UNKNOWN_VERSIONS: u64 = 1 << 36;
/// The pause before the store is asked again when it failed, in milliseconds.
const RETRY_MS: u64 = 1_000;

/// A group that was founded anew.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
pub(in super::super) struct Anew {
    pub group: Partition,
    /// Its only member at first.
    pub founder: Member,
    /// Its log begins after this index and term.
    pub since: (Index, Term),
    /// By how much versions exceed indexes since then.
    pub offset: u64,
}

impl Anew {
    /// Returns true if the log position and the version offset are within bounds.
    pub fn is_well_formed(&self) -> bool {
        in_range(&[self.since.0, self.since.1, self.offset])
    }

    /// The group's items from before have this version, if theirs is lower.
    pub fn version(&self) -> Version {
        Version(self.since.0 + self.offset)
    }

    /// For a group that cannot go on with those who promised to take part; none for others.
    fn judge(
        group: Partition,
        owners: &[NodeId],
        promises: &BTreeMap<Member, Vec<Holding>>,
    ) -> Option<Self> {
        let holders = holders(group, promises);
        if are_usable(&holders) {
            return None;
        }
        let most = |(_, holding): &&(&Member, &Holding)| (holding.is_whole, holding.last);
        let best = match broken(Variant::FoundedFromLess) {
            true => holders.iter().min_by_key(most),
            false => holders.iter().max_by_key(most),
        };
        // Without any copy that is left, the group begins with nothing.
        let mut owners = owners.iter();
        let heir = owners.find_map(|owner| promises.keys().find(|member| member.node == *owner));
        let founder = best.map(|(member, _)| *member).or(heir);
        let terms = holders.iter().map(|(_, holding)| holding.last.0);
        let indexes = holders.iter().map(|(_, holding)| holding.last.1);
        Some(Anew {
            group,
            founder: *founder.or(promises.keys().next())?,
            since: (indexes.max().unwrap_or(0) + SKIPPED, terms.max().unwrap_or(0) + 1),
            offset: 0,
        })
    }
}

impl Founded {
    /// The founding that follows on this one when only these members are left; none if all groups can
    /// go on with them.
    pub(super) fn renewed(
        &self,
        means: &Means,
        promises: &BTreeMap<Member, Vec<Holding>>,
        owners: &[(Partition, Vec<NodeId>)],
    ) -> Option<Founded> {
        let owners = owners.iter();
        let begun = owners.filter_map(|(group, owners)| Anew::judge(*group, owners, promises));
        // Another copy that is yet to come may have what none of these has.
        let is_known = |group: Partition| self.anew.iter().any(|anew| anew.group == group);
        let begun = begun.filter(|anew| {
            let is_held = !holders(anew.group, promises).is_empty();
            !self.is_copy || is_held || is_known(anew.group)
        });
        let mut begun: Vec<Anew> = begun.collect();
        let highest = begun.iter().map(|anew| anew.since.0).max()?;
        let offset = match broken(Variant::VersionsGivenTwice) {
            true => self.offset - SKIPPED,
            false => (means.now_us + AHEAD_US).max(self.offset + highest + UNKNOWN_VERSIONS),
        };
        let members: Vec<Member> = promises.keys().copied().collect();
        let place = |anew: &Anew| members.binary_search(&anew.founder).ok();
        let place = |anew: &Anew| place(anew).and_then(|place| u16::try_from(place).ok());
        let mut groups: Vec<_> =
            (begun.iter()).map(|anew| (anew.group, place(anew).into_iter().collect())).collect();
        groups.sort_unstable();
        begun.iter_mut().for_each(|anew| anew.offset = offset);
        let is_older = |anew: &&Anew| begun.iter().all(|other| other.group != anew.group);
        let mut anew: Vec<Anew> = self.anew.iter().filter(is_older).cloned().collect();
        anew.extend(begun);
        anew.sort_unstable();
        Some(Founded {
            id: means.id,
            after: self.id,
            cluster: self.cluster,
            is_copy: self.is_copy,
            offset,
            members,
            groups,
            anew,
        })
    }
}

/// What this node has of a group that was founded anew, until its store knows that.
#[derive(Debug)]
pub(super) struct Renewal {
    saved: Saved,
    anew: Anew,
    /// Whether the store has applied the whole log.
    is_applied: bool,
    /// When the store is asked for the next step; none while it works.
    due_ms: Option<u64>,
}

impl Renewal {
    /// What the node has afterwards.
    fn renewed(&self, me: Member) -> Saved {
        let Renewal { saved, anew, .. } = self;
        if anew.founder != me {
            return Saved {
                vote: saved.vote,
                applied: saved.applied,
                first: saved.applied.0 + 1,
                ..Group::founded(saved.group, Members::default(), 0)
            };
        }
        let mut state = saved.state();
        for entry in &saved.tail {
            state.apply(entry, saved.lack.as_ref());
        }
        let members = Members { voters: vec![me], ..Members::default() };
        Saved {
            ended: state.ended,
            adopted: state.adopted,
            vote: Vote { term: saved.vote.term.max(anew.since.1), given_to: None },
            forgotten_us: state.forgotten_us,
            applied: anew.since,
            first: anew.since.0 + 1,
            ..Group::founded(saved.group, members, anew.offset)
        }
    }

    /// The next change of the store.
    fn commit(&self, me: Member) -> Commit {
        let mut commit = Work::new(self.saved.group).commit;
        commit.may_wait = false;
        if !self.is_applied {
            let tail = self.saved.tail.iter().cloned();
            commit.apply = tail.map(Arc::new).collect();
            return commit;
        }
        let renewed = self.renewed(me);
        let state = State {
            // Who lets go of the group forgets its answers.
            forgotten_us: match renewed.lack {
                Some(_) => u64::MAX,
                None => renewed.forgotten_us,
            },
            members: renewed.members,
            offset: renewed.offset,
            applied: renewed.applied,
            // Some changes may be lost, so readers begin with a list again.
            followed: renewed.followed,
            ended: renewed.ended,
            adopted: renewed.adopted,
        };
        commit.vote = Some(renewed.vote);
        commit.copied = Some(Box::new(Copied {
            state: Some((state, false)),
            lack: renewed.lack,
            ..Copied::default()
        }));
        commit
    }
}

/// Takes out of these groups those that were founded anew since the store wrote them, and those that
/// are copies of another cluster's and have to be.
pub(super) fn take_old(
    me: Member,
    founded: Option<&Founded>,
    kept: &mut BTreeMap<Partition, Saved>,
) -> (BTreeMap<Partition, Renewal>, BTreeMap<Partition, Saved>) {
    let anew = founded.map_or(&[][..], |founded| &founded.anew);
    let old = anew.iter().filter_map(|anew| {
        let is_old = |saved: &&Saved| {
            let has_some = !saved.members.voters.is_empty();
            saved.applied.0 < anew.since.0 && (has_some || anew.founder == me)
        };
        kept.get(&anew.group).filter(is_old)?;
        let saved = kept.remove(&anew.group)?;
        let renewal = Renewal {
            // Who lets go of a group needs nothing of its log.
            is_applied: saved.tail.is_empty() || anew.founder != me,
            saved,
            anew: anew.clone(),
            due_ms: Some(0),
        };
        Some((anew.group, renewal))
    });
    let renewing = old.collect();
    let is_copy = |group: &Partition, saved: &mut Saved| {
        let is_anew = anew.iter().any(|anew| anew.group == *group);
        !is_anew && !saved.members.voters.is_empty()
    };
    let copies = match founded.is_some_and(|founded| founded.is_copy) {
        true => kept.extract_if(.., is_copy).collect(),
        false => BTreeMap::new(),
    };
    (renewing, copies)
}

impl Groups {
    /// These nodes are gone for good: has the others found anew what cannot go on without them.
    pub(super) fn on_recover(&mut self, lost: Option<Vec<NodeId>>) {
        let now_ms = self.shell.now_ms();
        if lost.is_some() {
            let founded = self.founding.founded();
            self.anew_before = founded.map_or_else(Vec::new, |founded| founded.anew.clone());
        }
        self.founding.recover(now_ms, lost);
        self.begin_founding();
    }

    /// If this node has a copy of another cluster's disk, its groups begin anew with the other copies. The
    /// first seed sees to that, whenever nodes have come.
    pub(super) fn take_copies(&mut self, is_first: bool) {
        if self.founding.set_apart() {
            // They say nothing until then.
            self.groups.clear();
            self.resting.clear();
            self.shell.begin_again();
            self.found(|_, _, _| {});
        }
        let founded = self.founding.founded();
        let is_copy = founded.is_some_and(|founded| founded.is_copy);
        if is_first && is_copy && !self.founding.is_recovering() {
            self.on_recover(Some(Vec::new()));
        }
    }

    /// The partitions that were founded anew since [`Event::Recover`](super::Event::Recover); none
    /// while that is under way.
    pub fn recovered(&self) -> Option<Vec<Partition>> {
        if self.founding.is_recovering() || self.is_renewing() {
            return None;
        }
        let founded = self.founding.founded().into_iter();
        let anew = founded.flat_map(|founded| &founded.anew);
        let new = anew.filter(|anew| !self.anew_before.contains(anew));
        Some(new.map(|anew| anew.group).collect())
    }

    /// Whether groups are just being founded anew here.
    pub(super) fn is_renewing(&self) -> bool {
        self.reading_ms.is_some() || !self.renewing.is_empty()
    }

    /// Another founding follows on the one that the groups know: they begin again with what the store
    /// has.
    pub(super) fn read_again(&mut self) {
        self.groups.clear();
        self.resting.clear();
        self.shell.begin_again();
        self.reading_ms = Some(u64::MAX);
        self.shell.store(StrictRequest::Kept, Job::Kept);
    }

    /// The store says what it has.
    pub(super) fn on_kept(&mut self, reply: Result<StrictReply, String>) {
        let kept = match reply {
            Ok(StrictReply::Kept(kept)) => kept,
            Ok(_) => return,
            Err(error) => {
                self.shell.report(&error);
                self.reading_ms = Some(self.shell.now_ms() + RETRY_MS);
                return;
            }
        };
        self.reading_ms = None;
        let groups = kept.groups.into_iter();
        self.resting = groups.map(|saved| (saved.group, saved)).collect();
        let founded = self.founding.founded();
        (self.renewing, self.copies) = take_old(self.shell.me, founded, &mut self.resting);
        self.shell.drops = Drops::new(self.resting.values());
        self.layout.begin_again(&mut self.resting);
        let here = self.renewing.values();
        let here = here.filter(|renewal| renewal.anew.founder == self.shell.me);
        let count = here.count();
        if count > 0 {
            self.shell.fault(format!(
                "{count} partitions of strict tables go on with what this node has, without the members \
                 that they had: their last writes may be missing"
            ));
        }
        self.begin_groups();
        self.renew();
    }

    /// Has the store found groups anew, as far as that is due.
    pub(super) fn renew(&mut self) {
        let now_ms = self.shell.now_ms();
        if self.reading_ms.is_some_and(|due_ms| due_ms <= now_ms) {
            self.read_again();
        }
        let me = self.shell.me;
        for (group, renewal) in &mut self.renewing {
            if renewal.due_ms.take_if(|due_ms| *due_ms <= now_ms).is_some() {
                let commit = StrictRequest::Commit(renewal.commit(me));
                self.shell.store(commit, Job::Renew(*group));
            }
        }
    }

    /// The store took a step of that, or could not.
    pub(super) fn on_renewed(&mut self, group: Partition, reply: Result<StrictReply, String>) {
        let Some(renewal) = self.renewing.get_mut(&group) else {
            return;
        };
        let now_ms = self.shell.now.monotonic_ms;
        if let Err(error) = reply {
            renewal.due_ms = Some(now_ms + RETRY_MS);
            return self.shell.report(&error);
        }
        if !std::mem::replace(&mut renewal.is_applied, true) {
            renewal.due_ms = Some(now_ms);
            return self.renew();
        }
        let renewed = renewal.renewed(self.shell.me);
        self.renewing.remove(&group);
        match renewed.lack {
            Some(Lack::Everything) => self.layout.let_go(renewed),
            _ => {
                self.shell.drops.add(group);
                self.resting.insert(group, renewed);
            }
        }
        self.shell.compare_members = true;
        if self.renewing.is_empty() {
            // Whoever asked for this wants to know whether it was enough.
            self.founding.on_rumour(now_ms);
        }
    }
}
