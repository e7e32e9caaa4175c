//! Diffs texts so that the hunks merge well with concurrent edits.
//!
//! A minimal character diff merges badly: changing "cat" to both "cut" and "car" would give "cur".
//! Texts are therefore aligned by word, ignoring whitespace and line endings. A changed word is
//! replaced entirely, unless it is long or only gained or only lost letters.

use std::borrow::Cow;

use super::align::{Aligner, Versions, split, total_size};
use super::tokens::{SegmentedText, starts_with_number};
use super::{Hunk, Point, join_across, push_bounded, push_joined};

/// The number of atoms from which letters are replaced within a word. Such a word is probably a
/// compound or an identifier, whose parts are edited independently.
const LONG_WORD_ATOMS: usize = 12;
/// The diff size above which an alignment that ignores lines is also tried: a few lines' worth.
const SMALL_DIFF_BYTES: usize = 512;
/// The maximum number of word pairs that are compared by atom, which bounds the fuel of a rewrite.
const MAX_WORD_COMPARISONS: usize = 30_000;
/// The number of words of a replaced passage that are searched for corrections. Further in, similar
/// words are a coincidence.
const MAX_INNER_WORDS: usize = 8;

/// Diffs two texts. The hunks are byte ranges. A change between LF and CRLF is a separate hunk that
/// inserts or deletes the CR.
pub fn diff_texts(old: &str, new: &str) -> Vec<Hunk> {
    if old.is_empty() || new.is_empty() {
        return vec![Hunk::between([0, 0], [old.len(), new.len()])];
    }
    let normalized = [old, new].map(|text| {
        if text.contains('\r') {
            Cow::Owned(text.replace("\r\n", "\n"))
        } else {
            Cow::Borrowed(text)
        }
    });
    let hunks = diff_normalized([&normalized[0], &normalized[1]]);
    let end = normalized.map(|text| text.len());
    if end == [old.len(), new.len()] { hunks } else { restore_line_endings([old, new], hunks, end) }
}

/// Diffs texts without CRLF. Skips the unchanged lines at both ends, which makes most saves cheap.
fn diff_normalized([old, new]: [&str; 2]) -> Vec<Hunk> {
    let is_common = |(old, new): &(u8, u8)| old == new;
    let is_newline = |byte: &u8| *byte == b'\n';
    let prefix = old.bytes().zip(new.bytes()).take_while(is_common).count();
    let start = old.as_bytes()[..prefix].iter().rposition(is_newline).map_or(0, |last| last + 1);
    let suffix =
        old[start..].bytes().rev().zip(new[start..].bytes().rev()).take_while(is_common).count();
    let suffix = old.as_bytes().iter().rev().take(suffix).rposition(is_newline).unwrap_or(0);
    let mut hunks = diff_words([old, new].map(|text| &text[start..text.len() - suffix]));
    for hunk in &mut hunks {
        let shift = |point: Point| point.map(|offset| start + offset);
        *hunk = Hunk::between(shift(hunk.start()), shift(hunk.end()));
    }
    shift_to_boundaries([old, new], &mut hunks);
    hunks
}

fn diff_words(texts: [&str; 2]) -> Vec<Hunk> {
    let [old, new] = texts.map(SegmentedText::new);
    let mut differ = TextDiffer {
        texts,
        words: [&old.words, &new.words],
        atoms: [&old.atoms, &new.atoms],
        aligner: Aligner::new(),
        word_comparisons: 0,
    };
    let word_hunks = differ.align_words([&old.lines, &new.lines]);
    let mut hunks = Vec::new();
    for hunk in differ.with_whitespace_changes(word_hunks) {
        differ.refine_lines(hunk, &mut hunks);
    }
    hunks
}

struct TextDiffer<'a> {
    texts: [&'a str; 2],
    words: Versions<'a>,
    atoms: Versions<'a>,
    aligner: Aligner,
    word_comparisons: usize,
}

impl<'a> TextDiffer<'a> {
    fn content(&self, hunk: &Hunk) -> [&'a str; 2] {
        [&self.texts[0][hunk.old.clone()], &self.texts[1][hunk.new.clone()]]
    }

    /// Aligns the words between unchanged lines, so that similar lines are not confused.
    fn align_words(&mut self, lines: Versions<'_>) -> Vec<Hunk> {
        let whole = Hunk::between([0, 0], self.texts.map(str::len));
        let anchors = self.aligner.anchors(lines, &whole, 1);
        let mut hunks = Vec::new();
        for region in split(&whole, &anchors) {
            let [old, new] = self.content(&region);
            if old != new {
                self.aligner.align(self.words, region, &mut hunks);
            }
        }
        // A short line that moved past a long passage is a misleading anchor.
        if !anchors.is_empty() && total_size(&hunks) > SMALL_DIFF_BYTES {
            let mut unanchored = Vec::new();
            self.aligner.align(self.words, whole, &mut unanchored);
            if 4 * total_size(&unanchored) < total_size(&hunks)
                && unanchored.len() <= 2 * hunks.len()
            {
                hunks = unanchored;
            }
        }
        // In text without spaces, a single letter between two changes matches by coincidence.
        join_across(&mut hunks, |gap| {
            self.content(&gap).iter().any(|text| text.parse().is_ok_and(char::is_alphabetic))
        });
        hunks
    }

