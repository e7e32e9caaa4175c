//! Sample change feed messages for tests.

use super::{key, set};
use crate::changes::{self, Ask, From, Reached, Row, Stretch};
use crate::exchange::{self, LogReached, RootVerdict};
use crate::id::Partition;
use crate::message::{Message, MessageId, Refusal};
use crate::questions::{Answer, Question};

/// Returns one of each change feed request and response.
pub fn messages(id: MessageId) -> Vec<Message> {
    let after = || Reached { log: 99, after: vec![300, 0] };
    let reached = || LogReached { log: 99, sequences: vec![300] };
    let follow = |from| Message::Ask {
        id,
        question: Question::Changes(changes::Question::Read(Ask {
            table: key().table(),
            partitions: [1, 2, 7].into_iter().map(Partition).collect(),
            from,
            since_us: 5_000_000,
            is_recent: true,
            limit: 100,
        }))
        .into(),
    };
    let answer = Stretch {
        rows: vec![Row { key: key(), state: set(b"value").hash(), set: set(b"value") }],
        reached: after(),
        done: true,
    };
    vec![
        follow(From::Now),
        follow(From::Start),
        follow(From::After(after())),
        Message::Answer { id, answer: Answer::Changes(Ok(answer)) },
        Message::Answer { id, answer: Answer::Changes(Err(Refusal::ChangesGone)) },
        Message::Answer {
            id,
            answer: Answer::Exchange(Ok(exchange::Answer::RootsReached {
                verdicts: vec![RootVerdict::Same],
                reached: reached(),
            })),
        },
    ]
}
