//! Tests how import files are found, parsed and validated. `tests/dynamodb/test_import_export.py`
//! tests the commands.

use std::path::Path;

use indicatif::ProgressBar;
use serde_json::{Value, json};
use tempfile::TempDir;

use super::definition::{Definition, TtlSetting};
use super::diagnostics::{Diagnostics, WriteWarning, WriteWarnings};
use super::files::InputFiles;
use super::item_type::ItemType;
use super::pointer::Pointer;
use super::read::MAX_RECORD_BYTES;
use super::source::{ParseArgs, Source};
use super::target::{DynamoDbTarget, NativeTarget, RecordKind, Target};
use super::{manifest, seed};
use crate::cli::error::CliError;

const ITEM: &str = r#"{"id":{"S":"a"},"n":{"N":"5"}}"#;

/// The JSON of the items, and the warnings.
type Outcome = Result<(Vec<String>, String), CliError>;

fn directory(files: &[(&str, impl AsRef<[u8]>)]) -> TempDir {
    let dir = TempDir::new().unwrap();
    for (name, content) in files {
        let path = dir.path().join(name);
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(path, content).unwrap();
    }
    dir
}

fn create_table(name: &str) -> Value {
    json!({
        "TableName": name,
        "KeySchema": [{"AttributeName": "id", "KeyType": "HASH"}],
        "AttributeDefinitions": [{"AttributeName": "id", "AttributeType": "S"}],
        "TimeToLiveSpecification": {"Enabled": true, "AttributeName": "ttl"},
    })
}

fn orders() -> Target {
    let schema = Definition::parse_all(Path::new(""), &create_table("Orders"))[0].schema().unwrap();
    Target::DynamoDb(DynamoDbTarget { schema, is_new: false })
}

/// Returns a table of plain values with these key fields.
fn native(key_fields: &[&str]) -> NativeTarget {
    NativeTarget {
        key_fields: key_fields.iter().map(|field| Pointer::parse_field(field).unwrap()).collect(),
        has_sort_keys: key_fields.len() == 2,
        has_indexes: false,
        has_default_ttl: true,
        max_value_bytes: 1_000,
        records: RecordKind::Values(ItemType::StrictValue),
    }
}

fn import_dir(dir: &TempDir, target: Target, args: ParseArgs) -> Outcome {
    read_items(dir, target, args, false)
}

/// Asserts that an import fails because of the loss `expected`, and only warns with `--allow-loss`.
/// Returns the items of the latter.
#[track_caller]
fn assert_loss(
    dir: &TempDir,
    target: impl Fn() -> Target,
    args: &ParseArgs,
    expected: &str,
) -> Vec<String> {
    for part in [expected, "--allow-loss"] {
        assert_rejected(import_dir(dir, target(), args.clone()), part);
    }
    let (items, warnings) = read_items(dir, target(), args.clone(), true).unwrap();
    assert!(warnings.contains(expected), "{warnings:?} lacks {expected:?}");
    items
}

fn read_items(dir: &TempDir, target: Target, args: ParseArgs, allows_loss: bool) -> Outcome {
    let files = InputFiles::discover(dir.path(), None)?;
    files.check_single_table(dir.path())?;
    let mut source = Source::new("Orders", target, files.data, args);
    source.allows_loss = allows_loss;
    let (summary, mut items) = (source.validate(&ProgressBar::hidden())?, Vec::new());
    source.for_each_item(&mut Diagnostics::default(), |item, _| {
        items.push(item.json);
        Ok(())
    })?;
    Ok((items, summary.warnings.join("\n")))
}

fn import(name: &str, content: impl AsRef<[u8]>) -> Outcome {
    import_dir(&directory(&[(name, content)]), orders(), ParseArgs::default())
}

#[track_caller]
fn assert_rejected<T>(result: Result<T, CliError>, expected: &str) {
    let error = result.err().map(|error| error.to_string()).unwrap_or_default();
    assert!(error.contains(expected), "{error:?} lacks {expected:?}");
}

