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

/// A merge that covers at most this many writes is cross-checked by merging the original writes in
/// one call. Beyond that, the check would cost more than the simulation.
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

/// Identifies a merged sibling by item key, origin dot, timestamp and value. Needed because module
/// requests omit a merged sibling's own dot.
type VersionFingerprint = (ItemKey, Option<Dot>, u64, Option<Bytes>);

/// Records the derivation of every version in a simulation round, and detects divergence.
pub struct VersionLedger {
    pub module: Rc<dyn TestableModule>,
    pub request_template: RequestTemplate,
    pub derivations: Vec<Derivation>,
    pub counterexample: Option<Counterexample>,
    pub stats: MergeStats,
    /// True if the sample values are generic fallbacks that the module did not supply. Rejecting
    /// such a sample is not a module bug.
    pub may_reject_samples: bool,
    by_dot: BTreeMap<Dot, DerivationId>,
    /// Merged versions by fingerprint. The value is `None` if versions with different histories
    /// share the fingerprint.
    by_fingerprint: BTreeMap<VersionFingerprint, Option<DerivationId>>,
    /// The first version derived from each set of writes.
    by_writes: BTreeMap<(ItemKey, BTreeSet<DerivationId>), DerivationId>,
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
    pub merges: u64,
    /// Largest number of siblings in a single merge.
    pub max_siblings: u64,
    /// Number of merges that the module left unresolved.
    pub unresolved: u64,
    /// Number of operations and generic sample values that the module rejected.
    pub rejected: u64,
    /// Number of version pairs that were derived from the same writes in different ways and found
    /// equal.
    pub pairs_compared: u64,
    /// Highest fuel consumption of a single module call.
    pub max_fuel: u64,
}

