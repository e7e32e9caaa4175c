//! The compact log: its [edits](super::edits), and for each path their [removals](super::removals) there.
//!
//! ```text
//! log  = edits, (path, list)…
//! path = number of keys that it shares with the previous path, number of further keys, key…
//! ```
//!
//! Paths are sorted. A write decodes them, and copies the lists that it does not change.

use std::collections::{BTreeMap, BTreeSet};

use kinfold_reconciler::varint::{Fault, Reader};

use super::edits::{Edit, Edits};
use super::records::{Record, RecordWriter, Records};
use super::removals::{Removal, Removals, Summary};
use super::{MAX_BYTES, MAX_EDITS};
use crate::codec::{self, Decoder};
use crate::digests::Retention;
use crate::state::Actor;
use crate::tree::{Key, Stamp};

/// The keys that lead to a node.
type Path<'a> = Vec<Key<'a>>;

/// A log that is being changed.
pub struct Log<'a> {
    edits: Edits<'a>,
    lists: Vec<(Path<'a>, Removals<'a>)>,
    /// The removals that are not yet in `lists`, oldest first.
    added: BTreeMap<Path<'a>, Vec<Removal<'a>>>,
}

impl<'a> Log<'a> {
    pub fn decode(bytes: &'a [u8], actor_count: usize) -> Result<Self, Fault> {
        let mut reader = Reader::new(bytes);
        let edits = Edits::decode(&mut reader, actor_count)?;
        let (mut decoder, mut lists) = (Decoder { reader, actor_count }, Vec::new());
        while !decoder.reader.is_done() {
            let previous = lists.last().map_or(&[][..], |(path, _): &(Path<'_>, _)| path);
            let path = decoder.next_path(previous)?;
            lists.push((path, Removals::decode(&mut decoder)?));
        }
        Ok(Log { edits, lists, added: BTreeMap::new() })
    }

    fn encode(&self) -> Result<Vec<u8>, Fault> {
        let (mut out, mut buffer, mut previous) = (Vec::new(), Vec::new(), &[][..]);
        self.edits.encode(&mut out);
        let (mut lists, mut added) = (self.lists.iter().peekable(), self.added.iter().peekable());
        loop {
            let next_paths =
                [lists.peek().map(|(path, _)| path), added.peek().map(|(path, _)| *path)];
            let Some(path) = next_paths.into_iter().flatten().min() else { return Ok(out) };
            let list = lists.next_if(|(other, _)| std::ptr::eq(other, path) || other == path);
            let mut list = list.map(|(_, list)| *list).unwrap_or_default().trimmed(&self.edits)?;
            if let Some((_, removals)) = added.next_if(|(other, _)| *other == path) {
                list = list.extended(path, removals, &self.edits, &mut buffer)?;
            }
            if !list.is_empty() {
                codec::put_next_path(&mut out, path, previous);
                list.encode(&mut out);
                previous = path;
            }
        }
    }

    fn add(&mut self, mut record: Record<'a>, retention: Retention) -> Result<(), Fault> {
        self.edits.push(&record.edit);
        while let Some((path, mut tree)) = record.next_removal()? {
            retention.apply(&mut tree, path.iter().any(Key::is_element));
            self.added.entry(path).or_default().push(Removal { edit: record.edit.stamp, tree });
        }
        Ok(())
    }

    /// Encodes the log that has the same edits as `records`.
    pub fn convert(
        records: &'a Records<'_>,
        actors: &[Actor<'_>],
        retention: Retention,
    ) -> Result<Vec<u8>, Fault> {
        let edits = Edits::new(records.horizon, actors.iter().map(|it| it.forgotten).collect());
        let mut log = Log { edits, lists: Vec::new(), added: BTreeMap::new() };
        for record in records.decode(actors.len())? {
            log.add(record, retention)?;
        }
        log.encode()
    }

    /// Encodes the log with the newest edit, and without the edits beyond its limits.
    pub fn append(mut self, record: &'a RecordWriter) -> Result<Vec<u8>, Fault> {
        let decoded = record.decode(self.edits.actor_count())?;
        if record.is_too_large() {
            self.edits.push(&decoded.edit);
            self.edits.truncate(0)?;
        } else {
            self.add(decoded, record.retention())?;
            self.edits.truncate(MAX_EDITS)?;
        }
        // The size of an edit's removals is not stored. Doubling the step limits the attempts to a dozen.
        let mut step = 1;
        loop {
            let bytes = self.encode()?;
            if bytes.len() <= MAX_BYTES || self.edits.count() == 0 {
                return Ok(bytes);
            }
            let count = self.edits.count();
            self.edits.truncate(count.saturating_sub(step).max(u64::from(count > 1)))?;
            step = step.saturating_mul(2);
        }
    }

    /// Encodes the union with another log. `indexes` maps the actors of that to `actors`.
    pub fn join(
        mut self,
        other: &LogReader<'a>,
        indexes: &[usize],
        actors: &[Actor<'_>],
    ) -> Result<Vec<u8>, Fault> {
        let mut edits = self.edits.to_vec()?;
        // Counters do not show which edits a log has: it lacks those that a deletion discarded, even if their
        // actor wrote again.
        let ours = BTreeSet::from_iter(edits.iter().map(|it| (it.stamp.actor, it.stamp.counter)));
        let mut new_edits =
            Vec::from_iter(other.edits.iter().map(|it| (it.stamp.actor, it.stamp.counter)));
        new_edits.retain(|(actor, counter)| !ours.contains(&(indexes[*actor], *counter)));
        new_edits.sort_unstable();
        let is_new = |edit: Stamp| new_edits.binary_search(&(edit.actor, edit.counter)).is_ok();
        let order = |edit: Stamp| (edit.time, edit.counter, actors[edit.actor].key());
        let mut added = BTreeMap::new();
        for (path, list) in other.lists() {
            let mut removals = other.select(list, |removal| is_new(removal.edit))?;
            for Removal { edit, tree } in &mut removals {
                edit.actor = indexes[edit.actor];
                tree.remap(indexes);
            }
            removals.reverse();
            removals.sort_by_key(|removal| order(removal.edit));
            if !removals.is_empty() {
                added.insert(path.to_vec(), removals);
            }
        }

        for edit in other.edits.iter().filter(|edit| is_new(edit.stamp)) {
            edits.push_mut(edit.clone()).remap(indexes);
        }
        edits.sort_by_key(|edit| order(edit.stamp));
        let horizon = self.edits.horizon().max(other.log.edits.horizon());
        let (dropped, kept) = edits.split_at(edits.partition_point(|it| it.stamp.time <= horizon));
        let mut forgotten = Vec::from_iter((0..actors.len()).map(|it| self.edits.forgotten(it)));
        let theirs =
            indexes.iter().zip(0..).map(|(ours, it)| (*ours, other.log.edits.forgotten(it)));
        for (actor, counter) in
            theirs.chain(dropped.iter().map(|it| (it.stamp.actor, it.stamp.counter)))
        {
            forgotten[actor] = forgotten[actor].max(counter);
        }
        (self.edits, self.added) = (Edits::new(horizon, forgotten), added);
        kept.iter().for_each(|edit| self.edits.push(edit));
        self.encode()
    }
}

/// A log whose edits are decoded.
pub struct LogReader<'a> {
    log: Log<'a>,
    /// Oldest first.
    pub edits: Vec<Edit>,
    /// For each actor, the counters and times of its edits, ascending.
    times: Vec<Vec<(u64, u64)>>,
}

impl<'a> LogReader<'a> {
    pub fn new(log: Log<'a>) -> Result<Self, Fault> {
        let (edits, mut times) = (log.edits.to_vec()?, vec![Vec::new(); log.edits.actor_count()]);
        edits
            .iter()
            .for_each(|Edit { stamp, .. }| times[stamp.actor].push((stamp.counter, stamp.time)));
        // An edit can have an earlier time than its actor's previous one, if a deletion discarded that.
        times.iter_mut().for_each(|times| times.sort_unstable());
        Ok(LogReader { log, edits, times })
    }

    /// Returns each path with its removals, which [`Self::select`] decodes.
    pub fn lists(&self) -> impl Iterator<Item = (&[Key<'a>], Removals<'a>)> {
        self.log.lists.iter().map(|(path, list)| (&path[..], *list))
    }

    /// Decodes the selected removals of a list.
    pub fn select(
        &self,
        list: Removals<'a>,
        is_selected: impl Fn(Summary) -> bool,
    ) -> Result<Vec<Removal<'a>>, Fault> {
        let time_of = |edit: Stamp| {
            let times = &self.times[edit.actor];
            let index = times.binary_search_by_key(&edit.counter, |(counter, _)| *counter).ok()?;
            Some(times[index].1)
        };
        list.select(self.times.len(), &time_of, &is_selected)
    }

    /// Decodes the selected removals at exactly this path.
    pub fn select_at(
        &self,
        path: &[Key<'_>],
        is_selected: impl Fn(Summary) -> bool,
    ) -> Result<Vec<Removal<'a>>, Fault> {
        match self.log.lists.binary_search_by(|(other, _)| other[..].cmp(path)) {
            Ok(index) => self.select(self.log.lists[index].1, is_selected),
            Err(_) => Ok(Vec::new()),
        }
    }
}
