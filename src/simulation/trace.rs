//! Human-readable event trace of a simulation run, grouped by item.
//!
//! At most the last [`MAX_EVENTS`] events per item are retained. With tracing off, nothing is
//! formatted or stored. Runs are deterministic, so a failed seed is replayed with tracing on.

use std::collections::{BTreeMap, VecDeque};

use crate::protocol::effect::RequestId;
use crate::protocol::id::{ItemKey, NodeId};
use crate::protocol::message::{Ask, Message, MessageId, ReadAnswer, Response};
use crate::protocol::replica::Outcome;

/// Maximum number of events retained per item, and of cluster-wide events.
pub const MAX_EVENTS: usize = 60;

/// An event's simulated time in milliseconds and its sequence number.
type Moment = (u64, u64);

/// Records the most recent events of a simulation run.
#[derive(Debug, Default)]
pub(super) struct Tracer {
    told: u64,
    items: BTreeMap<ItemKey, VecDeque<(Moment, String)>>,
    cluster: VecDeque<(Moment, String)>,
    /// Maps each peer request to its item. The map is never pruned, because traced runs are short.
    asked: BTreeMap<(NodeId, MessageId), ItemKey>,
    requests: BTreeMap<RequestId, ItemKey>,
}

impl Tracer {
    pub fn tell(&mut self, now_ms: u64, item: Option<&ItemKey>, text: String) {
        self.told += 1;
        let events = match item {
            Some(item) => self.items.entry(item.clone()).or_default(),
            None => &mut self.cluster,
        };
        if events.len() == MAX_EVENTS {
            events.pop_front();
        }
        events.push_back(((now_ms, self.told), text));
    }

    pub fn on_request(&mut self, request: RequestId, item: &ItemKey) {
        self.requests.insert(request, item.clone());
    }

    pub fn item_of_request(&self, request: RequestId) -> Option<ItemKey> {
        self.requests.get(&request).cloned()
    }

    /// Returns the item that a message refers to and a description of the message, or `None` if it
    /// refers to no known item.
    pub fn describe(
        &mut self,
        from: NodeId,
        to: NodeId,
        message: &Message,
    ) -> Option<(ItemKey, String)> {
        let mut asks = |id: &MessageId, key: &ItemKey| {
            self.asked.insert((from, *id), key.clone());
        };
        match message {
            Message::Read { id, key, hash_only, .. } => {
                asks(id, key);
                let what = if *hash_only { "the hash" } else { "the state" };
                Some((key.clone(), format!("asks for {what}")))
            }
            Message::Write { id, key, set, hint_for, .. } => {
                asks(id, key);
                let hint = hint_for.map_or(String::new(), |node| format!(", hint for {node}"));
                Some((key.clone(), format!("gives {set:?}{hint}")))
            }
            Message::Forward { id, item } => {
                asks(id, &item.key);
                Some((item.key.clone(), format!("forwards {}", ask(&item.ask))))
            }
            Message::ReadAnswer { id, answer } => {
                let item = self.asked.get(&(to, *id))?.clone();
                let said = match answer {
                    Ok(ReadAnswer::State(set)) => format!("answers {set:?}"),
                    Ok(ReadAnswer::Hash { hash, .. }) => format!("answers hash {hash}"),
                    Err(refusal) => format!("refuses: {refusal}"),
                };
                Some((item, said))
            }
            Message::WriteAnswer { id, answer } => {
                let item = self.asked.get(&(to, *id))?.clone();
                let said = match answer {
                    Ok(()) => "acknowledges".to_owned(),
                    Err(refusal) => format!("refuses: {refusal}"),
                };
                Some((item, said))
            }
            Message::ForwardAnswer { id, response: said } => {
                let item = self.asked.get(&(to, *id))?.clone();
                Some((item, format!("carried out: {}", response(said))))
            }
            _ => None,
        }
    }

    /// Formats an item's recent events, interleaved chronologically with cluster-wide events.
    pub fn story(&self, item: Option<&ItemKey>) -> Vec<String> {
        let events = item.and_then(|item| self.items.get(item));
        let mut told: Vec<&(Moment, String)> =
            events.into_iter().flatten().chain(&self.cluster).collect();
        told.sort();
        told.iter()
            .map(|((at_ms, _), text)| format!("{:>5}.{:03} s  {text}", at_ms / 1000, at_ms % 1000))
            .collect()
    }
}

pub(super) fn ask(ask: &Ask) -> String {
    match ask {
        Ask::Get { .. } => "a read".to_owned(),
        Ask::Edit(edit) => format!("the edit {}", edit.body.escape_ascii()),
        Ask::Explain => "an explained read".to_owned(),
        Ask::Put { client, value, .. } => {
            format!("a write of {} over {client:?}", value.escape_ascii())
        }
        Ask::Delete { client } => format!("a deletion of {client:?}"),
        Ask::Operate { operation } => format!("the operation {}", operation.escape_ascii()),
        Ask::Restore { set } => format!("a restore of {set:?}"),
    }
}

pub(super) fn response(response: &Response) -> String {
    match response {
        Response::Value(value) => format!("the value {}", value.value.escape_ascii()),
        Response::Siblings { set, .. } => format!("{set:?}"),
        Response::Absent { .. } => "absent".to_owned(),
        Response::Written { context } => format!("written, token {context:?}"),
        Response::Refused(refusal) => format!("refused: {refusal}"),
        Response::Explained(explanation) => format!("explained: {:?}", explanation.told),
    }
}

pub(super) fn outcome(outcome: &Outcome) -> String {
    match outcome {
        Outcome::Written(written) => format!("{:?}", written.delta),
        Outcome::WantsFold(_) => "nothing, folding comes first".to_owned(),
        Outcome::KeyReused => "nothing, the key came with another write before".to_owned(),
        Outcome::TooManySiblings(siblings) => format!("nothing, {siblings} siblings"),
        Outcome::Synced { changed: true } => "what a peer brought".to_owned(),
        Outcome::Synced { changed: false } => "nothing new".to_owned(),
        Outcome::Replaced => "what a module made".to_owned(),
        Outcome::Conflict(_) => "nothing, the item has changed".to_owned(),
    }
}
