//! Samples of the DynamoDB API's edits, which travel inside strict requests and responses.

use kinfold_attributes::condition::{Comparison, Condition, Operand};
use kinfold_attributes::edit::{Action, Cost, Edit, Report, Returns};
use kinfold_attributes::path::{Path, Step};
use kinfold_attributes::schema::{Index, Key, Keys, Schema, Shape, Stream, Throughput};
use kinfold_attributes::update::{Change, Term, Update};
use kinfold_attributes::{Attributes, Fault, Number, Value};

use super::{Pins, assert_covers_variants};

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
        Value::Strings(["a".to_owned(), "b".to_owned()].into()),
        Value::Numbers([number("1"), number("2e30")].into()),
        Value::Binaries([vec![1], vec![2, 3]].into()),
        Value::List(vec![Value::Null, string("element")]),
        Value::Map(attributes()),
    ]
}

fn steps() -> Vec<Step> {
    vec![Step::Member("sku".into()), Step::Element(3)]
}

fn path() -> Path {
    Path { attribute: "lines".into(), steps: steps() }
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

fn terms() -> Vec<Term> {
    let left = || Box::new(Term::Path(path()));
    let right = || Box::new(Term::Value(string("x")));
    vec![
        *left(),
        *right(),
        Term::IfMissing(path(), right()),
        Term::Append(left(), right()),
        Term::Plus(left(), right()),
        Term::Minus(left(), right()),
    ]
}

fn changes() -> Vec<Change> {
    vec![
        Change::Set(Term::Value(string("x"))),
        Change::Remove,
        Change::Add(Value::Number(number("1"))),
        Change::Delete(Value::Strings(["a".to_owned()].into())),
    ]
}

fn actions() -> Vec<Action> {
    let update = Update(changes().into_iter().map(|it| (path(), it)).collect());
    vec![
        Action::Put(attributes()),
        Action::Update(attributes(), update),
        Action::Delete,
        Action::Check,
        Action::Retime,
    ]
}

fn shape() -> Shape {
    let key = |name: &str, type_name: &str| Key { name: name.into(), type_name: type_name.into() };
    let index = Index {
        name: "ByState".into(),
        keys: Keys { partition: key("state", "S"), sort: None },
        is_local: false,
        shows: Some(vec!["total".into()]),
        throughput: Some(Throughput { reads: 5, writes: 6 }),
    };
    Shape {
        keys: Keys { partition: key("pk", "S"), sort: Some(key("sk", "N")) },
        indexes: vec![index],
        expires_by: Some("until".into()),
    }
}

fn schema() -> Schema {
    Schema {
        shape: shape(),
        created_us: 1,
        throughput: Some(Throughput { reads: 2, writes: 3 }),
        is_protected: true,
        tags: [("team".to_owned(), "shop".to_owned())].into(),
        stream: Some(Stream { view: "NEW_IMAGE".into(), begun_us: 4, is_on: true, is_late: false }),
        expiry_changed_us: 5,
        shown: [("TableClass".to_owned(), "\"STANDARD\"".to_owned())].into(),
    }
}

fn faults() -> Vec<Fault> {
    vec![
        Fault::Malformed("why".into()),
        Fault::NoType,
        Fault::SeveralTypes,
        Fault::NullIsFalse,
        Fault::EmptySet("SS".into()),
        Fault::Duplicates("NS".into(), "[1, 1]".into()),
        Fault::NoNumber("x".into()),
        Fault::TooManyDigits,
        Fault::Overflow,
        Fault::Underflow,
        Fault::TooDeep,
        Fault::BadName,
        Fault::GrewTooLarge,
        Fault::MissingOperand,
        Fault::WrongOperand,
        Fault::NoSuchPlace,
        Fault::IndexKeyType {
            index: "ByState".into(),
            attribute: "state".into(),
            expected: "S".into(),
            actual: "N".into(),
        },
        Fault::IndexKeyEmpty {
            index: "ByState".into(),
            attribute: "state".into(),
            is_binary: true,
        },
        Fault::IndexKeyTooLong {
            index: "ByState".into(),
            attribute: "state".into(),
            bytes: 3000,
            most: 2048,
        },
    ]
}

pub(super) fn pin(pins: &mut Pins) {
    use Comparison::*;
    use Returns::*;

    pins.variants("attribute-value", &values());
    pins.variants("path-step", &steps());
    pins.variants("operand", &operands());
    let comparisons =
        [Equal, Unequal, Less, AtMost, Greater, AtLeast, BeginsWith, Contains, HasType];
    pins.variants("comparison", &comparisons);
    pins.variants("condition-expression", &conditions());
    pins.variants("update-term", &terms());
    pins.variants("update-action", &changes());
    pins.variants("edit-action", &actions());
    let returns = [Nothing, AllOld, UpdatedOld, AllNew, UpdatedNew];
    pins.variants("return-values", &returns);
    let edit = |action| Edit {
        shape: shape(),
        condition: Some(Condition::All(conditions())),
        action,
        returns: UpdatedOld,
        counts: true,
    };
    pins.values("edit", &actions().into_iter().map(edit).collect::<Vec<_>>());
    let report = Report {
        attributes: Some("{}".into()),
        cost: Cost { table: 100, indexes: vec![("ByState".into(), 40)] },
    };
    pins.value("edit-report", &report);

    // These two are serialized as JSON, so the names of their variants and fields are pinned.
    let json = serde_json::to_string(&schema()).expect("JSON");
    assert_eq!(serde_json::from_str(&json).ok(), Some(schema()));
    pins.text("schema", json);
    assert_covers_variants("fault", &faults());
    for (number, fault) in faults().into_iter().enumerate() {
        let json = serde_json::to_string(&fault).expect("JSON");
        assert_eq!(Fault::read(&json), fault);
        pins.text(&format!("fault {number}"), json);
    }
}
