//! An exhaustive model of tombstone GC and expiry of one item in two and three linked clusters.
//!
//! Each cluster is one replica here; other models cover the protocol within a cluster. The model
//! has no clock. A tombstone can arrive long after it was written, and that of an expired item has
//! the timestamp of the last write, so any tombstone may be old enough to purge.
//!
//! Safety holds under every schedule. With three sites, a tombstone can circulate for as long as
//! links keep stalling for an entire GC cycle, so the loop check assumes that such stalls end.

use std::collections::{BTreeSet, VecDeque};

/// A deliberate error in the model's rules.
#[derive(Clone, Copy, PartialEq, Debug)]
enum Bug {
    /// A site purges without waiting for the others.
    PurgesByAge,
    /// A site purges once any other site has applied the tombstone.
    WaitsForOneSite,
    /// A site purges without first applying what the others sent before they had the tombstone.
    SkipsDrain,
    /// The tombstone of an expired item is purged at once, because every site expires items itself.
    ExpiryIsNotHeld,
    /// A failed link resumes.
    ResumesAfterGap,
    /// A site stores and logs a state that it already has.
    StoresEchoes,
    /// A tombstone also deletes concurrent writes.
    DeleteWins,
}

#[derive(Clone, Copy, PartialEq, Debug)]
enum Violation {
    Resurrection,
    LostWrite,
    Divergence,
    Loop,
}

/// A sibling set, with one bit for each write.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Item {
    context: u8,
    siblings: u8,
}

impl Item {
    fn join(self, other: Item) -> Item {
        let context = self.context | other.context;
        Item { context, siblings: context & !self.superseded() & !other.superseded() }
    }

    fn superseded(self) -> u8 {
        self.context & !self.siblings
    }
}

/// How far a link's destination is from releasing its own tombstone.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
enum Hold {
    #[default]
    Held,
    /// The source has reported that it applied the tombstone.
    Acknowledged,
    /// A read that started after that report is in flight.
    Draining,
    Released,
}

#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Link {
    has_unread_change: bool,
    in_flight: Option<Item>,
    hold: Hold,
    has_failed: bool,
}

impl Link {
    fn is_idle(&self) -> bool {
        !self.has_unread_change && self.in_flight.is_none()
    }
}

#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
struct State {
    items: [Item; 3],
    /// Indexed by source, then destination.
    links: [[Link; 3]; 3],
    /// Whether all working links have been idle at some time since each site's last change.
    is_settled: [bool; 3],
    /// The writes that are not deletes.
    values: u8,
    values_with_ttl: u8,
    write_count: u8,
    fault_count: u8,
    /// For the checks: the writes that each site has ever seen superseded.
    superseded: [u8; 3],
    /// For the checks: the writes that a client has replaced, or that have expired.
    removed: u8,
}

#[derive(Clone, Copy)]
struct Model {
    sites: usize,
    max_writes: u8,
    max_faults: u8,
    /// Whether other events can occur between reading a state and applying it.
    has_delays: bool,
    /// Whether to ignore loops in which a link stalls from a tombstone's arrival until its purge.
    stalls_end: bool,
    bug: Option<Bug>,
}

impl Model {
    fn peers(&self, site: usize) -> impl Iterator<Item = usize> + use<> {
        (0..self.sites).filter(move |peer| *peer != site)
    }

    fn store(&self, mut state: State, site: usize, item: Item) -> State {
        state.items[site] = item;
        state.is_settled[site] = false;
        state.superseded[site] |= item.superseded();
        for peer in self.peers(site) {
            // A purge is not logged.
            state.links[site][peer].has_unread_change |= item != Item::default();
            state.links[peer][site].hold = Hold::Held;
        }
        state
    }

