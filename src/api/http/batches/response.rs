//! Builds the per-request responses of a batch, with the same content as for single requests.

use hyper::Method;
use kinfold_causality::client_base::ClientBase;
use kinfold_causality::context::Context;
use kinfold_protocol::message::{Rejection, Response};
use kinfold_strict::request::{RequestKind, Response as StrictResponse, Version, WriteOutcome};
use serde::Serialize;
use serde_json::{Map, Value};

use super::request::{EntryKind, NodeRequest, ValidatedEntry};
use crate::index_warnings::Warning;
use crate::item_json::{self, ItemJson};
use crate::problem::{ErrorCode, Problem};
use crate::siblings::views;
use crate::strict::condition::Precondition;
use crate::{context_token, document_warnings, items, strict};

/// The node's result for one request in a batch.
pub enum EntryResult {
    Eventual(Response),
    Strict(StrictResponse, Precondition),
}

impl EntryResult {
    /// Returns whether the node has rejected the request, so that the result says nothing about the item.
    pub fn is_rejected(&self) -> bool {
        matches!(
            self,
            EntryResult::Eventual(Response::Rejected(_))
                | EntryResult::Strict(StrictResponse::Rejected(_), _)
        )
    }

    /// Returns the size of the single value in this result, or `None` if it has none.
    pub fn value_bytes(&self) -> Option<usize> {
        match self {
            EntryResult::Eventual(Response::Value(value)) => Some(value.value.len()),
            EntryResult::Strict(StrictResponse::Item(Some(item)), _) => Some(item.value.len()),
            _ => None,
        }
    }

    /// Strips the resulting value from the result of a successful write. Returns `None` if the
    /// result has no value to strip.
    pub fn without_value(&self) -> Option<Self> {
        let only_context = |context: &Context| {
            Some(EntryResult::Eventual(Response::Absent { context: Some(context.clone()) }))
        };
        match self {
            EntryResult::Eventual(Response::Value(value)) => only_context(&value.context),
            EntryResult::Eventual(Response::Siblings { set, .. }) => only_context(set.context()),
            EntryResult::Strict(result @ StrictResponse::Written { outcome, .. }, precondition)
                if !outcome.is_rejection() =>
            {
                Some(EntryResult::Strict(
                    strict::without_view(result.clone()),
                    precondition.clone(),
                ))
            }
            _ => None,
        }
    }
}

/// Returns the warning for a write to a strict table, if there is one.
fn strict_warning(entry: &ValidatedEntry, result: &StrictResponse) -> Option<Warning> {
    let NodeRequest::Strict(request, _) = &entry.node_request else {
        return None;
    };
    match &request.kind {
        RequestKind::ApplyOperation { .. } => {
            strict::operation_warning(&entry.table, &request.kind, result)
        }
        _ => None,
    }
}

/// The client-facing response to one request in a batch.
pub struct EntryResponse<'a> {
    pub has_failed: bool,
    /// Whether a write was applied or may have been.
    pub may_have_written: bool,
    body: EntryBody<'a>,
}

#[derive(Serialize)]
#[serde(untagged)]
enum EntryBody<'a> {
    Item(Box<ItemJson<'a>>),
    Problem(Map<String, Value>),
}

impl<'a> EntryResponse<'a> {
    /// Converts the node's result to a response. `timed_out` is true if the batch's timeout has
    /// expired.
    pub fn new(entry: &ValidatedEntry, result: &'a EntryResult, timed_out: bool) -> Self {
        let mut response = match result {
            EntryResult::Eventual(result) => Self::from_eventual(entry, result, timed_out),
            EntryResult::Strict(result, precondition) => {
                Self::from_strict(entry, precondition, result)
            }
        };
        if entry.wants_base64
            && let EntryBody::Item(item) = &mut response.body
        {
            item.encode_values_as_base64();
        }
        response
    }

    fn from_strict(
        entry: &ValidatedEntry,
        precondition: &Precondition,
        result: &'a StrictResponse,
    ) -> Self {
        if let (EntryKind::Check, StrictResponse::Written { outcome, .. }) = (entry.kind, result)
            && *outcome == (WriteOutcome::Done { version: Version(0) })
        {
            // The check passed: the item does not exist, as the client required.
            let mut item = ItemJson::default();
            item.status = Some(204);
            return EntryResponse {
                has_failed: false,
                may_have_written: false,
                body: EntryBody::Item(Box::new(item)),
            };
        }
        let is_unseen = entry.kind == EntryKind::Operation && !entry.may_read_value;
        let has_seen_value = entry.kind.has_value() && !is_unseen;
        let item_result = strict::to_batch_item(&entry.key, has_seen_value, precondition, result);
        match item_result {
            Ok(mut item) => {
                item.warning = strict_warning(entry, result);
                EntryResponse {
                    has_failed: false,
                    may_have_written: !entry.kind.is_read_only(),
                    body: EntryBody::Item(Box::new(item)),
                }
            }
            Err(problem) => {
                let is_absent = problem.code() == ErrorCode::NotFound;
                let mut response = Self::problem(entry, problem);
                response.has_failed = !is_absent;
                response
            }
        }
    }

