//! Samples of group and bootstrap messages, whose encodings [`crate::tests::pins`] pins.

use std::sync::Arc;

use crate::groups::founding::{self, Ballot, Founded, Note};
use crate::groups::looks::Holding;
use crate::groups::mending::Row;
use crate::groups::messages::{Ask, Call, Message, Reply, Talk};
use crate::groups::polls::Said;
use crate::groups::recovering::Anew;
use crate::id::{NodeId, Partition};
use crate::tests::pins::{Pins, derivation, item, key, mark, member, page, request, responses};
use crate::{raft, request};

const GROUP: Partition = Partition(3);

fn ballot(number: u64) -> Ballot {
    Ballot { after: 21, number, by: 22 }
}

fn bootstrap_decision() -> Founded {
    Founded {
        id: 23,
        after: 21,
        cluster: 24,
        is_copy: true,
        offset: 25,
        members: vec![member(1), member(2)],
        groups: vec![(GROUP, vec![1, 0])],
        anew: vec![Anew { group: GROUP, founder: member(2), since: (26, 27), offset: 28 }],
    }
}

fn bootstrap_messages() -> Vec<founding::Message> {
    use founding::Message::*;

    let holdings = || {
        vec![Holding {
            group: GROUP,
            last: (2, 10),
            voters: vec![member(1), member(2)],
            outgoing: vec![member(3)],
            logs: vec![member(2)],
            is_whole: true,
        }]
    };
    vec![
        Prepare { ballot: ballot(2) },
        Promise {
            ballot: ballot(2),
            life: 29,
            accepted: Some((ballot(1), bootstrap_decision())),
            holdings: holdings(),
        },
        Accept { ballot: ballot(2), founded: bootstrap_decision() },
        Accepted { ballot: ballot(2) },
        Outbid { promised: ballot(3) },
        Decided { founded: bootstrap_decision() },
        Look { number: 30 },
        Holds { number: 30, founding: 23, life: 29, holdings: holdings() },
    ]
}

fn snapshot_messages() -> Vec<Talk> {
    vec![
        Talk::Behind { applied: (10, 2), keeps_log: true },
        Talk::Ask { number: 31, from: mark(), applied: 10 },
        Talk::Page { number: 31, page: Box::new(page()) },
        Talk::AskRow { number: 32, key: key(), applied: 10 },
        Talk::Row { number: 32, row: Row::Gone },
    ]
}

fn calls() -> Vec<Call> {
    vec![Call::Lead, Call::Wake, Call::Forget { before_us: 33 }]
}

fn replies() -> Vec<Reply> {
    vec![
        Reply::Told(responses().remove(0)),
        Reply::Elsewhere { leader: Some(NodeId(2)), may_be_done: true },
        Reply::NoLeader,
    ]
}

fn of_group<T>(parts: Vec<T>) -> Vec<(Partition, T)> {
    parts.into_iter().map(|part| (GROUP, part)).collect()
}

/// Returns a message in which every field is populated.
fn full_message() -> Message {
    let forwarded = Ask {
        question: 34,
        request: Arc::new(request(request::Ask::Get)),
        timeout_ms: 5_000,
        relays: true,
        derivations: vec![Arc::new(derivation())],
    };
    Message {
        founding: 23,
        life: 29,
        wall_us: 1_000_000,
        founding_talk: bootstrap_messages(),
        raft: of_group(raft::tests::samples::messages()),
        talk: of_group(snapshot_messages()),
        greets: true,
        calls: of_group(calls()),
        asks: vec![forwarded],
        replies: (35..).zip(replies()).collect(),
        polls: Said { terms: 40, asked: 41, answered: 42 },
    }
}

/// Returns the full message, plus one short message per part, which makes a better fuzzer seed.
fn messages() -> Vec<Message> {
    let full = full_message();
    let mut messages = vec![full.clone()];
    macro_rules! one_for_each {
        ($($field:ident),*) => {
            $(messages.extend(full.$field.into_iter().map(|part| Message {
                $field: vec![part],
                ..Message::default()
            }));)*
        };
    }
    one_for_each!(founding_talk, raft, talk, calls, asks, replies);
    messages
}

pub(crate) fn pin(pins: &mut Pins) {
    pins.variants("bootstrap-message", &bootstrap_messages());
    let acceptor_state = Note {
        last: Some(bootstrap_decision()),
        promised: ballot(3),
        accepted: Some((ballot(2), bootstrap_decision())),
    };
    pins.value("bootstrap-state", &acceptor_state);
    let rows = [Row::Unknown, Row::Gone, Row::Here(Box::new(item()))];
    pins.variants("repair-row", &rows);
    pins.variants("snapshot-message", &snapshot_messages());
    pins.variants("group-call", &calls());
    pins.variants("forward-reply", &replies());
    pins.values("group-message", &messages());
}
