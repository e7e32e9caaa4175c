//! Diffs two versions of a document with Myers' algorithm.
//!
//! Text is diffed by word, and by character only within similar words. A minimal character diff
//! merges badly: changing "brown" to "big brown" would insert "ig b" after the "b", which is
//! garbled if another client replaces "brown".

use std::ops::Range;

use imara_diff::{Algorithm, Diff, InternedInput};

/// The maximum size of a hunk that is diffed by character, which takes quadratic time.
const MAX_CHAR_DIFF_HUNK_BYTES: usize = 1 << 10;
/// The character diff budget per document, which limits the cost to about 500 million instructions.
const CHAR_DIFF_BUDGET_BYTES: usize = 128 << 10;

/// A byte range of the old document and the range of the new document that replaces it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Hunk {
    pub old: Range<usize>,
    pub new: Range<usize>,
}

/// Splits two documents with `tokenize` and returns the hunks between them in order.
fn diff_tokens<'a, Parts: Iterator<Item = &'a str>>(
    [old, new]: [&'a str; 2],
    tokenize: impl Fn(&'a str) -> Parts,
    algorithm: Algorithm,
) -> Vec<Hunk> {
    let mut input = InternedInput::default();
    input.update_before(tokenize(old));
    input.update_after(tokenize(new));
    let mut diff = Diff::compute(algorithm, &input);
    // Merge hunks that are separated only by a coincidental match.
    diff.postprocess_no_heuristic(&input);
    let mut cursors = [(tokenize(old), 0, 0), (tokenize(new), 0, 0)];
    let mut bytes = |side: usize, parts: Range<u32>| {
        let (rest, consumed, byte) = &mut cursors[side];
        let [start, end] = [parts.start, parts.end].map(|part| {
            let skipped = rest.take((part - *consumed) as usize);
            (*consumed, *byte) = (part, *byte + skipped.map(str::len).sum::<usize>());
            *byte
        });
        start..end
    };
    let in_bytes =
        |hunk: imara_diff::Hunk| Hunk { old: bytes(0, hunk.before), new: bytes(1, hunk.after) };
    diff.hunks().map(in_bytes).collect()
}

/// Diffs two lists by value.
pub fn diff_lists(old: &str, new: &str) -> Vec<Hunk> {
    diff_tokens([old, new], |part| part.split_inclusive('\n'), Algorithm::Myers)
}

/// Splits text into words, each including its trailing whitespace and punctuation.
fn words(mut text: &str) -> impl Iterator<Item = &str> {
    std::iter::from_fn(move || {
        let rest = text.trim_start_matches(char::is_alphanumeric);
        let rest = rest.trim_start_matches(is_separator);
        let word;
        (word, text) = text.split_at(text.len() - rest.len());
        Some(word).filter(|word| !word.is_empty())
    })
}

fn is_separator(character: char) -> bool {
    !character.is_alphanumeric()
}

/// Diffs two texts by word, then refines each hunk by character.
pub fn diff_texts(old: &str, new: &str) -> Vec<Hunk> {
    let (mut hunks, mut budget) = (Vec::new(), CHAR_DIFF_BUDGET_BYTES);
    for word_hunk in diff_tokens([old, new], words, Algorithm::Myers) {
        let refined =
            refine_hunk(&old[word_hunk.old.clone()], &new[word_hunk.new.clone()], &mut budget);
        let absolute =
            refined.into_iter().map(|hunk| hunk.shifted(word_hunk.old.start, word_hunk.new.start));
        hunks.extend(absolute);
    }
    hunks
}

impl Hunk {
    fn shifted(self, old: usize, new: usize) -> Hunk {
        Hunk {
            old: old + self.old.start..old + self.old.end,
            new: new + self.new.start..new + self.new.end,
        }
    }
}

/// Returns the length in bytes of the common prefix.
fn common_prefix_len(one: impl Iterator<Item = char>, other: impl Iterator<Item = char>) -> usize {
    let same = one.zip(other).take_while(|(one, other)| one == other);
    same.map(|(character, _)| character.len_utf8()).sum()
}

/// Refines a word-level hunk. Uses a character diff if two thirds of the shorter side are
/// unchanged; otherwise replaces the words, keeping common trailing separators.
fn refine_hunk(old: &str, new: &str, budget: &mut usize) -> Vec<Hunk> {
    let trimmed = |start: usize, end: usize| Hunk {
        old: start..old.len() - end,
        new: start..new.len() - end,
    };
    let start = common_prefix_len(old.chars(), new.chars());
    let middle =
        trimmed(start, common_prefix_len(old[start..].chars().rev(), new[start..].chars().rev()));
    let size = middle.old.len() + middle.new.len();
    let mut hunks = vec![middle.clone()];
    if size <= MAX_CHAR_DIFF_HUNK_BYTES.min(*budget) {
        *budget -= size;
        let sides = [&old[middle.old], &new[middle.new]];
        let char_hunks =
            diff_tokens(sides, |part| part.split_inclusive(|_| true), Algorithm::MyersMinimal);
        hunks = char_hunks.into_iter().map(|part| part.shifted(start, start)).collect();
    }
    let unchanged = old.len() - hunks.iter().map(|hunk| hunk.old.len()).sum::<usize>();
    if 3 * unchanged >= 2 * old.len().min(new.len()) {
        return hunks;
    }
    let separators = old.chars().rev().take_while(|character| is_separator(*character));
    vec![trimmed(0, common_prefix_len(separators, new.chars().rev()))]
}
