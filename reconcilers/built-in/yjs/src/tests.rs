//! Tests the merge laws and hostile input, and compares the results with those of `yrs`.
//! `tests/yjs` tests the module with the real Yjs.

use kinfold_reconciler::SampleRng;
use kinfold_reconciler::testing::{conclude, report_data_type};
use proptest::prelude::*;
use serde_json::{Value, json};
use yrs::types::ToJson;
use yrs::updates::decoder::Decode;
use yrs::updates::encoder::Encode;
use yrs::{
    Any, Array, ArrayPrelim, ClientID, Doc, GetString, Map, MapPrelim, MapRef, Number, OffsetKind,
    Options, Out, ReadTxn, StateVector, Text, Transact, TransactionMut, XmlFragment, XmlTextPrelim,
};

use super::*;

#[test]
fn passes_law_check() {
    for seed in 0..2 {
        conclude(&report_data_type::<Yjs>(seed, 100));
    }
}

/// Creates a document without a random id, which would be the library's default.
fn new_document(client: u64) -> Doc {
    let options = Options::with_guid_and_client_id("".into(), ClientID::new(client));
    Doc::with_options(Options { offset_kind: OffsetKind::Utf16, ..options })
}

/// Returns the updates of three `yrs` clients, which edit a text and a map and sometimes synchronize.
fn yrs_session(seed: u64, count: u32) -> Vec<Vec<u8>> {
    let (mut rng, clients) = (SampleRng::new(seed), [1, 2, 3].map(new_document));
    let mut edit = || {
        let [client, other] = [(); 2].map(|()| &clients[rng.below(3) as usize]);
        if rng.below(4) == 0 {
            let state_vector = client.transact().state_vector();
            let missing = yrs::Update::decode_v1(&other.transact().encode_diff_v1(&state_vector));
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

fn apply_to(document: &Doc, update: &[u8]) {
    let update = yrs::Update::decode_v1(update).expect("valid");
    document.transact_mut().apply_update(update).expect("valid");
}

fn state_of(document: &Doc) -> Vec<u8> {
    document.transact().encode_state_as_update_v1(&StateVector::default())
}

/// Returns the state of a `yrs` document that has loaded `updates`.
fn reference_state(updates: &[&[u8]]) -> Vec<u8> {
    let document = new_document(0);
    apply_to(&document, &yrs::merge_updates_v1(updates).expect("valid"));
    state_of(&document)
}

/// Makes a random edit of a map, or of a shared type nested in it.
fn edit_map(map: &MapRef, transaction: &mut TransactionMut<'_>, rng: &mut SampleRng) {
    let key = rng.pick(&["a", "b"]);
    match (map.get(transaction, key), rng.below(12)) {
        (_, 0) => _ = map.remove(transaction, key),
        (Some(Out::YMap(nested)), 3..) => edit_map(&nested, transaction, rng),
        (Some(Out::YArray(array)), choice @ 3..) => {
            let at = rng.below(u64::from(array.len(transaction)) + 1) as u32;
            if choice < 6 && at > 0 {
                array.remove(transaction, at - 1);
            } else {
                array.insert_range(transaction, at, ["x", "yz"]);
            }
        }
        (_, 1..3) => _ = map.insert(transaction, key, "value"),
        (_, 3..8) => _ = map.insert(transaction, key, MapPrelim::default()),
        _ => _ = map.insert(transaction, key, ArrayPrelim::from([1, 200, 3])),
    }
}

#[test]
fn split_surrogate_pairs_become_replacement_characters() {
    let document = new_document(1);
    document.get_or_insert_text("text").push(&mut document.transact_mut(), "😀😀ñ€😀a");
    let state = state_of(&document);
    for start in 0..9 {
        for len in 1..=9 - start {
            let deletion = [0, 1, 1, 1, start, len];
            assert_eq!(merge(&[&state, &deletion]), Ok(reference_state(&[&state, &deletion])));
        }
    }
}

#[test]
fn update_cannot_replace_stored_content() {
    let [state, update] = ["ab", "xyz"].map(|text| {
        let document = new_document(1);
        document.get_or_insert_text("text").push(&mut document.transact_mut(), text);
        state_of(&document)
    });
    let merged = merge(&[&state, &update]).expect("valid");
    assert_eq!(Yjs::inspect(&merged).expect("valid"), br#"{"text":"abz"}"#);
}

#[test]
fn blocks_that_depend_on_each_other_stay_pending() {
    let after = |client, other| [1, client, 0, wire::HAS_ORIGIN | wire::STRING, other, 0, 1, b'a'];
    let update = [&[2][..], &after(2, 1), &after(1, 2), &[0]].concat();
    assert_eq!(merge(&[&update]), Ok(update));
}

#[test]
fn block_with_an_invalid_parent_does_not_prevent_shrinking() {
    let text = [1, 1, 1, 0, wire::STRING, 1, 1, b't', 2, b'a', b'b', 0];
    let child_of_text = [1, 1, 2, 0, wire::STRING, 0, 1, 0, 1, b'x', 0];
    let state = merge(&[&text, &child_of_text]).expect("valid");
    let state = merge(&[&state, &[0, 1, 1, 1, 1, 1]]).expect("valid");
    assert!(!state.contains(&b'b'));
    assert_eq!(Yjs::inspect(&state).expect("valid"), br#"{"t":"a"}"#);
}

fn view_of(state: &[u8]) -> Value {
    serde_json::from_slice(&Yjs::inspect(state).expect("valid")).expect("JSON")
}

#[test]
fn view_limits_repeated_format_tags_and_keeps_all_text() {
    let document = new_document(1);
    let fragment = document.get_or_insert_xml_fragment("xml");
    let text =
        fragment.push_back(&mut document.transact_mut(), XmlTextPrelim::new("?".repeat(200)));
    let format = |name: &str, at, len| {
        text.format(&mut document.transact_mut(), at, len, [(name.into(), true.into())].into());
    };
    format(&"a".repeat(xml::MIN_FORMAT_LIMIT_BYTES / 10), 0, 200);
    (0..200).step_by(2).for_each(|at| format("b", at, 1));
    let state = state_of(&document);
    let view = view_of(&state).to_string();
    assert!(view.len() < (xml::MAX_FORMAT_EXPANSION + 1) * state.len());
    assert_eq!(view.matches('?').count(), 200);
}

/// Objects have at most one key, because `yrs` writes several in any order.
fn any_value() -> impl Strategy<Value = Any> {
    let leaf = prop_oneof![
        Just(Any::Null),
        Just(Any::Undefined),
        any::<bool>().prop_map(Any::Bool),
        (any::<i64>(), 0..64).prop_map(|(bits, shift)| Any::Number(Number::Int(bits >> shift))),
        prop::num::f32::ANY.prop_map(|number| Any::Number(Number::Float(number.into()))),
        prop::num::f64::ANY.prop_map(|number| Any::Number(Number::Float(number))),
        ".{0,4}".prop_map(Any::from),
        any::<Vec<u8>>().prop_map(Any::from),
    ];
    leaf.prop_recursive(3, 12, 3, |inner| {
        prop_oneof![
            prop::collection::vec(inner.clone(), 0..3).prop_map(|all| Any::Array(all.into())),
            prop::collection::hash_map(".{0,2}", inner, 0..2).prop_map(|all| Any::Map(all.into())),
        ]
    })
}

/// Asserts that a value has the same JSON and the same text as in `yrs`.
fn assert_same_value(value: &value::Value, expected: &Any) {
    assert_eq!(serde_json::to_string(value).ok(), serde_json::to_string(expected).ok());
    assert_eq!(value.to_string(), expected.to_string());
}

#[test]
fn largest_safe_integers_are_accepted() {
    for (sign_bit, expected) in [(0, (1_i64 << 53) - 1), (0x40, 1 - (1 << 53))] {
        let entry = [1, 1, 7, 0, 0x28, 1, 1, b'm', 1, b'k', 1, wire::INTEGER_TAG, 0xbf | sign_bit];
        let update = |last| [&entry[..], &[0xff; 6], &[last, 0]].concat();
        let state = merge(&[&update(0x1f)]).expect("valid");
        assert_eq!(view_of(&state), json!({"m": {"k": expected}}));
        assert!(merge(&[&update(0x3f)]).is_err());
    }
}

#[test]
fn json_that_cannot_be_represented_stays_text() {
    for source in [r#""\ud800""#, "[1e999]", "[10000000000000000000]", &"[".repeat(200)] {
        assert_same_value(&value::Value::from_json(source), &source.into());
    }
}

proptest! {
    #[test]
    fn values_match_yrs(value in any_value()) {
        let mut encoded = Vec::new();
        value.encode(&mut encoded);
        let expected = Any::decode(&mut yrs::encoding::read::Cursor::new(&encoded)).expect("valid");
        assert_same_value(&wire::Parser::new(&encoded).decode_value().expect("valid"), &expected);
        let json = serde_json::to_string(&value).expect("all keys are strings");
        if let Ok(expected) = Any::from_json(&json) {
            assert_same_value(&value::Value::from_json(&json), &expected);
        }
    }

    #[test]
    fn samples_are_edits_that_yrs_can_apply_in_order(seed: u64) {
        let (updates, document) = (samples::session(seed, 40), new_document(0));
        updates.iter().for_each(|update| apply_to(&document, update));
        assert!(!document.transact().has_missing_updates());
        let state = merge(&Vec::from_iter(updates.iter().map(Vec::as_slice))).expect("valid");
        let (text, map) = (document.get_or_insert_text("text"), document.get_or_insert_map("map"));
        let (view, transaction) = (view_of(&state), document.transact());
        assert_eq!(view["text"].as_str().unwrap_or_default(), text.get_string(&transaction));
        assert_eq!(*view.get("map").unwrap_or(&json!({})), json!(map.to_json(&transaction)));
    }

    #[test]
    fn view_matches_yrs_unless_it_needs_escaping(seed: u64) {
        let (mut rng, document) = (SampleRng::new(seed), new_document(1));
        let map = document.get_or_insert_map("map");
        let fragment = document.get_or_insert_xml_fragment("xml");
        let mut transaction = document.transact_mut();
        let text = fragment.push_back(&mut transaction, XmlTextPrelim::new("x".repeat(50)));
        map.insert(&mut transaction, "bytes", vec![1_u8, 2]);
        for _ in 0..40 {
            edit_map(&map, &mut transaction, &mut rng);
            let at = rng.below(u64::from(text.len(&transaction)) - 4) as u32;
            let value = Any::from_json(rng.pick(&["null", "true", r#"{"to":1}"#])).expect("JSON");
            let format = [(rng.pick(&["a", "b"]).into(), value)].into();
            match rng.below(4) {
                0 => text.remove_range(&mut transaction, at, 1),
                1 => text.insert(&mut transaction, at, "añ"),
                2 => _ = text.insert_embed(&mut transaction, at, Any::from(1.5)),
                _ => text.format(&mut transaction, at, 4, format),
            }
        }
        let xml = text.get_string(&transaction);
        let expected = json!({"map": map.to_json(&transaction), "xml": [xml]});
        drop(transaction);
        assert_eq!(view_of(&state_of(&document)), expected);
    }

    /// A room compares these bytes to recognize an update that adds nothing.
    #[test]
    fn known_deletions_leave_a_diff_unchanged(seed: u64, has_pending_blocks: bool) {
        let (mut rng, mut updates) = (SampleRng::new(seed), yrs_session(seed, 60));
        updates.retain(|_| !has_pending_blocks || rng.below(8) > 0);
        let view = merge(&Vec::from_iter(updates.iter().map(Vec::as_slice))).expect("valid");
        let diff = Yjs::diff(&view, &Yjs::summarize(&view).expect("valid")).expect("valid");
        let all = Update::union([&view[..]]).expect("valid").deletions;
        let mut subset = all.clone();
        subset.retain_mut(|range| {
            range.start.clock += rng.below(2) as u32;
            range.end.clock -= rng.below(2) as u32;
            range.start < range.end
        });
        for deletions in [Vec::new(), subset, all] {
            let known = encode::update(&Update { blocks: Vec::new(), deletions });
            assert_eq!(Yjs::combine(&[diff.clone(), known]).as_ref(), Ok(&diff));
        }
    }

    #[test]
    fn diff_omits_known_deletions_and_nothing_else(seed: u64) {
        let updates = yrs_session(seed, 60);
        let updates = Vec::from_iter(updates.iter().map(Vec::as_slice));
        let [earlier, state] = [&updates[..30], &updates].map(|all| merge(all).expect("valid"));
        let diff_from = |copy: &[u8]| {
            let summary = Yjs::summarize(copy).expect("valid");
            let deletions = Yjs::diff(copy, &summary).expect("valid");
            Yjs::diff(&state, &[summary, deletions].concat()).expect("valid")
        };
        assert_eq!(merge(&[&earlier, &diff_from(&earlier)]).as_ref(), Ok(&state));
        assert!(Update::union([&diff_from(&state)[..]]).expect("valid").deletions.is_empty());
    }

    #[test]
    fn states_and_diffs_match_yrs(seed: u64) {
        let updates = yrs_session(seed, 60);
        let updates = Vec::from_iter(updates.iter().map(Vec::as_slice));
        let state = merge(&updates).expect("valid");
        assert_eq!(state, reference_state(&updates));

        let earlier = reference_state(&updates[..30]);
        let expected = yrs::Update::decode_v1(&earlier).expect("valid").state_vector();
        let summary = Yjs::summarize(&earlier).expect("valid");
        assert_eq!(StateVector::decode_v1(&summary).expect("valid"), expected);
        let expected = yrs::diff_updates_v1(&state, &expected.encode_v1()).expect("valid");
        // Decoding drops a redundant flag that `yrs` sets on part of a map entry.
        let expected = yrs::Update::decode_v1(&expected).expect("valid").encode_v1();
        assert_eq!(Yjs::diff(&state, &summary), Ok(expected));
    }

    #[test]
    fn siblings_with_nested_types_match_yrs(seed: u64) {
        let (mut rng, clients) = (SampleRng::new(seed), [1, 2, 3, 4].map(new_document));
        for _ in 0..60 {
            let [client, other] = [(); 2].map(|()| &clients[rng.below(4) as usize]);
            if rng.below(3) == 0 {
                apply_to(client, &state_of(other));
            }
            edit_map(&client.get_or_insert_map("map"), &mut client.transact_mut(), &mut rng);
        }
        let states = clients.each_ref().map(state_of);
        let states = states.each_ref().map(Vec::as_slice);
        let expected = reference_state(&states);
        assert_eq!(merge(&states).expect("valid"), expected);
        let step = merge(&states[2..]).expect("valid");
        assert_eq!(merge(&[&step, states[1], states[0]]), Ok(expected));
    }

    #[test]
    fn updates_apply_in_any_order_and_more_than_once(seed: u64) {
        let (mut rng, mut updates) = (SampleRng::new(seed), yrs_session(seed, 30));
        let apply = |state: Vec<u8>, update: &Vec<u8>| merge(&[&state, update]).expect("valid");
        let expected = updates.iter().fold(yrs::Update::EMPTY_V1.to_vec(), apply);
        updates.extend_from_within(..10);
        updates.sort_by_cached_key(|_| rng.roll());
        assert_eq!(updates.iter().fold(yrs::Update::EMPTY_V1.to_vec(), apply), expected);
        assert_eq!(merge(&[&Yjs::combine(&updates).expect("valid")]), Ok(expected));
    }

    #[test]
    fn corrupt_updates_are_rejected_or_leave_a_valid_state(seed: u64) {
        let (mut rng, updates) = (SampleRng::new(seed), yrs_session(seed, 12));
        let state = merge(&Vec::from_iter(updates[..8].iter().map(Vec::as_slice))).expect("valid");
        for mut update in updates.iter().cycle().take(60).chain([&state; 20]).cloned() {
            let index = rng.below(update.len() as u64) as usize;
            update[index] = if rng.below(2) == 0 { rng.below(11) } else { rng.roll() } as u8;
            let _result = Yjs::diff(&state, &update);
            let is_valid = Yjs::combine(std::slice::from_ref(&update)).is_ok();
            let merged = merge(&[&state, &update]);
            assert!(merged.iter().all(|state| view_of(state).is_object()));
            assert_eq!(merged.and_then(|state| Yjs::render(&state)).is_ok(), is_valid);
        }
    }
}
