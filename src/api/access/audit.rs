//! Records which client changed what.
//!
//! Promises: every accepted change of tables, reconcilers, keys and members is one line, with the
//! client that asked for it, its address, and the change. In a file the line is JSON; the log has
//! it in any case. A file that cannot be written delays no request, and the log says so.

use std::fs::OpenOptions;
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};

use serde_json::json;

use super::super::Call;
use super::super::siblings::rfc3339;

/// Where changes are recorded, besides the log.
#[derive(Debug, Default)]
pub struct Audit {
    file: Option<PathBuf>,
    /// Held while a line is written, so that lines do not mix.
    turn: Mutex<()>,
}

impl Audit {
    /// Records changes in this file, too.
    pub fn new(file: Option<PathBuf>) -> Self {
        Audit { file, turn: Mutex::default() }
    }

    fn write(&self, file: &Path, line: &str) -> io::Result<()> {
        let _turn = self.turn.lock().unwrap_or_else(PoisonError::into_inner);
        // The file is opened for each line, since log rotation moves files away.
        let mut options = OpenOptions::new();
        options.append(true).create(true).mode(0o600);
        options.open(file)?.write_all(line.as_bytes())
    }
}

/// Records an accepted change.
pub fn note(call: &Call<'_>, node: &str, what: &str) {
    let audit = &call.caller.guard.audit;
    tracing::info!(by = call.sender(), "a client changed {what}");
    let Some(file) = &audit.file else {
        return;
    };
    let line = json!({
        "at": rfc3339(call.caller.clock.now().wall_us),
        "node": node,
        "by": call.caller.to_string(),
        "from": call.origin(),
        "what": what,
    });
    if let Err(error) = audit.write(file, &format!("{line}\n")) {
        tracing::error!(file = %file.display(), %error, "the audit file lacks a line: {what}");
    }
}