    /// Adds the states after a write, a delete or an expiry at `site`.
    fn client_steps(&self, state: State, site: usize, next: &mut Vec<State>) {
        let item = state.items[site];
        let values = item.siblings & state.values;
        let state = State { removed: state.removed | values, ..state };
        if values != 0 && values & !state.values_with_ttl == 0 {
            next.push(self.store(state, site, Item { siblings: 0, ..item }));
        }
        // The sites are symmetric, so the first write is at site 0.
        if state.write_count == self.max_writes || (state.write_count == 0 && site > 0) {
            return;
        }
        let dot = 1 << state.write_count;
        let mut state =
            self.store(state, site, Item { context: item.context | dot, siblings: dot });
        state.write_count += 1;
        next.extend((values != 0).then_some(state));
        state.values |= dot;
        next.extend([state, State { values_with_ttl: state.values_with_ttl | dot, ..state }]);
    }

    /// Adds the states after a link repeats a change (failover, or an old checkpoint) or fails.
    fn fault_steps(&self, mut state: State, (from, to): (usize, usize), next: &mut Vec<State>) {
        if state.fault_count < self.max_faults {
            state.fault_count += 1;
            let link = Link { in_flight: None, ..state.links[from][to] };
            let hold = if link.hold == Hold::Released { link.hold } else { Hold::Held };
            state.links[from][to] = Link { has_unread_change: true, hold, ..link };
            next.push(state);
            state.links[from][to].has_failed = true;
            next.push(state);
        }
    }

    fn purge(&self, state: State, site: usize) -> Option<State> {
        let item = state.items[site];
        let mut links = self.peers(site).map(|peer| state.links[peer][site]);
        let is_released = |link: Link| link.hold == Hold::Released || link.has_failed;
        let may_purge = match self.bug {
            Some(Bug::PurgesByAge) => true,
            Some(Bug::ExpiryIsNotHeld) if item.siblings == 0 => true,
            Some(Bug::WaitsForOneSite) => links.any(is_released),
            Some(Bug::SkipsDrain) => links.all(|link| link.hold != Hold::Held),
            _ => links.all(is_released),
        };
        (may_purge && state.has_tombstone(site)).then(|| self.store(state, site, Item::default()))
    }

    /// Applies the state that is in flight on a link, or else reads the next one.
    fn pull(&self, mut state: State, (from, to): (usize, usize)) -> Option<State> {
        let link = &mut state.links[from][to];
        let Some(received) = link.in_flight.take() else {
            if link.hold == Hold::Acknowledged {
                link.hold = Hold::Draining;
            } else if !link.has_unread_change {
                return None;
            }
            let has_change = std::mem::take(&mut link.has_unread_change);
            link.in_flight = Some(if has_change { state.items[from] } else { Item::default() });
            return if self.has_delays { Some(state) } else { self.pull(state, (from, to)) };
        };
        if link.hold == Hold::Draining {
            link.hold = Hold::Released;
        }
        let mut joined = state.items[to].join(received);
        if self.bug == Some(Bug::DeleteWins) && received.siblings & !state.values != 0 {
            joined.siblings &= !state.values;
        }
        let is_stored = joined != state.items[to] || self.bug == Some(Bug::StoresEchoes);
        Some(if is_stored { self.store(state, to, joined) } else { state })
    }

    /// Returns the states after one step of replication or tombstone GC.
    fn background_steps(&self, mut state: State) -> Vec<State> {
        let mut links = state.links.as_flattened().iter();
        if self.stalls_end && links.all(|link| link.is_idle() || link.has_failed) {
            state.is_settled = [0, 1, 2].map(|site| state.has_tombstone(site));
        }
        let mut next = Vec::new();
        for to in 0..self.sites {
            next.extend(self.purge(state, to).filter(|_| state.is_settled[to] || !self.stalls_end));
            for from in self.peers(to) {
                let link = state.links[from][to];
                if link.has_failed && self.bug != Some(Bug::ResumesAfterGap) {
                    continue;
                }
                next.extend(self.pull(state, (from, to)));
                let is_applied = state.has_tombstone(to) && state.links[to][from].is_idle();
                if is_applied && link.hold == Hold::Held {
                    let mut state = state;
                    state.links[from][to].hold = Hold::Acknowledged;
                    next.push(state);
                }
            }
        }
        next
    }

