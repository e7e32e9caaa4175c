//! Tests the bound on pending peer requests, and that responses wait for the store.

use super::*;
use crate::io::alone::Alone;
use crate::message::Message;
use crate::questions;
use crate::trees::NO_CLASS;

const NOTHING_ELSE: fn(Partition, Option<u64>) -> bool = |_, _| false;

#[test]
fn questions_that_wait_are_bounded_with_those_being_answered() {
    let (mut alone, mut answering) = (Alone::new(), PeerRequests::default());
    alone.press();
    let trees = Trees::default();
    for id in 0..2 * MAX_ANSWERING as u64 {
        let pull = Ask::Pull { partition: Partition(1), class: NO_CLASS, after: None };
        let from = (NodeId::of("b"), MessageId(id));
        answering.on_ask(&mut alone.io(), &trees, from, pull, NOTHING_ELSE);
    }
    assert_eq!(answering.len(), MAX_ANSWERING);
    assert!(!answering.deferred.is_empty());
}

#[test]
fn rows_that_a_peer_gives_are_stored_before_it_is_told_so() {
    let (mut alone, mut answering) = (Alone::new(), PeerRequests::default());
    let me = alone.desk.me;
    let key = |key: &str| ItemKey::new(TableId(1), key.as_bytes(), None);
    let give = Ask::Give {
        partition: Partition(1),
        rows: vec![(key("a"), SiblingSet::new()), (key("b"), SiblingSet::new())],
    };
    let from = (me, MessageId(1));
    answering.on_ask(&mut alone.io(), &Trees::default(), from, give, NOTHING_ELSE);
    let errands = alone.errands();
    let [Errand::TakeIn(Bringer::Question(number), _, _)] = &errands[..] else {
        panic!("{errands:?}");
    };
    answering.on_taken_in(&mut alone.io(), *number, Err(StoreError::Full));
    assert!(alone.errands().is_empty(), "one row is not stored yet");
    answering.on_taken_in(&mut alone.io(), *number, Ok(StoreReply::Done));
    let errands = alone.errands();
    let [Errand::ToMyself(Message::Answer { answer, .. })] = &errands[..] else {
        panic!("{errands:?}");
    };
    let full = Err(Refusal::Storage(StoreError::Full));
    assert_eq!(*answer, questions::Answer::Exchange(full));
}
