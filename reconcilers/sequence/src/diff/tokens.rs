//! Splits a text into lines, words and atoms.
//!
//! An *atom* is a grapheme cluster or a number; a diff never splits one. A *word* is a short run of
//! alphanumeric atoms or any other single atom. Words and lines include their trailing whitespace.

use std::cell::Cell;
use std::ops::Range;

use unicode_segmentation::UnicodeSegmentation;

/// The maximum number of atoms in a word. A longer run is text without spaces, in which each atom
/// counts as a word.
const MAX_WORD_ATOMS: usize = 40;
/// The maximum number of characters in a number. A longer run of digits is data, which must not be
/// replaced entirely when one digit changes.
const MAX_NUMBER_CHARS: usize = 80;
/// The capacity of [`CharClasses`], enough for all characters of up to two bytes.
const CACHED_CLASSES: usize = 2_048;
/// The characters that can separate the digit groups of a number.
const DIGIT_SEPARATORS: [char; 8] =
    ['.', ',', ':', '\'', '\u{a0}', '\u{202f}', '\u{66b}', '\u{66c}'];
/// The characters that can be the sign of a number.
const SIGNS: [char; 3] = ['-', '+', '\u{2212}'];

/// A text and its token boundaries, stored as one bit per byte to bound memory.
pub struct Tokens<'a> {
    pub text: &'a str,
    boundaries: Vec<u32>,
}

impl<'a> Tokens<'a> {
    fn new(text: &'a str) -> Self {
        let mut tokens = Tokens { text, boundaries: vec![0; text.len() / 32 + 1] };
        tokens.split_at(0);
        tokens.split_at(text.len());
        tokens
    }

    /// Splits `text` after each newline.
    pub fn lines(text: &'a str) -> Self {
        let mut tokens = Tokens::new(text);
        text.match_indices('\n').for_each(|(offset, _)| tokens.split_at(offset + 1));
        tokens
    }

    fn split_at(&mut self, offset: usize) {
        self.boundaries[offset / 32] |= 1 << (offset % 32);
    }

    pub fn is_boundary(&self, offset: usize) -> bool {
        self.boundaries[offset / 32] >> (offset % 32) & 1 == 1
    }

    /// Returns the first boundary after `offset`, which must be less than the text's length.
    pub fn after(&self, mut offset: usize) -> usize {
        offset += 1;
        loop {
            match self.boundaries[offset / 32] >> (offset % 32) {
                0 => offset += 32 - offset % 32,
                bits => return offset + bits.trailing_zeros() as usize,
            }
        }
    }

    /// Returns the last boundary before `offset`, which must not be 0.
    pub fn before(&self, mut offset: usize) -> usize {
        offset -= 1;
        loop {
            match self.boundaries[offset / 32] << (31 - offset % 32) {
                0 => offset -= 1 + offset % 32,
                bits => return offset - bits.leading_zeros() as usize,
            }
        }
    }

    /// Returns the bytes by which a token is compared: all but its trailing whitespace.
    pub fn key(&self, token: Range<usize>) -> &'a [u8] {
        self.text.as_bytes()[token].trim_ascii_end()
    }

    /// Iterates over the tokens that start in `range`.
    pub fn within(&self, mut range: Range<usize>) -> impl Iterator<Item = Range<usize>> {
        std::iter::from_fn(move || {
            let token = (!range.is_empty()).then(|| range.start..self.after(range.start))?;
            range.start = token.end;
            Some(token)
        })
    }
}

/// A text at three granularities. Each boundary is also a boundary of the finer granularities.
pub struct SegmentedText<'a> {
    pub lines: Tokens<'a>,
    pub words: Tokens<'a>,
    pub atoms: Tokens<'a>,
}

