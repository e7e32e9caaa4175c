//! The version ledger: calls the module under test and records the inputs of every version.
//!
//! The ledger compares all versions derived from the same set of writes, and records where and when
//! each was produced. The first pair that differs is the counterexample. Each merge is also
//! compared with merging the same writes in a single call. A version whose inputs are ambiguous is
//! skipped, never guessed.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use bytes::Bytes;
use kinfold_causality::dot::Dot;
use kinfold_causality::id::ItemKey;
use kinfold_causality::siblings::{SiblingSet, Version};
use kinfold_protocol::effect::{JobId, ModuleRequest, ModuleResponse, ModuleSibling, StoreRequest};
use kinfold_protocol::replica::Mutation;

use super::derivation::{
    Derivation, DerivationId, DerivationKind, RequestTemplate, TestableModule, describe_response,
    merged_sibling,
};

/// Maximum number of client writes for which a merge result is cross-checked by merging the
/// original writes in one call. With more writes, the check would cost more than the simulation.
const MAX_FLAT_MERGE_WRITES: usize = 24;

/// Evidence of a module bug that can keep replicas from converging.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Counterexample {
    /// The same writes were merged into two different values. `reordered` is true if the two merges
    /// differed only in the order of their inputs.
    Divergence { first: DerivationId, second: DerivationId, reordered: bool },
    /// The module returned an error instead of a merged value.
    MergeFailed { merge: DerivationId, reason: String },
    /// A data type module failed to render a state that it had produced.
    RenderFailed { state: DerivationId, reason: String },
}

/// Identifies a merged sibling by item key, id of the originating write, timestamp and value.
/// Needed because module requests omit a merged sibling's own write id (dot).
type VersionFingerprint = (ItemKey, Option<Dot>, u64, Option<Bytes>);

/// Records which writes and merges produced each item version in a simulation round, and detects
/// when the same writes merge to different values.
pub struct VersionLedger {
    pub module: Rc<dyn TestableModule>,
    pub request_template: RequestTemplate,
    pub derivations: Vec<Derivation>,
    pub counterexample: Option<Counterexample>,
    pub stats: MergeStats,
    /// True if the sample values are generic fallbacks that the module did not supply. Rejecting
    /// such a sample is not a module bug.
    pub may_reject_samples: bool,
    derivation_by_dot: BTreeMap<Dot, DerivationId>,
    /// Ids of merged item versions, by fingerprint. An entry is `None` if the fingerprint is
    /// ambiguous, because versions derived from different writes share it.
    derivation_by_fingerprint: BTreeMap<VersionFingerprint, Option<DerivationId>>,
    /// For each item and set of client writes, the id of the first item version derived from
    /// exactly those writes.
    derivation_by_write_set: BTreeMap<(ItemKey, BTreeSet<DerivationId>), DerivationId>,
    /// Module results not yet delivered to the state machine, keyed by (node, incarnation, job).
    pending_jobs: BTreeMap<(usize, u64, JobId), DerivationId>,
    /// Id of the item version in the module response that a state machine is currently processing,
    /// if any.
    current_result_id: Option<DerivationId>,
}

/// Counters collected during a module simulation.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct MergeStats {
    /// Number of merges of two or more siblings that nodes requested.
    pub merge_count: u64,
    /// Largest number of siblings in a single merge.
    pub max_siblings: u64,
    /// Number of merges that the module left unresolved.
    pub unresolved_count: u64,
    /// Number of operations and generic sample values that the module rejected.
    pub rejected_count: u64,
    /// Number of successful comparisons between two item versions that were merged from the same
    /// writes in different ways.
    pub pairs_compared: u64,
    /// Highest fuel consumption of a single module call.
    pub max_fuel: u64,
}

impl MergeStats {
    /// Adds the stats of another round to these.
    pub fn accumulate(&mut self, other: &MergeStats) {
        self.merge_count += other.merge_count;
        self.max_siblings = self.max_siblings.max(other.max_siblings);
        self.unresolved_count += other.unresolved_count;
        self.rejected_count += other.rejected_count;
        self.pairs_compared += other.pairs_compared;
        self.max_fuel = self.max_fuel.max(other.max_fuel);
    }
}

