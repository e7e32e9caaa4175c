//! Validates decoded messages. Checksums catch corruption in transit, while these checks catch a
//! faulty sender.

use kinfold_causality::expiry::RequestedExpiry;

use crate::message::{ItemOperation, MAX_GROUP_SIZE, Message, ReadResponse, Response};

/// Maximum timeout of a forwarded request, in milliseconds. Far above the client limit, but small
/// enough that deadlines cannot overflow.
const MAX_TIMEOUT_MS: u64 = u32::MAX as u64;

/// Returns whether a message satisfies the invariants that the state machines rely on.
pub(super) fn is_well_formed(message: &Message) -> bool {
    match message {
        Message::ReadResponse { response: Ok(ReadResponse::State(set)), .. }
        | Message::Write { set, .. } => set.is_well_formed(),
        Message::Forward { item, .. } if item.timeout_ms > MAX_TIMEOUT_MS => false,
        Message::Forward { item, .. } if matches!(&item.expires, RequestedExpiry::Kept(it) if !it.is_well_formed()) => {
            false
        }
        Message::Forward { item, .. } => match &item.operation {
            ItemOperation::Put { client_context, .. } => client_context.is_well_formed(),
            ItemOperation::Delete { client_context } => {
                client_context.as_ref().is_none_or(|c| c.is_well_formed())
            }
            ItemOperation::Edit(edit) => edit.client_context.is_well_formed(),
            ItemOperation::Restore { set } => set.is_well_formed(),
            ItemOperation::Get { .. }
            | ItemOperation::GetAfterOperations
            | ItemOperation::GetStoredState
            | ItemOperation::ApplyOperation { .. }
            | ItemOperation::Explain => true,
        },
        Message::ForwardResponse { response, .. } => is_response_well_formed(response),
        Message::PeerRequest { request, .. } => request.is_well_formed(),
        Message::PeerResponse { response, .. } => response.is_well_formed(),
        Message::Strict { message, .. } => message.is_well_formed(),
        Message::LossReports { message, .. } => message.is_well_formed(),
        Message::GroupRead { known: Some(known), .. } if !known.is_well_formed() => false,
        Message::GroupRead { keys, .. } | Message::TakeOver { keys, .. } => {
            keys.len() <= MAX_GROUP_SIZE
        }
        Message::Propose { set, key_hashes, .. } => {
            key_hashes.len() <= MAX_GROUP_SIZE && set.is_well_formed()
        }
        Message::ContestedReadResponse { response, key_hashes, .. }
        | Message::InDoubtReadResponse { response, key_hashes, .. } => {
            key_hashes.len() <= MAX_GROUP_SIZE
                && !matches!(&**response, ReadResponse::State(set) if !set.is_well_formed())
        }
        Message::Read { .. }
        | Message::ReadAfterOperations { .. }
        | Message::ReadResponse { .. }
        | Message::WriteResponse { .. }
        | Message::Probe { .. }
        | Message::ProbeResponse { .. }
        | Message::GossipSummary(_)
        | Message::GossipUpdate(_)
        | Message::FetchModule { .. }
        | Message::FetchModuleResponse { .. }
        | Message::OfferModules { .. }
        | Message::CatalogUpdate { .. }
        | Message::CatalogAck { .. }
        | Message::CatalogTurn { .. }
        | Message::RateLimitUsage { .. }
        | Message::UnsupportedMessage { .. } => true,
    }
}

/// Returns whether the contexts and sibling sets in a forwarded response are valid.
fn is_response_well_formed(response: &Response) -> bool {
    match response {
        Response::Value(value) => value.context.is_well_formed(),
        Response::Siblings { set, .. } => set.is_well_formed(),
        Response::Absent { context } => context.as_ref().is_none_or(|c| c.is_well_formed()),
        Response::Written { context } => context.is_well_formed(),
        Response::Rejected(_) => true,
        Response::Warned(response, _) => {
            matches!(**response, Response::Value(_) | Response::Written { .. })
                && is_response_well_formed(response)
        }
        // Reject an explain response that is nested inside another one: no correct peer sends that.
        Response::Explained(explanation) => {
            !matches!(explanation.response, Response::Explained(_))
                && is_response_well_formed(&explanation.response)
                && explanation.set.is_well_formed()
        }
    }
}