fn utf16(text: &str, encode: fn(u16) -> [u8; 2]) -> Vec<u8> {
    format!("\u{feff}{text}").encode_utf16().flat_map(encode).collect()
}

#[test]
fn json_formats_give_the_same_items_however_they_are_saved() {
    for template in [
        "@",
        "[@]",
        r#"{"Item":@}"#,
        r#"{"Count":1,"Items":[@],"ConsumedCapacity":null}"#,
        r#"[{"Items":[@],"NextToken":"x"},{"Items":[]}]"#,
        r#"{"Other":[{"PutRequest":{"Item":@}}]}"#,
        r#"{"RequestItems":{"Orders":[{"PutRequest":{"Item":@}}]}}"#,
    ] {
        for item in [ITEM, r#"{"id":"a","n":5}"#] {
            let document: Value = template.replace('@', item).parse().unwrap();
            let pretty = format!("{document:#}\n").replace('\n', "\r\n");
            for saved in [
                document.to_string().into_bytes(),
                format!("\u{feff}{pretty}").into_bytes(),
                utf16(&pretty, u16::to_le_bytes),
            ] {
                assert_eq!(
                    import("a.json", &saved).unwrap(),
                    (vec![ITEM.to_owned()], String::new())
                );
                let twice = directory(&[("a.json", saved.repeat(2))]);
                let items = assert_loss(&twice, orders, &ParseArgs::default(), "duplicate key");
                assert_eq!(items, [ITEM; 2]);
            }
        }
    }
}