impl VersionLedger {
    pub fn new(
        module: Rc<dyn TestableModule>,
        request_template: RequestTemplate,
        may_reject_samples: bool,
    ) -> Self {
        VersionLedger {
            module,
            request_template,
            derivations: Vec::new(),
            counterexample: None,
            stats: MergeStats::default(),
            may_reject_samples,
            derivation_by_dot: BTreeMap::new(),
            derivation_by_fingerprint: BTreeMap::new(),
            derivation_by_write_set: BTreeMap::new(),
            pending_jobs: BTreeMap::new(),
            current_result_id: None,
        }
    }

    fn call_module(&mut self, request: &ModuleRequest) -> ModuleResponse {
        let fuel_before = self.module.fuel_used();
        let response = self.module.call(request);
        let fuel_used = self.module.fuel_used().saturating_sub(fuel_before);
        self.stats.max_fuel = self.stats.max_fuel.max(fuel_used);
        response
    }

    fn record_counterexample(&mut self, counterexample: Counterexample) {
        // Keep only the first counterexample, because later ones are consequences of it.
        self.counterexample.get_or_insert(counterexample);
    }

    /// Executes a node's module request, records the resulting version and checks it for
    /// divergence.
    pub fn handle_module_request(
        &mut self,
        node: usize,
        incarnation: u64,
        at_ms: u64,
        job: JobId,
        request: &ModuleRequest,
    ) -> ModuleResponse {
        let response = self.call_module(request);
        let inputs: Vec<Option<DerivationId>> = request
            .siblings
            .iter()
            .map(|sibling| self.resolve_sibling(&request.key, sibling, at_ms))
            .collect();
        let Some(inputs) = inputs.into_iter().collect::<Option<Vec<DerivationId>>>() else {
            return response;
        };
        let origin_node = Some(node);
        if request.operation.is_none() && inputs.len() < 2 {
            if let (ModuleResponse::Failed(reason, _) | ModuleResponse::Rejected(reason), [state]) =
                (&response, &inputs[..])
            {
                let (state, reason) = (*state, reason.clone());
                self.record_counterexample(Counterexample::RenderFailed { state, reason });
            }
            return response;
        }
        if inputs.len() > 1 {
            self.stats.merge_count += 1;
            self.stats.max_siblings = self.stats.max_siblings.max(inputs.len() as u64);
        }
        let kind = match &request.operation {
            None => DerivationKind::Merge,
            Some(operation) => DerivationKind::Operation(operation.clone()),
        };
        match &response {
            ModuleResponse::Done { value, .. } => {
                let merges_before_apply =
                    matches!(kind, DerivationKind::Operation(_)) && inputs.len() > 1;
                let id = self.record_derivation(
                    &request.key,
                    kind,
                    inputs.clone(),
                    value.clone(),
                    origin_node,
                    at_ms,
                );
                self.pending_jobs.insert((node, incarnation, job), id);
                self.check_against_same_writes(id);
                // The operation was applied to the merged siblings, so check that implicit merge
                // too.
                if merges_before_apply
                    && let Ok(implicit_merge_id) =
                        self.merge(&request.key, DerivationKind::Merge, inputs, at_ms)
                {
                    self.derivations[implicit_merge_id].node = origin_node;
                    self.check_against_same_writes(implicit_merge_id);
                }
            }
            ModuleResponse::Unresolved => self.stats.unresolved_count += 1,
            ModuleResponse::BadOperation { .. } => self.stats.rejected_count += 1,
            ModuleResponse::Failed(reason, _) | ModuleResponse::Rejected(reason) => {
                let reason = reason.clone();
                self.record_merge_failure(&request.key, kind, inputs, reason, origin_node, at_ms);
            }
            ModuleResponse::Missing
            | ModuleResponse::Overloaded
            | ModuleResponse::Quarantined(_) => {}
        }
        response
    }

    fn record_merge_failure(
        &mut self,
        item: &ItemKey,
        kind: DerivationKind,
        inputs: Vec<DerivationId>,
        reason: String,
        node: Option<usize>,
        at_ms: u64,
    ) {
        let inputs_are_writes = inputs
            .iter()
            .all(|input| matches!(self.derivations[*input].kind, DerivationKind::Write));
        if self.may_reject_samples && inputs_are_writes {
            self.stats.rejected_count += 1;
            return;
        }
        let merge = self.record_derivation(item, kind, inputs, None, node, at_ms);
        self.record_counterexample(Counterexample::MergeFailed { merge, reason });
    }