impl<'a> SegmentedText<'a> {
    pub fn new(text: &'a str) -> Self {
        let classes = CharClasses::new();
        let (mut lines, mut words) = (Tokens::new(text), Tokens::new(text));
        let atoms = atoms(text, &classes);
        let (mut word_start, mut word_atoms, mut starts_line) = (0, 0, false);
        for atom in atoms.within(0..text.len()) {
            let first = text[atom.start..].chars().next().unwrap_or_default();
            if atom.len() == 1 && first.is_ascii_whitespace() {
                starts_line |= first == '\n';
                word_atoms = 0;
                continue;
            }
            if std::mem::take(&mut starts_line) {
                lines.split_at(atom.start);
            }
            word_atoms = if classes.of(first).forms_words { word_atoms + 1 } else { 0 };
            if word_atoms > MAX_WORD_ATOMS {
                atoms.within(word_start..atom.start).for_each(|atom| words.split_at(atom.end));
                word_start = atom.start;
            } else if word_atoms <= 1 {
                words.split_at(atom.start);
                word_start = atom.start;
            }
        }
        SegmentedText { lines, words, atoms }
    }
}

/// Returns whether a word starts or ends at `offset`.
pub fn is_word_boundary(text: &str, offset: usize) -> bool {
    let (before, after) = text.split_at(offset);
    let is_space = |character: char| character.is_ascii_whitespace();
    before.ends_with(is_space)
        || after.starts_with(is_space)
        || SegmentedText::new(text).words.is_boundary(offset)
}

/// Returns whether `character` is a digit, or a letter of a script with spaces between words.
fn forms_words(character: char) -> bool {
    match character {
        // Thai, Lao, Tibetan, Myanmar and Khmer.
        '\u{e00}'..='\u{109f}' | '\u{1780}'..='\u{17ff}' => false,
        // Chinese and Japanese.
        '\u{2e80}'..='\u{9fff}' | '\u{f900}'..='\u{faff}' | '\u{ff66}'..='\u{ff9f}' => false,
        '\u{20000}'.. => false,
        _ => character.is_alphanumeric(),
    }
}

/// The properties of a character that segmentation needs.
#[derive(Clone, Copy, Default)]
struct CharClass {
    /// Two simple characters never form a grapheme cluster. The diff handles CRLF separately.
    is_simple: bool,
    is_digit: bool,
    forms_words: bool,
}

/// A direct-mapped cache of character classes. Without it, Unicode table lookups would take most of
/// the fuel for a large text.
struct CharClasses([Cell<(char, CharClass)>; CACHED_CLASSES]);

impl CharClasses {
    fn new() -> Self {
        CharClasses(std::array::from_fn(|_| Cell::default()))
    }

    fn of(&self, character: char) -> CharClass {
        let simple = |is_digit, forms_words| CharClass { is_simple: true, is_digit, forms_words };
        match character {
            ..'\u{80}' => simple(character.is_ascii_digit(), character.is_ascii_alphanumeric()),
            // Han ideographs and Hangul syllables are too many to cache.
            '\u{3400}'..='\u{9fff}' | '\u{20000}'..='\u{3ffff}' => simple(false, false),
            '\u{ac00}'..='\u{d7a3}' => simple(false, true),
            _ => self.look_up(character),
        }
    }

    #[inline(never)]
    fn look_up(&self, character: char) -> CharClass {
        let slot = &self.0[character as usize % CACHED_CLASSES];
        if slot.get().0 != character {
            // Every character that can continue or prefix a cluster also joins with itself.
            let twice = String::from_iter([character; 2]);
            let is_simple = first_grapheme_len(&twice) < twice.len();
            let (is_digit, forms_words) = (character.is_numeric(), forms_words(character));
            slot.set((character, CharClass { is_simple, is_digit, forms_words }));
        }
        slot.get().1
    }
}

fn first_grapheme_len(text: &str) -> usize {
    text.graphemes(true).next().map_or(0, str::len)
}

