//! Tests each conversion, also with a crash after any of its writes.

use std::collections::BTreeMap;

use kinfold_cluster::catalog::TableDefinition;
use kinfold_cluster::config_file::TableSection;
use serde_json::json;

use super::*;

type Records = BTreeMap<&'static str, Vec<u8>>;

/// Returns a file whose table `t` has these settings.
fn file(settings: serde_json::Value) -> TableSections {
    let settings = settings.as_object().expect("an object");
    let definition = TableDefinition::from_json(settings.clone()).expect("a valid table");
    [("t".into(), TableSection::new(definition, &settings.keys().cloned().collect()))].into()
}

/// The record `config-tables` of an earlier release that has applied `file(json!({"n": 2}))`.
fn definitions() -> Vec<u8> {
    [&[0, 6][..], br#"{"t":{"n":2}}"#].concat()
}

/// Returns the records after a start, which must be the same if it crashed after any write.
fn migrated(records: &Records, tables: &TableSections) -> Records {
    let plan = |records: &Records| plan(|name| Ok(records.get(name).cloned()), tables).unwrap();
    let apply = |records: &Records, count| {
        Records::from_iter(records.clone().into_iter().chain(plan(records).into_iter().take(count)))
    };
    let result = apply(records, usize::MAX);
    for count in 0..=plan(records).len() {
        assert_eq!(apply(&apply(records, count), usize::MAX), result, "after {count} writes");
    }
    assert!(plan(&result).is_empty(), "a second start must write nothing");
    result
}

fn applied(records: &Records) -> AppliedFile {
    let record: SectionsRecord = serde_json::from_slice(&records[APPLIED_FILE_RECORD]).unwrap();
    // Otherwise release 0.8 would ignore the sections.
    assert_eq!(record.definitions_digest, Digest::of(&records["config-tables"]).to_string());
    record.tables
}

fn sections_record(tables: &TableSections, definitions: &[u8]) -> Vec<u8> {
    let definitions_digest = Digest::of(definitions).to_string();
    serde_json::to_vec(&SectionsRecord {
        definitions_digest,
        tables: AppliedFile::unedited(tables),
    })
    .unwrap()
}

#[test]
fn new_node_gets_no_records() {
    assert!(migrated(&Records::new(), &file(json!({}))).is_empty());
}

#[test]
fn definitions_become_sections_that_show_only_real_edits() {
    let records = Records::from([("config-tables", definitions())]);
    // The default of `max_siblings` is explicit in the unchanged file.
    let unchanged = file(json!({"n": 2, "max_siblings": 100}));
    assert_eq!(applied(&migrated(&records, &unchanged)), AppliedFile::unedited(&unchanged));
    let edited = file(json!({"n": 1}));
    assert_eq!(
        applied(&migrated(&records, &edited)),
        AppliedFile::unedited(&file(json!({"n": 2})))
    );
}

#[test]
fn sections_are_kept_unless_an_earlier_release_has_applied_edits_since() {
    let (stored, current) = (file(json!({"n": 2, "max_siblings": 100})), file(json!({"n": 1})));
    for (digested, expected) in [(definitions(), &stored), (vec![1], &file(json!({"n": 2})))] {
        let records = Records::from([
            ("config-tables", definitions()),
            ("config-sections", sections_record(&stored, &digested)),
        ]);
        assert_eq!(applied(&migrated(&records, &current)), AppliedFile::unedited(expected));
    }
}

#[test]
fn records_without_their_last_field_get_it() {
    // Two lost items of release 0.6, and the positions of release 0.5 after a scrub.
    let records =
        Records::from([("data-loss", vec![2, 0, 0, 0]), ("cursors", vec![0, 5, 0, 6, 0])]);
    let result = migrated(&records, &TableSections::new());
    let loss = format::decode(&result[DATA_LOSS_RECORD], format::NEWEST);
    assert_eq!(loss, Ok(DataLoss { item_count: 2, ..DataLoss::default() }));
    assert!(is_cursors_record(&result[CURSORS_RECORD]));

    let damaged = Records::from([("data-loss", vec![0xff]), ("cursors", vec![0xff])]);
    assert_eq!(migrated(&damaged, &TableSections::new()), damaged);
}
