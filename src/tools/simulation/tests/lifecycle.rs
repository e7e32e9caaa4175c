//! Checks every short history of one item against the rules of deletion and expiry.
//!
//! Two [`sites`] each have a replica of the item, and a real coordinator. A history is a sequence of
//! requests, ten seconds apart. Each follows a read at its site, and has that read's context. Between
//! two requests, the item can expire, the sites can exchange their states, and they can purge it. The
//! [`oracle`] evaluates the reads at both sites, and a read of their joined states.

mod oracle;
mod sites;

use std::collections::BTreeMap;

use kinfold_causality::planted_bugs::{Bug, assert_detects};
use kinfold_protocol::replica::Row;

use self::oracle::{EventSet, Oracle};
use self::sites::{Clocks, Sites, TableKind};

/// The time between two requests.
const STEP_MS: u64 = 10_000;

/// What a write says about the expiry.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Ttl {
    Keep,
    /// Ends before the next request.
    Short,
    /// Ends after the next request.
    Long,
    Never,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Request {
    /// Adds an element: with a PUT of what was read, or with an operation.
    Write(Ttl),
    /// Adds a field to a document, without a context.
    Patch,
    Delete,
}

/// What happens before a request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Prelude {
    Nothing,
    /// The sites exchange their states.
    Sync,
    /// The request's site removes the values of an item that has ended.
    Removal,
    /// The sites exchange their states, and tombstone GC purges the row at both.
    Purge,
}

/// A prelude, the index of a site, and the request that it receives.
type Step = (Prelude, usize, Request);

/// The state after a history.
#[derive(Clone, Default)]
struct World {
    steps: Vec<Step>,
    rows: [Row; 2],
    /// The events that each site has seen.
    known: [EventSet; 2],
    oracle: Oracle,
}

/// A broken rule.
type Violation = String;

impl World {
    fn sync(&mut self) {
        let [east, west] = &mut self.rows;
        let old_east = east.set.clone();
        east.set.sync(&west.set);
        west.set.sync(&old_east);
        self.known = [self.known[0] | self.known[1]; 2];
    }

    /// Reads the item at a site, and evaluates the result.
    fn read(&self, sites: &mut Sites, site: usize) -> Result<sites::Read, Violation> {
        let read = sites.read(site, &self.rows[site]);
        self.oracle.check(sites.kind, self.known[site], sites.now_us(), read.item)?;
        Ok(read)
    }

    /// Lets a site remove the item. Returns false if it exists, or has no values.
    fn remove(&mut self, sites: &mut Sites, site: usize) -> Result<bool, Violation> {
        if self.rows[site].set.is_absent() || self.read(sites, site)?.item.is_some() {
            return Ok(false);
        }
        sites.remove_ended(&mut self.rows[site]);
        if !self.rows[site].set.is_absent() {
            return Err("rule 1: an item that reads as absent stays on disk".to_owned());
        }
        self.known[site] = self.oracle.on_removal(sites.kind, self.known[site], sites.now_us());
        Ok(true)
    }

    /// Returns the state after a prelude, or `None` if it would change nothing.
    fn after_prelude(
        &self,
        sites: &mut Sites,
        (prelude, site): (Prelude, usize),
    ) -> Result<Option<World>, Violation> {
        let mut world = self.clone();
        let has_changed = match prelude {
            Prelude::Nothing => true,
            Prelude::Sync => {
                world.sync();
                world.known != self.known
            }
            Prelude::Removal => world.remove(sites, site)?,
            Prelude::Purge => {
                world.sync();
                world.remove(sites, site)?;
                let set = &world.rows[site].set;
                let is_tombstone = set.is_absent() && !set.is_empty();
                world = World { steps: world.steps, ..World::default() };
                is_tombstone
            }
        };
        Ok(has_changed.then_some(world))
    }

    /// Executes a request that follows `read`.
    fn execute(&mut self, sites: &mut Sites, read: &sites::Read) -> Result<(), Violation> {
        let &(_, site, request) = self.steps.last().expect("the step is recorded");
        let element = self.steps.len() - 1;
        let outcome = sites.write(site, &mut self.rows[site], (request, element), read);
        let attempt = oracle::Attempt { request, element, read: read.item, at_us: sites.now_us() };
        self.known[site] =
            self.oracle.on_request(sites.kind, self.known[site], attempt, outcome)?;
        self.read(sites, site)?;
        self.check_joined(sites)
    }

    /// Evaluates the item as it would be if the sites exchanged their states now.
    fn check_joined(&self, sites: &mut Sites) -> Result<(), Violation> {
        let mut joined = self.clone();
        joined.sync();
        if joined.read(sites, 0)?.item.is_none() {
            joined.remove(sites, 0)?;
        }
        Ok(())
    }
}