    /// Adds a hunk for each matched word whose trailing whitespace changed.
    fn with_whitespace_changes(&self, word_hunks: Vec<Hunk>) -> Vec<Hunk> {
        let (mut hunks, mut start, end) = (Vec::new(), [0, 0], self.texts.map(str::len));
        for hunk in word_hunks.into_iter().chain([Hunk::between(end, end)]) {
            let matched = Hunk::between(start, hunk.start());
            let [old, new] = self.content(&matched);
            if old != new {
                for (old, new) in
                    self.words[0].within(matched.old).zip(self.words[1].within(matched.new))
                {
                    let len = self.words[0].key(old.clone()).len();
                    let whitespace =
                        Hunk { old: old.start + len..old.end, new: new.start + len..new.end };
                    let [old, new] = self.content(&whitespace);
                    if old != new {
                        push_joined(&mut hunks, whitespace);
                    }
                }
            }
            start = hunk.end();
            push_joined(&mut hunks, hunk);
        }
        hunks
    }

    /// Refines a hunk, line by line if it keeps the number of lines.
    fn refine_lines(&mut self, hunk: Hunk, hunks: &mut Vec<Hunk>) {
        let [old, new] = self.content(&hunk).map(|text| text.match_indices('\n'));
        let mut start = hunk.start();
        if old.clone().count() == new.clone().count() {
            for ((old, _), (new, _)) in old.zip(new) {
                if !self.can_compare_words() {
                    break;
                }
                let end = [hunk.old.start + old, hunk.new.start + new];
                self.refine(Hunk::between(start, end), hunks);
                start = end.map(|offset| offset + 1);
            }
        }
        self.refine(Hunk::between(start, hunk.end()), hunks);
    }

    fn can_compare_words(&self) -> bool {
        self.word_comparisons < MAX_WORD_COMPARISONS && !self.aligner.is_exhausted()
    }

    /// Splits corrected words off a hunk, so that a correction gives the same hunk
    /// regardless of the edits next to it.
    fn refine(&mut self, hunk: Hunk, hunks: &mut Vec<Hunk>) {
        let mut rest = self.trim(&hunk, u8::is_ascii_whitespace);
        let minimal = self.trim(&rest, |_| true);
        if !minimal.is_replacement() {
            return push_joined(hunks, minimal);
        }
        // Several numbers in a row, as in a phone number, are replaced together.
        let has_one_number = self.content(&rest).iter().all(|text| {
            text.split(' ').filter(|word| starts_with_number(word)).take(2).count() == 1
        });
        while rest.is_replacement()
            && let Some(pair) = self.word_pair(rest.start(), &rest)
            && let Some(edits) = self.correction(&pair, has_one_number)
        {
            edits.into_iter().for_each(|edit| push_joined(hunks, edit));
            rest = self.trim(&Hunk::between(pair.end(), rest.end()), u8::is_ascii_whitespace);
        }
        let mut trailing = Vec::new();
        while rest.is_replacement()
            && let start = [0, 1].map(|side| self.words[side].before(rest.end()[side]))
            && let Some(pair) = self.word_pair(start, &rest)
            && let Some(edits) = self.correction(&pair, has_one_number)
        {
            trailing.push(Hunk::between(pair.end(), rest.end()));
            trailing.extend(edits.into_iter().rev());
            rest = self.trim(&Hunk::between(rest.start(), pair.start()), u8::is_ascii_whitespace);
        }
        let words = self.words;
        for (old, new) in words[0]
            .within(rest.old.clone())
            .zip(words[1].within(rest.new.clone()))
            .take(MAX_INNER_WORDS)
            .skip(1)
        {
            if let Some(pair) = self.word_pair([old.start, new.start], &rest)
                && let Some(edits) = self.correction(&pair, has_one_number)
            {
                let before = Hunk::between(rest.start(), pair.start());
                push_joined(hunks, self.trim(&before, u8::is_ascii_whitespace));
                edits.into_iter().for_each(|edit| push_joined(hunks, edit));
                rest = self.trim(&Hunk::between(pair.end(), rest.end()), u8::is_ascii_whitespace);
            }
        }
        trailing.push(rest);
        trailing.into_iter().rev().for_each(|edit| push_joined(hunks, edit));
    }

