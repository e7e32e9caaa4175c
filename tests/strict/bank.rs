//! Bank test on real nodes: transactions transfer money while nodes are killed, and every snapshot
//! of the accounts must have the same total.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread;

use kinfold_client::{Client, ClientError, Item, Transaction};

use super::*;
use crate::common::http::runtime;

const ACCOUNTS: usize = 6;
const EACH: i64 = 100;
const TELLERS: usize = 4;
/// Number of transfers that must commit between two faults.
const BETWEEN: usize = 40;

/// Stops the worker threads when dropped, including on panic.
struct Closing<'a>(&'a AtomicBool);

impl Drop for Closing<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

fn account(number: usize) -> String {
    format!("account-{number}")
}

fn amount(item: &Item) -> Result<i64, ClientError> {
    item.values().next().expect("the account is there").json()
}

/// Transfers a small amount between two accounts and inserts a journal entry.
async fn transfer(
    t: &mut Transaction,
    [from, to]: [usize; 2],
    number: &str,
) -> Result<(), ClientError> {
    let has = amount(&t.get("locks", account(from)).await?)?;
    let other = amount(&t.get("locks", account(to)).await?)?;
    let by = has.min(7);
    let json = "application/json";
    t.put("locks", account(from), (has - by).to_string(), json);
    t.put("locks", account(to), (other + by).to_string(), json);
    t.insert("locks", format!("move-{number}"), "\"done\"", json);
    Ok(())
}

/// Sums all balances in a read-only transaction. Returns `None` if the request fails.
fn picture(node: &Http) -> Option<i64> {
    let gets = (0..ACCOUNTS)
        .map(|number| json!({"get": {"table": "locks", "partition_key": account(number)}}));
    let body = json!({"requests": gets.collect::<Vec<_>>()}).to_string();
    let seen = node.post("/v1/transaction?timeout_ms=20000", body);
    if seen.status != 200 {
        return None;
    }
    let seen = seen.document();
    let answers = seen["answers"].as_array().expect("answers");
    Some(answers.iter().map(|it| it["value"].as_i64().expect("a number")).sum())
}

#[test]
fn money_moves_while_nodes_die_and_always_adds_up() {
    let cluster = with_copies();
    for number in 0..ACCOUNTS {
        let request = Request::put(item("locks", account(number)), EACH.to_string());
        let json = with(request, "content-type", "application/json");
        cluster.at(0).send(json).is(204);
    }
    let endpoints: Vec<String> = cluster.nodes.iter().map(Node::endpoint).collect();
    let (is_over, moves, pictures) =
        (AtomicBool::new(false), AtomicUsize::new(0), AtomicUsize::new(0));
    let done: Vec<String> = thread::scope(|scope| {
        let (is_over, moves, pictures) = (&is_over, &moves, &pictures);
        let tellers: Vec<_> = (0..TELLERS)
            .map(|teller| {
                let client = Client::new(&endpoints.join(",")).expect("a client");
                scope.spawn(move || {
                    let mut done = Vec::new();
                    for number in 0.. {
                        if is_over.load(Ordering::Relaxed) {
                            break;
                        }
                        let name = format!("{teller}-{number}");
                        let from = (number + teller) % ACCOUNTS;
                        let accounts = [from, (from + 1 + number % (ACCOUNTS - 1)) % ACCOUNTS];
                        let work = async |t: &mut Transaction| transfer(t, accounts, &name).await;
                        // The transaction may abort without effect after five conflicts.
                        if runtime().block_on(client.transact(work)).is_ok() {
                            done.push(name);
                            moves.fetch_add(1, Ordering::Relaxed);
                        }
                    }
                    done
                })
            })
            .collect();
        let closing = Closing(is_over);
        let first = cluster.at(0);
        let viewer = scope.spawn(move || {
            while !is_over.load(Ordering::Relaxed) {
                if let Some(sum) = picture(first) {
                    assert_eq!(sum, EACH * ACCOUNTS as i64);
                    pictures.fetch_add(1, Ordering::Relaxed);
                }
            }
        });
        let wait = || {
            let from = [moves, pictures].map(|count| count.load(Ordering::Relaxed));
            until("the bank goes on", || {
                let now = [moves, pictures].map(|count| count.load(Ordering::Relaxed));
                viewer.is_finished() || (now[0] >= from[0] + BETWEEN && now[1] > from[1])
            });
        };
        wait();
        for node in [1, 2] {
            cluster.nodes[node].kill9();
            wait();
            cluster.restart(node);
            wait_whole(&cluster.nodes[0]);
            wait();
        }
        drop(closing);
        viewer.join().expect("every picture adds up");
        let done = tellers.into_iter().map(|teller| teller.join().expect("it works"));
        done.flatten().collect()
    });
    until("the last picture", || picture(cluster.at(1)) == Some(EACH * ACCOUNTS as i64));
    for name in done {
        cluster.at(2).get(&item("locks", format!("move-{name}"))).is(200);
    }
}