#[test]
fn item_is_not_mistaken_for_an_envelope() {
    let (items, _) =
        import("a.json", r#"{"Items":[{"id":"b"}],"DataModel":"\\\"}","id":"a"}"#).unwrap();
    assert!(matches!(&*items, [item] if item.ends_with(r#""id":{"S":"a"}}"#)), "{items:?}");
}

#[test]
fn utf16_surrogate_pairs_survive_chunk_boundaries() {
    let text = format!("id,text\na,{}\n", "🍎x".repeat(5_000));
    for encode in [u16::to_le_bytes, u16::to_be_bytes] {
        assert_eq!(import("a.csv", utf16(&text, encode)).unwrap(), import("a.csv", &text).unwrap());
    }
}

#[test]
fn errors_name_the_line_and_the_cause() {
    for (name, content, expected) in [
        ("a.csv", "id,x\n1,\"a\n2,b\n", "line 2: column 2 has an unclosed quote"),
        ("a.csv", "id,x\r1,\"a\rb\"\r2,\"c\r3,\"d\"\r", "line 4: column 2 has an unclosed quote"),
        ("a.csv", "id,x\r\n\r\n1,a,b\r\n", "line 3: column 3 has no name"),
        ("a.json", "[{\"id\":\"a\"},\n", "line 2: the JSON is incomplete"),
        ("a.json", "{\"Items\":[\n]}\n{\"Items\":[\n{}]}", "line 4: the item is missing the key"),
        ("a.json", r#"{"tags":[]}"#, "missing the key"),
        ("a.json", r#"{"Orders":[{"DeleteRequest":{}}]}"#, "cannot delete"),
        ("a.json", r#"{"Metadata":{},"Keys":{},"NewImage":{}}"#, "incremental"),
        ("a.json", r#"{"ModelName":"m","DataModel":[]}"#, "Workbench"),
        ("a.json", r#"{"id":"a","n":1,"n":2}"#, r#"duplicate field "n""#),
        ("a.json", r#"{"id":"a","n":1e-200}"#, "1e-200 is not a DynamoDB number"),
        ("a.json", "// seed\n[]", "comments"),
        ("a.ion", "$ion_1_0 {Item:{}}", "Amazon Ion"),
    ] {
        assert_rejected(import(name, content), expected);
    }
}

#[test]
fn dropped_or_changed_data_is_an_error_unless_it_is_allowed() {
    let two_tables =
        r#"{"Orders":@,"Other":@}"#.replace('@', r#"[{"PutRequest":{"Item":{"id":"a"}}}]"#);
    // DynamoDB ignores a TTL that is more than five years old.
    let yesterday = std::time::UNIX_EPOCH.elapsed().unwrap().as_secs() - 86_400;
    let expired = json!({"id": "a", "ttl": yesterday}).to_string();
    for (name, content, count, expected) in [
        ("a.csv", "id\n1\n2\n1\n", 3, "duplicate key"),
        ("a.csv", "id,ttl\na,4000000000\n", 1, "never expire"),
        ("a.csv", "id,x\na,b\n\u{feff}id,x\nc,d\n", 2, "repeats the header"),
        ("a.csv", "id,x,y\na,b,c\nid,y,x\n", 2, "different header"),
        ("a.csv", "id,x\na", 1, "fewer cells"),
        ("a.tsv", "id\tx\na\t\"big\nb\nc\t12\"\nd\te\n", 2, "one quoted cell"),
        ("a.tsv", "id\n\"a\nb\nc\"\n", 1, "one quoted cell"),
        ("a.csv", "id,x\r\na,\"big\r\n\r\nb,small\r\nc,12\"\r\n", 1, "one quoted cell"),
        ("a.csv", "id|x\n\"a|b\nc\"|d\n", 1, "one quoted cell"),
        ("a.json", r#"{"id":1}"#, 1, "converted"),
        ("a.json", &expired, 1, "TTL has passed"),
        ("a.json", r#"{"Items":[{"id":"a"}],"NextToken":"x"}"#, 1, "incomplete"),
        ("a.json", &two_tables, 1, "other tables"),
    ] {
        let items =
            assert_loss(&directory(&[(name, content)]), orders, &ParseArgs::default(), expected);
        assert_eq!(items.len(), count, "{content}");
    }
}

#[test]
fn data_that_is_kept_causes_only_a_warning() {
    for (name, content, count, expected) in [
        ("a.csv", "id,n\na,5\n", 1, "--infer-types converts them (n; "),
        ("a.csv", "\"id\"\n'+49\n", 1, "apostrophe is removed"),
        ("a.csv", "a,b\n", 0, "no items"),
        ("a.json", r#"{"id":{"S":"a"},"ttl":{"S":"soon"}}"#, 1, "never expire"),
    ] {
        let (items, warnings) = import(name, content).unwrap();
        assert!(items.len() == count && warnings.contains(expected), "{content}: {warnings}");
    }
}

#[test]
fn cell_with_several_lines_is_accepted_unless_they_look_like_rows() {
    for (content, cell) in [
        ("id\tx\na\t\"@\"\n", "b\nc"),
        ("id,x\na,\"@\"\n", "b\nc"),
        ("\"id\",\"x\"\n\"a\",\"@\"\n", "b\nc,d"),
    ] {
        let expected = json!({"id": {"S": "a"}, "x": {"S": cell}}).to_string();
        assert_eq!(import("a.csv", content.replace('@', cell)).unwrap().0, [expected]);
    }
}

#[test]
fn every_file_of_a_directory_is_read() {
    let names = ["a.json", "b.gz", "c", "d.txt", "manifest-files-2.json", ".hidden"];
    let mut files = Vec::from_iter(names.map(|name| (name, json!({"id": name}).to_string())));
    files.push(("Orders.import", json!({"task": "", "reached": {}}).to_string()));
    let (dir, other_dir) = (directory(&files), directory(&[("e.json", ITEM)]));
    std::os::unix::fs::symlink(other_dir.path(), dir.path().join("link")).unwrap();
    assert_eq!(import_dir(&dir, orders(), ParseArgs::default()).unwrap().0.len(), 6);
    assert_eq!(InputFiles::discover(dir.path(), None).unwrap().hidden_names, [".hidden"]);
    files.push(("README.md", "# Orders".to_owned()));
    assert_rejected(import_dir(&directory(&files), orders(), ParseArgs::default()), "README.md");
}

#[test]
fn pointers_select_records_and_keys() {
    let record = r#"{"doc":{"_id":{"$oid":"a"},"a/b":[0,12345678901234567890123]}}"#;
    let expected =
        format!(r#""partition_key":"a","sort_key":"12345678901234567890123","value":{record}"#);
    let target = || Target::Native(native(&["/doc/_id/$oid", "/doc/a~1b/1"]));
    let args =
        |pointer| ParseArgs { records: Pointer::parse(pointer).ok(), ..ParseArgs::default() };
    for (template, pointer) in [
        (r#"{"total_rows": 1, "rows": [@], "other": [{"rows": "]"}]}"#, "/rows"),
        (r#"[null, {"hits": {"hits": [@]}}, []]"#, "/1/hits/hits"),
    ] {
        let dir = directory(&[("a.json", template.replace('@', record))]);
        assert_eq!(import_dir(&dir, target(), args(pointer)).unwrap().0, [&*expected]);
    }
    let dir = directory(&[("a.json", format!(r#"{{"docs":[{record}]}} {{"docs":{record}}}"#))]);
    assert_eq!(assert_loss(&dir, target, &args("/docs"), "has no array").len(), 1);
    let import =
        |name, content| import_dir(&directory(&[(name, content)]), target(), args("/docs"));
    assert_rejected(import("a.json", r#"{"docs":[],"n":tru}"#), "expected a complete JSON");
    assert_rejected(import("a.json", r#"{"docs":[]"#), "incomplete");
    assert_rejected(import("a.csv", "id\na"), "read as CSV");
    for invalid in ["rows", "/a~2", &"/a".repeat(33)] {
        assert!(Pointer::parse(invalid).is_err(), "{invalid}");
    }
}

#[test]
fn error_for_a_wrapped_record_names_the_flag() {
    for (content, expected) in [
        (r#"{"total_rows":1,"rows":[{"doc":{"_id":"a"}}]}"#, "--records /rows"),
        (r#"{"type":"FeatureCollection","bbox":[1],"features":[{}]}"#, "--records /features"),
        (r#"{"hits":{"hits":[{}]}}"#, "--records POINTER"),
        (r#"{"id":"a","doc":{"_id":"a"}}"#, "a JSON Pointer like /doc/_id"),
        (
            r#"{"_id":{"$oid":"a"}}"#,
            "--partition-key or --sort-key a JSON Pointer like '/_id/$oid'",
        ),
    ] {
        let (dir, target) = (directory(&[("a.json", content)]), Target::Native(native(&["_id"])));
        assert_rejected(import_dir(&dir, target, ParseArgs::default()), expected);
    }
    assert_rejected(import("a.json", r#"{"docs":[{"id":"a"}]}"#), "--records /docs");
}

#[test]
fn operations_for_a_value_fit_the_size_limit() {
    let requests = |max_bytes| ItemType::Set.operations(b"[1, 2]", None, max_bytes);
    assert_eq!(requests(34).unwrap(), [r#"[{"clear":true},{"add_all":[1,2]}]"#]);
    assert_eq!(requests(33).unwrap(), [r#"[{"clear":true}]"#, r#"[{"add_all":[1,2]}]"#]);
    assert!(requests(18).unwrap_err().contains("--max-value-bytes"));
}

#[test]
fn value_that_its_data_type_cannot_have_is_rejected_before_any_write() {
    for (item_type, value, expected) in [
        (ItemType::Cart, r#"{"fig":"2"}"#, r#"the quantity of "fig""#),
        (ItemType::Set, "{}", "must be a JSON array"),
        (ItemType::Map, "[]", "must be a JSON object"),
        (ItemType::PnCounter, r#"{"add":1}"#, "--operations"),
        (ItemType::PnCounter, "9223372036854775808", "`kinfold backup`"),
    ] {
        let dir = directory(&[("a.json", format!(r#"{{"partition_key":"a","value":{value}}}"#))]);
        let target = NativeTarget { records: RecordKind::Values(item_type), ..native(&[]) };
        assert_rejected(import_dir(&dir, Target::Native(target), ParseArgs::default()), expected);
    }
}

#[test]
fn csv_types_are_inferred_unless_the_column_has_text() {
    for (cell, next_cell, expected) in [
        ("-1.5", "null", r#"{"N":"-1.5"}"#),
        ("12345", "01234", r#"{"S":"12345"}"#),
        ("+4930", "", r#"{"S":"+4930"}"#),
        ("TRUE", "", r#"{"BOOL":true}"#),
        ("null", "text", r#"{"NULL":true}"#),
        (r#"[{"S":"a"}]"#, "text", r#"{"L":[{"S":"a"}]}"#),
        (r#"{"k":{"N":"1"}}"#, "", r#"{"M":{"k":{"N":"1"}}}"#),
        (r#"[{"S":"a","k":1}]"#, "", r#"{"L":[{"M":{"S":{"S":"a"},"k":{"N":"1"}}}]}"#),
        (r#"{"a","b"}"#, "", r#"{"SS":["a","b"]}"#),
        ("{ 1, 2 }", "", r#"{"NS":["1","2"]}"#),
        ("{name}", "", r#"{"S":"{name}"}"#),
    ] {
        let csv = format!("id,x\n1.0,\"{}\"\n2,{next_cell}", cell.replace('"', "\"\""));
        let args = ParseArgs { infer_types: true, ..ParseArgs::default() };
        let (items, warnings) = import_dir(&directory(&[("a.csv", csv)]), orders(), args).unwrap();
        assert_eq!(warnings.contains("are converted"), next_cell == "text", "{warnings}");
        assert_eq!(items[0], format!(r#"{{"id":{{"S":"1.0"}},"x":{expected}}}"#));
    }
    assert_eq!(import("a.csv", "id (S),n (N)\na,5").unwrap().0, [ITEM]);
    assert!(import("a.csv", "id,n (N)\na,5").unwrap().1.contains("unless every column has one"));
}

#[test]
fn decimal_commas_are_reported_instead_of_guessed() {
    let args = ParseArgs { infer_types: true, ..ParseArgs::default() };
    let (items, warnings) =
        import_dir(&directory(&[("a.csv", "id;n\na;1,234")]), orders(), args).unwrap();
    assert!(items[0].contains(r#"{"S":"1,234"}"#) && warnings.contains("commas"), "{warnings}");
}

#[test]
fn point_that_may_separate_thousands_is_not_read_as_a_decimal_point() {
    let import = |files: &[(&str, &str)]| {
        let args = ParseArgs { infer_types: true, ..ParseArgs::default() };
        import_dir(&directory(files), orders(), args).unwrap()
    };
    for (csv, expected) in [
        ("id;n;price\na;1.200;12,50", r#""n":{"S":"1.200"}"#),
        ("id;n;price\na;3;7\nb;-12.000;8\nc;4;1.234,5", r#""n":{"S":"3"},"price":{"S":"7"}"#),
        ("id,n,price\na,1.200,\"0,5 €\"\nb,2.5,", r#""n":{"S":"1.200"}"#),
        ("id\tn\tx\na\t1.200\t1.000.000", r#""n":{"S":"1.200"}"#),
        ("id|n|x\na|1.200|1,200", r#""n":{"S":"1.200"}"#),
        ("id;n;x\na;1.200;5", r#""n":{"S":"1.200"},"x":{"N":"5"}"#),
        ("id;n;price\na;1.200;12.50", r#""n":{"N":"1.2"}"#),
        ("id;n;price\na;0.125;12,50\nb;1234.567;1", r#""n":{"N":"0.125"}"#),
        ("id,n\na,1.200", r#""n":{"N":"1.2"}"#),
        ("id,n,x,y,z\na,1.200,\"[1,2]\",\"1,234.5\",10.100.200.1", r#""n":{"N":"1.2"}"#),
    ] {
        let (items, warnings) = import(&[("a.csv", csv)]);
        assert!(items[0].contains(expected), "{csv}: {items:?}");
        let is_reported = warnings.contains("like 1200 or 1.2 (n; ");
        assert_eq!(is_reported, expected.starts_with(r#""n":{"S""#), "{csv}: {warnings}");
    }
    let (items, _) = import(&[("a.csv", "id,n\na,1.200"), ("b.csv", "id,n,x\nb,1,\"2,5\"")]);
    assert!(items[0].contains(r#"{"S":"1.200"}"#), "{items:?}");
}

#[test]
fn ambiguous_point_in_a_declared_number_is_reported() {
    let dir = directory(&[("a.csv", "id (S);n (N);x (S)\na;1.200;2,5")]);
    assert_loss(&dir, orders, &ParseArgs::default(), "write thousands like 1200 (n)");
    let mut table = create_table("Orders");
    table["AttributeDefinitions"][0]["AttributeType"] = json!("N");
    let schema = Definition::parse_all(Path::new(""), &table)[0].schema().unwrap();
    let target = || Target::DynamoDb(DynamoDbTarget { schema: schema.clone(), is_new: false });
    let dir = directory(&[("a.csv", "id;x\n1.200;2,5")]);
    assert_loss(&dir, target, &ParseArgs::default(), "write thousands like 1200 (id)");
}

#[test]
fn syntax_error_in_a_description_is_reported() {
    let dir = directory(&[("a.json", "{\"KeySchema\":[],\n}")]);
    assert_rejected(
        InputFiles::discover(dir.path(), Some(&dir.path().join("a.json"))),
        "trailing comma at line 2",
    );
}

#[test]
fn apostrophes_in_exports_of_release_0_3_are_preserved() {
    for (header, unescape_formulas, expected) in
        [("id", false, "'=1"), ("id", true, "=1"), ("\"id\"", false, "=1")]
    {
        let dir = directory(&[("a.csv", format!("{header}\n'=1\n'tis"))]);
        let args = ParseArgs { unescape_formulas, ..ParseArgs::default() };
        let expected = [expected, "'tis"].map(|id| json!({"id": {"S": id}}).to_string());
        assert_eq!(import_dir(&dir, orders(), args).unwrap().0, expected);
    }
}

#[test]
#[ignore = "full tier"]
fn items_are_bounded_but_scan_pages_are_not() {
    let padding = " ".repeat(MAX_RECORD_BYTES);
    assert_rejected(import("a.csv", format!("id\n\"{padding}")), "line 2: the row is larger");
    assert_rejected(import("a.json", format!("{{\"id\":\"{padding}")), "larger than 24 MiB");
    assert_rejected(import("a.csv", ",".repeat(200_000)), "columns");
    let list = "0,".repeat(500_000);
    assert_rejected(import("a.json", format!(r#"{{"id":"a","x":[{list}0]}}"#)), "elements");
    let page = format!(r#"{{"Items":[{ITEM},{padding}{ITEM}],"Count":2}}{ITEM}"#);
    let dir = directory(&[("a.json", page)]);
    assert_eq!(read_items(&dir, orders(), ParseArgs::default(), true).unwrap().0, [ITEM; 3]);
    let dir = directory(&[("a.json", format!(r#"{{"total_rows":1,"rows":[{padding}{ITEM}]}}"#))]);
    assert_rejected(import_dir(&dir, orders(), ParseArgs::default()), "--records");
    let args = ParseArgs { records: Pointer::parse("/rows").ok(), ..ParseArgs::default() };
    assert_eq!(import_dir(&dir, orders(), args).unwrap().0, [ITEM]);
}

#[test]
fn export_must_match_its_manifests() {
    let data = "a/data/items.json.gz";
    for (name, content, expected) in [
        (data, None, "which is missing"),
        (data, Some(""), "has 0 items, but the manifest counts 1"),
        (data, Some(r#"{"id":"b"}"#), "MD5"),
        ("a/data/other.json", Some(ITEM), "does not list"),
        ("other.json", Some(ITEM), "same export"),
        ("a.export", Some(""), "unfinished"),
        ("a/manifest-files.json", None, "cannot read the manifest"),
        ("a/manifest-files.json", Some(""), "counts 0"),
        ("a/manifest-summary.json", Some(r#"{"exportType":"INCREMENTAL_EXPORT"}"#), "incremental"),
    ] {
        let dir = directory(&[(data, ITEM)]);
        manifest::write(&dir.path().join("a"), 1).unwrap();
        assert_eq!(import_dir(&dir, orders(), ParseArgs::default()).unwrap().0, [ITEM]);
        match content {
            Some(content) => std::fs::write(dir.path().join(name), content).unwrap(),
            None => std::fs::remove_file(dir.path().join(name)).unwrap(),
        }
        assert_rejected(import_dir(&dir, orders(), ParseArgs::default()), expected);
    }
}

#[test]
fn native_items_are_validated_before_any_write() {
    let import = |fields: &str| {
        let target = NativeTarget { max_value_bytes: 4, ..native(&[]) };
        let lines = format!(
            r#"{{"partition_key_base64":"YQ==","value":null}} {{"partition_key":"a",{fields}}}"#
        );
        import_dir(&directory(&[("a.json", lines)]), Target::Native(target), ParseArgs::default())
    };
    assert_rejected(import(r#""value":12345"#), "--max-value-bytes");
    assert_rejected(import(r#""other":1"#), "requires a value");
    assert_rejected(import(r#""value":1,"etag":"x","ttl":1"#), "whole records (ttl; ");
    assert_rejected(import(r#""value":1,"sort_key":"b""#), "--sort-keys");
    assert_rejected(import(r#""value":1,"expires":"soon""#), "neither a duration nor a time");
    for loss in ["have expired", "duplicate key"] {
        assert_rejected(import(r#""value":1,"expires":"2001-01-01T00:00:00Z""#), loss);
    }
}

#[test]
fn seed_files_are_assigned_by_content_name_or_directory() {
    let put = json!([{"PutRequest": {"Item": {"id": "a"}}}]);
    let mut files = vec![
        ("batch.json", json!({"Items": put, "Items-old": put}).to_string()),
        ("export/data/items.json.gz", ITEM.to_owned()),
        ("export/describe-table.json", json!({"Table": create_table("Orders")}).to_string()),
        ("export/ttl.json", json!({"TimeToLiveDescription": {"AttributeName": "ttl"}}).to_string()),
        ("seed/Items/1.json", ITEM.to_owned()),
        ("seed/items-old.csv", "id\na".to_owned()),
        ("tables/all.json", json!([create_table("Items"), create_table("Items-old")]).to_string()),
    ];
    let tables = seed::discover(directory(&files).path()).unwrap();
    let assignments = tables.iter().map(|table| {
        assert_eq!(table.definition.ttl, TtlSetting::Enabled("ttl".to_owned()));
        let names = table.files.iter().map(|file| file.path.file_name().unwrap().to_string_lossy());
        format!("{}: {}", table.definition.name(), Vec::from_iter(names).join(" "))
    });
    assert_eq!(
        Vec::from_iter(assignments),
        [
            "Orders: items.json.gz",
            "Items: batch.json 1.json",
            "Items-old: batch.json items-old.csv"
        ]
    );
    let definition = create_table("Orders").to_string();
    let undefined_table =
        [("table.json", &*definition), ("orders.json", ITEM), ("users.json", ITEM)];
    assert_rejected(seed::discover(directory(&undefined_table).path()), "users.json: no table");
    files.push(("seed/users.json", ITEM.to_owned()));
    assert_rejected(seed::discover(directory(&files).path()), "no table definition matches");
    files.push(("again.json", create_table("Orders").to_string()));
    assert_rejected(seed::discover(directory(&files).path()), "define the table Orders");
}

#[test]
fn write_warnings_are_reported_once_for_each_code() {
    let mut warnings = WriteWarnings::default();
    for (number, text) in [
        (3, "not_changed: /b"),
        (2, "not_changed: /a"),
        (4, "not_indexed: not JSON"),
        (5, "not_yet_defined: text"),
    ] {
        let position = format!("line {number}");
        warnings.add(WriteWarning { number, position, text: text.to_owned() });
    }
    assert_eq!(
        warnings.into_lines(&["not_indexed: not JSON (line 4)".to_owned()]),
        ["not_changed: /a (2 times, first in line 2)", "not_yet_defined: text (line 5)"]
    );
}
