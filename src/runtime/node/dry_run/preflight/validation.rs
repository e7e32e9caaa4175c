//! Checks sampled items against a table's new JSON Schema or new validator version.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use kinfold_base::clock::Clock;
use kinfold_causality::id::ItemKey;
use kinfold_causality::siblings::SiblingSet;
use kinfold_cluster::catalog::{Digest, Table};
use kinfold_protocol::effect::{ModuleRequest, ModuleResponse, ValidatedWrite};
use kinfold_protocol::message::Response;
use kinfold_protocol::render_with_module;
use kinfold_reconcile::dry_run::DryRunSandbox;
use serde_json::value::RawValue;

use super::sampling::{ItemSample, SampleRequest, in_test_order};
use super::{Coverage, SAMPLING_TIMEOUT, TableChange};
use crate::admin::error::map_join_error;
use crate::dry_run::comparison::DEFAULT_EXAMPLE_COUNT;
use crate::dry_run::{DutyCycleThrottle, ModuleSource, Preflight, elapsed_since};
use crate::{AdminError, host};

/// Time budget for validating the sampled items of all tables. Other table changes wait meanwhile.
const VALIDATION_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum length of a reported reason, which may quote a large value.
const MAX_REASON_CHARS: usize = 300;

/// A stored item that fails a new schema or validator.
#[derive(Clone, Debug)]
pub struct InvalidItem {
    pub table: Arc<str>,
    /// The partition key and any sort key, for display.
    pub name: String,
    /// The message of the schema or validator, which may reveal the value.
    pub reason: String,
}

/// The result of validating a sample.
#[derive(Default)]
struct Findings {
    /// Whether every item of the table was validated.
    is_complete: bool,
    checked_count: u64,
    invalid_count: u64,
    examples: Vec<InvalidItem>,
}

impl Preflight {
    /// Fails if a sampled item violates a schema or validator that `changes` introduce. `name`
    /// confirms the change anyway.
    pub(super) async fn validate_stored_items(
        &self,
        changes: Vec<TableChange>,
        name: &str,
        modules: &ModuleSource,
        coverage: &mut Coverage,
    ) -> Result<(), AdminError> {
        if changes.is_empty() {
            return Ok(());
        }
        let _guard = self.lock_preflight().await?;
        let tables = Vec::from_iter(changes.iter().map(|change| change.old_table.clone()));
        let requests = Vec::from_iter(
            tables.iter().map(|table| SampleRequest { table: table.id, is_exhaustive: true }),
        );
        let mut samples = self.sample_items(&requests, SAMPLING_TIMEOUT).await;
        for (table, sample) in tables.iter().zip(&mut samples) {
            if sample.items_scanned == 0 && !sample.is_complete {
                self.ensure_nothing_to_test(table.id).await?;
                sample.is_complete = true;
            }
        }

        let (modules, clock) = (modules.clone(), self.cluster.clock.clone());
        let task = host::spawn_compilation(&self.runtime, move || {
            SampleChecker::default().check_samples(&modules, &changes, &samples, &*clock)
        });
        let findings = map_join_error(task.await)??;

        let (mut summaries, mut items) = (Vec::new(), Vec::new());
        for (table, findings) in tables.iter().zip(findings) {
            coverage.record(&table.name, findings.checked_count, findings.is_complete);
            if findings.invalid_count > 0 {
                summaries.push(format!(
                    "{} of {} sampled items of the table {} would fail validation",
                    findings.invalid_count, findings.checked_count, table.name
                ));
                items.extend(findings.examples);
            }
        }
        if items.is_empty() {
            return Ok(());
        }
        Err(AdminError::InvalidItems {
            summary: summaries.join("; "),
            name: name.to_owned(),
            items: items.into(),
        })
    }
}

impl TableChange {
    /// Returns whether the table gets another schema or validator version.
    pub(super) fn adds_validation(&self) -> bool {
        self.has_new_schema() || self.new_validator().is_some()
    }

    fn has_new_schema(&self) -> bool {
        let schema = &self.new_table.definition.json_schema;
        schema.is_some() && *schema != self.old_table.definition.json_schema
    }

    /// Returns the digest of the new validator, or `None` if it is removed, or it and its options are unchanged.
    fn new_validator(&self) -> Option<Digest> {
        let digest = |table: &Table| table.validator.as_ref().map(|module| module.digest);
        let [old, new] = [&self.old_table, &self.new_table]
            .map(|table| (digest(table), table.definition.validator_options()));
        new.0.filter(|_| new != old)
    }
}

/// Validates samples, compiling each module once. All methods block the calling thread.
#[derive(Default)]
struct SampleChecker {
    /// `None` until a table needs a module.
    sandbox: Option<DryRunSandbox>,
    compiled_digests: Vec<Digest>,
}

impl SampleChecker {
    /// Compiles the new validator, and the data type that renders the table's views.
    fn compile_modules(
        &mut self,
        modules: &ModuleSource,
        change: &TableChange,
    ) -> Result<(), AdminError> {
        let table = &change.new_table;
        let data_type = table.module.iter().filter(|_| table.is_data_type());
        for digest in data_type.map(|module| module.digest).chain(change.new_validator()) {
            if self.compiled_digests.contains(&digest) {
                continue;
            }
            let sandbox = match &mut self.sandbox {
                Some(sandbox) => sandbox,
                empty => empty.insert(modules.registry.new_dry_run_sandbox()?),
            };
            modules.prepare(sandbox, digest)?;
            self.compiled_digests.push(digest);
        }
        Ok(())
    }

