//! Provenance of each value in a module simulation: the writes and merges that produced it.
//!
//! Invariants: a derivation's inputs have smaller ids, so the graph is acyclic. Re-evaluating a
//! derivation without some of its writes yields the value that the module would have computed
//! without them. That value is not necessarily reachable in a real run.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use kinfold_causality::id::ItemKey;
use kinfold_causality::siblings::Version;
use kinfold_protocol::effect::{ModuleRequest, ModuleResponse, ModuleSibling, Operation};

/// Index of a [`Derivation`] (an item version and its inputs) in the list of all recorded
/// derivations.
pub type DerivationId = usize;

/// How an item version was produced: by a client write, a merge or an operation.
#[derive(Clone, Debug)]
pub enum DerivationKind {
    /// The version was written by a client.
    Write,
    /// The input siblings were merged in ascending order of their dots (write identifiers), as
    /// nodes do.
    Merge,
    /// The input siblings were merged in the listed order instead of sorted by write id, to test
    /// commutativity. Nodes never merge this way.
    ReorderedMerge,
    /// An operation was applied to the inputs, after merging them if there were several.
    Operation(Operation),
}

/// A version of an item, with the inputs from which it was computed.
#[derive(Clone, Debug)]
pub struct Derivation {
    pub item_key: ItemKey,
    pub kind: DerivationKind,
    pub inputs: Vec<DerivationId>,
    /// Ids of all client writes that contributed to this version.
    pub contributing_writes: BTreeSet<DerivationId>,
    /// This item version as a sibling, ready to be passed to the module in later merges.
    pub sibling: ModuleSibling,
    /// Index of the node that produced this item version, or `None` if the simulation's checks
    /// computed the version outside any node.
    pub node: Option<usize>,
    pub at_ms: u64,
}

impl Derivation {
    /// Returns true if the version comes from a client write or operation, and false for a merge.
    pub fn is_write(&self) -> bool {
        matches!(self.kind, DerivationKind::Write | DerivationKind::Operation(_))
    }
}

/// The interface through which the simulation calls the module under test.
pub trait TestableModule {
    /// Executes a request in the module and returns the response.
    fn call(&self, request: &ModuleRequest) -> ModuleResponse;
    /// Returns the total WASM fuel (metered instructions) consumed by all module calls so far.
    fn fuel_used(&self) -> u64;
    /// Returns true if the module considers two values with different bytes equivalent.
    fn considers_equal(&self, _left: &[u8], _right: &[u8]) -> bool {
        false
    }

    /// Returns true if two values are byte-identical or the module considers them equivalent.
    fn values_match(&self, left: &Option<Bytes>, right: &Option<Bytes>) -> bool {
        let value_pair = left.as_ref().zip(right.as_ref());
        left == right || value_pair.is_some_and(|(left, right)| self.considers_equal(left, right))
    }
}

/// A template for building the same merge requests that a node would send.
#[derive(Clone, Debug)]
pub struct RequestTemplate {
    pub request: ModuleRequest,
}

impl RequestTemplate {
    /// Builds a request to merge the given siblings with the module under test.
    pub fn merge_request(&self, item: &ItemKey, siblings: Vec<ModuleSibling>) -> ModuleRequest {
        ModuleRequest {
            options: None,
            key: item.clone(),
            siblings,
            operation: None,
            render: false,
            ..self.request.clone()
        }
    }
}

/// Chooses the content type of a merged value by the same rule as a node.
fn merged_content_type(inputs: &[ModuleSibling], value: &Option<Bytes>) -> Arc<str> {
    let newest_content_type = |require_same_value: bool| {
        inputs
            .iter()
            .filter(|input| input.version.value.is_some())
            .filter(|input| !require_same_value || input.version.value == *value)
            .max_by_key(|input| (input.version.written_at_us, input.dot))
            .map(|input| input.version.content_type.clone())
    };
    match value {
        None => Arc::from(""),
        Some(_) => newest_content_type(true)
            .or_else(|| newest_content_type(false))
            .unwrap_or_else(|| Arc::from("application/octet-stream")),
    }
}

/// Wraps a merge result as a sibling for later merges. As on a real node, the sibling takes the
/// timestamp and dot (write id) of the newest input. Panics if `inputs` is empty.
pub fn merged_sibling(inputs: &[ModuleSibling], value: Option<Bytes>) -> ModuleSibling {
    let newest_input = inputs.iter().map(|input| (input.version.written_at_us, input.dot)).max();
    let (written_at_us, dot) = newest_input.expect("a merge has at least one input");
    ModuleSibling {
        dot,
        version: Version {
            origin_dot: Some(dot),
            lineage: None,
            ..Version::new(value.clone(), merged_content_type(inputs, &value), written_at_us)
        },
    }
}