    /// Removes the common leading and trailing atoms whose bytes satisfy `can_trim`.
    fn trim(&self, hunk: &Hunk, can_trim: fn(&u8) -> bool) -> Hunk {
        let is_common = |(old, new): &(u8, u8)| old == new && can_trim(old);
        let is_boundary =
            |point: &Point| (0..2).all(|side| self.atoms[side].is_boundary(point[side]));
        let [old, new] = self.content(hunk).map(str::bytes);
        let prefix = old.zip(new).take_while(is_common).count();
        let mut starts = (1..=prefix).rev().map(|len| hunk.start().map(|start| start + len));
        let start = starts.find(is_boundary).unwrap_or(hunk.start());
        let [old, new] = self.content(&Hunk::between(start, hunk.end())).map(str::bytes);
        let suffix = old.rev().zip(new.rev()).take_while(is_common).count();
        let mut ends = (1..=suffix).rev().map(|len| hunk.end().map(|end| end - len));
        Hunk::between(start, ends.find(is_boundary).unwrap_or(hunk.end()))
    }

    /// Returns the two words at `start` without whitespace, or `None` unless both are in `hunk`.
    fn word_pair(&self, start: Point, hunk: &Hunk) -> Option<Hunk> {
        let word = |side: usize| {
            let (words, start) = (self.words[side], start[side]);
            if start < hunk.start()[side] || !words.is_boundary(start) {
                return None;
            }
            let end = start + words.key(start..words.after(start)).len();
            (start < end && end <= hunk.end()[side] && self.atoms[side].is_boundary(end))
                .then_some(start..end)
        };
        Some(Hunk { old: word(0)?, new: word(1)? })
    }

    /// Returns the hunks that turn one word into another, or `None` if the words are not similar.
    fn correction(&mut self, pair: &Hunk, pairs_numbers: bool) -> Option<Vec<Hunk>> {
        if !self.can_compare_words() {
            return None;
        }
        self.word_comparisons += 1;
        let mut edits = Vec::new();
        self.aligner.align(self.atoms, pair.clone(), &mut edits);
        let (changed, [old, new]) = (total_size(&edits), self.content(pair));
        let is_similar = 3 * changed <= pair.size();
        let is_subsequence = changed == old.len().abs_diff(new.len());
        let is_long = self.atoms[0].within(pair.old.clone()).count() >= LONG_WORD_ATOMS;
        if is_similar && (is_subsequence || is_long) {
            return Some(edits);
        }
        let are_numbers = starts_with_number(old) && starts_with_number(new);
        (is_similar || (pairs_numbers && are_numbers)).then(|| vec![pair.clone()])
    }
}

/// Shifts each insertion or deletion whose position is ambiguous, so that it covers whole lines or
/// else whole words.
fn shift_to_boundaries(texts: [&str; 2], hunks: &mut [Hunk]) {
    for index in 0..hunks.len() {
        let hunk = &hunks[index];
        if hunk.is_replacement() {
            continue;
        }
        let side = usize::from(hunk.old.is_empty());
        let (text, start, len) = (texts[side].as_bytes(), hunk.start()[side], hunk.size());
        let min = hunks[..index].last().map_or(0, |previous| previous.end()[side]);
        let max = hunks.get(index + 1).map_or(text.len(), |next| next.start()[side]);
        let repeats = |offset: &usize| text[*offset] == text[offset + len];
        let first = start - (min..start).rev().take_while(repeats).count();
        let last = start + (start..max - len).take_while(repeats).count();
        let last_after = |separators: &[u8]| {
            let is_boundary = |offset: usize| offset == 0 || separators.contains(&text[offset - 1]);
            (first..=last).rfind(|start| is_boundary(*start) && is_boundary(start + len))
        };
        if let Some(target) = last_after(b"\n").or_else(|| last_after(b"\n\t ")) {
            let shift = |point: Point| point.map(|offset| offset + target - start);
            hunks[index] = Hunk::between(shift(hunk.start()), shift(hunk.end()));
        }
    }
}

/// Maps the hunks of the normalized texts, which end at `end`, to the original `texts`. Adds a hunk
/// for each changed line ending between them.
fn restore_line_endings(texts: [&str; 2], normalized: Vec<Hunk>, end: Point) -> Vec<Hunk> {
    let skip_cr = |side: usize, offset: usize| {
        offset + usize::from(matches!(texts[side].as_bytes()[offset..], [b'\r', b'\n', ..]))
    };
    let (mut hunks, mut point, mut matched_from) = (Vec::new(), [0, 0], 0);
    for hunk in normalized.into_iter().chain([Hunk::between(end, end)]) {
        for _ in matched_from..hunk.old.start {
            let crs = Hunk::between(point, [skip_cr(0, point[0]), skip_cr(1, point[1])]);
            point = [crs.old.end + 1, crs.new.end + 1];
            if crs.size() == 1 {
                push_bounded(&mut hunks, crs);
            }
        }
        matched_from = hunk.old.end;
        let start = point;
        for (side, range) in [hunk.old, hunk.new].into_iter().enumerate() {
            range.for_each(|_| point[side] = skip_cr(side, point[side]) + 1);
        }
        push_bounded(&mut hunks, Hunk::between(start, point));
    }
    hunks
}
