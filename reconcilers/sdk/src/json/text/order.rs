//! Ordering and traversal of canonical JSON text.
//!
//! The order is total and consistent with string equality. All functions expect canonical JSON; on
//! other input the result is unspecified.

use std::cmp::Ordering;

/// Canonical JSON text, ordered by value as described in [`super`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ordered<'a>(pub &'a str);

impl Ord for Ordered<'_> {
    fn cmp(&self, other: &Self) -> Ordering {
        // Non-canonical texts can differ while their values are equal. Break such ties by text to
        // keep the order total.
        compare(self.0, other.0).then_with(|| self.0.cmp(other.0))
    }
}

impl PartialOrd for Ordered<'_> {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

/// Iterates over the elements of a JSON array.
pub fn items(array: &str) -> impl Iterator<Item = &str> {
    let mut rest = strip_delimiters(array);
    std::iter::from_fn(move || {
        let item = rest.get(..value_length(rest)).filter(|text| !text.is_empty())?;
        rest = skip_value(rest, item.len());
        Some(item)
    })
}

/// Iterates over the keys (still quoted) and values of a JSON object.
pub fn members(object: &str) -> impl Iterator<Item = (&str, &str)> {
    let mut rest = strip_delimiters(object);
    std::iter::from_fn(move || {
        let key = rest.get(..value_length(rest)).filter(|text| !text.is_empty())?;
        rest = skip_value(rest, key.len());
        let value = &rest[..value_length(rest)];
        rest = skip_value(rest, value.len());
        Some((key, value))
    })
}

/// Returns how many arrays and objects enclose the deepest value.
pub fn depth(json: &str) -> usize {
    let (mut depth, mut deepest, mut bytes) = (0_usize, 0, json.bytes());
    let mut is_quoted = false;
    while let Some(byte) = bytes.next() {
        match byte {
            b'\\' => _ = bytes.next(),
            b'"' => is_quoted = !is_quoted,
            _ if is_quoted => {}
            b']' | b'}' => depth = depth.saturating_sub(1),
            _ => {
                deepest = deepest.max(depth);
                depth += usize::from(matches!(byte, b'[' | b'{'));
            }
        }
        if is_quoted {
            deepest = deepest.max(depth);
        }
    }
    deepest
}

/// Decodes a JSON string literal.
pub fn unquoted(text: &str) -> String {
    let bytes = unescaped(text.as_bytes()).collect();
    String::from_utf8(bytes).expect("a canonical string is UTF-8")
}

fn compare(one: &str, other: &str) -> Ordering {
    let type_order = type_rank(one).cmp(&type_rank(other));
    if type_order.is_ne() {
        return type_order;
    }
    match one.bytes().next() {
        Some(b'-' | b'0'..=b'9') => {
            let number = |text: &str| text.parse::<f64>().unwrap_or(f64::MAX);
            number(one).total_cmp(&number(other))
        }
        Some(b'"') => unescaped(one.as_bytes()).cmp(unescaped(other.as_bytes())),
        Some(b'[') => compare_sequences(items(one), items(other), compare),
        Some(b'{') => compare_sequences(members(one), members(other), |(key, value), (k, v)| {
            unescaped(key.as_bytes()).cmp(unescaped(k.as_bytes())).then_with(|| compare(value, v))
        }),
        _ => Ordering::Equal,
    }
}

/// Compares two sequences lexicographically.
fn compare_sequences<T>(
    mut one: impl Iterator<Item = T>,
    mut other: impl Iterator<Item = T>,
    compare: impl Fn(T, T) -> Ordering,
) -> Ordering {
    loop {
        match (one.next(), other.next()) {
            (Some(ours), Some(theirs)) => {
                let order = compare(ours, theirs);
                if order.is_ne() {
                    return order;
                }
            }
            (ours, theirs) => return ours.is_some().cmp(&theirs.is_some()),
        }
    }
}

/// Returns the position of a value's type in the order.
pub(super) fn type_rank(text: impl AsRef<[u8]>) -> u8 {
    match text.as_ref().first() {
        Some(b'n') | None => 0,
        Some(b'f') => 1,
        Some(b't') => 2,
        Some(b'"') => 4,
        Some(b'[') => 5,
        Some(b'{') => 6,
        Some(_) => 3,
    }
}

/// Strips the enclosing brackets.
fn strip_delimiters(text: &str) -> &str {
    text.get(1..text.len().saturating_sub(1)).unwrap_or("")
}

/// Skips a value of `length` bytes and the comma or colon after it.
fn skip_value(text: &str, length: usize) -> &str {
    text.get(length + 1..).unwrap_or("")
}

/// Returns the length in bytes of the first JSON value in `text`.
pub(super) fn value_length(text: impl AsRef<[u8]>) -> usize {
    let text = text.as_ref();
    let (mut depth, mut at) = (0_usize, 0);
    while let Some(byte) = text.get(at) {
        match byte {
            b'0'..=b'9' => {}
            b'"' => at = closing_quote(text, at + 1),
            b'[' | b'{' => depth += 1,
            b',' | b':' | b']' | b'}' if depth == 0 => return at,
            b']' | b'}' => depth -= 1,
            _ => {}
        }
        at += 1;
    }
    text.len()
}

/// Returns the index of the quote that ends the string whose contents start at `at`, or at least the length of
/// `text` if there is none. Examines eight bytes at a time.
#[inline(always)]
pub(super) fn closing_quote(text: &[u8], mut at: usize) -> usize {
    const ONES: u64 = u64::MAX / 255;
    // Sets the high bit of the first byte that equals `byte`, and perhaps those of later ones.
    let mark = |word: u64, byte: u8| {
        let difference = word ^ (ONES * u64::from(byte));
        difference.wrapping_sub(ONES) & !difference & (ONES << 7)
    };
    loop {
        while let Some(word) = text.get(at..).and_then(<[u8]>::first_chunk) {
            let word = u64::from_le_bytes(*word);
            let marks = mark(word, b'"') | mark(word, b'\\');
            at += (marks.trailing_zeros() / 8) as usize;
            if marks != 0 {
                break;
            }
        }
        match text.get(at) {
            None | Some(b'"') => return at,
            Some(b'\\') => at += 2,
            Some(_) => at += 1,
        }
    }
}

/// Iterates over the decoded bytes of a JSON string literal.
pub(super) fn unescaped(text: &[u8]) -> impl Iterator<Item = u8> {
    let mut bytes = text.get(1..text.len().saturating_sub(1)).unwrap_or_default().iter().copied();
    std::iter::from_fn(move || {
        let byte = bytes.next()?;
        if byte != b'\\' {
            return Some(byte);
        }
        Some(match bytes.next()? {
            b'b' => 0x08,
            b'f' => 0x0c,
            b'n' => b'\n',
            b'r' => b'\r',
            b't' => b'\t',
            b'u' => {
                // Canonical JSON uses `\u` only for code points up to 0x1f.
                let mut code = 0;
                for _ in 0..4 {
                    let digit = char::from(bytes.next()?).to_digit(16)?;
                    code = code << 4 | digit;
                }
                code as u8
            }
            other => other,
        })
    })
}
