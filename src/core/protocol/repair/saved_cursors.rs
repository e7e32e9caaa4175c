//! Saves the positions of long background work, so that it resumes after a restart.
//!
//! Guarantees: a position affects only speed, so the record may be stale, missing or unreadable. It is
//! written only when a position has changed.

use kinfold_strict::groups::CheckCursors;
use serde::{Deserialize, Serialize};

use super::file_pulls::PassCursor;
use super::pulls::{Pull, TreeId};
use crate::effect::StoreRequest;
use crate::format;
use crate::io::{Io, Job};

/// Name of the node's metadata record that holds the positions.
pub const CURSORS_RECORD: &str = "cursors";
/// Minimum interval between writes for the checks of strict tables, which never end. A restart
/// repeats that much work.
const CHECK_SAVE_INTERVAL_MS: u64 = 10_000;

/// The contents of [`CURSORS_RECORD`].
#[derive(Clone, PartialEq, Default, Serialize, Deserialize)]
pub(crate) struct Cursors {
    pub pulls: Vec<(TreeId, Pull)>,
    pub strict_checks: CheckCursors,
    pub file_pulls: Vec<PassCursor>,
}

/// Returns whether `record` is a [`CURSORS_RECORD`] in the form that this release writes.
pub fn is_cursors_record(record: &[u8]) -> bool {
    format::decode::<Cursors>(record, format::OLDEST_PEER).is_ok()
}

/// Writes [`CURSORS_RECORD`].
#[derive(Default)]
pub(crate) struct CursorWriter {
    /// The positions that were last loaded or submitted to the store.
    saved: Cursors,
    saved_ms: u64,
    is_writing: bool,
}

impl CursorWriter {
    /// Decodes the record at startup. Returns no positions if it is unreadable.
    pub fn load(&mut self, record: &[u8]) -> Cursors {
        self.saved = format::decode(record, format::OLDEST_PEER).unwrap_or_default();
        self.saved.clone()
    }

    /// Saves the current positions if that is due.
    pub fn save(&mut self, io: &mut Io<'_>, cursors: Cursors) {
        let now_ms = io.now.monotonic_ms;
        let is_due = cursors.pulls != self.saved.pulls
            || cursors.file_pulls != self.saved.file_pulls
            || cursors != self.saved && now_ms >= self.saved_ms + CHECK_SAVE_INTERVAL_MS;
        if !is_due || self.is_writing || io.is_disk_full() {
            return;
        }
        let bytes =
            format::encode(&cursors, format::OLDEST_PEER).expect("no field is newer").into();
        io.store(Job::SaveCursors, StoreRequest::PutMeta { name: CURSORS_RECORD, bytes });
        *self = CursorWriter { saved: cursors, saved_ms: now_ms, is_writing: true };
    }

    /// Handles the end of a write. If it has failed, the next change is written anyway.
    pub fn on_written(&mut self) {
        self.is_writing = false;
    }
}
