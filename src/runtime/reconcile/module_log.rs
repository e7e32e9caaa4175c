//! The in-memory log of a module version: its recent failures, rejections and printed output.
//!
//! Each kind has its own ring buffer, so that frequent output cannot evict a rare panic. The sandbox
//! limits the text of an entry to about 4 KiB.

use std::collections::VecDeque;
use std::sync::{Mutex, PoisonError};

use kinfold_protocol::effect::{ModuleRequest, ModuleResponse};
use kinfold_protocol::module_logs::{LogEntry, LogKind};

use crate::wasm::PANIC_PREFIX;

/// Number of entries retained of each [`LogKind`]: enough to show a pattern, while a node's whole
/// log of a module still fits in one peer message.
pub const MAX_ENTRIES_PER_KIND: usize = 100;

/// The recent log entries of one module version on this node.
#[derive(Default)]
pub struct ModuleLog(Mutex<[VecDeque<LogEntry>; LogKind::COUNT]>);

impl ModuleLog {
    /// Records what a request printed, and the reason if it did not succeed.
    pub fn record(
        &self,
        at_us: u64,
        request: &ModuleRequest,
        response: &ModuleResponse,
        mut output: &str,
    ) {
        let error = match response {
            // An aborted call prints its output again when it is retried.
            ModuleResponse::Overloaded => return,
            ModuleResponse::Failed(reason, _) => {
                let mut text = reason.as_str();
                // Prefer the printed panic message, of which `reason` has a truncated copy.
                if let Some(offset) =
                    output.rfind(PANIC_PREFIX).filter(|_| reason.contains(PANIC_PREFIX))
                {
                    (output, text) = output.split_at(offset);
                }
                Some((LogKind::Failure, text))
            }
            // A fallback version is expected to reject the states of other versions.
            ModuleResponse::Rejected(_) if request.is_fallback_module => None,
            ModuleResponse::Rejected(reason) | ModuleResponse::BadOperation { reason, .. } => {
                Some((LogKind::Rejection, reason.as_str()))
            }
            _ => None,
        };
        let output = (!output.is_empty()).then(|| (LogKind::Output, output.trim_end()));
        for (kind, text) in output.into_iter().chain(error) {
            let (table, key) = (request.table.clone(), request.key.clone());
            let entry =
                LogEntry { at_us, digest: request.digest, table, key, kind, text: text.into() };
            let mut buffers = self.0.lock().unwrap_or_else(PoisonError::into_inner);
            let buffer = &mut buffers[kind as usize];
            if buffer.len() == MAX_ENTRIES_PER_KIND {
                buffer.pop_front();
            }
            buffer.push_back(entry);
        }
    }

    /// Returns the retained entries, grouped by kind.
    pub fn entries(&self) -> Vec<LogEntry> {
        let buffers = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        buffers.iter().flatten().cloned().collect()
    }
}

/// Sorts `records` oldest first, and keeps the newest [`MAX_ENTRIES_PER_KIND`] of each kind.
pub fn retain_newest<T>(records: &mut Vec<T>, entry_of: impl Fn(&T) -> &LogEntry) {
    records.sort_by_key(|record| entry_of(record).at_us);
    records.reverse();
    let mut counts = [0; LogKind::COUNT];
    records.retain(|record| {
        let count = &mut counts[entry_of(record).kind as usize];
        *count += 1;
        *count <= MAX_ENTRIES_PER_KIND
    });
    records.reverse();
}

#[cfg(test)]
mod tests {
    use kinfold_causality::id::{ItemKey, TableId};
    use kinfold_cluster::catalog::Digest;

    use super::*;

    #[test]
    fn output_is_bounded_and_does_not_evict_a_panic() {
        let key = ItemKey::new(TableId(1), b"k", None);
        let request = ModuleRequest::validate(Digest::of(b""), "t".into(), key, Default::default());
        let log = ModuleLog::default();
        let failure = ModuleResponse::Failed("trapped: panicked at lib.rs…".to_owned(), None);
        log.record(0, &request, &failure, "before\npanicked at lib.rs:\nboom");
        let texts: Vec<String> = log.entries().iter().map(|entry| entry.text.to_string()).collect();
        assert_eq!(texts, ["before", "panicked at lib.rs:\nboom"]);
        for at_us in 1..=1_000 {
            log.record(at_us, &request, &ModuleResponse::Unresolved, "merging");
        }
        assert_eq!(log.entries().len(), MAX_ENTRIES_PER_KIND + 1);
        let mut two_nodes = [log.entries(), log.entries()].concat();
        retain_newest(&mut two_nodes, |entry| entry);
        let times: Vec<u64> = two_nodes.iter().map(|entry| entry.at_us).collect();
        assert_eq!((times.len(), &times[..3]), (MAX_ENTRIES_PER_KIND + 2, &[0, 0, 951][..]));
    }
}