impl MergeStats {
    /// Adds the stats of another round to these.
    pub fn accumulate(&mut self, other: &MergeStats) {
        self.merges += other.merges;
        self.max_siblings = self.max_siblings.max(other.max_siblings);
        self.unresolved += other.unresolved;
        self.rejected += other.rejected;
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
            by_dot: BTreeMap::new(),
            by_fingerprint: BTreeMap::new(),
            by_writes: BTreeMap::new(),
            pending_jobs: BTreeMap::new(),
            current_result_id: None,
        }
    }

    fn call(&mut self, request: &ModuleRequest) -> ModuleResponse {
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
        let response = self.call(request);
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
            if let (ModuleResponse::Failed(reason) | ModuleResponse::Rejected(reason), [state]) =
                (&response, &inputs[..])
            {
                let (state, reason) = (*state, reason.clone());
                self.record_counterexample(Counterexample::RenderFailed { state, reason });
            }
            return response;
        }
        if inputs.len() > 1 {
            self.stats.merges += 1;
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
                    && let Ok(base) = self.merge(&request.key, DerivationKind::Merge, inputs, at_ms)
                {
                    self.derivations[base].node = origin_node;
                    self.check_against_same_writes(base);
                }
            }
            ModuleResponse::Unresolved => self.stats.unresolved += 1,
            ModuleResponse::BadOperation { .. } => self.stats.rejected += 1,
            ModuleResponse::Failed(reason) | ModuleResponse::Rejected(reason) => {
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
            self.stats.rejected += 1;
            return;
        }
        let merge = self.record_derivation(item, kind, inputs, None, node, at_ms);
        self.record_counterexample(Counterexample::MergeFailed { merge, reason });
    }

    /// Records a version derived from `inputs` and returns its id.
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
        let mut writes = BTreeSet::new();
        for input in &inputs {
            writes.extend(self.derivations[*input].writes.iter().copied());
        }
        let sibling = match &kind {
            DerivationKind::Operation(operation) => {
                writes.insert(id);
                self.by_dot.insert(operation.dot, id);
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
            item: item.clone(),
            kind,
            inputs,
            writes,
            sibling,
            node,
            at_ms,
        });
        id
    }

    /// Returns the derivation id of a sibling, recording it first if it is a new write. Returns
    /// `None` for an unknown or ambiguous merged version.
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
            return self.by_fingerprint.get(&fingerprint).copied().flatten();
        }
        // Match on the sibling's contents as well as its dot, because a dot that was allocated but
        // never stored is reused for the next write.
        let existing_id = self.by_dot.get(&sibling.dot).copied();
        let existing_id = existing_id
            .filter(|existing_id| self.derivations[*existing_id].sibling.version == *version);
        Some(existing_id.unwrap_or_else(|| self.record_write(item, sibling.clone(), at_ms)))
    }

    fn record_write(&mut self, item: &ItemKey, sibling: ModuleSibling, at_ms: u64) -> DerivationId {
        let id = self.derivations.len();
        self.by_dot.insert(sibling.dot, id);
        self.derivations.push(Derivation {
            item: item.clone(),
            kind: DerivationKind::Write,
            inputs: Vec::new(),
            writes: BTreeSet::from([id]),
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
            Mutation::Write { .. } | Mutation::Sync { .. } | Mutation::Repair { .. } => return,
        };
        for (dot, version) in row.set.siblings() {
            let matches_result = self.derivations[result_id].sibling.version.value == version.value;
            if self.find_version(dot, version).is_some() || !matches_result {
                continue;
            }
            // Map the dot to this module result, replacing any earlier entry: an earlier sibling
            // with the same dot was never stored.
            self.by_dot.insert(dot, result_id);
            let fingerprint =
                (key.clone(), version.origin_dot, version.written_at_us, version.value.clone());
            let writes = &self.derivations[result_id].writes;
            let entry = self.by_fingerprint.entry(fingerprint).or_insert(Some(result_id));
            let is_same =
                entry.is_some_and(|existing_id| self.derivations[existing_id].writes == *writes);
            if !is_same {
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

    /// Returns the derivation id of a stored version, or `None` if the ledger has no matching
    /// version for the dot.
    pub fn find_version(&self, dot: Dot, version: &Version) -> Option<DerivationId> {
        let id = *self.by_dot.get(&dot)?;
        let recorded_version = &self.derivations[id].sibling.version;
        let is_same = recorded_version.value == version.value
            && recorded_version.origin_dot == version.origin_dot;
        (is_same && recorded_version.written_at_us == version.written_at_us).then_some(id)
    }

    /// Compares a version with the other versions derived from the same set of writes.
    fn check_against_same_writes(&mut self, id: DerivationId) {
        let (item, writes) =
            (self.derivations[id].item.clone(), self.derivations[id].writes.clone());
        if writes.len() < 2 || self.counterexample.is_some() {
            return;
        }
        let existing_id = *self.by_writes.entry((item.clone(), writes.clone())).or_insert(id);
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
        let item = self.derivations[id].item.clone();
        let at_ms = self.derivations[id].at_ms;
        match self.merge(&item, kind.clone(), inputs.clone(), at_ms) {
            Ok(second) => {
                self.check_equal(id, second);
            }
            Err(Some(reason)) => {
                self.record_merge_failure(&item, kind, inputs, reason, None, at_ms)
            }
            Err(None) => self.stats.unresolved += 1,
        }
    }

    /// Merges versions on behalf of the checker. Returns `Err(None)` if the module leaves the
    /// conflict unresolved, and `Err(Some(reason))` if it fails.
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
        match self.call(&request) {
            ModuleResponse::Done { value, .. } => {
                Ok(self.record_derivation(item, kind, inputs, value, None, at_ms))
            }
            ModuleResponse::Unresolved => Err(None),
            failed => Err(Some(describe_response(&failed))),
        }
    }

    /// Compares two versions derived from the same writes. If they differ, records a counterexample
    /// and returns false.
    fn check_equal(&mut self, first: DerivationId, second: DerivationId) -> bool {
        let value = |id: DerivationId| &self.derivations[id].sibling.version.value;
        if self.module.values_match(value(first), value(second)) {
            self.stats.pairs_compared += 1;
            return true;
        }
        let reordered = matches!(self.derivations[second].kind, DerivationKind::ReorderedMerge);
        self.record_counterexample(Counterexample::Divergence { first, second, reordered });
        false
    }
}