    fn from_eventual(entry: &ValidatedEntry, result: &'a Response, timed_out: bool) -> Self {
        let key = &entry.key;
        let state_check = if entry.kind.is_read_only() {
            views::ensure_no_states(&entry.table, key, result, entry.state_access)
        } else {
            views::ensure_write_has_no_states(&entry.table, result)
        };
        if let Err(problem) = state_check {
            return Self::problem(entry, problem);
        }
        let mut item = match entry.kind {
            EntryKind::Get | EntryKind::Operation => ItemJson::from_key(key),
            _ => ItemJson::default(),
        };
        let status = match result {
            Response::Value(value) => {
                item.set_value(&entry.table, key, value);
                200
            }
            Response::Siblings { set, reason, .. } if !set.is_empty() => {
                item.set_siblings(&entry.table, key, set, None, reason.as_deref());
                300
            }
            Response::Written { context }
                if entry.table.is_editable() && entry.kind == EntryKind::Put =>
            {
                match crate::items::edits::context_token_after_edit(&entry.table, key, context) {
                    Ok(token) => item.context = Some(token),
                    Err(problem) => return Self::problem(entry, problem),
                }
                204
            }
            Response::Written { context } => {
                item.context = Some(context_token::encode_for_write(key, context));
                204
            }
            Response::Siblings { .. } => return Self::absent(entry, None),
            Response::Absent { context } => return Self::absent(entry, context.as_ref()),
            Response::Rejected(rejection) => {
                return Self::from_rejection(entry, rejection, timed_out);
            }
            Response::Warned(response, warnings) => {
                let warning = warnings.first().map(document_warnings::describe);
                return Self::from_eventual(entry, response, timed_out).with_warning(warning);
            }
            // Discard the explanation and use the inner response: batch requests cannot ask for
            // `explain`.
            Response::Explained(explained) => {
                return Self::from_eventual(entry, &explained.response, timed_out);
            }
        };
        item.status = Some(status);
        EntryResponse {
            has_failed: false,
            may_have_written: entry.kind != EntryKind::Get,
            body: EntryBody::Item(Box::new(item)),
        }
    }

    /// Builds the response for an absent item: a get or delete found nothing, or a module merged a
    /// write into a deletion.
    fn absent(entry: &ValidatedEntry, context: Option<&Context>) -> Self {
        let context = context_token::encode_for_read(
            &entry.key,
            context.unwrap_or(&ClientBase::Absent.to_context()),
        );
        if matches!(entry.kind, EntryKind::Put | EntryKind::Operation) {
            let mut item = ItemJson::default();
            (item.status, item.context) = (Some(204), Some(context));
            return EntryResponse {
                has_failed: false,
                may_have_written: true,
                body: EntryBody::Item(Box::new(item)),
            };
        }
        let mut response =
            Self::problem(entry, items::not_found().with_field("context", context.into()));
        (response.has_failed, response.may_have_written) = (false, entry.kind == EntryKind::Delete);
        response
    }

    fn from_rejection(entry: &ValidatedEntry, rejection: &Rejection, timed_out: bool) -> Self {
        let is_quorum_unmet = matches!(rejection, Rejection::QuorumUnmet { .. });
        let mut problem = Problem::from(rejection.clone());
        if *rejection == Rejection::ItemDeleted {
            let context =
                context_token::encode_for_read(&entry.key, &ClientBase::Absent.to_context());
            problem = problem.with_field("context", context.into());
        }
        Self::problem(
            entry,
            if is_quorum_unmet && timed_out {
                problem.with_code(ErrorCode::WriteOutcomeUnknown)
            } else {
                problem
            },
        )
    }

    /// Builds the response for a request that had not started when the batch timed out.
    pub fn not_started(entry: &ValidatedEntry) -> Self {
        let problem = Problem::new(
            ErrorCode::WriteOutcomeUnknown,
            "the batch's timeout_ms elapsed before this request started; it was not executed; \
             retry it",
        );
        Self::problem(entry, problem)
    }

    /// Builds the response for a request that was aborted because another request in its
    /// transaction was rejected.
    pub fn aborted(entry: &ValidatedEntry) -> Self {
        let problem = Problem::new(
            ErrorCode::Aborted,
            "not applied because another request in the transaction was rejected",
        );
        Self::problem(entry, problem)
    }

    /// Builds the response for a large item that did not fit in the node's memory budget.
    pub fn overloaded(entry: &ValidatedEntry) -> Self {
        let problem = Problem::new(
            ErrorCode::Overloaded,
            "this node is at its limit of concurrent reads or of memory for large values; nothing \
             was done; retry this request alone, on another node, or with a longer timeout_ms",
        );
        Self::problem(entry, problem)
    }

    /// Builds the response for an item that would exceed the batch's response size limit.
    pub fn too_large(entry: &ValidatedEntry) -> Self {
        let problem = Problem::new(
            ErrorCode::ResponseTooLarge,
            format_args!(
                "this item would exceed the batch response limit of {} bytes; request it \
                 separately",
                super::MAX_BATCH_BYTES
            ),
        );
        Self::problem(entry, problem)
    }

    /// Builds the response for a failed request.
    pub fn problem(entry: &ValidatedEntry, problem: Problem) -> Self {
        let problem = match entry.kind {
            EntryKind::Get | EntryKind::Check => problem,
            _ => problem.for_method(&Method::PUT),
        };
        let problem = if entry.may_read_value {
            problem.for_state_access(entry.state_access)
        } else {
            problem.redacted()
        };
        let may_have_written = problem.may_be_stored();
        let mut body = problem.to_json_map();
        body.remove("type");
        body.remove("title");
        EntryResponse { has_failed: true, may_have_written, body: EntryBody::Problem(body) }
    }

    /// Adds a warning to a successful response that has none.
    pub fn with_warning(mut self, warning: Option<Warning>) -> Self {
        if let EntryBody::Item(item) = &mut self.body {
            item.warning = item.warning.take().or(warning);
        }
        self
    }

    /// Returns the warning about a successful write, if there is one.
    pub fn warning(&self) -> Option<Warning> {
        match &self.body {
            EntryBody::Item(item) => item.warning.clone(),
            EntryBody::Problem(_) => None,
        }
    }

    /// Serializes the response as JSON.
    pub fn to_json(&self) -> Vec<u8> {
        item_json::to_json_line(&self.body, 1)
    }
}