    /// Records a new item version computed from the versions `inputs`, and returns the new
    /// version's id.
    fn record_derivation(
        &mut self,
        item: &ItemKey,
        kind: DerivationKind,
        inputs: Vec<DerivationId>,
        value: Option<Bytes>,
        node: Option<usize>,
        at_ms: u64,
    ) -> DerivationId {
        let id = self.derivations.len();
        let mut contributing_writes = BTreeSet::new();
        for input in &inputs {
            contributing_writes
                .extend(self.derivations[*input].contributing_writes.iter().copied());
        }
        let sibling = match &kind {
            DerivationKind::Operation(operation) => {
                contributing_writes.insert(id);
                self.derivation_by_dot.insert(operation.dot, id);
                ModuleSibling {
                    dot: operation.dot,
                    version: Version::new(
                        value,
                        "application/octet-stream".into(),
                        operation.written_at_us,
                    ),
                }
            }
            DerivationKind::Write | DerivationKind::Merge | DerivationKind::ReorderedMerge => {
                let siblings: Vec<ModuleSibling> =
                    inputs.iter().map(|input| self.derivations[*input].sibling.clone()).collect();
                merged_sibling(&siblings, value)
            }
        };
        self.derivations.push(Derivation {
            item_key: item.clone(),
            kind,
            inputs,
            contributing_writes,
            sibling,
            node,
            at_ms,
        });
        id
    }

    /// Returns the id under which a sibling is recorded, adding a record if the sibling is a new
    /// client write. Returns `None` for a merge result that is unknown or ambiguous.
    fn resolve_sibling(
        &mut self,
        item: &ItemKey,
        sibling: &ModuleSibling,
        at_ms: u64,
    ) -> Option<DerivationId> {
        let version = &sibling.version;
        if version.origin_dot.is_some() {
            let fingerprint =
                (item.clone(), version.origin_dot, version.written_at_us, version.value.clone());
            return self.derivation_by_fingerprint.get(&fingerprint).copied().flatten();
        }
        // Compare the sibling's contents as well as its dot (write id), because a dot that was
        // allocated but never stored is reused for the next write.
        let existing_id = self.find_version(sibling.dot, version);
        Some(existing_id.unwrap_or_else(|| self.record_write(item, sibling.clone(), at_ms)))
    }

    fn record_write(&mut self, item: &ItemKey, sibling: ModuleSibling, at_ms: u64) -> DerivationId {
        let id = self.derivations.len();
        self.derivation_by_dot.insert(sibling.dot, id);
        self.derivations.push(Derivation {
            item_key: item.clone(),
            kind: DerivationKind::Write,
            inputs: Vec::new(),
            contributing_writes: BTreeSet::from([id]),
            sibling,
            node: None,
            at_ms,
        });
        id
    }

    /// Marks a job's module response as the one that the state machine is about to process.
    pub fn begin_module_response(&mut self, node: usize, incarnation: u64, job: JobId) {
        self.current_result_id = self.pending_jobs.remove(&(node, incarnation, job));
    }

    /// Records that the state machine has finished processing the module response.
    pub fn end_module_response(&mut self) {
        self.current_result_id = None;
    }

    /// Attributes new versions in a store update to the module response that the state machine is
    /// currently processing.
    pub fn on_store_request(&mut self, request: &StoreRequest) {
        let (Some(result_id), StoreRequest::Update { key, mutation, .. }) =
            (self.current_result_id, request)
        else {
            return;
        };
        let row = match mutation {
            Mutation::Replace { row, .. } | Mutation::Join { planned: row, .. } => row,
            _ => return,
        };
        for (dot, version) in row.set.siblings() {
            let matches_result = self.derivations[result_id].sibling.version.value == version.value;
            if self.find_version(dot, version).is_some() || !matches_result {
                continue;
            }
            // Map the sibling's dot (write id) to this module result. Overwriting an entry is safe,
            // because an earlier sibling with the same dot was never stored.
            self.derivation_by_dot.insert(dot, result_id);
            let fingerprint =
                (key.clone(), version.origin_dot, version.written_at_us, version.value.clone());
            let writes = &self.derivations[result_id].contributing_writes;
            let entry =
                self.derivation_by_fingerprint.entry(fingerprint).or_insert(Some(result_id));
            let has_same_writes = entry.is_some_and(|existing_id| {
                self.derivations[existing_id].contributing_writes == *writes
            });
            if !has_same_writes {
                *entry = None;
            }
        }
    }

