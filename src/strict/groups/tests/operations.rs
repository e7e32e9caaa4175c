//! Tests that data type operations are applied exactly once and to the latest state, across leader
//! changes.

use std::sync::Arc;

use std::collections::BTreeSet;

use bytes::Bytes;

use super::super::super::id::Partition;
use super::super::super::request::{
    Ask, Attempt, Condition, Ends, Name, Request, Response, Verdict,
};
use super::super::super::sabotage::Variant;
use super::super::Event;
use super::clients::key;
use super::outages::{ask, ask_named, is_done, put, three, value};
use super::world::{Plan, World};
use crate::tests::assert_found;

fn add(number: i64) -> Ask {
    Ask::Operate {
        operation: number.to_string().into(),
        ends: Ends::Unchanged,
        condition: Condition::None,
    }
}

/// Returns the counter value that an operation produced, or `None` if it did not succeed.
fn sum(response: &Response) -> Option<i64> {
    match response {
        Response::Written { verdict: Verdict::Operated { value, .. }, .. } => {
            std::str::from_utf8(value).ok()?.parse().ok()
        }
        _ => None,
    }
}

#[test]
fn an_operation_that_is_refused_changes_nothing() {
    let mut world = three();
    let delete = Ask::Delete { condition: Condition::None };
    assert!(is_done(&ask(&mut world, 1, &delete, 1_000)));
    assert_eq!(sum(&ask(&mut world, 1, &add(2), 1_000)), Some(2));
    let name = Name([9; 16]);
    let refused = ask_named(&mut world, 2, &add(-3), 1_000, (name, false));
    let why = |response: &Response| match response {
        Response::Written { verdict: Verdict::NotOperated { why, .. }, .. } => Some(why.clone()),
        _ => None,
    };
    assert!(why(&refused).is_some(), "{refused:?}");
    assert_eq!(sum(&ask(&mut world, 0, &add(5), 1_000)), Some(7));
    let again = ask_named(&mut world, 1, &add(-3), 1_000, (name, false));
    assert_eq!(why(&again), why(&refused), "it was told so before");
    let seen = value(ask(&mut world, 1, &Ask::Get, 1_000));
    assert_eq!(seen, Some(Bytes::from_static(b"7")));
}

/// Runs concurrent increments while leaders crash. Fails unless each increment is applied exactly
/// once.
fn add_at_once(seed: u64) -> Result<(), String> {
    const CLIENTS: u64 = 40;
    let plan = Plan { partitions: 1, ..Plan::CALM };
    let mut world = World::new(plan, seed);
    world.run_until(500);
    let mut told = BTreeSet::new();
    let mut waiting: BTreeSet<u64> = (1..=CLIENTS).collect();
    for attempt in 0..20 {
        for client in waiting.clone() {
            let request = Request {
                partition: Partition(0),
                key: key(0),
                ask: add(1),
                attempt: Attempt {
                    name: Name(u128::from(client).to_be_bytes()),
                    digest: 1,
                    sent_us: 0,
                    is_first: attempt == 0,
                },
            };
            let event = Event::Client {
                request: 1_000 * (attempt + 1) + client,
                ask: Arc::new(request),
                timeout_ms: 2_000,
            };
            world.step((client % 3) as usize, event);
        }
        if attempt < 3 {
            let ends_ms = world.now_ms + world.dice.below(20);
            world.run_until(ends_ms);
            world.crash(attempt as usize);
            world.run_until(ends_ms + 700);
            world.start(attempt as usize);
        }
        world.run_until(world.now_ms + 2_500);
        for (request, response) in std::mem::take(&mut world.responses) {
            if let Some(sum) = sum(&response)
                && waiting.remove(&(request % 1_000))
                && !told.insert(sum)
            {
                return Err(format!("seed {seed}: two clients were told {sum}"));
            }
        }
    }
    let last = told.last().copied().unwrap_or_default();
    match waiting.is_empty() && last == CLIENTS as i64 {
        true => Ok(()),
        false => Err(format!("seed {seed}: {waiting:?} still wait, and the sum is {last}")),
    }
}

#[test]
fn each_operation_counts_once() {
    for seed in 0..10 {
        add_at_once(seed).unwrap_or_else(|error| panic!("{error}"));
    }
}

#[test]
#[ignore = "full tier"]
fn operation_that_misses_an_applied_entry_is_found() {
    assert_found(Variant::ReadOvertakesEntry, 0..50, |seed| add_at_once(seed).err());
}

/// Returns true if a put that races with a running operation is serialized either before or after
/// it.
fn keeps_both(seed: u64) -> bool {
    let mut world = three();
    world.dice.0 ^= seed;
    let request = |number: u128, ask: Ask| {
        Arc::new(Request {
            partition: Partition(0),
            key: key(0),
            ask,
            attempt: Attempt {
                name: Name(number.to_be_bytes()),
                digest: 1,
                sent_us: 0,
                is_first: true,
            },
        })
    };
    let number = |text: &'static [u8]| match put("") {
        Ask::Put { content_type, ends, condition, .. } => {
            Ask::Put { value: Bytes::from_static(text), content_type, ends, condition }
        }
        other => other,
    };
    assert!(is_done(&ask(&mut world, 1, &number(b"5"), 1_000)));
    for (at, ask) in [add(1), number(b"100")].into_iter().enumerate() {
        let client = Event::Client {
            request: 1 + at as u64,
            ask: request(1 + at as u128, ask),
            timeout_ms: 1_000,
        };
        world.step(0, client);
        world.run_until(world.now_ms + 1);
    }
    world.run_until(world.now_ms + 1_000);
    let sum = sum(&world.responses[&1]);
    let left = value(ask(&mut world, 1, &Ask::Get, 1_000));
    match sum {
        Some(6) => left == Some(Bytes::from_static(b"100")),
        Some(101) => left == Some(Bytes::from_static(b"101")),
        _ => false,
    }
}

#[test]
fn an_operation_works_on_what_is_there_in_the_end() {
    assert!((0..20).all(keeps_both));
}

#[test]
#[ignore = "full tier"]
fn operation_on_stale_state_is_found() {
    assert_found(Variant::OldStateOperated, 0..20, |seed| {
        (!keeps_both(seed)).then(|| "a write was lost".to_owned())
    });
}
