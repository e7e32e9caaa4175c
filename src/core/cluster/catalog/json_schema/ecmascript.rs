//! Translates an ECMAScript regular expression, with the `u` flag, to the syntax of Rust's libraries.
//!
//! Where ECMAScript is stricter, this is lenient. It accepts identity escapes and literal braces, as
//! browsers do, and passes on Rust's own `(?i)`, `\A` and `[[:alpha:]]`, which release 0.4 accepted.

const WORD: &str = "0-9A-Za-z_";
const SPACE: &str =
    r"\t-\r \x{a0}\x{1680}\x{2000}-\x{200a}\x{2028}\x{2029}\x{202f}\x{205f}\x{3000}\x{feff}";
const NOT_LINE_END: &str = r"[^\n\r\x{2028}\x{2029}]";
const ANY: &str = r"\x{0}-\x{10ffff}";

/// A translated pattern.
#[derive(Default)]
pub(super) struct Translation {
    /// For a backtracking engine.
    pub full: String,
    /// For an automaton. It has groups instead of lookarounds, and no backreferences.
    pub regular: String,
    /// Whether only `full` is equivalent to the pattern.
    pub needs_backtracking: bool,
}

/// One character or a set of them, in a form that is valid both in and outside a class.
enum Atom {
    Char(String),
    Set(String),
}

struct Translator<'p> {
    rest: &'p str,
    output: Translation,
}

/// Translates a pattern. Most syntax errors are left for the libraries to report.
pub(super) fn translate(pattern: &str) -> Result<Translation, &'static str> {
    let mut translator = Translator { rest: pattern, output: Translation::default() };
    let dot = if has_inline_flag(pattern, 's') { "." } else { NOT_LINE_END };
    while let Some(character) = translator.next() {
        match character {
            '.' => translator.push(dot),
            '(' => translator.group(),
            '[' => translator.class()?,
            '{' => translator.brace(),
            '}' | ']' => translator.push(&literal(character)),
            '\\' => translator.escape_outside_class()?,
            _ => translator.push(character.encode_utf8(&mut [0; 4])),
        }
    }
    Ok(translator.output)
}

/// Returns whether a group such as `(?ms)` or `(?s:…)` mentions a flag.
pub(super) fn has_inline_flag(pattern: &str, flag: char) -> bool {
    let groups = pattern.split("(?").skip(1);
    groups
        .flat_map(|group| group.chars().take_while(char::is_ascii_lowercase))
        .any(|set| set == flag)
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
        self.output.full.push_str(text);
        self.output.regular.push_str(text);
    }

    fn push_irregular(&mut self, full: &str, regular: &str) {
        self.output.full.push_str(full);
        self.output.regular.push_str(regular);
        self.output.needs_backtracking = true;
    }

    fn group(&mut self) {
        match ["?=", "?!", "?<=", "?<!"].into_iter().find(|prefix| self.skip(prefix)) {
            Some(lookaround) => self.push_irregular(&format!("({lookaround}"), "(?:"),
            None => self.push("("),
        }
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
            // Word boundaries are ASCII, which the backtracking engine has no assertion for.
            let [after_word, after_other] = if boundary == "b" { ['!', '='] } else { ['=', '!'] };
            self.output.regular.push_str(&format!(r"(?-u:\{boundary})"));
            self.output.full.push_str(&format!(
                "(?:(?<=[{WORD}])(?{after_word}[{WORD}])|(?<![{WORD}])(?{after_other}[{WORD}]))"
            ));
        } else if digit_count > 0 && !self.rest.starts_with('0') {
            let number = self.take(digit_count);
            self.push_irregular(&format!(r"(?:\{number})"), "(?:)");
        } else if self.rest.starts_with("k<") {
            let name = self.take_through('>')?;
            self.push_irregular(&format!(r"\{name}"), "(?:)");
        } else {
            let (Atom::Char(text) | Atom::Set(text)) = self.escape()?;
            self.push(&text);
        }
        Ok(())
    }

    /// Translates what follows a backslash.
    fn escape(&mut self) -> Result<Atom, &'static str> {
        let letter = self.next().ok_or("the pattern ends with a backslash")?;
        let set = |ranges| {
            let negation = if letter.is_ascii_uppercase() { "^" } else { "" };
            Atom::Set(format!("[{negation}{ranges}]"))
        };
        let code_point = match letter {
            'd' | 'D' => return Ok(set("0-9")),
            'w' | 'W' => return Ok(set(WORD)),
            's' | 'S' => return Ok(set(SPACE)),
            'p' | 'P' if self.rest.starts_with('{') => {
                return Ok(Atom::Set(format!(r"\{letter}{}", self.take_through('}')?)));
            }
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
            'u' => match self.hexadecimal(4)? {
                high @ 0xd800..0xdc00 if self.skip(r"\u") => {
                    let low = self.hexadecimal(4)?.checked_sub(0xdc00).filter(|low| *low < 0x400);
                    low.map_or(high, |low| 0x10000 + ((high - 0xd800) << 10) + low)
                }
                code_point => code_point,
            },
            _ if letter.is_ascii_alphanumeric() => return Ok(Atom::Char(format!(r"\{letter}"))),
            _ => letter.into(),
        };
        let character = char::from_u32(code_point).ok_or("an escape is not a Unicode character")?;
        Ok(Atom::Char(literal(character)))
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
            let last = is_range.then(|| self.class_atom()).transpose()?;
            match (first, last) {
                (Atom::Char(first), Some(Atom::Char(last))) => items.extend([&first, "-", &last]),
                (
                    Atom::Char(first) | Atom::Set(first),
                    Some(Atom::Char(last) | Atom::Set(last)),
                ) => items.extend([&first, r"\-", &last]),
                (Atom::Char(only) | Atom::Set(only), None) => items.push_str(&only),
            }
        }
        if items.is_empty() {
            (is_negated, items) = (!is_negated, ANY.to_owned());
        }
        self.push(&format!("[{}{items}]", if is_negated { "^" } else { "" }));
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
            character => Ok(Atom::Char(literal(character))),
        }
    }
}
