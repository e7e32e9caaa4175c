//! Tests concurrent saves of whole texts, over mixed scripts, line endings and sizes.

use kinfold_reconciler::SampleRng;
use proptest::prelude::*;

use super::{Node, merge_concurrent, save_in_turn};

/// The grapheme clusters of several scripts, with the word separator of each.
const SCRIPTS: [(&[&str], &str); 7] = [
    (&["a", "b", "e\u{301}", "ñ", "t"], " "),
    (&["д", "о", "м", "я"], ", "),
    (&["कि", "ता", "ब", "क्षि"], " "),
    (&["今", "日", "は", "晴", "れ"], ""),
    (&["กิ", "น", "ข้", "า"], ""),
    (&["🇩🇪", "🇫🇷", "👍🏽", "👩‍👩‍👧"], ""),
    (&["a", "c", "g", "t"], ""),
];

fn random_line(rng: &mut SampleRng) -> String {
    let (letters, separator) = SCRIPTS[rng.below(SCRIPTS.len() as u64) as usize];
    let words = (0..1 + rng.below(8)).map(|_| {
        (0..1 + rng.below(6)).map(|_| letters[rng.below(letters.len() as u64) as usize]).collect()
    });
    words.collect::<Vec<String>>().join(separator)
}

fn line_count() -> impl Strategy<Value = usize> {
    prop_oneof![40 => 8..20_usize, 10 => 20..300_usize, 1 => 300..2_000_usize]
}

/// Saves two copies on one node, and asserts that their order does not matter.
fn merge_on_one_node(start: &str, [one, other]: [&str; 2]) -> String {
    let merged = save_in_turn::<false>(start, &[(0, one), (1, other)]);
    assert_eq!(merged, save_in_turn::<false>(start, &[(0, other), (1, one)]));
    merged
}

#[test]
fn conflicting_replacements_stay_intact() {
    for [old, one, other] in [
        ["1000", "1500", "1200"],
        ["1000", "10000", "100"],
        ["1,000.50", "2,000.50", "1,000.75"],
        ["5", "-5", "7"],
        ["-5", "5", "-7"],
        ["5", ".5", "7"],
        ["\u{2212}.5", "+.5", "\u{2212}.7"],
        ["10:30", "11:30", "10:45"],
        ["١٠٠٠", "١٥٠٠", "١٢٠٠"],
        ["１０００", "１５００", "１２００"],
        ["🇩🇪", "🇩🇰", "🇸🇪"],
        ["👍", "👍🏽", "👍🏿"],
        ["👩‍💻", "👨‍💻", "👩‍🚀"],
        ["cat", "cut", "car"],
        ["Monday", "Sunday", "Friday"],
        ["New York", "Los Angeles", "San Diego"],
        ["東京", "京都", "大阪"],
    ] {
        for template in ["_", "It is _ now.", "値は_です"] {
            let text = |part: &str| template.replace('_', part);
            let merged = merge_concurrent::<false>(&text(old), [&text(one), &text(other)], true);
            let is_spaced = !["🇩🇪", "👍", "👩‍💻", "東京"].contains(&old);
            assert_eq!(merged, text(&[other, one].join(if is_spaced { " " } else { "" })));
        }
    }
}