/// Recomputes recorded item versions with some of their client writes omitted or replaced, to
/// minimize a counterexample.
pub struct DerivationEvaluator<'a> {
    pub derivations: &'a [Derivation],
    pub module: &'a dyn TestableModule,
    pub request_template: &'a RequestTemplate,
    /// Ids of the writes to omit from the evaluation.
    pub omitted_writes: &'a BTreeSet<DerivationId>,
    /// Replacement values or operation bodies, keyed by the id of the write.
    pub replacement_values: &'a BTreeMap<DerivationId, Bytes>,
    cache: BTreeMap<DerivationId, Option<ModuleSibling>>,
}

impl<'a> DerivationEvaluator<'a> {
    pub fn new(
        derivations: &'a [Derivation],
        module: &'a dyn TestableModule,
        request_template: &'a RequestTemplate,
        omitted_writes: &'a BTreeSet<DerivationId>,
        replacement_values: &'a BTreeMap<DerivationId, Bytes>,
    ) -> Self {
        DerivationEvaluator {
            derivations,
            module,
            request_template,
            omitted_writes,
            replacement_values,
            cache: BTreeMap::new(),
        }
    }

    /// Recomputes the item version with this id, with memoization. Returns `None` if all
    /// contributing writes are omitted, and the module's error if a module call fails.
    pub fn recompute_version(&mut self, id: DerivationId) -> Result<Option<ModuleSibling>, String> {
        if let Some(cached_version) = self.cache.get(&id) {
            return Ok(cached_version.clone());
        }
        let value = self.recompute_version_uncached(id)?;
        self.cache.insert(id, value.clone());
        Ok(value)
    }

    fn recompute_version_uncached(
        &mut self,
        id: DerivationId,
    ) -> Result<Option<ModuleSibling>, String> {
        let derivation = &self.derivations[id];
        let is_omitted = self.omitted_writes.contains(&id);
        if matches!(derivation.kind, DerivationKind::Write) {
            let mut sibling = derivation.sibling.clone();
            if let Some(value) = self.replacement_values.get(&id)
                && sibling.version.value.is_some()
            {
                sibling.version.value = Some(value.clone());
            }
            return Ok((!is_omitted).then_some(sibling));
        }
        let inputs = self.recompute_inputs(derivation)?;
        let mut operation = match &derivation.kind {
            DerivationKind::Operation(operation) if !is_omitted => Some(operation.clone()),
            _ => None,
        };
        if let (Some(operation), Some(body)) = (&mut operation, self.replacement_values.get(&id)) {
            operation.body = body.clone();
        }
        if operation.is_none() && inputs.len() < 2 {
            return Ok(inputs.into_iter().next());
        }
        let mut request = self.request_template.merge_request(&derivation.item_key, inputs.clone());
        request.operation = operation.clone();
        request.render = operation.is_some();
        match self.module.call(&request) {
            ModuleResponse::Done { value, .. } => Ok(Some(match operation {
                None => merged_sibling(&inputs, value),
                Some(operation) => ModuleSibling {
                    dot: operation.dot,
                    version: Version::new(
                        value,
                        Arc::from("application/octet-stream"),
                        operation.written_at_us,
                    ),
                },
            })),
            other => Err(describe_response(&other)),
        }
    }

    fn recompute_inputs(&mut self, derivation: &Derivation) -> Result<Vec<ModuleSibling>, String> {
        let mut inputs: Vec<ModuleSibling> = Vec::new();
        for &input in &derivation.inputs {
            // Deduplicate: omitting a write can make two inputs equal, but a node never stores a
            // version twice.
            if let Some(sibling) = self.recompute_version(input)?
                && !inputs.contains(&sibling)
            {
                inputs.push(sibling);
            }
        }
        if !matches!(derivation.kind, DerivationKind::ReorderedMerge) {
            inputs.sort_by_key(|sibling| sibling.dot);
        }
        Ok(inputs)
    }
}

/// Describes a module response for use in an error message.
pub fn describe_response(response: &ModuleResponse) -> String {
    match response {
        ModuleResponse::Done { .. } => "a value".to_owned(),
        ModuleResponse::Unresolved => "the module left the conflict unresolved".to_owned(),
        ModuleResponse::BadOperation { reason, .. }
        | ModuleResponse::Failed(reason, _)
        | ModuleResponse::Rejected(reason)
        | ModuleResponse::Quarantined(reason) => reason.clone(),
        ModuleResponse::Missing => "the module is missing".to_owned(),
        ModuleResponse::Overloaded => "the merge queue is full".to_owned(),
    }
}
