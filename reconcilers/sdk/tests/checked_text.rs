//! Compares the fast paths for canonical JSON with the parser and with `Ordered`.

use kinfold_reconciler::SampleRng;
use kinfold_reconciler::json::text::{self, Canonical, MAX_BYTES, MAX_DEPTH, Ordered, Sorter};

const NUMBERS: &str = "0 -0 1 10 9 -1 -10 01 1.0 1.5 -0.5 0.000001 0.0000001 1e-7 1e2 \
                       999999999999999 9007199254740991 9007199254740993 0.1000000000000000055";

fn string(rng: &mut SampleRng) -> String {
    let pieces = ["a", "abcdefgh", " ", "!", "#", ",", "]", "é", r"\n", r#"\""#, r"\\", r"\u0001"];
    format!("\"{}\"", String::from_iter((0..rng.below(3)).map(|_| rng.pick(&pieces))))
}

fn value(rng: &mut SampleRng, depth: u64) -> String {
    let count = 0..rng.below(3);
    match rng.below(3 + 2 * depth) {
        0 => rng.pick(&["null", "true", "false"]).to_owned(),
        1 => rng.pick(&Vec::from_iter(NUMBERS.split(' '))).to_owned(),
        2 => string(rng),
        3 | 5 => format!("[{}]", Vec::from_iter(count.map(|_| value(rng, depth - 1))).join(",")),
        _ => {
            let members = count.map(|_| format!("{}:{}", string(rng), value(rng, depth - 1)));
            format!("{{{}}}", Vec::from_iter(members).join(","))
        }
    }
}

fn assert_agrees_with_parser(json: &[u8]) {
    let expected = text::canonical(json).is_ok_and(|canonical| canonical.as_bytes() == json);
    assert_eq!(Canonical::new(json).is_some(), expected, "{}", json.escape_ascii());
}

#[test]
fn accepts_exactly_what_the_parser_leaves_unchanged() {
    let mut rng = SampleRng::new(1);
    for _ in 0..20_000 {
        let mut json = value(&mut rng, 2).into_bytes();
        assert_agrees_with_parser(&json);
        let at = rng.below(json.len() as u64) as usize;
        assert_agrees_with_parser(&json[..at]);
        json[at] = rng.pick(b"\"\\,:[]{}0.-e \x1f\x7f\x80");
        assert_agrees_with_parser(&json);
    }
    for extra in 0..3 {
        let (open, close) = ("[".repeat(MAX_DEPTH + extra), "]".repeat(MAX_DEPTH + extra));
        assert_agrees_with_parser(format!("{open}{close}").as_bytes());
        assert_agrees_with_parser(format!("{open}1{close}").as_bytes());
        assert_agrees_with_parser(format!("\"{}\"", "a".repeat(MAX_BYTES - extra)).as_bytes());
    }
}

#[test]
fn classifies_every_byte_at_every_position() {
    for (length, at) in (0..34).flat_map(|length| (0..length).map(move |at| (length, at))) {
        for byte in 0..=255 {
            let mut bytes = vec![b'#'; length];
            bytes[at] = byte;
            let expected = (0x20..0x80).contains(&byte) && !b"\"\\".contains(&byte);
            assert_eq!(text::is_plain(&bytes), expected, "{bytes:?}");
        }
    }
}

#[test]
fn sorts_like_ordered() {
    let mut rng = SampleRng::new(2);
    let values = (0..10_000).filter_map(|_| text::canonical(value(&mut rng, 2).as_bytes()).ok());
    let mut texts = Vec::from_iter(values);
    texts.sort();
    texts.dedup();
    let checked = |index: usize| Canonical::new(texts[index].as_bytes()).unwrap();
    let mut sorter = Sorter::default();
    for one in 0..texts.len() {
        sorter.push(checked(one));
        for other in (one + 1..texts.len()).take(20) {
            let pair = (Ordered(&texts[one]), Ordered(&texts[other]));
            assert_eq!(checked(one).precedes(&checked(other)), pair.0 < pair.1, "{pair:?}");
        }
    }
    let mut expected = Vec::from_iter(texts.iter().map(|text| Ordered(text)));
    expected.sort();
    assert!(sorter.sorted().eq(expected.iter().map(|text| text.0.as_bytes())));
}
