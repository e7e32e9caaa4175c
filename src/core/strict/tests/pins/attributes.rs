//! Samples of DynamoDB API writes, which are embedded in strict-table requests and responses.

use kinfold_attributes::condition::{Comparison, Condition, Operand};
use kinfold_attributes::item_write::{
    ItemWrite, ReturnValues, WriteAction, WriteCapacity, WriteReport,
};
use kinfold_attributes::path::{Path, PathSegment};
use kinfold_attributes::schema::{
    Index, ItemSchema, KeyAttribute, KeySchema, Schema, StreamSettings, Throughput,
};
use kinfold_attributes::update::{SetOperand, Update, UpdateAction};
use kinfold_attributes::{AttributeError, Attributes, Number, Value};

use super::{PinnedSamples, assert_covers_variants};

fn number(text: &str) -> Number {
    text.parse().expect("a number")
}

fn string(text: &str) -> Value {
    Value::String(text.into())
}

fn attributes() -> Attributes {
    [("pk".to_owned(), string("alice"))].into()
}

fn values() -> Vec<Value> {
    vec![
        string("text"),
        Value::Number(number("-12.5")),
        Value::Binary(vec![0, 0xff]),
        Value::Boolean(true),
        Value::Null,
        Value::StringSet(["a".to_owned(), "b".to_owned()].into()),
        Value::NumberSet([number("1"), number("2e30")].into()),
        Value::BinarySet([vec![1], vec![2, 3]].into()),
        Value::List(vec![Value::Null, string("element")]),
        Value::Map(attributes().into_iter().collect()),
    ]
}

fn path_segments() -> Vec<PathSegment> {
    vec![PathSegment::MapKey("sku".into()), PathSegment::ListIndex(3)]
}

fn path() -> Path {
    Path { attribute: "lines".into(), segments: path_segments() }
}

fn operands() -> [Operand; 3] {
    [
        Operand::Path(path()),
        Operand::Value(string("x")),
        Operand::Size(Box::new(Operand::Path(path()))),
    ]
}

fn conditions() -> Vec<Condition> {
    let [a, b, c] = operands();
    let exists = || Condition::Exists(path());
    vec![
        Condition::Compare(a.clone(), Comparison::Less, b.clone()),
        Condition::Between(a.clone(), b.clone(), c.clone()),
        Condition::In(a, vec![b, c]),
        exists(),
        Condition::Not(Box::new(exists())),
        Condition::All(vec![exists()]),
        Condition::Any(vec![exists()]),
    ]
}

fn set_operands() -> Vec<SetOperand> {
    let left = || Box::new(SetOperand::Path(path()));
    let right = || Box::new(SetOperand::Value(string("x")));
    vec![
        *left(),
        *right(),
        SetOperand::IfNotExists(path(), right()),
        SetOperand::ListAppend(left(), right()),
        SetOperand::Plus(left(), right()),
        SetOperand::Minus(left(), right()),
    ]
}

fn update_actions() -> Vec<UpdateAction> {
    vec![
        UpdateAction::Set(SetOperand::Value(string("x"))),
        UpdateAction::Remove,
        UpdateAction::Add(Value::Number(number("1"))),
        UpdateAction::Delete(Value::StringSet(["a".to_owned()].into())),
    ]
}

fn write_actions() -> Vec<WriteAction> {
    let update = Update(update_actions().into_iter().map(|change| (path(), change)).collect());
    vec![
        WriteAction::Put(attributes()),
        WriteAction::Update(attributes(), update),
        WriteAction::Delete,
        WriteAction::ConditionCheck,
        WriteAction::RecomputeExpiry,
    ]
}

fn item_schema() -> ItemSchema {
    let key = |name: &str, type_name: &str| KeyAttribute {
        name: name.into(),
        type_name: type_name.into(),
    };
    let index = Index {
        name: "ByState".into(),
        keys: KeySchema { partition: key("state", "S"), sort: None }.into(),
        is_local: false,
        shows: Some(vec!["total".into()]),
        throughput: Some(Throughput { reads: 5, writes: 6 }),
    };
    ItemSchema {
        keys: KeySchema { partition: key("pk", "S"), sort: Some(key("sk", "N")) },
        indexes: vec![index],
        expires_by: Some("until".into()),
    }
}

