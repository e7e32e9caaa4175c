//! The lexer for expressions and PartiQL statements. Lexing never fails: an unrecognized character
//! becomes a symbol token, which the parser rejects.

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Class {
    /// An identifier or keyword: a letter followed by letters, digits and underscores.
    Word,
    /// An expression attribute name, such as `#name`.
    Name,
    /// An expression attribute value, such as `:value`.
    Placeholder,
    Number,
    /// A PartiQL string literal such as `'text'`, including the quotes.
    Text,
    /// A PartiQL quoted identifier such as `"name"`, including the quotes.
    Quoted,
    Sign,
    End,
}

#[derive(Clone, Copy, Debug)]
pub struct Token<'t> {
    pub class: Class,
    pub text: &'t str,
    /// Byte offset of the token in the input.
    pub at: usize,
}

pub fn is_of_word(letter: char) -> bool {
    letter.is_ascii_alphanumeric() || letter == '_'
}

impl Token<'_> {
    /// Returns the token's text without its enclosing quotes, and with doubled quotes unescaped.
    pub fn unquoted(&self) -> String {
        let quote = &self.text[..1];
        self.text[1..self.text.len() - 1].replace(&quote.repeat(2), quote)
    }
}

/// Splits `text` into tokens, followed by an end-of-input token. Literals are only recognized in
/// PartiQL, and placeholders only in expressions.
pub fn tokens(text: &str, is_statement: bool) -> Vec<Token<'_>> {
    let (mut all, mut rest) = (Vec::new(), text.trim_start());
    loop {
        let (class, length) = first(rest, is_statement);
        all.push(Token { class, text: &rest[..length], at: text.len() - rest.len() });
        if class == Class::End {
            return all;
        }
        rest = rest[length..].trim_start();
    }
}

/// Returns the kind and byte length of the first token in `text`.
fn first(text: &str, is_statement: bool) -> (Class, usize) {
    let run = |from: usize, fits: fn(char) -> bool| {
        text[from..].find(|it| !fits(it)).map_or(text.len(), |length| from + length)
    };
    let digits = |from| run(from, |it| it.is_ascii_digit());
    let Some(letter) = text.chars().next() else {
        return (Class::End, 0);
    };
    match (letter, is_statement) {
        ('a'..='z' | 'A'..='Z', _) | ('_', true) => (Class::Word, run(0, is_of_word)),
        ('#', false) if run(1, is_of_word) > 1 => (Class::Name, run(1, is_of_word)),
        (':', false) if run(1, is_of_word) > 1 => (Class::Placeholder, run(1, is_of_word)),
        ('0'..='9', false) => (Class::Number, digits(0)),
        ('0'..='9', true) => {
            let mut end = digits(0);
            for marks in [&["."][..], &["e-", "E-", "e+", "E+", "e", "E"]] {
                let mark = marks.iter().find(|mark| text[end..].starts_with(**mark));
                end = mark.map_or(end, |mark| digits(end + mark.len()));
            }
            (Class::Number, end)
        }
        ('\'', true) => quoted(text, '\'').map_or((Class::Sign, 1), |end| (Class::Text, end)),
        ('"', true) => quoted(text, '"').map_or((Class::Sign, 1), |end| (Class::Quoted, end)),
        _ => {
            let signs = &["<=", ">=", "<>", "!=", "<<", ">>"][..if is_statement { 6 } else { 3 }];
            let is_pair = signs.iter().any(|sign| text.starts_with(sign));
            (Class::Sign, if is_pair { 2 } else { letter.len_utf8() })
        }
    }
}

/// Returns the byte length of the quoted token at the start of `text`, or `None` if it is
/// unterminated.
fn quoted(text: &str, quote: char) -> Option<usize> {
    let mut end = 0;
    while text[end..].starts_with(quote) {
        end += 2 + text[end + 1..].find(quote)?;
    }
    Some(end)
}
