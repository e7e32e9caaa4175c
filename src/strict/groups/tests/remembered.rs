//! Tests of the size limit and expiry of the deduplication tables.

use super::super::super::request::{Ask, Name, Refusal, Response};
use super::outages::{ask, ask_named, is_done, put, three};
use super::world::World;

#[test]
fn the_oldest_answers_go_when_a_node_has_too_many() {
    const MAX_BYTES: usize = 1_000;
    let mut world = three();
    // Node 2 is a follower, so it must ask the leader to expire the records.
    let small = world.nodes[2].groups.as_mut().expect("it runs");
    small.max_answer_bytes = MAX_BYTES;
    let (old, young) = (Name([1; 16]), Name([2; 16]));
    assert!(is_done(&ask_named(&mut world, 1, &put("old"), 1_000, (old, true))));
    for _ in 0..20 {
        assert!(is_done(&ask(&mut world, 1, &put("other"), 1_000)));
    }
    world.run_until(world.now_ms + 20_000);
    let told = ask_named(&mut world, 1, &put("young"), 1_000, (young, true));
    assert!(is_done(&told), "{told:?}");
    for node in 0..3 {
        let again = ask_named(&mut world, node, &put("young"), 1_000, (young, false));
        assert_eq!(again, told);
        let again = ask_named(&mut world, node, &put("old"), 1_000, (old, false));
        assert_eq!(again, Response::Refused(Refusal::OutcomeForgotten));
    }
    let copies = world.nodes.iter().map(|node| &node.store.groups);
    for copy in copies.flat_map(|groups| groups.values()) {
        assert!(copy.answers.len() < 5, "{} are left", copy.answers.len());
    }
}

#[test]
fn a_group_that_nobody_writes_to_forgets_its_answers_and_rests_again() {
    const MINUTE_MS: u64 = 60_000;
    let answers = |world: &World| -> Vec<usize> {
        let copies = world.nodes.iter().flat_map(|it| it.store.groups.values());
        copies.map(|copy| copy.answers.len()).collect()
    };
    for starts_again in [false, true] {
        let mut world = three();
        world.run_until(world.now_ms + 10 * MINUTE_MS);
        if starts_again {
            (0..3).for_each(|node| world.crash(node));
            (0..3).for_each(|node| world.start(node));
            ask(&mut world, 0, &Ask::Get, 10_000);
        }
        world.run_until(world.now_ms + MINUTE_MS / 2);
        assert_eq!(answers(&world), [1; 3]);
        world.run_until(world.now_ms + 3 * MINUTE_MS);
        assert_eq!(answers(&world), [0; 3]);
        let messages = world.messages;
        world.run_until(world.now_ms + 15 * MINUTE_MS);
        assert_eq!(world.messages, messages);
    }
}
