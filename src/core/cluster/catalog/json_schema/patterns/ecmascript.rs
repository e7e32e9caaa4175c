//! Translates an ECMAScript regular expression, with the `u` flag, to the syntax of Rust's libraries.
//!
//! Where ECMAScript is stricter, this is lenient. It accepts identity escapes and literal braces, as
//! browsers do, and passes on Rust's own `(?i)`, `\A` and `[[:alpha:]]`, which release 0.4 accepted.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

const WORD: &str = "0-9A-Za-z_";
const SPACE: &str =
    r"\t-\r \x{a0}\x{1680}\x{2000}-\x{200a}\x{2028}\x{2029}\x{202f}\x{205f}\x{3000}\x{feff}";
const NOT_LINE_END: &str = r"[^\n\r\x{2028}\x{2029}]";
const ANY: &str = r"\x{0}-\x{10ffff}";
/// No text contains these code points, and the libraries reject them.
const SURROGATES: Range<u32> = 0xd800..0xe000;
/// The Unicode properties that the libraries lack, in lower case, with their classes. Those from
/// `alnum` on are not ECMAScript, but release 0.5 accepted them in some patterns.
const PROPERTIES: [(&[&str], &str); 7] = [
    (&["cs", "surrogate"], r"\P{Any}"),
    (&["zzzz", "unknown"], r"\p{Cn}\p{Co}"),
    (&["alnum"], r"\p{Alpha}\p{Nd}"),
    (&["blank"], r"\p{Zs}\t"),
    (&["word"], r"\w"),
    (&["graph"], r"[^\p{White_Space}\p{C}]"),
    (&["print"], r"\P{C}"),
];

/// A translated pattern.
#[derive(Default)]
pub(super) struct Translation {
    /// The pattern in Rust's syntax, with a plain group in place of each irregular part.
    pub regular: String,
    /// The parts that no automaton can match, by the offset of their group in `regular`.
    pub irregular: BTreeMap<usize, Irregular>,
    /// The numbers of the capturing groups, by their name and by their number.
    pub groups: BTreeMap<String, Vec<u32>>,
    /// The letters of all inline flags, such as `(?ms)`.
    pub flags: String,
}

/// A part of a pattern that needs backtracking.
pub(super) enum Irregular {
    Lookaround {
        is_behind: bool,
        is_negated: bool,
    },
    /// Holds a key of [`Translation::groups`].
    Backreference(String),
}

impl Translation {
    /// Returns the numbers of the groups that backreferences name.
    pub fn referenced_groups(&self) -> BTreeSet<u32> {
        let names = BTreeSet::from_iter(self.irregular.values().filter_map(|part| match part {
            Irregular::Backreference(name) => Some(name),
            Irregular::Lookaround { .. } => None,
        }));
        names.into_iter().filter_map(|name| self.groups.get(name)).flatten().copied().collect()
    }
}

/// One character or a set of them.
enum Atom {
    CodePoint(u32),
    /// An escape that is left to the libraries.
    Verbatim(String),
    Set(String),
}

impl Atom {
    /// Returns a form that is valid both in and outside a class.
    fn text(self) -> String {
        match self {
            Atom::CodePoint(code) => {
                char::from_u32(code).map_or_else(|| format!("[^{ANY}]"), literal)
            }
            Atom::Verbatim(text) | Atom::Set(text) => text,
        }
    }

    fn surrogate(&self) -> Option<u32> {
        match self {
            Atom::CodePoint(code) if SURROGATES.contains(code) => Some(*code),
            _ => None,
        }
    }

    /// Translates `self-last` in a class.
    fn range_to(self, last: Atom) -> Result<String, &'static str> {
        if matches!(self, Atom::Set(_)) || matches!(last, Atom::Set(_)) {
            return Ok(format!(r"{}\-{}", self.text(), last.text()));
        }
        let (first, last) = match (self.surrogate(), last.surrogate()) {
            (Some(first), Some(last)) if first > last => return Err("a range is out of order"),
            (Some(_), Some(_)) => return Ok(self.text()),
            (Some(_), None) => (Atom::CodePoint(SURROGATES.end), last),
            (None, Some(_)) => (self, Atom::CodePoint(SURROGATES.start - 1)),
            (None, None) => (self, last),
        };
        Ok(format!("{}-{}", first.text(), last.text()))
    }
}

#[derive(Default)]
struct Translator<'p> {
    rest: &'p str,
    output: Translation,
    group_count: u32,
    /// Whether the flag `s` is set here, and outside each open group.
    is_dot_all: bool,
    outer_dot_all: Vec<bool>,
}

/// Translates a pattern. Most syntax errors are left for the libraries to report.
pub(super) fn translate(pattern: &str) -> Result<Translation, &'static str> {
    let mut translator = Translator { rest: pattern, ..Translator::default() };
    while let Some(character) = translator.next() {
        match character {
            '.' if !translator.is_dot_all => translator.push(NOT_LINE_END),
            '(' => translator.group()?,
            ')' => {
                translator.is_dot_all = translator.outer_dot_all.pop().unwrap_or_default();
                translator.push(")");
            }
            '[' => translator.class()?,
            '{' => translator.brace(),
            '}' | ']' => translator.push(&literal(character)),
            '\\' => translator.escape_outside_class()?,
            _ => translator.push(character.encode_utf8(&mut [0; 4])),
        }
    }
    Ok(translator.output)
}

