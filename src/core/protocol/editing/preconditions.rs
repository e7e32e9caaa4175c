//! Rejects the writes to a text, list or document whose meaning is unclear, or that a retry could apply twice.

use kinfold_cluster::catalog::Table;

use super::REPLACEMENT_FORMAT_VERSION;
use super::documents::WriteReport;
use crate::message::Rejection;

const ADDS_TO_ITEM: &str = "the item exists, and this PUT does not say which version it changes; send \
    the Kinfold-Context of a read, or add ?replace=true to replace what the item has now";
const OMITS_FIELD: &str = "this PUT omits a field that the item has, and does not say whether to remove \
    it; send the Kinfold-Context of a read, PATCH only your fields, or add ?replace=true to replace \
    what the item has now";
const SUM_WITHOUT_KEY: &str = "this PUT changes a sum, and would change it again if it were resent, as \
    many HTTP libraries do; send an Idempotency-Key";
const SUM_WITHOUT_QUORUM: &str = "it cannot reach the item's read quorum, so a change of a sum could \
    count twice, and nothing was written; retry on another node, or later";

/// What a write is, and what its coordinator knows.
#[derive(Clone, Copy)]
pub(crate) struct WriteFacts {
    pub kind: WriteKind,
    pub item_exists: bool,
    pub has_idempotency_key: bool,
    /// Whether the read has reached its quorum, and so would have found another attempt of the request.
    pub has_read_quorum: bool,
}

/// How a write refers to the item.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum WriteKind {
    /// A patch or another operation.
    Operation,
    /// A PUT with a context.
    Save,
    /// A PUT with `replace=true`.
    Replacement,
    /// A PUT with neither.
    BlindPut,
}

fn precondition_required(table: &Table, reason: &str) -> Result<(), Rejection> {
    // The node that has received the request may not know the rejection.
    if table.cluster_format < REPLACEMENT_FORMAT_VERSION {
        return Err(Rejection::BadOperation(reason.to_owned()));
    }
    Err(Rejection::PreconditionRequired(reason.to_owned()))
}

impl WriteFacts {
    fn overwrites_blindly(self) -> bool {
        self.kind == WriteKind::BlindPut && self.item_exists
    }

    /// Checks a write before the module applies it.
    pub fn check_request(self, table: &Table) -> Result<(), Rejection> {
        if self.overwrites_blindly() && !table.has_documents() {
            return precondition_required(table, ADDS_TO_ITEM);
        }
        Ok(())
    }

    /// Checks what the module has reported about a write.
    pub fn check_report(self, table: &Table, report: &WriteReport) -> Result<(), Rejection> {
        if self.overwrites_blindly() && !report.is_copy_complete {
            return precondition_required(table, OMITS_FIELD);
        }
        let is_safe_to_resend = match self.kind {
            // HTTP libraries do not resend a PATCH or a POST.
            WriteKind::Operation => true,
            WriteKind::Save => false,
            // A resent creation finds its own values.
            WriteKind::Replacement | WriteKind::BlindPut => !self.item_exists,
        };
        match (report.changes_sum, self.has_idempotency_key) {
            (true, true) if !self.has_read_quorum => {
                Err(Rejection::NotReady(SUM_WITHOUT_QUORUM.to_owned()))
            }
            (true, false) if !is_safe_to_resend => precondition_required(table, SUM_WITHOUT_KEY),
            _ => Ok(()),
        }
    }
}
