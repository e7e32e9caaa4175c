//! Compares operations on encoded causal maps with those on decoded ones.

use kinfold_reconciler::causal::Causal;
use kinfold_reconciler::causal::encoded::{self, Schema};
use kinfold_reconciler::testing::{event, sibling};
use kinfold_reconciler::varint::Fault;
use kinfold_reconciler::{Outcome, SampleRng};

struct Strings;

impl Schema for Strings {
    const NAME: &str = "strings";
    type Key<'a> = &'a str;
    type Content<'a> = ();

    fn decode_key(bytes: &[u8]) -> Result<&str, Fault> {
        str::from_utf8(bytes).map_err(|_| "a key is not UTF-8")
    }
}

fn decode(state: &[u8]) -> Causal<'_, ()> {
    Causal::decode(state, |_| Ok(())).unwrap()
}

/// The numbers of keys and actors cross 128, where their varints change length.
#[test]
fn encoded_and_decoded_maps_agree() {
    let mut rng = SampleRng::new(1);
    let keys = Vec::from_iter((0..200).map(|key| key.to_string()));
    let mut states = vec![Causal::<()>::default().encode(); 4];
    for step in 1..500 {
        let dot = event(rng.below(200) as u8, step * 50).dot;
        let content = (rng.below(3) > 0).then_some(());
        let updates =
            Vec::from_iter((0..20).map(|_| (&keys[rng.below(200) as usize][..], content)));
        let at = rng.below(4) as usize;
        let mut expected = decode(&states[at]);
        expected.see(&dot.actor, dot.counter).unwrap();
        for (key, content) in &updates {
            match content {
                Some(()) => expected.write(key, (), &dot.actor, dot.counter),
                None => expected.remove(key),
            }
        }
        let updated = encoded::apply::<Strings>(Some(&states[at]), &dot, updates).unwrap();
        assert_eq!(updated, expected.encode(), "step {step}");

        let mut siblings = vec![sibling(Some(&updated), 1, 1, 1)];
        for other in states.iter().filter(|_| rng.below(4) == 0) {
            expected = expected.join(decode(other));
            siblings.push(sibling(Some(other), 1, 1, 1));
        }
        let joined = expected.encode();
        assert_eq!(encoded::fold::<Strings>(&siblings), Ok(Outcome::Merged(joined.clone())));
        states[at] = joined;
    }
}
