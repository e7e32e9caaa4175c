//! Human-readable event trace of a simulation run, grouped by item.
//!
//! At most the last [`MAX_EVENTS`] events per item are retained. With tracing off, nothing is
//! formatted or stored. Runs are deterministic, so a failed seed is replayed with tracing on.

use std::collections::{BTreeMap, VecDeque};

use kinfold_causality::id::{ItemKey, NodeId};
use kinfold_protocol::effect::RequestId;
use kinfold_protocol::message::{ItemOperation, Message, MessageId, ReadResponse, Response};
use kinfold_protocol::replica::MutationOutcome;

/// Maximum number of events retained per item, and of cluster-wide events.
pub const MAX_EVENTS: usize = 60;

/// An event's simulated time in milliseconds and its sequence number.
type EventTime = (u64, u64);

/// Records the most recent events of a simulation run.
#[derive(Debug, Default)]
pub(super) struct Tracer {
    event_count: u64,
    item_events: BTreeMap<ItemKey, VecDeque<(EventTime, String)>>,
    cluster_events: VecDeque<(EventTime, String)>,
    /// Maps each peer request to its item. The map is never pruned, because traced runs are short.
    item_by_message: BTreeMap<(NodeId, MessageId), ItemKey>,
    item_by_request: BTreeMap<RequestId, ItemKey>,
}

impl Tracer {
    pub fn record(&mut self, now_ms: u64, item: Option<&ItemKey>, text: String) {
        self.event_count += 1;
        let events = match item {
            Some(item) => self.item_events.entry(item.clone()).or_default(),
            None => &mut self.cluster_events,
        };
        if events.len() == MAX_EVENTS {
            events.pop_front();
        }
        events.push_back(((now_ms, self.event_count), text));
    }

    pub fn on_request(&mut self, request: RequestId, item: &ItemKey) {
        self.item_by_request.insert(request, item.clone());
    }

    pub fn item_of_request(&self, request: RequestId) -> Option<ItemKey> {
        self.item_by_request.get(&request).cloned()
    }

    /// Returns the item that a message refers to and a description of the message, or `None` if it
    /// refers to no known item.
    pub fn describe_message(
        &mut self,
        from: NodeId,
        to: NodeId,
        message: &Message,
    ) -> Option<(ItemKey, String)> {
        let mut track_request = |id: &MessageId, key: &ItemKey| {
            self.item_by_message.insert((from, *id), key.clone());
        };
        match message {
            Message::Read { id, key, hash_only, .. }
            | Message::ReadAfterOperations { id, key, hash_only, .. }
            | Message::GroupRead { id, key, hash_only, .. } => {
                track_request(id, key);
                let requested_data = if *hash_only { "the hash" } else { "the state" };
                Some((key.clone(), format!("requests {requested_data}")))
            }
            Message::Write { id, key, set, hint_for, .. } => {
                track_request(id, key);
                let hint = hint_for.map_or(String::new(), |node| format!(", hint for {node}"));
                Some((key.clone(), format!("sends {set:?}{hint}")))
            }
            Message::TakeOver { id, key, .. } => {
                track_request(id, key);
                Some((key.clone(), "takes over idempotency keys".to_owned()))
            }
            Message::Propose { id, key, set, .. } => {
                track_request(id, key);
                Some((key.clone(), format!("proposes {set:?}")))
            }
            Message::Forward { id, item } => {
                track_request(id, &item.key);
                Some((
                    item.key.clone(),
                    format!("forwards {}", describe_operation(&item.operation)),
                ))
            }
            Message::ReadResponse { id, response } => {
                let item = self.item_by_message.get(&(to, *id))?.clone();
                let description = match response {
                    Ok(ReadResponse::State(set)) => format!("returns {set:?}"),
                    Ok(ReadResponse::Hash { hash, .. }) => format!("returns hash {hash}"),
                    Err(rejection) => format!("rejects: {rejection}"),
                };
                Some((item, description))
            }
            Message::WriteResponse { id, response } => {
                let item = self.item_by_message.get(&(to, *id))?.clone();
                let description = match response {
                    Ok(()) => "acknowledges".to_owned(),
                    Err(rejection) => format!("rejects: {rejection}"),
                };
                Some((item, description))
            }
            Message::ForwardResponse { id, response: description } => {
                let item = self.item_by_message.get(&(to, *id))?.clone();
                Some((item, format!("executed: {}", describe_response(description))))
            }
            _ => None,
        }
    }

    /// Formats an item's recent events, interleaved chronologically with cluster-wide events.
    pub fn trace_lines(&self, item: Option<&ItemKey>) -> Vec<String> {
        let events = item.and_then(|item| self.item_events.get(item));
        let mut timeline: Vec<&(EventTime, String)> =
            events.into_iter().flatten().chain(&self.cluster_events).collect();
        timeline.sort();
        timeline
            .iter()
            .map(|((at_ms, _), text)| format!("{:>5}.{:03} s  {text}", at_ms / 1000, at_ms % 1000))
            .collect()
    }
}

pub(super) fn describe_operation(operation: &ItemOperation) -> String {
    match operation {
        ItemOperation::Get { .. } => "a read".to_owned(),
        ItemOperation::Edit(edit) => format!("the edit {}", edit.body.escape_ascii()),
        ItemOperation::GetAfterOperations | ItemOperation::GetStoredState => {
            "a read after operations".to_owned()
        }
        ItemOperation::Explain => "an explained read".to_owned(),
        ItemOperation::Put { client_context, value, .. } => {
            format!("a write of {} over {client_context:?}", value.escape_ascii())
        }
        ItemOperation::Delete { client_context } => format!("a deletion of {client_context:?}"),
        ItemOperation::ApplyOperation { operation, .. } => {
            format!("the operation {}", operation.escape_ascii())
        }
        ItemOperation::Restore { set } => format!("a restore of {set:?}"),
    }
}

pub(super) fn describe_response(response: &Response) -> String {
    match response {
        Response::Value(value) => format!("the value {}", value.value.escape_ascii()),
        Response::Siblings { set, .. } => format!("{set:?}"),
        Response::Absent { .. } => "absent".to_owned(),
        Response::Written { context } => format!("written, token {context:?}"),
        Response::Rejected(rejection) => format!("rejected: {rejection}"),
        Response::Warned(response, warnings) => format!("{response:?} with {warnings:?}"),
        Response::Explained(explanation) => format!("explained: {:?}", explanation.response),
    }
}

pub(super) fn describe_outcome(outcome: &MutationOutcome) -> String {
    match outcome {
        MutationOutcome::Written(written) => format!("{:?}", written.delta),
        MutationOutcome::NeedsMerge(_) => "nothing, siblings must be merged first".to_owned(),
        MutationOutcome::KeyReused => "nothing, the idempotency key was reused".to_owned(),
        MutationOutcome::TooManySiblings(siblings) => format!("nothing, {siblings} siblings"),
        MutationOutcome::Synced { changed: true } => "a peer's state".to_owned(),
        MutationOutcome::Synced { changed: false } => "nothing new".to_owned(),
        MutationOutcome::Replaced => "a module's result".to_owned(),
        MutationOutcome::Conflict(_) => "nothing, the item has changed".to_owned(),
    }
}