pub(super) fn schema() -> Schema {
    Schema {
        shape: item_schema(),
        created_us: 1,
        throughput: Some(Throughput { reads: 2, writes: 3 }),
        is_protected: true,
        tags: [("team".to_owned(), "shop".to_owned())].into(),
        stream: Some(StreamSettings {
            view: "NEW_IMAGE".into(),
            begun_us: 4,
            is_on: true,
            is_late: false,
            ended_us: None,
            has_log: false,
        }),
        closed_streams: Vec::new(),
        expiry_changed_us: 5,
        shown: [("TableClass".to_owned(), "\"STANDARD\"".to_owned())].into(),
    }
}

fn attribute_errors() -> Vec<AttributeError> {
    vec![
        AttributeError::Malformed("why".into()),
        AttributeError::NoType,
        AttributeError::SeveralTypes,
        AttributeError::NullIsFalse,
        AttributeError::EmptySet("SS".into()),
        AttributeError::Duplicates("NS".into(), "[1, 1]".into()),
        AttributeError::NoNumber("x".into()),
        AttributeError::TooManyDigits,
        AttributeError::Overflow,
        AttributeError::Underflow,
        AttributeError::TooDeep,
        AttributeError::BadName,
        AttributeError::GrewTooLarge,
        AttributeError::MissingOperand,
        AttributeError::WrongOperand,
        AttributeError::NoSuchPlace,
        AttributeError::IndexKeyType {
            index: "ByState".into(),
            attribute: "state".into(),
            expected: "S".into(),
            actual: "N".into(),
        },
        AttributeError::IndexKeyEmpty {
            index: "ByState".into(),
            attribute: "state".into(),
            is_binary: true,
        },
        AttributeError::IndexKeyTooLong {
            index: "ByState".into(),
            attribute: "state".into(),
            bytes: 3000,
            most: 2048,
        },
    ]
}

pub(super) fn add_samples(golden_samples: &mut PinnedSamples) {
    use Comparison::*;
    use ReturnValues::*;

    golden_samples.add_variants("attribute-value", &values());
    golden_samples.add_variants("path-step", &path_segments());
    golden_samples.add_variants("operand", &operands());
    let comparisons = [
        Equal,
        NotEqual,
        Less,
        LessOrEqual,
        Greater,
        GreaterOrEqual,
        BeginsWith,
        Contains,
        HasType,
    ];
    golden_samples.add_variants("comparison", &comparisons);
    golden_samples.add_variants("condition-expression", &conditions());
    golden_samples.add_variants("update-term", &set_operands());
    golden_samples.add_variants("update-action", &update_actions());
    golden_samples.add_variants("edit-action", &write_actions());
    let return_value_options = [Nothing, AllOld, UpdatedOld, AllNew, UpdatedNew];
    golden_samples.add_variants("return-values", &return_value_options);
    let item_write = |action| ItemWrite {
        schema: item_schema(),
        condition: Some(Condition::All(conditions())),
        action,
        return_values: UpdatedOld,
        returns_capacity: true,
    };
    golden_samples
        .add_values("edit", &write_actions().into_iter().map(item_write).collect::<Vec<_>>());
    let report = WriteReport {
        attributes: Some("{}".into()),
        consumed_capacity: WriteCapacity { table: 100, indexes: vec![("ByState".into(), 40)] },
    };
    golden_samples.add_value("edit-report", &report);

    // Schemas and attribute errors are serialized as JSON, so their variant and field names must
    // not change.
    let json = serde_json::to_string(&schema()).expect("JSON");
    assert_eq!(serde_json::from_str(&json).ok(), Some(schema()));
    golden_samples.add_text("schema", json);
    assert_covers_variants("fault", &attribute_errors());
    for (number, error) in attribute_errors().into_iter().enumerate() {
        let json = serde_json::to_string(&error).expect("JSON");
        assert_eq!(AttributeError::decode(&json), error);
        golden_samples.add_text(&format!("fault {number}"), json);
    }
}