/// Returns the flags at the start of the text that follows `(?`, such as `i-s`.
pub(super) fn leading_flags(text: &str) -> &str {
    let is_flag = |byte: &u8| byte.is_ascii_alphabetic() || *byte == b'-';
    &text[..text.bytes().take_while(is_flag).count()]
}

/// Returns the class for the letter of `\d`, `\s` or `\w`. A capital negates it.
pub(super) fn escaped_class(letter: char) -> String {
    let ranges = match letter {
        'd' | 'D' => "0-9",
        's' | 'S' => SPACE,
        _ => WORD,
    };
    bracket(letter.is_ascii_uppercase(), ranges)
}

fn bracket(is_negated: bool, items: &str) -> String {
    format!("[{}{items}]", if is_negated { "^" } else { "" })
}

fn literal(character: char) -> String {
    regex_syntax::escape(character.encode_utf8(&mut [0; 4]))
}

impl<'p> Translator<'p> {
    fn next(&mut self) -> Option<char> {
        let character = self.rest.chars().next()?;
        self.take(character.len_utf8());
        Some(character)
    }

    fn take(&mut self, length: usize) -> &'p str {
        let taken;
        (taken, self.rest) = self.rest.split_at(length);
        taken
    }

    /// Consumes `prefix` if it comes next.
    fn skip(&mut self, prefix: &str) -> bool {
        let is_next = self.rest.starts_with(prefix);
        self.take(if is_next { prefix.len() } else { 0 });
        is_next
    }

    /// Consumes the text up to and including `end`.
    fn take_through(&mut self, end: char) -> Result<&'p str, &'static str> {
        Ok(self.take(self.rest.find(end).ok_or("an escape is not closed")? + 1))
    }

    fn push(&mut self, text: &str) {
        self.output.regular.push_str(text);
    }

    fn push_irregular(&mut self, part: Irregular, placeholder: &str) {
        self.output.irregular.insert(self.output.regular.len(), part);
        self.push(placeholder);
    }

    /// Translates what follows an opening parenthesis.
    fn group(&mut self) -> Result<(), &'static str> {
        let mut outer_dot_all = self.is_dot_all;
        if let Some(prefix) =
            ["?=", "?!", "?<=", "?<!"].into_iter().find(|prefix| self.skip(prefix))
        {
            let (is_behind, is_negated) = (prefix.contains('<'), prefix.contains('!'));
            self.push_irregular(Irregular::Lookaround { is_behind, is_negated }, "(?:");
        } else if self.skip("?<") || self.skip("?P<") {
            let name = self.group_name()?;
            if !name.starts_with(|first: char| !first.is_ascii_digit()) || name.contains('-') {
                return Err("invalid group name");
            }
            self.capturing_group(Some(name));
        } else if self.skip("?") {
            let flags = self.take(leading_flags(self.rest).len());
            if let Some((before, _)) = flags.split_once('s') {
                self.is_dot_all = !before.contains('-');
            }
            if self.rest.starts_with(')') {
                outer_dot_all = self.is_dot_all;
            }
            self.output.flags.push_str(flags);
            self.push(&format!("(?{flags}"));
        } else {
            self.capturing_group(None);
        }
        self.outer_dot_all.push(outer_dot_all);
        Ok(())
    }

    fn capturing_group(&mut self, name: Option<String>) {
        self.group_count += 1;
        for key in name.into_iter().chain([self.group_count.to_string()]) {
            self.output.groups.entry(key).or_default().push(self.group_count);
        }
        self.push("(");
    }

    /// Consumes a name and its closing `>`.
    fn group_name(&mut self) -> Result<String, &'static str> {
        let mut name = String::new();
        while !self.skip(">") {
            let is_escaped = self.skip(r"\u");
            let character =
                if is_escaped { char::from_u32(self.unicode_escape()?) } else { self.next() };
            let character = character.ok_or("invalid group name")?;
            let is_plain = character.is_alphanumeric() || "_.-".contains(character);
            if !is_plain && character.is_ascii() && character != '$' {
                return Err("invalid group name");
            }
            name.push(character);
        }
        Ok(name)
    }

    fn backreference(&mut self, name: String) {
        // Release 0.5 accepted `\k<-1>` for the latest group.
        let name = match name.parse::<i64>() {
            Ok(offset @ ..0) => (i64::from(self.group_count) + 1 + offset).to_string(),
            _ => name,
        };
        self.push_irregular(Irregular::Backreference(name), "(?:)");
    }

    /// Copies a counted repetition, or escapes any other opening brace.
    fn brace(&mut self) {
        let length =
            self.rest.bytes().take_while(|byte| byte.is_ascii_digit() || *byte == b',').count();
        if self.rest.starts_with(|first: char| first.is_ascii_digit())
            && self.rest[length..].starts_with('}')
        {
            let counts = self.take(length + 1);
            self.push(&format!("{{{counts}"));
        } else {
            self.push(r"\{");
        }
    }

    fn escape_outside_class(&mut self) -> Result<(), &'static str> {
        let digit_count = self.rest.bytes().take_while(u8::is_ascii_digit).count();
        if let Some(boundary) = ["b", "B"].into_iter().find(|letter| self.skip(letter)) {
            self.push(&format!(r"(?-u:\{boundary})"));
        } else if digit_count > 0 && !self.rest.starts_with('0') {
            let number = self.take(digit_count);
            self.backreference(number.to_owned());
        } else if self.skip("k<") {
            let name = self.group_name()?;
            self.backreference(name);
        } else {
            let text = self.escape()?.text();
            self.push(&text);
        }
        Ok(())
    }

    /// Translates what follows a backslash.
    fn escape(&mut self) -> Result<Atom, &'static str> {
        let letter = self.next().ok_or("the pattern ends with a backslash")?;
        let code_point = match letter {
            'd' | 'D' | 's' | 'S' | 'w' | 'W' => return Ok(Atom::Set(escaped_class(letter))),
            'p' | 'P' if self.skip("{") => return self.property(letter == 'P').map(Atom::Set),
            'b' => 8,
            '0' => 0,
            'c' => {
                self.next()
                    .filter(char::is_ascii_alphabetic)
                    .map(u32::from)
                    .ok_or(r"\c needs a letter")?
                    % 32
            }
            'x' => self.hexadecimal(2)?,
            'u' => self.unicode_escape()?,
            _ if letter.is_ascii_alphanumeric() => {
                return Ok(Atom::Verbatim(format!(r"\{letter}")));
            }
            _ => letter.into(),
        };
        if code_point > char::MAX.into() {
            return Err("an escape is not a Unicode character");
        }
        Ok(Atom::CodePoint(code_point))
    }

    /// Parses what follows `\u`. Two escapes of four digits can form a surrogate pair.
    fn unicode_escape(&mut self) -> Result<u32, &'static str> {
        let (is_braced, high) = (self.rest.starts_with('{'), self.hexadecimal(4)?);
        let digits = self.rest.strip_prefix(r"\u").and_then(|rest| rest.get(..4));
        match (high, digits.map(|digits| u32::from_str_radix(digits, 16))) {
            (0xd800..0xdc00, Some(Ok(low @ 0xdc00..0xe000))) if !is_braced => {
                self.take(r"\udc00".len());
                Ok(0x10000 + ((high - 0xd800) << 10) + (low - 0xdc00))
            }
            _ => Ok(high),
        }
    }

    /// Translates what follows `\p{` or `\P{`.
    fn property(&mut self, is_negated: bool) -> Result<String, &'static str> {
        let has_caret = self.skip("^");
        let (is_negated, name) =
            (is_negated != has_caret, self.take_through('}')?.trim_end_matches('}'));
        let value = name.rsplit('=').next().unwrap_or(name).to_lowercase();
        let substitute = PROPERTIES.iter().find(|(names, _)| names.contains(&value.as_str()));
        Ok(match substitute {
            Some((_, items)) => bracket(is_negated, items),
            None => format!(r"\{}{{{name}}}", if is_negated { 'P' } else { 'p' }),
        })
    }

    /// Parses this many hexadecimal digits, or any number of them in braces.
    fn hexadecimal(&mut self, length: usize) -> Result<u32, &'static str> {
        let digits = match self.rest.get(..length) {
            _ if self.skip("{") => self.take_through('}')?.trim_end_matches('}'),
            Some(_) => self.take(length),
            None => "",
        };
        u32::from_str_radix(digits, 16).map_err(|_| "an escape needs hexadecimal digits")
    }

    fn class(&mut self) -> Result<(), &'static str> {
        let (mut is_negated, mut items) = (self.skip("^"), String::new());
        while !self.skip("]") {
            let first = self.class_atom()?;
            let is_range = !self.rest.starts_with("-]") && self.skip("-");
            items += &if is_range { first.range_to(self.class_atom()?)? } else { first.text() };
        }
        if items.is_empty() {
            (is_negated, items) = (!is_negated, ANY.to_owned());
        }
        self.push(&bracket(is_negated, &items));
        Ok(())
    }

    fn class_atom(&mut self) -> Result<Atom, &'static str> {
        let name_length = self.rest.bytes().skip(2).take_while(u8::is_ascii_lowercase).count();
        if self.rest.starts_with("[:")
            && name_length > 0
            && self.rest[2 + name_length..].starts_with(":]")
        {
            return Ok(Atom::Set(self.take(name_length + 4).to_owned()));
        }
        match self.next().ok_or("a character class is not closed")? {
            '\\' => self.escape(),
            character => Ok(Atom::CodePoint(character.into())),
        }
    }
}
