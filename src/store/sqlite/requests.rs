//! Routes each store request to the queue of the thread that executes it.
//!
//! Writes, and reads that must be ordered with them, go to the file's writer. Point reads, hint
//! reads and client scans go to the reader threads. Other multi-row reads go to the bulk read
//! thread.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, PoisonError};

use super::files::unrecorded;
use super::reading::reader::{Part, Query, Survey};
use super::strict::changes::StrictChange;
use super::writing::change::Change;
use super::writing::writer::Look;
use super::{Answer, Shared, SqliteStore, file_of};
use crate::Done;
use crate::protocol::changes::Reached;
use crate::protocol::effect::{StoreError, StoreReply, StoreRequest, Stored};

/// Collects the per-file results of a write that was sent to every database file.
struct Gathered {
    left: usize,
    /// The count returned by each database file's writer.
    counts: Vec<u64>,
    failed: Option<StoreError>,
    answer: Option<Answer>,
}

impl SqliteStore {
    /// Sends one write to each database file. Once all have finished, responds with `build_reply`
    /// applied to their counts, or with an error if any failed.
    fn change_all(
        &self,
        changes: impl Iterator<Item = Change>,
        done: Done,
        reply: fn(&Shared, Vec<u64>) -> StoreReply,
    ) {
        let files = self.changes.len();
        let gathered = Arc::new(Mutex::new(Gathered {
            left: files,
            counts: vec![0; files],
            failed: None,
            answer: Some(Answer(Some(done))),
        }));
        for (change, file) in changes.zip(0..) {
            let (gathered, shared) = (gathered.clone(), self.shared.clone());
            let done = move |answered: Stored| {
                let mut gathered = gathered.lock().unwrap_or_else(PoisonError::into_inner);
                gathered.left -= 1;
                match answered {
                    Ok(StoreReply::Count(count)) => gathered.counts[file as usize] = count,
                    Ok(_) => {}
                    Err(error) => gathered.failed = Some(error),
                }
                if gathered.left > 0 {
                    return;
                }
                let counts = std::mem::take(&mut gathered.counts);
                let answered = gathered.failed.take().map_or(Ok(counts), Err);
                let answer = gathered.answer.take();
                drop(gathered);
                if let Some(answer) = answer {
                    answer.give(answered.map(|counts| reply(&shared, counts)));
                }
            };
            self.change(file, change, Box::new(done));
        }
    }

    /// Queues a request for the thread that executes it.
    pub(super) fn take(&self, request: StoreRequest, done: Done) {
        let files = self.changes.len();
        match request {
            StoreRequest::Strict(request) => self.strict.submit(request, done),
            StoreRequest::Read { partition, key } => self.ask(Query::Read {
                partition,
                key,
                part: Part::Whole,
                answer: Answer(Some(done)),
            }),
            StoreRequest::ReadState { partition, key } => self.ask(Query::Read {
                partition,
                key,
                part: Part::State,
                answer: Answer(Some(done)),
            }),
            StoreRequest::Recall { partition, key, once, brief } => self.ask(Query::Read {
                partition,
                key,
                part: self.shared.recall(partition, once, brief),
                answer: Answer(Some(done)),
            }),
            StoreRequest::Update { partition, key, mutation, hints } => {
                let change = Change::Update { partition, key, mutation, hints };
                self.change(file_of(partition, files), change, done);
            }
            StoreRequest::AddHints { partition, key, hints } => {
                let change = Change::AddHints { partition, key, hints };
                self.change(file_of(partition, files), change, done);
            }
            StoreRequest::Hints { target, limit } => {
                let answer = Answer(Some(done));
                self.ask(Query::Hints { target, limit, answer });
            }
            StoreRequest::DropHints { hints } => self.drop_hints(hints, done),
            StoreRequest::CountHints => {
                let answer = Answer(Some(done));
                self.ask(Query::CountHints { answer });
            }
            StoreRequest::PutMeta { name, bytes } => {
                let done = unrecorded::noting(&self.data_dir, name, done);
                // With strict tables, always fsync metadata. If power loss left it stale, the node
                // would appear restored from a backup and would discard its strict-table data.
                let is_synced = self.strict.get().is_some();
                self.change(0, Change::PutMeta { name, bytes, is_synced }, done);
            }
            StoreRequest::Derive { partition, after, limit } => {
                let look = Look::Derive { partition, after, limit };
                self.look(partition, look, done);
            }
            StoreRequest::CountHintsOf { partition } => {
                self.look(partition, Look::CountHintsOf(partition), done);
            }
            StoreRequest::Leaves { partition, buckets, width, limit } => {
                let survey = Survey::Leaves { buckets, width, limit };
                self.survey(partition, survey, done);
            }
            StoreRequest::ReadMany { partition, keys, max_bytes } => {
                self.survey(partition, Survey::ReadMany { keys, max_bytes }, done)
            }
            StoreRequest::Scan { partition, scan } => {
                self.survey(partition, Survey::Scan(scan), done);
            }
            StoreRequest::Changes { ask, class, max_bytes } => {
                self.ask(Query::Changes { ask, class, max_bytes, answer: Answer(Some(done)) })
            }
            StoreRequest::KeepChanges(retention) => {
                if let Some(strict) = self.strict.get() {
                    let age = Change::Strict(StrictChange::Age(retention.clone()));
                    // Errors are ignored, because the next retention request repeats this cleanup.
                    strict.change(0, age, Box::new(|_| {}));
                }
                let works = (0..files).map(|_| Change::Keep(retention.clone()));
                self.change_all(works, done, |shared, heads| {
                    StoreReply::Kept(Reached {
                        log: shared.incarnation.load(Ordering::SeqCst),
                        after: heads,
                    })
                });
            }
            StoreRequest::NoteAgreed { log, period, agreed } => {
                let works = (0..files as u32).map(|file| {
                    let agreed = agreed.iter().copied();
                    let here = agreed.filter(|agreed| file_of(agreed.partition, files) == file);
                    Change::NoteAgreed { log, period, agreed: here.collect() }
                });
                self.change_all(works, done, |_, _| StoreReply::Done);
            }
            StoreRequest::AgeKeys { turn } => {
                let works = (0..files).map(|_| Change::AgeKeys { turn });
                self.change_all(works, done, |_, more| StoreReply::Count(more.into_iter().sum()));
            }
            StoreRequest::ForgetDamaged { partition, keys } => {
                let change = Change::ForgetDamaged { partition, keys };
                self.change(file_of(partition, files), change, done);
            }
            StoreRequest::Forget { partition, items, hints } => {
                let change = Change::Forget { partition, items, hints };
                self.change(file_of(partition, files), change, done);
            }
        }
    }
}
