//! Explores all interleavings of two writers of a [log](super::log), which may crash at any step.
//!
//! In every state, a reader must find each partition's rows once and in order, and whatever it has
//! read earlier must be unchanged.

mod procedures;

use std::collections::{BTreeMap, HashSet};
use std::hash::Hash;

use kinfold_strict::request::Version;

use super::log::{Head, ShardPolicy, Span};

const MAX_ROWS: u64 = 3;
const POLICY: ShardPolicy = ShardPolicy { shard_count: 2, rollover_ms: 0, retention_ms: 1_000 };

#[derive(Clone, Copy, PartialEq, Debug)]
enum Bug {
    /// The head is replaced without a comparison.
    BlindWrite,
    /// Pages are stored after the head that lacks their spans.
    PagesLast,
    /// A page includes spans that no head has committed.
    UncommittedPage,
}

/// The remaining writes of an append, last first.
type Writes = Vec<Write>;

#[derive(Clone, PartialEq, Eq, Hash)]
enum Write {
    Page(u64, Vec<Span>),
    Head { expected: Box<Head>, new: Head },
}

#[derive(Clone, PartialEq, Eq, Hash)]
struct World {
    /// The newest version of each partition.
    histories: [u64; 2],
    head: Head,
    pages: BTreeMap<u64, Vec<Span>>,
    writers: [Writes; 2],
}

impl World {
    /// Returns the spans of the log, or `None` if a page is missing.
    fn read(&self) -> Option<Vec<Span>> {
        let pages = (0..self.head.paged_count / self.head.page_len)
            .map(|page| self.pages.get(&page).cloned());
        Some([pages.collect::<Option<Vec<_>>>()?.concat(), self.head.spans.clone()].concat())
    }

    /// Plans an append by a node that has seen one partition up to `until`.
    fn plan(&self, (partition, until): (u32, u64), rolls_over: bool, bug: Option<Bug>) -> Writes {
        let mut new = self.head.clone();
        let mut pages = new.take_full_pages();
        new.append(partition, (Version(0), Version(until)), 0);
        if bug == Some(Bug::UncommittedPage) {
            pages.extend(new.take_full_pages());
        }
        if rolls_over {
            new.roll_over(POLICY, 0);
        }
        let mut writes =
            Vec::from_iter(pages.into_iter().map(|(number, spans)| Write::Page(number, spans)));
        let position = if bug == Some(Bug::PagesLast) { writes.len() } else { 0 };
        writes.insert(position, Write::Head { expected: self.head.clone().into(), new });
        writes
    }

    fn successors(&self, bug: Option<Bug>) -> Vec<World> {
        let mut successors = Vec::new();
        let mut step = |change: &dyn Fn(&mut World)| {
            successors.push(self.clone());
            change(successors.last_mut().expect("a world"));
        };
        for index in 0..2 {
            if self.histories.iter().sum::<u64>() < MAX_ROWS {
                step(&|world| world.histories[index] += 1);
            }
            if !self.writers[index].is_empty() {
                step(&|world| world.writers[index].clear());
                step(&|world| match world.writers[index].pop().expect("a write") {
                    Write::Page(number, spans) => drop(world.pages.insert(number, spans)),
                    Write::Head { expected, new }
                        if *expected == world.head || bug == Some(Bug::BlindWrite) =>
                    {
                        world.head = new;
                    }
                    Write::Head { .. } => world.writers[index].clear(),
                });
                continue;
            }
            for (partition, newest) in (0..).zip(self.histories) {
                for (until, rolls_over) in
                    (1..=newest).flat_map(|until| [(until, false), (until, true)])
                {
                    if !rolls_over || self.head.epochs.len() == 1 {
                        step(&|world| {
                            world.writers[index] = self.plan((partition, until), rolls_over, bug)
                        });
                    }
                }
            }
        }
        successors
    }

    fn is_valid_after(&self, previous: &World) -> bool {
        let (Some(spans), Some(earlier_spans)) = (self.read(), previous.read()) else {
            return false;
        };
        let mut covered = [Version(0); 2];
        let mut is_next = |span: &Span| {
            std::mem::replace(&mut covered[span.partition as usize], span.until) == span.after
        };
        spans.starts_with(&earlier_spans)
            && spans.iter().all(&mut is_next)
            && covered == [0, 1].map(|partition| self.head.covered(partition))
            && previous.head.epochs[0].end.is_none_or(|end| self.head.epochs[0].end == Some(end))
            && self.head.epochs.windows(2).all(|pair| pair[0].end == Some(pair[1].start))
    }
}

/// Returns the number of reachable states, or `None` if one is invalid.
fn explore(bug: Option<Bug>) -> Option<usize> {
    let initial = World {
        histories: [0; 2],
        head: Head::new(1, 1, 0),
        pages: BTreeMap::new(),
        writers: Default::default(),
    };
    count_states(initial, |world| world.successors(bug), World::is_valid_after)
}

/// Visits every reachable state. Returns `None` if one is invalid after its predecessor.
fn count_states<W: Clone + Eq + Hash>(
    initial: W,
    successors: impl Fn(&W) -> Vec<W>,
    is_valid_after: impl Fn(&W, &W) -> bool,
) -> Option<usize> {
    let (mut seen, mut pending) = (HashSet::from([initial.clone()]), vec![initial]);
    while let Some(world) = pending.pop() {
        for next in successors(&world) {
            is_valid_after(&next, &world).then_some(())?;
            if seen.insert(next.clone()) {
                pending.push(next);
            }
        }
    }
    Some(seen.len())
}

#[test]
#[ignore = "full tier"]
fn log_is_append_only_and_has_each_row_once() {
    assert!(explore(None).is_some_and(|states| states > 1_000));
}

#[test]
fn planted_bugs_are_found() {
    for bug in [Bug::BlindWrite, Bug::PagesLast, Bug::UncommittedPage] {
        assert_eq!(explore(Some(bug)), None, "{bug:?}");
    }
}
