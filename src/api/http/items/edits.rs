//! Writes to editable data types such as text and lists: a PUT of the client's modified copy, or an
//! operation with a causal context.
//!
//! Guarantees: a 204 response carries the complete causal context of the client's own copy. A
//! response with the rendered value carries that value's causal context.

use std::sync::Arc;

use bytes::Bytes;
use hyper::HeaderMap;
use hyper::header::HeaderValue;
use kinfold_causality::client_base::ClientBase;
use kinfold_causality::context::Context;
use kinfold_causality::id::ItemKey;
use kinfold_causality::planted_bugs::is_planted;
use kinfold_cluster::catalog::Table;
use kinfold_protocol::editing::{DocumentEdit, REPLACEMENT_FORMAT_VERSION, operation_arrays};

use kinfold_protocol::message::{ItemOperation, Response as NodeResponse};
use kinfold_protocol::planted_bugs::PlantedBug;
use mediatype::names::CHARSET;
use mediatype::{MediaType, ReadParams};

use super::{
    AccessKind, ItemTarget, OperationBody, Removal, removals, set_context_header, to_http_response,
};
use crate::headers::HeaderFlags;
use crate::problem::{ErrorCode, Problem};
use crate::response_body::no_content;
use crate::{ApiResult, context_token, headers};

/// The query parameter of a PUT that saves from the version that the node reads.
pub const REPLACE_PARAM: &str = "replace";

/// The version that a PUT changes.
pub enum PutBase {
    /// The one with this context, which is empty if the request has none.
    Read(Context),
    /// The one that the node reads.
    Current,
}

impl PutBase {
    /// Checks the context and the option `replace` of a PUT to an eventual table.
    pub fn new(table: &Table, context: Option<Context>, replaces: bool) -> Result<Self, Problem> {
        match context {
            context if !replaces => Ok(PutBase::Read(context.unwrap_or_default())),
            Some(_) => Err(Problem::bad_request(
                "replace cannot be combined with a context; send only one of them",
            )),
            None if !table.is_editable() => Err(Problem::bad_request(
                "replace is for tables of json, text or list; here, send the context of a read",
            )),
            None if table.cluster_format < REPLACEMENT_FORMAT_VERSION => Err(Problem::new(
                ErrorCode::NodesTooOld,
                "replace needs release 0.9 on every node; until then, send the context of a read",
            )),
            None => Ok(PutBase::Current),
        }
    }
}

/// Fails if the body of a PUT to a text has a charset other than UTF-8 or its subset ASCII.
fn check_charset(table: &Table, content_type: &str) -> Result<(), Problem> {
    let media_type = table.has_built_in(&["text"]).then(|| MediaType::parse(content_type).ok());
    let charset = media_type
        .flatten()
        .and_then(|it| Some(it.get_param(CHARSET)?.unquoted_str().into_owned()));
    match charset {
        Some(charset)
            if !["utf-8", "utf8", "us-ascii"]
                .iter()
                .any(|it| it.eq_ignore_ascii_case(&charset)) =>
        {
            Err(Problem::new(
                ErrorCode::UnsupportedMediaType,
                format_args!(
                    "a text is UTF-8, and this one has the charset {charset:?}; convert it, and send charset=utf-8"
                ),
            ))
        }
        _ => Ok(()),
    }
}

/// Builds the item operation for a PUT: an edit for an editable data type, and otherwise a plain
/// put.
pub fn build_put(
    table: &Table,
    (value, content_type): (Bytes, Arc<str>),
    base: PutBase,
    return_representation: bool,
) -> Result<ItemOperation, Problem> {
    let (client_context, is_replacement) = match base {
        PutBase::Read(context) => (context, false),
        PutBase::Current => (Context::new(), true),
    };
    Ok(if table.is_editable() {
        check_charset(table, &content_type)?;
        let body = if table.has_documents() {
            OperationBody::of_document(value, &content_type)?
        } else {
            value
        };
        ItemOperation::Edit(DocumentEdit {
            body,
            is_full_document: true,
            client_context,
            minimal_response: !return_representation,
            is_replacement,
        })
    } else {
        ItemOperation::Put {
            client_context,
            value,
            content_type,
            return_item: return_representation,
        }
    })
}

/// Builds the item operation for a POST. Without a causal context, the operation applies to the
/// item's current state. Only edits and removals may have one.
pub fn build_operation(
    table: &Table,
    operation: Bytes,
    client_context: Option<Context>,
    omit_view: bool,
) -> Result<ItemOperation, Problem> {
    operation_arrays::check_supported(table, &operation)?;
    let removal = client_context.as_ref().and_then(|_| removals::recognize(table, &operation));
    removals::check_context(table, client_context.as_ref())?;
    let only_removes = matches!(removal, Some(Removal::Everything | Removal::Elements));
    Ok(match client_context {
        // Its client has read nothing that it could remove, and it must not create the item.
        Some(read) if only_removes && ClientBase::of(&read) == ClientBase::Absent => {
            ItemOperation::Get { raw: false }
        }
        Some(client_context) => ItemOperation::Edit(DocumentEdit {
            body: operation,
            is_full_document: false,
            client_context,
            minimal_response: omit_view,
            is_replacement: false,
        }),
        None => ItemOperation::ApplyOperation {
            operation,
            minimal_response: omit_view,
            incarnation: None,
        },
    })
}

/// Encodes the complete causal context of the client's edited document. The shorter token used for
/// plain writes may omit dots, and the next edit would then reinsert the characters written under
/// those dots. An empty context means that none describes the client's copy. The client of a document
/// learns that if it uses the token. That of a text or list gets an error, before its user types more.
pub fn context_token_after_edit(
    table: &Table,
    key: &ItemKey,
    context: &Context,
) -> Result<String, Problem> {
    if context.is_empty() && table.has_documents() && !is_planted(PlantedBug::StoredSaveRejected) {
        return Ok(context_token::encode_for_read(key, &ClientBase::Lost.to_context()));
    }
    if context.is_empty() {
        let detail = "the edit is stored, but other writes have changed the item, and no context can \
             describe your copy; do not retry: read the item and continue from its current state";
        return Err(Problem::new(ErrorCode::EditAlreadyApplied, detail).with_unknown_outcome());
    }
    Ok(context_token::encode_for_read(key, context))
}

/// Converts the result of an edit or a minimal operation to an HTTP response. `has_copy` is whether
/// the client has edited a copy of its own, whose context it needs. `preference` is echoed in
/// `Preference-Applied`.
pub fn edit_response(
    target: &ItemTarget<'_>,
    (header_flags, request_headers): (HeaderFlags, &HeaderMap),
    result: NodeResponse,
    has_copy: bool,
    preference: Option<&'static str>,
) -> ApiResult {
    let mut response = match result {
        NodeResponse::Written { context } => {
            let mut response = no_content();
            let token = if has_copy {
                context_token::to_header(&context_token_after_edit(
                    &target.table,
                    &target.key,
                    &context,
                )?)
            } else {
                context_token::header_for_read(&target.key, &context)
            };
            set_context_header(&mut response, Some(token));
            response
        }
        result => {
            to_http_response(target, header_flags, request_headers, result, AccessKind::Write)?
        }
    };
    if let Some(preference) = preference {
        let preference_value = HeaderValue::from_static(preference);
        (response.headers_mut()).insert(headers::PREFERENCE_APPLIED, preference_value);
    }
    Ok(response)
}
