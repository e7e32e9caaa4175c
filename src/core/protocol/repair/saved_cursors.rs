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
/// The format versions of that record. It is written in the first one that can hold it.
const FORMAT_VERSIONS: [u32; 2] = [7, 8];
/// Minimum interval between writes for the checks of strict tables, which never end. A restart
/// repeats that much work.
const CHECK_SAVE_INTERVAL_MS: u64 = 10_000;

/// The contents of [`CURSORS_RECORD`].
#[derive(Clone, PartialEq, Default, Serialize, Deserialize)]
pub(crate) struct Cursors {
    pub pulls: Vec<(TreeId, Pull)>,
    pub strict_checks: CheckCursors,
    #[serde(
        skip_serializing_if = "format::needs::<8, _>",
        deserialize_with = "format::since::<8, _, _>"
    )]
    pub file_pulls: Vec<PassCursor>,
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
        let decode = |version| format::decode(record, version).ok();
        self.saved = FORMAT_VERSIONS.into_iter().find_map(decode).unwrap_or_default();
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
        let encode = |version| format::encode(&cursors, version).ok();
        let bytes = FORMAT_VERSIONS.into_iter().find_map(encode).expect("no field is newer").into();
        io.store(Job::SaveCursors, StoreRequest::PutMeta { name: CURSORS_RECORD, bytes });
        *self = CursorWriter { saved: cursors, saved_ms: now_ms, is_writing: true };
    }

    /// Handles the end of a write. If it has failed, the next change is written anyway.
    pub fn on_written(&mut self) {
        self.is_writing = false;
    }
}
