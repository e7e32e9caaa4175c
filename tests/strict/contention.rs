//! Tests that exactly one of many concurrent conditional creates succeeds.

use std::thread;

use super::*;

const CLIENT_COUNT: usize = 50;
const RACE_ROUNDS: usize = 8;

/// Retries a request on successive nodes until one returns a definite result.
fn send_with_retries(cluster: &Cluster, first_node: usize, request: &Request) -> Reply {
    for node in (0..3).cycle().skip(first_node).take(300) {
        if let Ok(response) = cluster.client(node).try_send(request.clone())
            && !matches!(response.status.as_u16(), 503 | 504)
        {
            return response;
        }
        thread::sleep(std::time::Duration::from_millis(50));
    }
    panic!("no definite response to {request:?}");
}

#[test]
fn conditional_create_has_one_winner_despite_node_crash() {
    let cluster = start_replicated_cluster();
    for race in 0..RACE_ROUNDS {
        let path = item_url("locks", format!("race-{race}"));
        let victim = race % 3;
        let responses: Vec<(String, Reply)> = thread::scope(|scope| {
            let attempt = |client: usize| {
                let name = format!("client-{client}");
                let key = format!("{race}-{client}");
                let request = put_with_header(&path, &name, "if-none-match", "*");
                let request = with_header(request, "idempotency-key", &key);
                (name, send_with_retries(&cluster, client % 3, &request))
            };
            let clients: Vec<_> =
                (0..CLIENT_COUNT).map(|client| scope.spawn(move || attempt(client))).collect();
            cluster.nodes[victim].kill9();
            let responses = clients.into_iter().map(|client| client.join());
            responses.map(|response| response.expect("a response")).collect()
        });
        let winners: Vec<&(String, Reply)> =
            responses.iter().filter(|(_, response)| response.status.as_u16() == 204).collect();
        assert_eq!(winners.len(), 1, "race {race}: {winners:?}");
        let (name, winning_response) = winners[0];
        for (_, response) in responses.iter().filter(|(other, _)| other != name) {
            assert_eq!(response.status.as_u16(), 412, "{response:?}");
            assert_eq!(item_version(response), item_version(winning_response));
        }
        cluster.restart(victim);
        for node in 0..3 {
            assert_eq!(cluster.client(node).get_text(&path), *name);
        }
    }
}
