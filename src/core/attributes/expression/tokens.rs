//! The lexer for expressions and PartiQL statements. Lexing never fails: an unrecognized character
//! becomes a symbol token, which the parser rejects.

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum TokenKind {
    /// An identifier or keyword: a letter followed by letters, digits and underscores.
    Identifier,
    /// An expression attribute name, such as `#name`.
    NamePlaceholder,
    /// An expression attribute value, such as `:value`.
    ValuePlaceholder,
    Number,
    /// A PartiQL string literal such as `'text'`, including the quotes.
    StringLiteral,
    /// A PartiQL quoted identifier such as `"name"`, including the quotes.
    QuotedIdentifier,
    Symbol,
    EndOfInput,
}

#[derive(Clone, Copy, Debug)]
pub struct Token<'t> {
    pub kind: TokenKind,
    pub text: &'t str,
    /// Byte offset of the token in the input.
    pub offset: usize,
}

/// Returns whether a name or a placeholder may contain `ch`.
pub fn is_identifier_char(ch: char) -> bool {
    ch.is_ascii_alphanumeric() || ch == '_'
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
pub fn tokenize(text: &str, is_partiql: bool) -> Vec<Token<'_>> {
    let (mut tokens, mut rest) = (Vec::new(), skip_whitespace(text, is_partiql));
    loop {
        let (kind, length) = scan_token(rest, is_partiql);
        tokens.push(Token { kind, text: &rest[..length], offset: text.len() - rest.len() });
        if kind == TokenKind::EndOfInput {
            return tokens;
        }
        rest = skip_whitespace(&rest[length..], is_partiql);
    }
}

/// Skips leading whitespace, which in PartiQL includes `--` line comments and `/* */` comments.
fn skip_whitespace(mut text: &str, is_partiql: bool) -> &str {
    loop {
        text = text.trim_start();
        let after_comment = match text.split_at_checked(2).filter(|_| is_partiql) {
            Some(("--", comment)) => Some(comment.split_once('\n').map_or("", |(_, rest)| rest)),
            Some(("/*", comment)) => comment.split_once("*/").map(|(_, rest)| rest),
            _ => None,
        };
        let Some(rest) = after_comment else { return text };
        text = rest;
    }
}

/// Returns the kind and byte length of the first token in `text`.
fn scan_token(text: &str, is_partiql: bool) -> (TokenKind, usize) {
    let scan_while = |from: usize, predicate: fn(char) -> bool| {
        text[from..].find(|ch| !predicate(ch)).map_or(text.len(), |length| from + length)
    };
    let scan_digits = |from| scan_while(from, |ch| ch.is_ascii_digit());
    let Some(ch) = text.chars().next() else {
        return (TokenKind::EndOfInput, 0);
    };
    match (ch, is_partiql) {
        ('a'..='z' | 'A'..='Z', _) | ('_', true) => {
            (TokenKind::Identifier, scan_while(0, is_identifier_char))
        }
        ('#', false) if scan_while(1, is_identifier_char) > 1 => {
            (TokenKind::NamePlaceholder, scan_while(1, is_identifier_char))
        }
        (':', false) if scan_while(1, is_identifier_char) > 1 => {
            (TokenKind::ValuePlaceholder, scan_while(1, is_identifier_char))
        }
        ('0'..='9', false) => (TokenKind::Number, scan_digits(0)),
        ('0'..='9', true) => {
            let mut end = scan_digits(0);
            for markers in [&["."][..], &["e-", "E-", "e+", "E+", "e", "E"]] {
                let marker = markers.iter().find(|marker| text[end..].starts_with(**marker));
                end = marker.map_or(end, |marker| scan_digits(end + marker.len()));
            }
            (TokenKind::Number, end)
        }
        ('\'', true) => quoted_length(text, '\'')
            .map_or((TokenKind::Symbol, 1), |end| (TokenKind::StringLiteral, end)),
        ('"', true) => quoted_length(text, '"')
            .map_or((TokenKind::Symbol, 1), |end| (TokenKind::QuotedIdentifier, end)),
        _ => {
            let symbols = &["<=", ">=", "<>", "!=", "<<", ">>"][..if is_partiql { 6 } else { 3 }];
            let is_two_char_symbol = symbols.iter().any(|symbol| text.starts_with(symbol));
            (TokenKind::Symbol, if is_two_char_symbol { 2 } else { ch.len_utf8() })
        }
    }
}

/// Returns the byte length of the quoted token at the start of `text`, or `None` if it is
/// unterminated.
fn quoted_length(text: &str, quote: char) -> Option<usize> {
    let mut end = 0;
    while text[end..].starts_with(quote) {
        end += 2 + text[end + 1..].find(quote)?;
    }
    Some(end)
}
