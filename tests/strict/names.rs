//! Tests that concurrent requests to create a table with the same name create only one table.

use std::thread;

use super::*;

/// Sends all three nodes a concurrent request to create the table, each with its own definition.
fn race(cluster: &Cluster, table: &str, definitions: [&str; 3]) -> Vec<Reply> {
    let path = format!("/v1/tables/{table}");
    thread::scope(|scope| {
        let path = &path;
        let asked: Vec<_> = definitions
            .into_iter()
            .enumerate()
            .map(|(node, wanted)| {
                let wanted = wanted.to_owned();
                scope.spawn(move || cluster.at(node).put(path, wanted))
            })
            .collect();
        let replies = asked.into_iter().map(|asked| asked.join());
        replies.map(|reply| reply.expect("an answer")).collect()
    })
}

fn count(replies: &[Reply], status: u16) -> usize {
    let of = replies.iter().filter(|reply| reply.status == status);
    of.count()
}

#[test]
fn of_several_tables_of_one_name_one_is_made() {
    let cluster = with_copies();
    let strict = r#"{"consistency":"strict"}"#;
    for number in 0..4 {
        // With identical definitions, one request creates the table and the others succeed without
        // a change.
        let same = race(&cluster, &format!("same{number}"), [strict; 3]);
        assert_eq!((count(&same, 201), count(&same, 200)), (1, 2), "{same:?}");
        // With different definitions, exactly one request creates the table.
        let name = format!("other{number}");
        let replies = race(&cluster, &name, [strict, "{}", r#"{"n":2}"#]);
        assert_eq!(count(&replies, 201), 1, "{replies:?}");
        let made = replies.iter().position(|reply| reply.status == 201);
        for node in 0..3 {
            let path = format!("/v1/tables/{name}");
            let shown = cluster.at(node).get(&path).is(200).document();
            let is_strict = shown["consistency"] == "strict";
            assert_eq!(is_strict, made == Some(0), "{replies:?}, {shown}");
        }
    }
    // The internal table that registers table names is not listed.
    let tables = cluster.at(0).get("/v1/tables").is(200).document();
    let tables = tables["tables"].as_array().expect("a list").len();
    assert_eq!(tables, 1 + 4 + 4);
}

#[test]
fn a_name_is_free_again_after_its_table() {
    let cluster = with_copies();
    let path = "/v1/tables/locks";
    let key = item("locks", "k");
    for round in 0..4 {
        let (here, there) = (cluster.at(round % 3), cluster.at((round + 1) % 3));
        here.put(&key, "old").is(204);
        here.delete(&format!("{path}?confirm=locks")).is(204);
        there.get(&key).refused(404, "no_such_table");
        let next = if round == 1 { "{}" } else { r#"{"consistency":"strict"}"# };
        there.put(path, next).is(201);
        there.get(&key).refused(404, "not_found");
    }
}

/// A wiped first seed cannot distinguish its restart from a first start, so it bootstraps an empty
/// cluster. It must not accept strict writes that conflict with the old cluster.
#[test]
fn a_first_seed_that_lost_its_disk_gives_no_name_away_again() {
    let cluster = Cluster::start(3, Plan::with(LOCKS));
    let take = |value| put(&item("locks", "ann"), value, "if-none-match", "*");
    wait_whole(&cluster.nodes[1]);
    cluster.at(1).send(take("first")).is(204);
    cluster.nodes.iter().for_each(Node::kill9);

    cluster.nodes[0].forget();
    cluster.nodes[0].start();
    cluster.nodes[0].wait_ready();
    let refused = cluster.at(0).send(take("second")).is(503).text();
    assert!(refused.contains(&cluster.nodes[2].address()), "{refused}");

    cluster.nodes[1..].iter().for_each(Node::start);
    assert!(cluster.settle(), "ports stay theirs");
    until("the name is taken there, too", || cluster.at(0).send(take("second")).status == 412);
}

#[test]
fn a_first_seed_that_waited_for_the_others_is_ready_with_its_tables() {
    let cluster = Cluster::prepare(3, Plan::with(LOCKS));
    let path = item("locks", "ann");
    cluster.nodes[0].start();
    cluster.nodes[0].wait_ready();
    cluster.at(0).get(&path).refused(503, "not_ready");
    cluster.nodes[1..].iter().for_each(Node::start);
    cluster.nodes.iter().rev().for_each(Node::wait_ready);
    cluster.at(0).get(&path).refused(404, "not_found");
}
