//! Sample anti-entropy messages for tests.

use super::*;

/// Returns one of each anti-entropy request and response that release 0.1 supports.
pub(super) fn exchanges() -> Vec<Message> {
    let partition = Partition(7);
    let items = vec![(key(), StateHash([3; 16]))];
    let rows = vec![(key(), set(b"value"))];
    let asks = vec![
        exchange::Ask::Roots {
            width: 4096,
            roots: vec![exchange::Root { partition, class: 3, sum: Sum(u128::MAX) }],
            reached: Some(exchange::LogReached { log: 99, sequences: vec![300] }),
        },
        exchange::Ask::Branches {
            partition,
            class: 3,
            level: 1,
            nodes: vec![(5, vec![Sum(1); 16])],
        },
        exchange::Ask::Compare {
            partition,
            class: 3,
            width: 4096,
            buckets: vec![0, 4095],
            leaves: items.clone(),
        },
        exchange::Ask::Pull { partition, class: 3, after: Some(key()) },
        exchange::Ask::Give { partition, rows: rows.clone() },
        exchange::Ask::Holds { partition, items: items.clone() },
        exchange::Ask::Vote {
            partition,
            class: 3,
            layout: 9,
            aged_ms: 3_600_000,
            items: items.clone(),
        },
        exchange::Ask::Reap { partition, items },
        exchange::Ask::Survey {
            table: key().table(),
            partition,
            after: Some(key()),
            singles: true,
        },
    ];
    let answers = vec![
        Ok(exchange::Answer::Roots(vec![
            exchange::RootVerdict::Same,
            exchange::RootVerdict::Differs { items: 1 },
            exchange::RootVerdict::Unknown,
        ])),
        Ok(exchange::Answer::Branches(vec![1, 255])),
        Ok(exchange::Answer::Compared { wants: vec![0], rows: rows.clone(), more: true }),
        Ok(exchange::Answer::Pulled { rows: rows.clone(), next: Some(key()) }),
        Ok(exchange::Answer::Given),
        Ok(exchange::Answer::Lacking(vec![0])),
        Ok(exchange::Answer::Vote { clean: true, same: vec![0] }),
        Ok(exchange::Answer::Reaped),
        Ok(exchange::Answer::Surveyed { scanned: 3, rows, next: Some(key()) }),
        Err(Refusal::Overloaded),
    ];
    let id = MessageId(77);
    let asks =
        asks.into_iter().map(|ask| Message::Ask { id, question: Question::Exchange(ask).into() });
    let answers =
        answers.into_iter().map(|answer| Message::Answer { id, answer: Answer::Exchange(answer) });
    asks.chain(answers).collect()
}