    /// Records a client write that a node's store has accepted.
    pub fn on_write_stored(&mut self, node: usize, at_ms: u64, item: &ItemKey, delta: &SiblingSet) {
        for (dot, version) in delta.siblings() {
            if self.find_version(dot, version).is_none() && version.origin_dot.is_none() {
                let version = version.clone();
                let id = self.record_write(item, ModuleSibling { dot, version }, at_ms);
                self.derivations[id].node = Some(node);
            }
        }
    }

    /// Returns the id under which a stored sibling is recorded, or `None` if no record has the same
    /// dot (write id) and contents.
    pub fn find_version(&self, dot: Dot, version: &Version) -> Option<DerivationId> {
        let id = *self.derivation_by_dot.get(&dot)?;
        let recorded_version = &self.derivations[id].sibling.version;
        let has_same_value_and_origin = recorded_version.value == version.value
            && recorded_version.origin_dot == version.origin_dot;
        (has_same_value_and_origin && recorded_version.written_at_us == version.written_at_us)
            .then_some(id)
    }

    /// Checks that the item version `id` equals the other versions derived from the same client
    /// writes.
    fn check_against_same_writes(&mut self, id: DerivationId) {
        let (item, writes) = (
            self.derivations[id].item_key.clone(),
            self.derivations[id].contributing_writes.clone(),
        );
        if writes.len() < 2 || self.counterexample.is_some() {
            return;
        }
        let existing_id =
            *self.derivation_by_write_set.entry((item.clone(), writes.clone())).or_insert(id);
        if existing_id != id && !self.check_equal(existing_id, id) {
            return;
        }
        if matches!(self.derivations[id].kind, DerivationKind::Operation(_)) || existing_id != id {
            return;
        }
        if writes.len() <= MAX_FLAT_MERGE_WRITES {
            self.compare_with_merge(id, DerivationKind::Merge, writes.into_iter().collect());
        }
    }

    /// Merges `inputs`, which cover the same writes as version `id`, and compares the result with
    /// that version.
    pub fn compare_with_merge(
        &mut self,
        id: DerivationId,
        kind: DerivationKind,
        inputs: Vec<DerivationId>,
    ) {
        if self.counterexample.is_some() || inputs.len() < 2 {
            return;
        }
        let item = self.derivations[id].item_key.clone();
        let at_ms = self.derivations[id].at_ms;
        match self.merge(&item, kind.clone(), inputs.clone(), at_ms) {
            Ok(merged_id) => {
                self.check_equal(id, merged_id);
            }
            Err(Some(reason)) => {
                self.record_merge_failure(&item, kind, inputs, reason, None, at_ms)
            }
            Err(None) => self.stats.unresolved_count += 1,
        }
    }

    /// Merges item versions for a correctness check, outside any node. Returns `Err(None)` if the
    /// module leaves the conflict unresolved, and `Err(Some(reason))` if the module fails.
    pub fn merge(
        &mut self,
        item: &ItemKey,
        kind: DerivationKind,
        inputs: Vec<DerivationId>,
        at_ms: u64,
    ) -> Result<DerivationId, Option<String>> {
        let mut siblings: Vec<ModuleSibling> =
            inputs.iter().map(|input| self.derivations[*input].sibling.clone()).collect();
        if !matches!(kind, DerivationKind::ReorderedMerge) {
            siblings.sort_by_key(|sibling| sibling.dot);
        }
        let request = self.request_template.merge_request(item, siblings);
        match self.call_module(&request) {
            ModuleResponse::Done { value, .. } => {
                Ok(self.record_derivation(item, kind, inputs, value, None, at_ms))
            }
            ModuleResponse::Unresolved => Err(None),
            error_response => Err(Some(describe_response(&error_response))),
        }
    }

    /// Compares two versions derived from the same writes. If they differ, records a counterexample
    /// and returns false.
    fn check_equal(&mut self, first: DerivationId, second: DerivationId) -> bool {
        let value_of = |id: DerivationId| &self.derivations[id].sibling.version.value;
        if self.module.values_match(value_of(first), value_of(second)) {
            self.stats.pairs_compared += 1;
            return true;
        }
        let reordered = matches!(self.derivations[second].kind, DerivationKind::ReorderedMerge);
        self.record_counterexample(Counterexample::Divergence { first, second, reordered });
        false
    }
}
