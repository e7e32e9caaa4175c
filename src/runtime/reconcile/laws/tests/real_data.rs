//! Tests that the mistakes which a module's samples hide are found on real data.
//!
//! The mistakes that need a toolchain are tested with it: a panicking rule and an overflow in
//! `tests/module_authoring.rs`, and Go's renamed fields, clock and map order in `tests/toolchains/check`.

use std::sync::{Arc, mpsc};
use std::time::Duration;

use kinfold_base::clock::SystemClock;
use kinfold_causality::id::{ItemKey, TableId};
use kinfold_protocol::effect::{ModuleRequest, ModuleResponse};
use serde_json::{Value, json};

use crate::audit::AuditRunner;
use crate::laws::{Findings, ItemSamples, StoredItem, TableSamples, check_items};
use crate::wasm::{LoadedModule, Sandbox, SandboxLimits, run_blocking};
use crate::{ModuleCallback, ModuleRunner, samples};

struct Fixture {
    sandbox: Arc<Sandbox>,
    module: Arc<LoadedModule>,
}

impl Fixture {
    fn new() -> Self {
        let sandbox = Sandbox::new(SandboxLimits::default(), crate::user_cache::open());
        let sandbox = Arc::new(sandbox.expect("a sandbox"));
        let module = sandbox.load(include_bytes!("../../prebuilt/test/mistakes/real_data.wasm"));
        Fixture { module: module.expect("a module"), sandbox }
    }

    /// Returns the request that merges these values of an item.
    fn request(&self, mistake: &str, item: usize, values: &[Value]) -> ModuleRequest {
        let values = Vec::from_iter(values.iter().map(Value::to_string));
        ModuleRequest {
            options: serde_json::from_value(json!({"mistake": mistake})).expect("options"),
            key: ItemKey::new(TableId(1), format!("item{item}").as_bytes(), None),
            ..samples::merge(self.module.digest(), samples::siblings(&values))
        }
    }

    /// Checks the module for a table with these items, each of which is a list of siblings.
    fn deploy(&self, mistake: &str, items: &[&[Value]]) -> Findings {
        let requests = items.iter().enumerate().map(|(item, it)| self.request(mistake, item, it));
        let stored = requests.map(|request| StoredItem::from(&request)).collect();
        let StoredItem { table, options, key, .. } = (&self.request(mistake, 0, &[])).into();
        let (partition_key, sort_key, values) = (key.partition_key().to_vec(), None, Vec::new());
        let items = vec![ItemSamples {
            table: table.to_string(),
            options,
            partition_key,
            sort_key,
            values,
        }];
        check_items(&self.sandbox, &self.module, &TableSamples { items, stored }, 1)
    }
}

/// Returns each mistake with a conflict that shows it, and the law that it then violates.
fn mistakes() -> [(&'static str, Vec<Value>, &'static str); 5] {
    let invoice = |name: &str, total: f64| json!({"lines": {name: total}, "total": total});
    let inbox = |first: u64, last: u64, dismissed: &[u64]| json!({"messages": Vec::from_iter(first..=last), "dismissed": dismissed});
    let title = format!("{}é", "a".repeat(39));
    [
        (
            "optional_sum",
            vec![json!({"step": 1, "refunded": 10}), json!({"step": 2})],
            "idempotent",
        ),
        (
            "float_total",
            vec![invoice("a", 0.1), invoice("b", 0.2), invoice("c", 0.3)],
            "order-free",
        ),
        (
            "ignored_case",
            vec![json!(["Ann@example.com"]), json!(["ann@example.com"])],
            "order-free",
        ),
        (
            "newest_hundred",
            vec![inbox(1, 100, &[]), inbox(101, 101, &[]), inbox(1, 0, &[50])],
            "order-free",
        ),
        ("rare_panic", vec![json!(title), json!("b")], "closed"),
    ]
}

fn violated_law(findings: &Findings) -> Option<String> {
    let (_, json) = findings.violation.as_ref()?.describe(true);
    json["law"].as_str().map(str::to_owned)
}

#[test]
fn deployment_finds_mistakes_in_stored_conflicts_and_in_values_of_different_items() {
    let fixture = Fixture::new();
    for (mistake, values, law) in mistakes() {
        let findings = fixture.deploy(mistake, &[&values]);
        assert_eq!(violated_law(&findings).as_deref(), Some(law), "{mistake}");
        let (redacted, json) = findings.violation.expect("a violation").describe(false);
        assert!(!redacted.contains("item0") && json == json!({"law": law}), "{redacted} {json}");

        let findings = fixture.deploy(mistake, &Vec::from_iter(values.chunks(1)));
        assert!(findings.violation.is_some(), "{mistake} without conflicts");
    }
}

#[test]
fn one_rare_field_among_many_conflicts_is_found() {
    let (fixture, plain) = (Fixture::new(), [json!({"step": 1}), json!({"step": 2})]);
    let mut items = vec![&plain[..]; 300];
    let findings = fixture.deploy("optional_sum", &items);
    assert!(findings.violation.is_none() && findings.notes(true).is_empty());
    let [(_, refund, _), ..] = mistakes();
    items.push(&refund);
    assert_eq!(
        violated_law(&fixture.deploy("optional_sum", &items)).as_deref(),
        Some("idempotent")
    );
}

#[test]
fn first_use_warns_about_a_field_that_the_merge_would_drop() {
    let items: [&[Value]; 2] = [&[json!({"step": 1})], &[json!({"step": 1, "nick": "Ann"})]];
    let findings = Fixture::new().deploy("optional_sum", &items);
    assert!(findings.violation.is_none());
    let (note, redacted) = (findings.notes(true).concat(), findings.notes(false).concat());
    assert!(note.contains("1 of 2") && note.contains("unknown field /nick"), "{note}");
    assert!(redacted.contains("rejects values") && !redacted.contains("nick"), "{redacted}");
}

/// Runs each request on the calling thread.
struct DirectRunner(Arc<Sandbox>);

impl ModuleRunner for DirectRunner {
    fn submit(&self, request: ModuleRequest, callback: ModuleCallback) {
        callback(run_blocking(&self.0, &request), 0);
    }
}

#[test]
fn audit_finds_mistakes_in_the_hundredth_conflict_and_changes_no_result() {
    let fixture = Fixture::new();
    let (sandbox, inner) = (&fixture.sandbox, Arc::new(DirectRunner(fixture.sandbox.clone())));
    let runner = AuditRunner::start(inner, sandbox.clone(), Arc::new(SystemClock::new()));
    let runner = runner.expect("a thread");
    let merge = |request: ModuleRequest| -> ModuleResponse {
        let (sender, response) = mpsc::channel();
        runner.submit(request, Box::new(move |reply, _| sender.send(reply).expect("a receiver")));
        response.recv().expect("a response")
    };
    for (mistake, values, _) in mistakes() {
        let last = values.last().expect("a value");
        for item in 0..99 {
            merge(fixture.request(mistake, item, &[last.clone(), last.clone()]));
        }
        let request = fixture.request(mistake, 99, &values);
        assert_eq!(merge(request.clone()), run_blocking(sandbox, &request));
    }
    // This takes a fraction of a second. The limit only ends a test that would hang.
    for _ in (0..60_000).take_while(|_| sandbox.stats()[&fixture.module.digest()].audits < 500) {
        std::thread::sleep(Duration::from_millis(5));
    }
    let found = sandbox.violations.entries();
    let found = found.iter().map(|it| (&*it.law, it.count, it.key.partition_key().to_vec()));
    assert_eq!(Vec::from_iter(found), mistakes().map(|(.., law)| (law, 1, b"item99".to_vec())));
}
