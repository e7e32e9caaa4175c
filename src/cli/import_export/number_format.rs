//! Finds the CSV columns whose numbers depend on the locale: `1.200` is 1.2 in English, and 1200
//! where the decimal separator is a comma.

use std::collections::BTreeMap;

/// Maximum length of a currency or unit before or after a number, such as `EUR `.
const MAX_UNIT_CHARS: usize = 4;
/// The characters other than a point or comma that separate thousands.
const GROUP_SEPARATORS: [char; 4] = [' ', '\u{a0}', '\u{202f}', '\''];

/// What the cells so far reveal about the decimal separator.
#[derive(Default)]
pub struct NumberFormats {
    /// Whether a file is separated by semicolons, as spreadsheets save it where commas are decimal.
    pub has_semicolons: bool,
    may_have_decimal_commas: bool,
    has_decimal_points: bool,
    /// The columns with a cell like `1.200`, and whether a header declares them as numbers.
    columns: BTreeMap<String, bool>,
}

impl NumberFormats {
    /// Records one cell.
    pub fn observe(&mut self, column: &str, text: &str, is_declared_number: bool) {
        let text = text.trim();
        let number = text.strip_prefix('-').unwrap_or(text);
        match number.split_once('.') {
            Some((whole, fraction)) if is_digits(whole) && is_digits(fraction) => {
                if !is_grouped(number, '.') {
                    self.has_decimal_points = true;
                } else if is_declared_number || !self.columns.contains_key(column) {
                    self.columns.insert(column.to_owned(), is_declared_number);
                }
            }
            _ => self.may_have_decimal_commas |= suggests_decimal_comma(number),
        }
    }

    /// Returns the columns in which a point may separate thousands, and whether a header declares
    /// them as numbers.
    pub fn ambiguous_columns(&self) -> BTreeMap<String, bool> {
        let is_ambiguous =
            self.may_have_decimal_commas || self.has_semicolons && !self.has_decimal_points;
        if is_ambiguous { self.columns.clone() } else { BTreeMap::new() }
    }
}

fn is_digits(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit())
}

/// Returns whether `text` is an integer in which `separator` may group the thousands.
fn is_grouped(text: &str, separator: char) -> bool {
    text.split_once(separator).is_some_and(|(first, rest)| {
        is_digits(first)
            && first.len() <= 3
            && !first.starts_with('0')
            && rest.split(separator).all(|group| group.len() == 3 && is_digits(group))
    })
}

/// Returns whether a cell looks like `12,50`, `1.234,5 €` or `1.200.000`.
fn suggests_decimal_comma(text: &str) -> bool {
    let number = text.trim_matches(|c: char| !c.is_ascii_digit());
    let Some((prefix, suffix)) = text.split_once(number) else { return false };
    let is_unit = |text: &str| text.chars().count() <= MAX_UNIT_CHARS;
    // The commas in a list or set separate its elements.
    if !is_unit(prefix) || !is_unit(suffix) || prefix.contains(['[', '{']) {
        return false;
    }
    match number.split_once(',') {
        Some((whole, fraction)) => {
            let mut separators = GROUP_SEPARATORS.into_iter().chain(['.']);
            is_digits(fraction)
                && (is_digits(whole) || separators.any(|separator| is_grouped(whole, separator)))
        }
        // Three points could be an IP address.
        None => is_grouped(number, '.') && number.matches('.').count() == 2,
    }
}
