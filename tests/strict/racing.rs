//! Tests that exactly one of many concurrent conditional creates succeeds.

use std::thread;

use super::*;

const CLIENTS: usize = 50;
const RACES: usize = 8;

/// Retries a request on successive nodes until one returns a definite result.
fn insist(cluster: &Cluster, first: usize, request: &Request) -> Reply {
    for node in (0..3).cycle().skip(first).take(300) {
        if let Ok(reply) = cluster.at(node).try_send(request.clone())
            && !matches!(reply.status.as_u16(), 503 | 504)
        {
            return reply;
        }
        thread::sleep(std::time::Duration::from_millis(50));
    }
    panic!("no node says what became of {request:?}");
}

#[test]
fn one_of_fifty_clients_makes_an_item_while_a_node_dies() {
    let cluster = with_copies();
    for race in 0..RACES {
        let path = item("locks", format!("race-{race}"));
        let dies = race % 3;
        let replies: Vec<(String, Reply)> = thread::scope(|scope| {
            let attempt = |client: usize| {
                let name = format!("client-{client}");
                let key = format!("{race}-{client}");
                let request = put(&path, &name, "if-none-match", "*");
                let request = with(request, "idempotency-key", &key);
                (name, insist(&cluster, client % 3, &request))
            };
            let clients: Vec<_> =
                (0..CLIENTS).map(|client| scope.spawn(move || attempt(client))).collect();
            cluster.nodes[dies].kill9();
            let replies = clients.into_iter().map(|client| client.join());
            replies.map(|reply| reply.expect("an answer")).collect()
        });
        let winners: Vec<&(String, Reply)> =
            replies.iter().filter(|(_, reply)| reply.status.as_u16() == 204).collect();
        assert_eq!(winners.len(), 1, "race {race}: {winners:?}");
        let (name, won) = winners[0];
        for (_, reply) in replies.iter().filter(|(other, _)| other != name) {
            assert_eq!(reply.status.as_u16(), 412, "{reply:?}");
            assert_eq!(version(reply), version(won));
        }
        cluster.restart(dies);
        for node in 0..3 {
            assert_eq!(cluster.at(node).get(&path).is(200).text(), *name);
        }
    }
}