fn atoms<'a>(text: &'a str, classes: &CharClasses) -> Tokens<'a> {
    let (mut atoms, mut offset) = (Tokens::new(text), 0);
    // The ends of the current sequence of digit groups, digit group and number.
    let (mut groups_end, mut group_end, mut number_end) = (0, 0, 0);
    // No atom starts before this offset, which joins a sign or decimal point to the first digit.
    let mut prefix_end = 0;
    while let Some(first) = text[offset..].chars().next() {
        let rest = &text[offset..];
        if offset >= number_end {
            if offset >= prefix_end {
                atoms.split_at(offset);
                if SIGNS.contains(&first) || first == '.' {
                    prefix_end = number_prefix_end(text, offset, classes);
                }
            }
            if offset >= group_end && classes.of(first).is_digit {
                let mut number = &rest[..digits_len(rest, classes)];
                group_end = offset + number.len();
                if offset >= groups_end {
                    let groups = digit_groups(rest, classes);
                    groups_end = offset + groups.len();
                    if groups_end > group_end && is_one_number(groups) {
                        number = groups;
                    }
                }
                if number.chars().count() <= MAX_NUMBER_CHARS {
                    number_end = offset + number.len();
                }
            }
        }
        offset += if rest.chars().take(2).all(|character| classes.of(character).is_simple) {
            first.len_utf8()
        } else {
            first_grapheme_len(rest)
        };
    }
    atoms
}

/// Returns the offset just past the first byte of a number whose sign or decimal point is at
/// `offset`, or else `offset`. After a word or a digit, these characters are punctuation.
fn number_prefix_end(text: &str, offset: usize, classes: &CharClasses) -> usize {
    let digits = strip_number_prefix(&text[offset..]);
    let is_number = digits.starts_with(|character| classes.of(character).is_digit)
        && !text[..offset].ends_with(|character| classes.of(character).forms_words);
    if is_number { text.len() - digits.len() + 1 } else { offset }
}

/// Removes a leading sign and decimal point.
fn strip_number_prefix(text: &str) -> &str {
    let unsigned = text.strip_prefix(SIGNS).unwrap_or(text);
    unsigned.strip_prefix('.').unwrap_or(unsigned)
}

/// Returns whether `word` starts with a number, which may have a sign.
pub fn starts_with_number(word: &str) -> bool {
    strip_number_prefix(word).starts_with(char::is_numeric)
}

/// Returns whether `text` starts with a word or a number.
pub fn starts_with_word(text: &str) -> bool {
    text.starts_with(forms_words) || starts_with_number(text)
}

/// Returns whether `text` ends with a word or a number, perhaps in a combining accent.
pub fn ends_with_word(text: &str) -> bool {
    text.ends_with(|last| forms_words(last) || ('\u{300}'..='\u{36f}').contains(&last))
}

/// Returns whether two adjacent texts would read as one word or number.
pub fn would_join(before: &str, after: &str) -> bool {
    ends_with_word(before) && starts_with_word(after)
}

fn digits_len(text: &str, classes: &CharClasses) -> usize {
    text.len() - text.trim_start_matches(|character| classes.of(character).is_digit).len()
}

/// Returns the prefix of `text` that consists of digits with single separators between them.
fn digit_groups<'a>(text: &'a str, classes: &CharClasses) -> &'a str {
    let mut rest = &text[digits_len(text, classes)..];
    while let Some(group) = rest.strip_prefix(DIGIT_SEPARATORS)
        && group.starts_with(|character| classes.of(character).is_digit)
    {
        rest = &group[digits_len(group, classes)..];
    }
    &text[..text.len() - rest.len()]
}

/// Distinguishes a number, such as `3,5`, `1,000.50` or `1.2.3`, from comma-separated values.
fn is_one_number(groups: &str) -> bool {
    let lengths = || groups.split(DIGIT_SEPARATORS).map(|group| group.chars().count());
    let has_thousands = || {
        lengths().next() <= Some(3)
            && lengths().take(lengths().count() - 1).skip(1).all(|len| len == 3)
    };
    groups.chars().count() <= MAX_NUMBER_CHARS
        && (!groups.contains(',') || lengths().count() == 2 || has_thousands())
}
