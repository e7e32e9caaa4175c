//! The audit log of administrative changes.
//!
//! Guarantees: each accepted change to tables, reconcilers, access keys or membership produces one
//! entry with the client, its address and the change. Entries always go to the node's log, and also
//! to a JSON lines file if configured. A failed file write is logged and does not fail the request.

use std::fs::OpenOptions;
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};

use serde_json::json;

use crate::ApiRequest;
use crate::siblings::rfc3339;

/// An optional audit file, written in addition to the node's log.
#[derive(Debug, Default)]
pub struct AuditLog {
    file: Option<PathBuf>,
    /// Serializes writes, so that lines do not interleave.
    write_lock: Mutex<()>,
}

impl AuditLog {
    /// Creates an audit log that also appends to `file`, if given.
    pub fn new(file: Option<PathBuf>) -> Self {
        AuditLog { file, write_lock: Mutex::default() }
    }

    fn write(&self, file: &Path, line: &str) -> io::Result<()> {
        let _guard = self.write_lock.lock().unwrap_or_else(PoisonError::into_inner);
        // Reopen the file for each entry, to support log rotation.
        let mut options = OpenOptions::new();
        options.append(true).create(true).mode(0o600);
        options.open(file)?.write_all(line.as_bytes())
    }
}

/// Records an accepted administrative change in the audit log.
pub fn record_change(call: &ApiRequest<'_>, node: &str, change: &str) {
    let audit = &call.caller.access_control.audit;
    tracing::info!(by = call.describe_client(), "a client changed {change}");
    let Some(file) = &audit.file else {
        return;
    };
    let line = json!({
        "at": rfc3339(call.caller.clock.now().wall_us),
        "node": node,
        "by": call.caller.to_string(),
        "from": call.remote_address(),
        "what": change,
    });
    if let Err(error) = audit.write(file, &format!("{line}\n")) {
        tracing::error!(file = %file.display(), %error, "failed to write audit entry: {change}");
    }
}
