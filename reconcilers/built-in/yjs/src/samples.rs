//! Generates the updates of an editing session, for the law check.

use kinfold_reconciler::SampleRng;
use yrs::updates::decoder::Decode;
use yrs::{ArrayPrelim, Map, ReadTxn, Text, Transact, Update};

use crate::new_document;

/// Returns the updates of three clients, which edit a text and a map and sometimes synchronize.
pub fn session(seed: u64, count: u32) -> Vec<Vec<u8>> {
    let (mut rng, clients) = (SampleRng::new(seed), [1, 2, 3].map(new_document));
    let mut edit = || {
        let [client, other] = [(); 2].map(|()| &clients[rng.below(3) as usize]);
        if rng.below(4) == 0 {
            let state_vector = client.transact().state_vector();
            let missing = Update::decode_v1(&other.transact().encode_diff_v1(&state_vector));
            let result = client.transact_mut().apply_update(missing.expect("yrs encoded it"));
            result.expect("the update is valid");
        }
        let (text, map) = (client.get_or_insert_text("text"), client.get_or_insert_map("map"));
        let mut transaction = client.transact_mut();
        let (len, key) = (text.len(&transaction), rng.pick(&["a", "b"]));
        let at = rng.below(u64::from(len) + 1) as u32;
        match rng.below(6) {
            0 if at < len => text.remove_range(&mut transaction, at, 1),
            1 => _ = map.insert(&mut transaction, key, "value"),
            2 => _ = map.insert(&mut transaction, key, ArrayPrelim::from([1, 2])),
            _ => text.insert(&mut transaction, at, rng.pick(&["a", "bc", "ñ"])),
        }
        transaction.encode_update_v1()
    };
    (0..count).map(|_| edit()).collect()
}
