//! Forced reconfiguration of Raft groups that have permanently lost their majority.
//!
//! An operator declares which nodes are lost, and the survivors agree on a new bootstrap decision
//! (see the `bootstrap` module). Groups that still have a quorum are unchanged. Every other group
//! is *reset*: the replica with the most up-to-date log applies all of it and becomes the only
//! voter, with a log that restarts far beyond all known indexes. The other replicas are discarded,
//! and members are added back through ordinary membership changes.
//!
//! Nodes ignore peers with an older bootstrap id, which fences a lost node that returns.
//!
//! Guarantees: everything in the chosen survivor's log is preserved. No version is assigned twice.
//! The versions of all items in a reset group increase, because their latest writes may be lost.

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

/// How many log indexes a reset group skips. More than can be in flight, so an index shows whether
/// a replica's state predates the reset.
const SKIPPED: Index = 1 << 20;
/// A margin for versions that only the lost members knew of: more than a group writes in days. It
/// matters only if clocks were wrong, since the current time plus [`MAX_VERSION_LEAD_US`] otherwise
/// exceeds all versions.
const UNKNOWN_VERSIONS: u64 = 1 << 36;
/// The delay before a failed store request is retried, in milliseconds.
const RETRY_MS: u64 = 1_000;

/// The forced reconfiguration of one Raft group.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
pub(in super::super) struct Anew {
    pub group: Partition,
    /// The group's only member right after the reset.
    pub founder: Member,
    /// The index and term after which the new log starts.
    pub since: (Index, Term),
    /// The offset between log indexes and item versions after the reset.
    pub offset: u64,
}

impl Anew {
    /// Returns true if the log position and the version offset are within bounds.
    pub fn is_well_formed(&self) -> bool {
        in_range(&[self.since.0, self.since.1, self.offset])
    }

    /// Returns the version to which all items from before the reset are raised.
    pub fn version(&self) -> Version {
        Version(self.since.0 + self.offset)
    }

    /// Plans the reset of a group. Returns `None` if the group is still available with the
    /// surviving members.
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
        // If no replica survives, the group restarts empty.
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
    /// Returns the next bootstrap decision for the surviving members, or `None` if no group needs a
    /// reset.
    pub(super) fn renewed(
        &self,
        means: &Means,
        promises: &BTreeMap<Member, Vec<Holding>>,
        owners: &[(Partition, Vec<NodeId>)],
    ) -> Option<Founded> {
        let owners = owners.iter();
        let begun = owners.filter_map(|(group, owners)| Anew::judge(*group, owners, promises));
        // In a cloned cluster, do not restart a group empty, because a node that has yet to join
        // may hold its data.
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

/// A group reset that has been decided but not yet persisted on this node.
#[derive(Debug)]
pub(super) struct Renewal {
    saved: Saved,
    anew: Anew,
    /// True once the store has applied the whole old log.
    is_applied: bool,
    /// When to submit the next store commit, or `None` while one is in flight.
    due_ms: Option<u64>,
}

impl Renewal {
    /// Returns this node's stored state of the group after the reset.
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

    /// Builds the next store commit: first one that applies the remaining log, then one that
    /// installs the new state.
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
            // A discarded replica also expires all its deduplication records.
            forgotten_us: match renewed.lack {
                Some(_) => u64::MAX,
                None => renewed.forgotten_us,
            },
            members: renewed.members,
            offset: renewed.offset,
            applied: renewed.applied,
            // Changes may have been lost, so change feed readers must start over with a full scan.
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

/// Removes and returns the stored groups that predate a reset, and the cloned groups that still
/// need one.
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
            // A replica that is being discarded need not apply its log.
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
    /// Starts a forced reconfiguration without the permanently lost nodes, or cancels it for
    /// `None`.
    pub(super) fn on_recover(&mut self, lost: Option<Vec<NodeId>>) {
        let now_ms = self.shell.now_ms();
        if lost.is_some() {
            let founded = self.founding.founded();
            self.anew_before = founded.map_or_else(Vec::new, |founded| founded.anew.clone());
        }
        self.founding.recover(now_ms, lost);
        self.begin_founding();
    }

    /// Stops the groups if this node's disk was cloned from another cluster. The first seed then
    /// starts a forced reconfiguration, and repeats it whenever nodes join.
    pub(super) fn take_copies(&mut self, is_first: bool) {
        if self.founding.set_apart() {
            // Cloned groups must send no messages until they are reset.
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

    /// Returns the partitions that were reset since [`Event::Recover`](super::Event::Recover), or
    /// `None` while the recovery is in progress.
    pub fn recovered(&self) -> Option<Vec<Partition>> {
        if self.founding.is_recovering() || self.is_renewing() {
            return None;
        }
        let founded = self.founding.founded().into_iter();
        let anew = founded.flat_map(|founded| &founded.anew);
        let new = anew.filter(|anew| !self.anew_before.contains(anew));
        Some(new.map(|anew| anew.group).collect())
    }

    /// Returns true while this node is reloading its groups or persisting resets.
    pub(super) fn is_renewing(&self) -> bool {
        self.reading_ms.is_some() || !self.renewing.is_empty()
    }

    /// Stops all groups and reloads them from the store, after a new bootstrap decision.
    pub(super) fn read_again(&mut self) {
        self.groups.clear();
        self.resting.clear();
        self.shell.begin_again();
        self.reading_ms = Some(u64::MAX);
        self.shell.store(StrictRequest::Kept, Job::Kept);
    }

    /// Restarts the groups from the state that the store has reloaded.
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

    /// Submits the store commits of pending resets, and retries a failed reload, when due.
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

    /// Handles the completion or failure of a reset's store commit.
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
            // Run another round right away, so that the initiator learns whether the recovery is
            // complete.
            self.founding.on_rumour(now_ms);
        }
    }
}