/// What a search has found.
#[derive(Default)]
struct Report {
    history_count: usize,
    /// The number of histories with each violation, and the first of them. None is extended.
    violations: BTreeMap<Violation, (usize, Vec<Step>)>,
}

impl Report {
    fn record<T>(&mut self, steps: &[Step], result: Result<T, Violation>) -> Option<T> {
        let count =
            |violation| self.violations.entry(violation).or_insert((0, steps.to_vec())).0 += 1;
        result.map_err(count).ok()
    }
}

/// Checks all histories of up to `depth` requests. The nodes' time only advances, so the search is
/// breadth-first.
fn search((kind, clocks): (TableKind, Clocks), depth: usize) -> Report {
    use Prelude::{Nothing, Purge, Removal, Sync};
    let (mut sites, mut report) = (Sites::start(kind, clocks), Report::default());
    let mut worlds = vec![World::default()];
    for level in 0..depth {
        let mut successors = Vec::new();
        let starts = [Nothing, Sync, Removal, Purge].map(|prelude| [(prelude, 0), (prelude, 1)]);
        for (world, &(prelude, site)) in
            worlds.iter().flat_map(|it| starts.as_flattened().iter().map(move |start| (it, start)))
        {
            // With equal clocks, the sites are interchangeable.
            if level == 0 && site == 1 && clocks == Clocks::Right {
                continue;
            }
            let prepared = world.after_prelude(&mut sites, (prelude, site));
            let Some(world) = report.record(&world.steps, prepared).flatten() else { continue };
            let Some(read) = report.record(&world.steps, world.read(&mut sites, site)) else {
                continue;
            };
            let requests =
                kind.requests().filter(|it| read.item.is_some() || *it != Request::Delete);
            for request in requests {
                let mut next = world.clone();
                next.steps.push((prelude, site, request));
                report.history_count += 1;
                let result = next.execute(&mut sites, &read);
                successors.extend(report.record(&next.steps, result).map(|()| next));
            }
        }
        worlds = successors;
        sites.advance(STEP_MS);
    }
    sites.advance(2 * STEP_MS);
    for world in worlds {
        report.record(&world.steps, world.check_joined(&mut sites));
    }
    report
}

fn assert_no_violations(reports: impl IntoIterator<Item = ((TableKind, Clocks), Report)>) {
    let mut lines = Vec::new();
    for (setup, report) in reports {
        println!("{setup:?}: {} histories", report.history_count);
        assert!(report.history_count > 0);
        for (violation, (count, steps)) in report.violations {
            lines.push(format!("{setup:?}: {violation}; {count} histories, such as {steps:?}"));
        }
    }
    assert!(lines.is_empty(), "{}", lines.join("\n"));
}

fn check_all_histories(clocks: Clocks, depth: usize) {
    let setups = TableKind::ALL.map(|kind| (kind, clocks));
    assert_no_violations(setups.map(|setup| (setup, search(setup, depth))));
}

#[test]
fn histories_of_three_requests_follow_the_rules() {
    check_all_histories(Clocks::OneFast, 3);
}

#[test]
#[ignore = "full tier"]
fn histories_of_four_requests_follow_the_rules() {
    check_all_histories(Clocks::Right, 4);
}

/// Asserts that the histories of one kind of table show a planted bug as `violation`.
fn assert_finds(bug: impl Bug, violation: &str, setup: (TableKind, Clocks), depth: usize) {
    assert_detects(bug, violation, || {
        assert_no_violations([(setup, search(setup, depth))]);
    });
}

#[test]
#[ignore = "full tier"]
fn finds_planted_bugs() {
    use kinfold_causality::planted_bugs::PlantedBug::{
        ExpiredValueResurrected, ExpiryForgotten, IncarnationNamedByTimestamp,
        KeptTtlCountsAsChange, LostValueStays,
    };
    use kinfold_protocol::planted_bugs::PlantedBug::{
        PatchCreatesPurgedItem, WriteStampedByLocalClock,
    };
    let right = |kind| (kind, Clocks::Right);
    assert_finds(LostValueStays, "stays on disk", right(TableKind::Lww), 3);
    assert_finds(PatchCreatesPurgedItem, "a patch creates", right(TableKind::DeleteWins), 1);
    assert_finds(ExpiredValueResurrected, "rule 1", right(TableKind::OrSet), 3);
    assert_finds(KeptTtlCountsAsChange, "rule 3", right(TableKind::OrSet), 3);
    assert_finds(ExpiryForgotten, "rule 1", right(TableKind::OrSet), 4);
    assert_finds(WriteStampedByLocalClock, "rule", (TableKind::Lww, Clocks::OneFast), 2);
    assert_finds(IncarnationNamedByTimestamp, "rule 2", right(TableKind::EditWins), 3);
}