    /// Validates sampled items until [`VALIDATION_TIMEOUT`], and returns each table's findings.
    fn check_samples(
        &mut self,
        modules: &ModuleSource,
        changes: &[TableChange],
        samples: &[ItemSample],
        clock: &dyn Clock,
    ) -> Result<Vec<Findings>, AdminError> {
        for (change, _) in changes.iter().zip(samples).filter(|(_, sample)| sample.item_count() > 0)
        {
            self.compile_modules(modules, change)?;
        }
        let mut findings = Vec::from_iter(changes.iter().map(|_| Findings::default()));
        let mut throttle = DutyCycleThrottle::default();
        let deadline_ms = clock.now().monotonic_ms + VALIDATION_TIMEOUT.as_millis() as u64;
        for (index, (_, key, set)) in in_test_order(samples) {
            let start_us = clock.now().wall_us;
            self.check_item(&changes[index], key, set, &mut findings[index]);
            if clock.now().monotonic_ms >= deadline_ms {
                break;
            }
            throttle.record_work(elapsed_since(clock, start_us));
        }
        for (findings, sample) in findings.iter_mut().zip(samples) {
            findings.is_complete =
                sample.is_complete && findings.checked_count == sample.item_count();
        }
        Ok(findings)
    }

    fn check_item(
        &self,
        change: &TableChange,
        key: &ItemKey,
        set: &SiblingSet,
        findings: &mut Findings,
    ) {
        let (table, has_new_schema) = (&*change.new_table, change.has_new_schema());
        let check_value = |value: &[u8]| {
            if has_new_schema {
                table.definition.check_json_schema(value)?;
            }
            change
                .new_validator()
                .map_or(Ok(()), |digest| self.run_validator(digest, table, key, value))
        };
        let values = self.values(table, key, set);
        let failure = values.iter().find_map(|value| Some((value, check_value(value).err()?)));
        findings.checked_count += 1;
        findings.invalid_count += u64::from(failure.is_some());
        if let Some((value, reason)) = failure
            && findings.examples.len() < DEFAULT_EXAMPLE_COUNT
        {
            findings.examples.push(InvalidItem {
                table: table.name.clone(),
                name: dynamodb_item_name(table, value).unwrap_or_else(|| item_name(key)),
                reason: reason.chars().take(MAX_REASON_CHARS).collect(),
            });
        }
    }

    /// Returns the view of a data type, and otherwise each sibling: merged values are not validated.
    fn values(&self, table: &Table, key: &ItemKey, set: &SiblingSet) -> Vec<Bytes> {
        if !table.is_data_type() {
            return set.siblings().filter_map(|(_, sibling)| sibling.value.clone()).collect();
        }
        match render_with_module(table, key, set.clone(), |request| self.execute(request)) {
            Response::Value(view) => vec![view.value],
            _ => Vec::new(),
        }
    }

    /// Validates a value as a new item. In a strict table, it also passes as an unchanged item,
    /// because a rule such as "a new account is empty" does not apply to existing ones.
    fn run_validator(
        &self,
        digest: Digest,
        table: &Table,
        key: &ItemKey,
        value: &[u8],
    ) -> Result<(), String> {
        let value = Some(Bytes::from(table.definition.plain_value(value).into_owned()));
        let check = |old| {
            let write = ValidatedWrite { old, new: value.clone(), ttl_ms: None };
            let request = ModuleRequest {
                options: table.definition.validator_options(),
                ..ModuleRequest::validate(digest, table.name.clone(), key.clone(), write)
            };
            match self.execute(&request) {
                ModuleResponse::Done { .. } => Ok(()),
                ModuleResponse::Rejected(message) => Err(message),
                ModuleResponse::Failed(reason, _) => Err(format!("the validator failed: {reason}")),
                _ => Err("the validator is unavailable".to_owned()),
            }
        };
        match check(None) {
            Err(_) if table.definition.is_strict() => check(value.clone()),
            result => result,
        }
    }

    fn execute(&self, request: &ModuleRequest) -> ModuleResponse {
        self.sandbox.as_ref().map_or(ModuleResponse::Missing, |sandbox| sandbox.execute(request).0)
    }
}

fn item_name(key: &ItemKey) -> String {
    let (_, partition_key, sort_key) = key.parts();
    let format_key = |bytes: &[u8]| match std::str::from_utf8(bytes) {
        Ok(text) => text.escape_debug().to_string(),
        Err(_) => bytes.escape_ascii().to_string(),
    };
    match sort_key {
        Some(sort_key) => format!("{}/{}", format_key(&partition_key), format_key(&sort_key)),
        None => format_key(&partition_key),
    }
}

/// Names a DynamoDB item by its key attributes, because a numeric sort key is stored in binary.
/// Returns `None` for other tables.
fn dynamodb_item_name(table: &Table, value: &[u8]) -> Option<String> {
    let keys = &table.definition.schema.as_ref()?.shape.keys;
    let json = table.definition.plain_value(value);
    let attributes: BTreeMap<String, &RawValue> = serde_json::from_slice(&json).ok()?;
    let parts = std::iter::once(&keys.partition).chain(&keys.sort);
    let parts = parts.map(|key| Some(attributes.get(&key.name)?.get().trim_matches('"')));
    Some(parts.collect::<Option<Vec<_>>>()?.join("/"))
}
