//! The log in long histories and in damaged states.

use kinfold_reconciler::document::{DocumentType, Format};
use kinfold_reconciler::{DataType, SampleRng, SemanticEq, testing};
use serde_json::json;

use crate::histories::change;
use crate::replica::{Doc, Replica, seeds, set_fields};

/// Returns three replicas that have edited one document.
fn diverged_replicas(rng: &mut SampleRng, steps: u64) -> [Replica; 3] {
    let first = Replica::with(r#"{"a":[1,{"id":1}],"n":0}"#);
    let mut replicas = [first.clone(), first.fork(2), first.fork(3)];
    for step in 0..steps {
        let index = rng.below(3) as usize;
        if rng.below(steps / 4) == 0 {
            let other = replicas[rng.below(3) as usize].clone();
            replicas[index].receive(&other);
        }
        let (replica, mut document) = (&mut replicas[index], json!({}));
        if step % (steps / 20) == 0 {
            document = replica.json();
            change(rng, &mut document, 3);
        }
        document["n"] = json!(step);
        let format = rng.pick(&[Format::Whole, Format::MergePatch]);
        replica.write(format, &document.to_string(), None).unwrap();
    }
    replicas
}

#[test]
fn joins_obey_the_laws_whichever_horizon_each_log_has() {
    set_fields(r#"{"/n":"sum"}"#);
    let join = |one: &[u8], other: &[u8]| testing::join::<Doc>(&[one, other]);
    for seed in seeds(40) {
        let steps = if seed % 20 == 0 { 2_500 } else { 40 };
        let replicas = diverged_replicas(&mut SampleRng::new(seed), steps);
        let [a, b, c] = [0, 1, 2].map(|index| replicas[index].bytes());
        let all = join(&join(a, b), c);
        for other in [join(a, &join(b, c)), join(&join(c, a), b), join(&all, a), join(c, &all)] {
            assert!(Doc::equal(&all, &other), "seed {seed}");
        }
    }
}

#[test]
fn damaged_state_causes_no_panic() {
    set_fields(r#"{"/n":"sum"}"#);
    let mut errors = 0;
    for seed in seeds(30) {
        let rng = &mut SampleRng::new(seed);
        let [.., intact] = diverged_replicas(rng, 40);
        let older = intact.context.iter().copied().take(5).collect();
        for _ in 0..40 {
            let mut replica = intact.clone();
            let state = replica.state.as_mut().unwrap();
            let index = rng.below(state.len() as u64) as usize;
            state[index] ^= 1 << rng.below(8);
            let siblings =
                [&state[..], intact.bytes()].map(|it| testing::sibling(Some(it), 1, 1, 1));
            errors += u32::from(Doc::fold(&testing::item(), &siblings).is_err());
            errors += u32::from(Doc::conflicts(state).is_err());
            errors += u32::from(replica.write(Format::Whole, r#"{"n":1}"#, Some(&older)).is_err());
        }
    }
    assert!(errors > 0);
}

#[test]
fn join_keeps_an_entry_that_one_edit_has_added_and_removed() {
    let mut replica = Replica::new(1);
    let start = Some(&Default::default());
    // The last edit marks the element with the id 1 as removed, and then stores another under that id.
    for (patch, seen) in [
        (r#"{"a":[{"id":1},{"id":1}]}"#, None),
        (r#"{"a":[{"id":2}]}"#, start),
        (r#"{"a":[{"a":0,"id":1},{"id":2}]}"#, None),
    ] {
        replica.write(Format::MergePatch, patch, seen).unwrap();
    }
    let others = [2, 3].map(|actor| {
        let mut other = Replica::new(actor);
        other.write(Format::MergePatch, "{}", None).unwrap();
        other
    });
    let [a, b, c] = [replica.bytes(), others[0].bytes(), others[1].bytes()];
    assert!(Doc::equal(&testing::join::<Doc>(&[a, b, c]), &testing::join::<Doc>(&[b, c, a])));
}

#[test]
fn join_keeps_a_deleted_edit_whose_actor_wrote_again() {
    let created = Replica::with(r#"{"a":1}"#);
    let mut deleted = created.clone();
    deleted.patch(r#"{"a":2}"#);
    // A deletion discards that edit, but loses to a concurrent one, which restores the first state.
    let mut revived = deleted.clone();
    revived.state.clone_from(&created.state);
    revived.patch(r#"{"b":1}"#);

    let one_order = testing::join::<Doc>(&[deleted.bytes(), revived.bytes()]);
    let other_order = testing::join::<Doc>(&[revived.bytes(), deleted.bytes()]);
    assert!(Doc::equal(&one_order, &other_order));
}