#[test]
fn adjacent_changes_form_no_new_word() {
    for (start, saved, merged) in [
        ("take 1 pill", ["take 2 pill", "take 3 pill"], "take 3 2 pill"),
        ("take ", ["take 2", "take 3"], "take 3 2"),
        ("", ["tea", "coffee"], "coffee tea"),
        ("in New York", ["in Paris", "in New Jersey"], "in Paris Jersey"),
        ("pages 10-20", ["pages 11-20", "pages 12-20"], "pages 12 11-20"),
    ] {
        assert_eq!(merge_concurrent::<false>(start, saved, true), merged);
    }
    let operations = [r#"{"at":5,"delete":1,"insert":"2"}"#, r#"{"at":5,"delete":1,"insert":"3"}"#];
    assert_eq!(merge_concurrent::<false>("take 1 pill", operations, false), "take 3 2 pill");
}

#[test]
fn separator_can_be_edited_like_a_space() {
    let mut conflict = Node::<false>::new(1);
    conflict.edit_latest("take 1 pill", true);
    let seen = conflict.writes.clone();
    for saved in ["take 2 pill", "take 3 pill"] {
        conflict.edit(&seen, saved, true).expect("the edit is valid");
    }
    for (change, expected) in [
        ("take 3 2 pills", "take 3 2 pills"),
        ("take 32 pill", "take 32 pill"),
        ("take 3 or 2 pill", "take 3 or 2 pill"),
        ("take 2 pill", "take 2 pill"),
        (r#"{"at":6,"delete":1}"#, "take 32 pill"),
        (r#"{"at":6,"insert":","}"#, "take 3, 2 pill"),
        (r#"{"at":7,"delete":1}"#, "take 3  pill"),
        (r#"{"at":6,"move":2,"to":11}"#, "take 3 pill 2"),
    ] {
        let mut node = conflict.clone();
        node.edit_latest(change, !change.starts_with('{'));
        assert_eq!(node.view(), expected);
    }
}

#[test]
fn identical_changes_count_once() {
    for (start, saved, merged) in [
        ("helo you", ["hello you", "hello you!"], "hello you!"),
        ("teh cat", ["the cat", "the big cat"], "the big cat"),
        ("big teh cat", ["big the cat", "huge the cat"], "huge the cat"),
        ("a brown fox", ["a red fox", "a dark red fox"], "a dark red fox"),
        ("pay 1000 now", ["pay 1500 now", "send 1500 today"], "send 1500 today"),
        ("tea\n", ["tea\nmilk\n", "tea\nmilk\neggs\n"], "tea\nmilk\neggs\n"),
        ("a\nb\n", ["a x\r\nb\r\n", "a\r\nb y\r\n"], "a x\r\nb y\r\n"),
        ("", ["tea", "tea"], "tea"),
    ] {
        assert_eq!(merge_on_one_node(start, saved), merged);
    }
}

#[test]
fn distinct_changes_are_all_kept() {
    for (start, saved, merged) in [
        ("□□", ["■□", "□■"], "■■"),
        ("10,20,30", ["11,20,30", "10,20,31"], "11,20,31"),
        ("pages 10-20", ["pages 11-20", "pages 10-21"], "pages 11-21"),
        ("pay 5", ["pay 6", "pay 5 euros"], "pay 6 euros"),
        ("- a\n- b\n", ["- a\n- x\n- b\n", "- a\n"], "- a\n- x\n"),
    ] {
        assert_eq!(merge_on_one_node(start, saved), merged);
    }
    let saves = [(0, "tea\nmilk\n"), (1, "tea\noat milk\n")];
    assert_eq!(save_in_turn::<false>("tea\n", &saves), "tea\noat milk\nmilk\n");
    let mut node = Node::<false>::new(1);
    for _ in 0..2 {
        node.edit(&[].into(), "tea\n", true).expect("the edit is valid");
    }
    assert_eq!(node.view(), "tea\ntea\n", "a save without a context always inserts");
}

#[test]
fn both_users_can_keep_editing_deduplicated_text() {
    let shared = "tea\nbuy 2 red apples\n";
    for next in [shared, "tea\n", "tea\nbuy 3 red apples\n", "tea\nbuy 2 big red pears\n"] {
        for user in [0, 1] {
            let saves = [(0, shared), (1, shared), (2, shared), (user, next), (user, next)];
            assert_eq!(save_in_turn::<false>("tea\n", &saves), next, "user {user}");
        }
    }
}

proptest! {
    /// Each user changes one line, and both make the same change to a third.
    #[test]
    fn line_edits_merge_across_line_endings(seed: u64, count in line_count(), crlf: [bool; 3]) {
        let mut rng = SampleRng::new(seed);
        let lines: Vec<_> = (0..count).map(|n| format!("{n}. {}\n", random_line(&mut rng))).collect();
        let first = rng.below(count as u64) as usize;
        let edits = [0, 1, 2].map(|edit| {
            let (index, text) = ((first + edit * (count / 3)) % count, random_line(&mut rng));
            let line = &lines[index];
            (index, match rng.below(5) {
                0 => String::new(),
                1 => format!("{line}{text}\n"),
                2 => format!("{} {text}\n", line.trim_end()),
                3 => format!("{text} {line}"),
                _ => format!("{index}. {text}\n"),
            })
        });
        let version = |applied: &[usize], is_crlf: bool| {
            let mut lines = lines.clone();
            applied.iter().for_each(|edit| lines[edits[*edit].0].clone_from(&edits[*edit].1));
            lines.concat().replace('\n', if is_crlf { "\r\n" } else { "\n" })
        };
        let start = version(&[], crlf[0]);
        let saved = [version(&[0, 2], crlf[1]), version(&[1, 2], crlf[2])];
        let merged = save_in_turn::<false>(&start, &[(0, &saved[0]), (1, &saved[1])]);
        assert_eq!(merged.replace("\r\n", "\n"), version(&[0, 1, 2], false));

        let saved = [version(&[0], false), version(&[1], false)];
        let merged = merge_concurrent::<false>(&start, [&saved[0], &saved[1]], true);
        assert_eq!(merged, version(&[0, 1], false));
    }

    /// The users take turns to insert a letter into every 40th position of one long line.
    #[test]
    fn edits_merge_without_spaces(seed: u64, count in line_count(), script in 0..SCRIPTS.len(), repeats: bool) {
        let (mut rng, letters) = (SampleRng::new(seed), SCRIPTS[script].0);
        let mut part = || (0..40).map(|_| letters[rng.below(4) as usize]).collect::<String>();
        let parts = if repeats { vec![part(); count] } else { (0..count).map(|_| part()).collect() };
        let version = |marks: [&str; 2]| {
            parts.iter().enumerate().flat_map(|(n, part)| [part, marks[n % 2]]).collect::<String>()
        };
        let saved = [version(["X", ""]), version(["", "Y"])];
        let merged = merge_concurrent::<false>(&version(["", ""]), [&saved[0], &saved[1]], true);
        assert!(merged == version(["X", "Y"]));
    }

    #[test]
    fn same_rewrite_counts_once(texts in prop::array::uniform3("[ab1,. \r\n\u{301}日🇩🇪]{0,40}")) {
        let [start, saved, next] = &texts;
        assert_eq!(&save_in_turn::<false>(start, &[(0, saved), (1, saved)]), saved);
        save_in_turn::<false>(start, &[(0, saved), (1, saved), (1, next), (0, start), (2, next)]);
    }
}