    fn check(&self, state: State, is_idle: bool) -> Result<(), Violation> {
        let values = |site: usize| state.items[site].siblings & state.values;
        let must_agree = is_idle && !state.links.as_flattened().iter().any(|link| link.has_failed);
        for site in 0..self.sites {
            if values(site) & state.superseded[site] != 0 {
                return Err(Violation::Resurrection);
            }
            if must_agree && state.values & !state.removed & !values(site) != 0 {
                return Err(Violation::LostWrite);
            }
            if must_agree && (state.items[site] != state.items[0] || state.has_tombstone(site)) {
                return Err(Violation::Divergence);
            }
        }
        Ok(())
    }

    /// Checks every reachable state, and returns their number. Background steps are followed depth
    /// first, so that a state that is reached from itself reveals a loop.
    fn explore(&self) -> Result<usize, Violation> {
        let (mut visited, mut path) = (BTreeSet::new(), BTreeSet::new());
        let mut roots = VecDeque::from([State::default()]);
        while let Some(root) = roots.pop_front() {
            let mut stack = vec![(root, false)];
            while let Some((state, is_finished)) = stack.pop() {
                if is_finished {
                    path.remove(&state);
                } else if visited.insert(state) {
                    let steps = self.background_steps(state);
                    self.check(state, steps.is_empty())?;
                    path.insert(state);
                    stack.push((state, true));
                    stack.extend(steps.into_iter().map(|step| (step, false)));
                    let mut next = Vec::new();
                    for site in 0..self.sites {
                        self.client_steps(state, site, &mut next);
                        next.extend(self.purge(state, site));
                        for peer in self.peers(site) {
                            self.fault_steps(state, (site, peer), &mut next);
                        }
                    }
                    roots.extend(next);
                } else if path.contains(&state) {
                    return Err(Violation::Loop);
                }
            }
        }
        Ok(visited.len())
    }
}

impl State {
    fn has_tombstone(&self, site: usize) -> bool {
        self.items[site].context != 0 && self.items[site].siblings & self.values == 0
    }
}

const TWO_SITES: Model = Model {
    sites: 2,
    max_writes: 3,
    max_faults: 1,
    has_delays: true,
    stalls_end: false,
    bug: None,
};
const THREE_SITES: Model = Model {
    sites: 3,
    max_writes: 2,
    max_faults: 0,
    has_delays: false,
    stalls_end: true,
    bug: None,
};

fn assert_correct(model: Model) {
    println!("{} sites: {} states", model.sites, model.explore().expect("no violation"));
}

#[test]
#[ignore = "full tier"]
fn two_sites_converge_and_purge_without_resurrection() {
    assert_correct(TWO_SITES);
}

#[test]
#[ignore = "full tier"]
fn three_sites_converge_and_purge_without_resurrection() {
    assert_correct(THREE_SITES);
    assert_correct(Model { max_writes: 1, max_faults: 1, ..THREE_SITES });
}

#[test]
#[ignore = "long tier"]
fn larger_models_have_no_violation() {
    assert_correct(Model { max_faults: 2, ..TWO_SITES });
    assert_correct(Model { max_faults: 1, ..THREE_SITES });
    assert_correct(Model { max_writes: 1, has_delays: true, ..THREE_SITES });
}

#[test]
fn model_detects_planted_bugs() {
    let two_sites = Model { stalls_end: true, ..TWO_SITES };
    for (bug, model, violation) in [
        (Bug::PurgesByAge, TWO_SITES, Violation::Loop),
        (Bug::PurgesByAge, two_sites, Violation::Resurrection),
        (Bug::WaitsForOneSite, THREE_SITES, Violation::Resurrection),
        (Bug::SkipsDrain, two_sites, Violation::Resurrection),
        (Bug::ExpiryIsNotHeld, two_sites, Violation::Resurrection),
        (Bug::ResumesAfterGap, two_sites, Violation::Resurrection),
        (Bug::StoresEchoes, two_sites, Violation::Loop),
        (Bug::DeleteWins, two_sites, Violation::LostWrite),
    ] {
        assert_eq!(Model { bug: Some(bug), ..model }.explore(), Err(violation), "{bug:?}");
    }
}
