//! Compares the verdicts on random patterns and texts with those of Node.js.

use std::io::Write;
use std::process::{Command, Stdio};

use proptest::prelude::*;
use proptest::strategy::ValueTree;
use proptest::test_runner::TestRunner;
use proptest::{collection, sample};
use serde_json::json;

use crate::catalog::JsonSchema;

/// Prints the verdicts for each pattern, or null if it is invalid. It chooses the start positions,
/// because V8 would also try those within a surrogate pair, contrary to the specification.
const ORACLE: &str = r"
const cases = JSON.parse(require('fs').readFileSync(0, 'utf8'));
console.log(JSON.stringify(cases.map(([pattern, flags, texts]) => {
  try { new RegExp(pattern, 'u'); } catch { return null; }
  const regex = new RegExp(`^[^]*?(?:${pattern})`, 'u' + flags);
  return texts.map((text) => regex.test(text));
})));";

const COMMON_ATOMS: &str = r"a a b b . [ab] (a) (.) (a|ab) (b?) \1 \1 \2";
const RARE_ATOMS: &str = r"é \u{1F600} - \d \D \w \W \s \S \n \cJ \x61 \0 \/ \. \k<$n> [] [^] [^a] [\b] [a-] [--a]
    [[] [a&&b] [^\W_] [\s\S] [^\s\d] \p{L} \P{Ll} [^\p{Lu}1] \p{Script=Latin} \p{Cs} \P{gc=Cs} \p{sc=Zyyy}
    \ud83d \ude00 \ud83d\ude00 \ud83d\u0061 \u{d83d}\u{de00} [\ud800-\udfff] [^\ud800-\udbff] [b-\udbff]
    [\udc00-\u{10ffff}] [\ud83d\ude00-\ud83d\ude4f] \(?s";

fn one_of(words: &'static str) -> impl Strategy<Value = String> {
    sample::select(Vec::from_iter(words.split_whitespace())).prop_map(str::to_owned)
}

fn quantifier() -> impl Strategy<Value = String> {
    prop_oneof![Just(String::new()), one_of("* + ? *? +? ?? {0} {2} {1,2} {0,2}? {2,}")]
}

fn pattern() -> impl Strategy<Value = String> {
    let atom = prop_oneof![2 => one_of(COMMON_ATOMS), 1 => one_of(RARE_ATOMS)];
    let leaf = prop_oneof![
        6 => (atom, quantifier()).prop_map(|(atom, quantifier)| atom + &quantifier),
        1 => one_of(r"^ $ \b \B (?:) .{0,70}"),
    ];
    let part = leaf.prop_recursive(4, 16, 2, |inner| {
        prop_oneof![
            collection::vec(inner.clone(), 2..4).prop_map(|parts| parts.concat()),
            collection::vec(inner.clone(), 2..4)
                .prop_map(|parts| format!("(?:{})", parts.join("|"))),
            (one_of("( ( ( (?: (?<$n>"), inner.clone(), quantifier())
                .prop_map(|(start, body, quantifier)| format!("{start}{body}){quantifier}")),
            (one_of("(?= (?! (?<= (?<!"), inner)
                .prop_map(|(start, body)| format!("{start}{body})")),
        ]
    });
    (one_of("^ (?:)"), collection::vec(part, 1..4), one_of("$ (?:)"))
        .prop_map(|(start, parts, end)| start + &parts.concat() + &end)
}

fn text() -> impl Strategy<Value = String> {
    let of = |alphabet: &str| {
        collection::vec(sample::select(Vec::from_iter(alphabet.chars())), 0..6)
            .prop_map(String::from_iter)
    };
    prop_oneof![of("ab"), of("aabbAs1_-& éÉ😀\n\r\u{85}\u{2028}")]
}

#[test]
#[ignore = "full tier"]
fn pattern_verdicts_equal_those_of_node() {
    let mut runner = TestRunner::default();
    let flags = prop_oneof![30 => Just(""), 3 => Just("s"), 1 => Just("i")];
    let case = (pattern(), flags, collection::vec(text(), 24));
    // Under `(?i)`, kinfold folds a property before it negates it, like the flag `v` and unlike `u`.
    let case = case.prop_filter("folds a negation", |(pattern, flags, _)| {
        *flags != "i" || !pattern.contains(r"\P{Ll}")
    });
    let count = 16 * runner.config().cases as usize;
    let cases = Vec::from_iter((0..count).map(|_| case.new_tree(&mut runner).unwrap().current()));

    let mut node = Command::new("node");
    node.args(["-e", ORACLE]).stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut node = node.spawn().expect("the full tier needs Node.js");
    node.stdin.take().unwrap().write_all(json!(cases).to_string().as_bytes()).unwrap();
    let output = node.wait_with_output().unwrap().stdout;
    let verdicts: Vec<Option<Vec<bool>>> = serde_json::from_slice(&output).unwrap();
    assert!(verdicts.iter().flatten().count() > count / 2, "most patterns must be valid");

    for ((pattern, flags, texts), verdicts) in cases.into_iter().zip(verdicts) {
        let pattern = if flags.is_empty() { pattern } else { format!("(?{flags}:{pattern})") };
        let schema = JsonSchema::from(json!({"pattern": pattern}));
        for (text, expected) in texts.iter().zip(verdicts.unwrap_or_default()) {
            assert_eq!(schema.compile_error(), None);
            let verdict = schema.check(json!(text).to_string().as_bytes());
            assert_eq!(verdict.is_ok(), expected, "{pattern} with {text:?}: {verdict:?}");
        }
    }
}
