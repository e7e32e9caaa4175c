//! Validates decoded messages. Checksums catch corruption in transit, while these checks catch a
//! faulty sender.

use crate::message::{Ask, Message, ReadAnswer, Response};

/// Maximum timeout of a forwarded request, in milliseconds. Far above the client limit, but small
/// enough that deadlines cannot overflow.
const MAX_TIMEOUT_MS: u64 = u32::MAX as u64;

/// Returns whether a message satisfies the invariants that the state machines rely on.
pub(super) fn is_well_formed(message: &Message) -> bool {
    match message {
        Message::ReadAnswer { answer: Ok(ReadAnswer::State(set)), .. }
        | Message::Write { set, .. } => set.is_well_formed(),
        Message::Forward { item, .. } if item.timeout_ms > MAX_TIMEOUT_MS => false,
        Message::Forward { item, .. } => match &item.ask {
            Ask::Put { client, .. } => client.is_well_formed(),
            Ask::Delete { client } => client.as_ref().is_none_or(|c| c.is_well_formed()),
            Ask::Edit(edit) => edit.client.is_well_formed(),
            Ask::Restore { set } => set.is_well_formed(),
            Ask::Get { .. } | Ask::Operate { .. } | Ask::Explain => true,
        },
        Message::ForwardAnswer { response, .. } => is_fit_to_tell(response),
        Message::Ask { question, .. } => question.is_well_formed(),
        Message::Answer { answer, .. } => answer.is_well_formed(),
        Message::Strict { message, .. } => message.is_well_formed(),
        Message::Read { .. }
        | Message::ReadAnswer { .. }
        | Message::WriteAnswer { .. }
        | Message::Probe { .. }
        | Message::ProbeAnswer { .. }
        | Message::GossipSummary(_)
        | Message::GossipNews(_)
        | Message::FetchModule { .. }
        | Message::Module { .. }
        | Message::Offer { .. }
        | Message::Adopt { .. }
        | Message::Accepted { .. }
        | Message::Used { .. }
        | Message::NotUnderstood { .. } => true,
    }
}

/// Returns whether the contexts and sibling sets in a forwarded response are valid.
fn is_fit_to_tell(response: &Response) -> bool {
    match response {
        Response::Value(value) => value.context.is_well_formed(),
        Response::Siblings { set, .. } => set.is_well_formed(),
        Response::Absent { context } => context.as_ref().is_none_or(|c| c.is_well_formed()),
        Response::Written { context } => context.is_well_formed(),
        Response::Refused(_) => true,
        // Reads are not forwarded, so peers do not normally send explanations, and never nested
        // ones.
        Response::Explained(explanation) => {
            !matches!(explanation.told, Response::Explained(_))
                && is_fit_to_tell(&explanation.told)
                && explanation.set.is_well_formed()
        }
    }
}
