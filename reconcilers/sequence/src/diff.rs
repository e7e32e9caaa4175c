//! The changes that lead from one copy to another, by Myers' algorithm.
//!
//! Texts are compared word by word, and letter by letter only where words resemble each other. The fewest
//! letters would be worse: "brown" to "big brown" would insert "ig b" behind the "b", and be ruined if
//! somebody else replaces "brown".

use std::ops::Range;

use imara_diff::{Algorithm, Diff, InternedInput};

/// The most letters of one place that are compared one by one; that costs their square.
const LETTERS_OF_A_PLACE: usize = 1 << 10;
/// The same for all places of a copy: some 500 million instructions at most.
const LETTERS_OF_A_COPY: usize = 128 << 10;

/// These bytes of the old copy give way to those of the new one.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Hunk {
    pub old: Range<usize>,
    pub new: Range<usize>,
}

/// The hunks between two copies, in their order, where `cut` cuts a copy into the parts that are compared.
fn between<'a, Parts: Iterator<Item = &'a str>>(
    [old, new]: [&'a str; 2],
    cut: impl Fn(&'a str) -> Parts,
    algorithm: Algorithm,
) -> Vec<Hunk> {
    let mut input = InternedInput::default();
    input.update_before(cut(old));
    input.update_after(cut(new));
    let mut diff = Diff::compute(algorithm, &input);
    // Joins hunks that an equal part between them separates by chance.
    diff.postprocess_no_heuristic(&input);
    let mut ends = [(cut(old), 0, 0), (cut(new), 0, 0)];
    let mut bytes = |side: usize, parts: Range<u32>| {
        let (rest, passed, byte) = &mut ends[side];
        let [start, end] = [parts.start, parts.end].map(|part| {
            let between = rest.take((part - *passed) as usize);
            (*passed, *byte) = (part, *byte + between.map(str::len).sum::<usize>());
            *byte
        });
        start..end
    };
    let in_bytes =
        |hunk: imara_diff::Hunk| Hunk { old: bytes(0, hunk.before), new: bytes(1, hunk.after) };
    diff.hunks().map(in_bytes).collect()
}

/// The hunks between two lists.
pub fn of_values(old: &str, new: &str) -> Vec<Hunk> {
    between([old, new], |it| it.split_inclusive('\n'), Algorithm::Myers)
}

/// Words, each with the spaces and signs behind it.
fn words(mut text: &str) -> impl Iterator<Item = &str> {
    std::iter::from_fn(move || {
        let rest = text.trim_start_matches(char::is_alphanumeric);
        let rest = rest.trim_start_matches(is_sign);
        let word;
        (word, text) = text.split_at(text.len() - rest.len());
        Some(word).filter(|word| !word.is_empty())
    })
}

fn is_sign(letter: char) -> bool {
    !letter.is_alphanumeric()
}

/// The hunks between two texts.
pub fn of_text(old: &str, new: &str) -> Vec<Hunk> {
    let (mut hunks, mut allowance) = (Vec::new(), LETTERS_OF_A_COPY);
    for place in between([old, new], words, Algorithm::Myers) {
        let within = of_place(&old[place.old.clone()], &new[place.new.clone()], &mut allowance);
        let outside = within.into_iter().map(|it| it.moved(place.old.start, place.new.start));
        hunks.extend(outside);
    }
    hunks
}

impl Hunk {
    fn moved(self, old: usize, new: usize) -> Hunk {
        Hunk {
            old: old + self.old.start..old + self.old.end,
            new: new + self.new.start..new + self.new.end,
        }
    }
}

/// How many bytes the letters have in which two texts begin alike.
fn common(one: impl Iterator<Item = char>, other: impl Iterator<Item = char>) -> usize {
    let same = one.zip(other).take_while(|(one, other)| one == other);
    same.map(|(letter, _)| letter.len_utf8()).sum()
}

/// The hunks within words that differ: single letters if two thirds of the shorter side stay. Otherwise
/// the words are replaced, but for the signs behind them.
fn of_place(old: &str, new: &str, allowance: &mut usize) -> Vec<Hunk> {
    let around = |start: usize, end: usize| Hunk {
        old: start..old.len() - end,
        new: start..new.len() - end,
    };
    let start = common(old.chars(), new.chars());
    let middle = around(start, common(old[start..].chars().rev(), new[start..].chars().rev()));
    let size = middle.old.len() + middle.new.len();
    let mut hunks = vec![middle.clone()];
    if size <= LETTERS_OF_A_PLACE.min(*allowance) {
        *allowance -= size;
        let sides = [&old[middle.old], &new[middle.new]];
        let letters = between(sides, |it| it.split_inclusive(|_| true), Algorithm::MyersMinimal);
        hunks = letters.into_iter().map(|it| it.moved(start, start)).collect();
    }
    let kept = old.len() - hunks.iter().map(|hunk| hunk.old.len()).sum::<usize>();
    if 3 * kept >= 2 * old.len().min(new.len()) {
        return hunks;
    }
    let signs = old.chars().rev().take_while(|letter| is_sign(*letter));
    vec![around(0, common(signs, new.chars().rev()))]
}
