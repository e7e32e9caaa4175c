//! Reports the health of strict tables in `GET /v1/cluster`, as warnings and as structured data.
//!
//! Guarantees: the section is absent if there are no strict tables, and has no warnings while they
//! are healthy.

use std::collections::BTreeSet;
use std::sync::Arc;

use serde_json::{Value, json};

use crate::node::{Lacking, StrictView};

/// Maximum number of partition ranges listed in a warning. The remaining partitions are only
/// counted.
const LISTED_RUNS: usize = 8;

/// Converts the strict tables' status to JSON.
pub fn document(view: &StrictView) -> Value {
    let lacking = |lacking: &Lacking| {
        let names = |nodes: &BTreeSet<Arc<str>>| -> Vec<Value> {
            nodes.iter().map(|node| json!(**node)).collect()
        };
        json!({
            "partitions": lacking.partitions,
            "missing": names(&lacking.away),
            "empty": names(&lacking.empty),
        })
    };
    json!({
        "says": words(view),
        "unwritable": lacking(&view.unusable),
        "under_replicated": lacking(&view.short),
    })
}

/// Returns one operator-facing warning per problem.
fn words(view: &StrictView) -> Vec<String> {
    let mut words = Vec::new();
    if let Some(why) = &view.not_ready {
        words.push(format!("strict tables cannot be used yet: {why}"));
    }
    let unusable = &view.unusable;
    if !unusable.partitions.is_empty() {
        let lost = "without the copies that they had";
        let away: Vec<&str> = unusable.away.iter().map(|node| &**node).collect();
        let hint = match away.is_empty() {
            true => String::new(),
            false => format!(
                "; start them, or if they are gone for good: kinfold cluster recover --lost {}",
                away.join(",")
            ),
        };
        words.push(format!(
            "strict tables: {} cannot be written or read{}{hint}",
            partitions(&unusable.partitions),
            nodes(unusable, lost)
        ));
    }
    let mut short = view.short.clone();
    short.partitions.retain(|partition| !unusable.partitions.contains(partition));
    if !short.partitions.is_empty() {
        words.push(format!(
            "strict tables: {} {} fewer copies than wanted{}",
            partitions(&short.partitions),
            if short.partitions.len() == 1 { "has" } else { "have" },
            nodes(&short, "being filled")
        ));
    }
    words
}

/// Formats the down and empty nodes as a warning's suffix, starting with a colon.
fn nodes(lacking: &Lacking, empty: &str) -> String {
    let named = |nodes: &BTreeSet<Arc<str>>, what: &str| {
        let names: Vec<&str> = nodes.iter().map(|node| &**node).collect();
        let (last, first) = names.split_last()?;
        Some(match first.is_empty() {
            true => format!("{last} is {what}"),
            false => format!("{} and {last} are {what}", first.join(", ")),
        })
    };
    let away = named(&lacking.away, "missing");
    let all: Vec<String> = away.into_iter().chain(named(&lacking.empty, empty)).collect();
    match all.is_empty() {
        true => String::new(),
        false => format!(": {}", all.join(", ")),
    }
}

/// Describes which partitions may have lost writes in a forced reconfiguration.
pub fn recovered(anew: &[u32]) -> String {
    match anew.is_empty() {
        true => "strict tables had lost no majority, and lack nothing".to_owned(),
        false => {
            format!("strict tables go on; their last writes may be missing in {}", partitions(anew))
        }
    }
}

/// Formats sorted partition ids as ranges, such as `partitions 0-3, 7`.
fn partitions(of: &[u32]) -> String {
    let runs: Vec<&[u32]> = of.chunk_by(|one, next| one + 1 == *next).collect();
    let listed = runs.iter().take(LISTED_RUNS).map(|run| match run {
        [one] => one.to_string(),
        [first, .., last] => format!("{first}-{last}"),
        [] => String::new(),
    });
    let listed: Vec<String> = listed.collect();
    let more: usize = runs.iter().skip(LISTED_RUNS).map(|run| run.len()).sum();
    let noun = if of.len() == 1 { "partition" } else { "partitions" };
    match more {
        0 => format!("{noun} {}", listed.join(", ")),
        more => format!("{noun} {} and {more} more", listed.join(", ")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lacking(partitions: &[u32], away: &[&str], empty: &[&str]) -> Lacking {
        let names = |nodes: &[&str]| nodes.iter().map(|node| Arc::from(*node)).collect();
        Lacking { partitions: partitions.to_vec(), away: names(away), empty: names(empty) }
    }

    #[test]
    fn each_trouble_is_one_sentence() {
        let well = StrictView::default();
        assert_eq!(words(&well), Vec::<String>::new());
        let mut view = StrictView {
            not_ready: None,
            unusable: lacking(&[0, 1, 2, 7], &["a", "b"], &[]),
            short: lacking(&[0, 1, 2, 7, 9], &["a", "b"], &["c"]),
        };
        let said = [
            "strict tables: partitions 0-2, 7 cannot be written or read: a and b are missing; start \
             them, or if they are gone for good: kinfold cluster recover --lost a,b",
            "strict tables: partition 9 has fewer copies than wanted: a and b are missing, c is \
             being filled",
        ];
        assert_eq!(words(&view), said);
        assert_eq!(document(&view)["under_replicated"]["empty"], json!(["c"]));
        view.unusable = Lacking::default();
        let many: Vec<u32> = (0..20).map(|number| number * 2).collect();
        view.short = lacking(&many, &["a"], &[]);
        let said = "strict tables: partitions 0, 2, 4, 6, 8, 10, 12, 14 and 12 more have fewer \
                    copies than wanted: a is missing";
        assert_eq!(words(&view), [said]);
    }
}
