//! The version ledger: calls the module under test and records the inputs of every version.
//!
//! The ledger compares all versions derived from the same set of writes, and records where and when
//! each was produced. The first pair that differs is the counterexample. Each merge is also
//! compared with merging the same writes in a single call. A version whose inputs are ambiguous is
//! skipped, never guessed.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use bytes::Bytes;

use super::derivation::{Asking, Derived, Guest, Made, Number, folded, said};
use crate::protocol::dot::Dot;
use crate::protocol::effect::{GuestReply, GuestRequest, GuestSibling, JobId, StoreRequest};
use crate::protocol::id::ItemKey;
use crate::protocol::replica::Mutation;
use crate::protocol::siblings::{SiblingSet, Version};

/// A merge that covers at most this many writes is cross-checked by merging the original writes in
/// one call. Beyond that, the check would cost more than the simulation.
const MAX_AT_ONCE: usize = 24;

/// Evidence of a module bug that can keep replicas from converging.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Finding {
    /// The same writes produced two different values. `reordered` is true if only the input order
    /// differed, which nodes do not control.
    Apart { one: Number, other: Number, reordered: bool },
    /// The module returned an error instead of a merged value.
    Failed { fold: Number, reason: String },
    /// A data type module failed to render a state that it had produced.
    Unshown { state: Number, reason: String },
}

/// The fields that identify a merged version when it is passed to a module, which does not see the
/// version's own dot.
type Face = (ItemKey, Option<Dot>, u64, Option<Bytes>);

/// Records the derivation of every version in a simulation round, and detects divergence.
pub struct Ledger {
    pub guest: Rc<dyn Guest>,
    pub asking: Asking,
    pub all: Vec<Derived>,
    pub finding: Option<Finding>,
    pub figures: Figures,
    /// True if the samples are generic rather than the module's own, so the module may reject them.
    pub lenient: bool,
    by_dot: BTreeMap<Dot, Number>,
    /// Merged versions by fingerprint. The value is `None` if versions with different histories
    /// share the fingerprint.
    by_face: BTreeMap<Face, Option<Number>>,
    /// The first version derived from each set of writes.
    by_writes: BTreeMap<(ItemKey, BTreeSet<Number>), Number>,
    /// Module results not yet delivered to the state machine, keyed by (node, incarnation, job).
    working: BTreeMap<(usize, u64, JobId), Number>,
    /// The derivation of the module response that a state machine is currently processing.
    deciding: Option<Number>,
}

/// Counters collected during a module simulation.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Figures {
    /// Number of merges of two or more siblings that nodes requested.
    pub folds: u64,
    /// Largest number of siblings in a single merge.
    pub most_siblings: u64,
    /// Number of merges that the module left unresolved.
    pub unresolved: u64,
    /// Number of operations and generic sample values that the module rejected.
    pub refused: u64,
    /// Number of version pairs that were derived from the same writes in different ways and found
    /// equal.
    pub compared: u64,
    /// Highest fuel consumption of a single module call.
    pub max_fuel: u64,
}

impl Figures {
    /// Adds the stats of another round to these.
    pub fn join(&mut self, other: &Figures) {
        self.folds += other.folds;
        self.most_siblings = self.most_siblings.max(other.most_siblings);
        self.unresolved += other.unresolved;
        self.refused += other.refused;
        self.compared += other.compared;
        self.max_fuel = self.max_fuel.max(other.max_fuel);
    }
}

impl Ledger {
    pub fn new(guest: Rc<dyn Guest>, asking: Asking, lenient: bool) -> Self {
        Ledger {
            guest,
            asking,
            all: Vec::new(),
            finding: None,
            figures: Figures::default(),
            lenient,
            by_dot: BTreeMap::new(),
            by_face: BTreeMap::new(),
            by_writes: BTreeMap::new(),
            working: BTreeMap::new(),
            deciding: None,
        }
    }

    fn call(&mut self, request: &GuestRequest) -> GuestReply {
        let before = self.guest.fuel();
        let reply = self.guest.answer(request);
        let burnt = self.guest.fuel().saturating_sub(before);
        self.figures.max_fuel = self.figures.max_fuel.max(burnt);
        reply
    }

    fn find(&mut self, finding: Finding) {
        // Keep only the first counterexample, because later ones are consequences of it.
        self.finding.get_or_insert(finding);
    }

    /// Executes a node's module request, records the resulting version and checks it for
    /// divergence.
    pub fn answer(
        &mut self,
        node: usize,
        life: u64,
        at_ms: u64,
        job: JobId,
        request: &GuestRequest,
    ) -> GuestReply {
        let reply = self.call(request);
        let inputs: Vec<Option<Number>> = request
            .siblings
            .iter()
            .map(|sibling| self.number_of(&request.key, sibling, at_ms))
            .collect();
        let Some(inputs) = inputs.into_iter().collect::<Option<Vec<Number>>>() else {
            return reply;
        };
        let here = Some(node);
        if request.operation.is_none() && inputs.len() < 2 {
            if let (GuestReply::Failed(reason) | GuestReply::Refused(reason), [state]) =
                (&reply, &inputs[..])
            {
                let (state, reason) = (*state, reason.clone());
                self.find(Finding::Unshown { state, reason });
            }
            return reply;
        }
        if inputs.len() > 1 {
            self.figures.folds += 1;
            self.figures.most_siblings = self.figures.most_siblings.max(inputs.len() as u64);
        }
        let made = match &request.operation {
            None => Made::Folded,
            Some(operation) => Made::Applied(operation.clone()),
        };
        match &reply {
            GuestReply::Done { value, .. } => {
                let applies = matches!(made, Made::Applied(_)) && inputs.len() > 1;
                let number =
                    self.derive(&request.key, made, inputs.clone(), value.clone(), here, at_ms);
                self.working.insert((node, life, job), number);
                self.compare(number);
                // The operation was applied to the merged siblings, so check that implicit merge
                // too.
                if applies && let Ok(base) = self.fold(&request.key, Made::Folded, inputs, at_ms) {
                    self.all[base].node = here;
                    self.compare(base);
                }
            }
            GuestReply::Unresolved => self.figures.unresolved += 1,
            GuestReply::BadOperation { .. } => self.figures.refused += 1,
            GuestReply::Failed(reason) | GuestReply::Refused(reason) => {
                let reason = reason.clone();
                self.fail(&request.key, made, inputs, reason, here, at_ms);
            }
            GuestReply::Missing | GuestReply::Overloaded | GuestReply::Quarantined(_) => {}
        }
        reply
    }

    fn fail(
        &mut self,
        item: &ItemKey,
        made: Made,
        inputs: Vec<Number>,
        reason: String,
        node: Option<usize>,
        at_ms: u64,
    ) {
        let all_written = inputs.iter().all(|input| matches!(self.all[*input].made, Made::Written));
        if self.lenient && all_written {
            self.figures.refused += 1;
            return;
        }
        let fold = self.derive(item, made, inputs, None, node, at_ms);
        self.find(Finding::Failed { fold, reason });
    }

    /// Records a version derived from `inputs` and returns its id.
    fn derive(
        &mut self,
        item: &ItemKey,
        made: Made,
        inputs: Vec<Number>,
        value: Option<Bytes>,
        node: Option<usize>,
        at_ms: u64,
    ) -> Number {
        let number = self.all.len();
        let mut writes = BTreeSet::new();
        for input in &inputs {
            writes.extend(self.all[*input].writes.iter().copied());
        }
        let sibling = match &made {
            Made::Applied(operation) => {
                writes.insert(number);
                self.by_dot.insert(operation.dot, number);
                GuestSibling {
                    dot: operation.dot,
                    version: Version::new(
                        value,
                        "application/octet-stream".into(),
                        operation.written_at_us,
                    ),
                }
            }
            Made::Written | Made::Folded | Made::FoldedAsListed => {
                let siblings: Vec<GuestSibling> =
                    inputs.iter().map(|input| self.all[*input].sibling.clone()).collect();
                folded(&siblings, value)
            }
        };
        self.all.push(Derived { item: item.clone(), made, inputs, writes, sibling, node, at_ms });
        number
    }

    /// Returns the derivation id of a sibling, recording it first if it is a new write. Returns
    /// `None` for an unknown or ambiguous merged version.
    fn number_of(&mut self, item: &ItemKey, sibling: &GuestSibling, at_ms: u64) -> Option<Number> {
        let version = &sibling.version;
        if version.stands_for.is_some() {
            let face =
                (item.clone(), version.stands_for, version.written_at_us, version.value.clone());
            return self.by_face.get(&face).copied().flatten();
        }
        // A dot that was allocated but never stored is reused for the next write, so the contents
        // must match too.
        let known = self.by_dot.get(&sibling.dot).copied();
        let known = known.filter(|known| self.all[*known].sibling.version == *version);
        Some(known.unwrap_or_else(|| self.wrote(item, sibling.clone(), at_ms)))
    }

    fn wrote(&mut self, item: &ItemKey, sibling: GuestSibling, at_ms: u64) -> Number {
        let number = self.all.len();
        self.by_dot.insert(sibling.dot, number);
        self.all.push(Derived {
            item: item.clone(),
            made: Made::Written,
            inputs: Vec::new(),
            writes: BTreeSet::from([number]),
            sibling,
            node: None,
            at_ms,
        });
        number
    }

    /// Marks a job's module response as the one that the state machine is about to process.
    pub fn decide(&mut self, node: usize, life: u64, job: JobId) {
        self.deciding = self.working.remove(&(node, life, job));
    }

    /// Records that the state machine has finished processing the module response.
    pub fn decided(&mut self) {
        self.deciding = None;
    }

    /// Attributes new versions in a store update to the module response that the state machine is
    /// currently processing.
    pub fn stores(&mut self, request: &StoreRequest) {
        let (Some(made), StoreRequest::Update { key, mutation, .. }) = (self.deciding, request)
        else {
            return;
        };
        let row = match mutation {
            Mutation::Replace { row, .. } | Mutation::Join { made: row, .. } => row,
            Mutation::Write { .. } | Mutation::Sync { .. } | Mutation::Mend { .. } => return,
        };
        for (dot, version) in row.set.siblings() {
            let made_it = self.all[made].sibling.version.value == version.value;
            if self.version(dot, version).is_some() || !made_it {
                continue;
            }
            // Overwriting is safe: any earlier version with this dot was never stored.
            self.by_dot.insert(dot, made);
            let face =
                (key.clone(), version.stands_for, version.written_at_us, version.value.clone());
            let writes = &self.all[made].writes;
            let entry = self.by_face.entry(face).or_insert(Some(made));
            let same = entry.is_some_and(|known| self.all[known].writes == *writes);
            if !same {
                *entry = None;
            }
        }
    }

    /// Records a client write that a node's store has accepted.
    pub fn stored(&mut self, node: usize, at_ms: u64, item: &ItemKey, delta: &SiblingSet) {
        for (dot, version) in delta.siblings() {
            if self.version(dot, version).is_none() && version.stands_for.is_none() {
                let version = version.clone();
                let number = self.wrote(item, GuestSibling { dot, version }, at_ms);
                self.all[number].node = Some(node);
            }
        }
    }

    /// Returns the derivation id of a stored version, or `None` if the ledger has no matching
    /// version for the dot.
    pub fn version(&self, dot: Dot, version: &Version) -> Option<Number> {
        let number = *self.by_dot.get(&dot)?;
        let known = &self.all[number].sibling.version;
        let same = known.value == version.value && known.stands_for == version.stands_for;
        (same && known.written_at_us == version.written_at_us).then_some(number)
    }

    /// Compares a version with the other versions derived from the same set of writes.
    fn compare(&mut self, number: Number) {
        let (item, writes) = (self.all[number].item.clone(), self.all[number].writes.clone());
        if writes.len() < 2 || self.finding.is_some() {
            return;
        }
        let known = *self.by_writes.entry((item.clone(), writes.clone())).or_insert(number);
        if known != number && !self.agree(known, number) {
            return;
        }
        if matches!(self.all[number].made, Made::Applied(_)) || known != number {
            return;
        }
        if writes.len() <= MAX_AT_ONCE {
            self.hold_against(number, Made::Folded, writes.into_iter().collect());
        }
    }

    /// Merges `inputs`, which cover the same writes as version `id`, and compares the result with
    /// that version.
    pub fn hold_against(&mut self, number: Number, made: Made, inputs: Vec<Number>) {
        if self.finding.is_some() || inputs.len() < 2 {
            return;
        }
        let item = self.all[number].item.clone();
        let at_ms = self.all[number].at_ms;
        match self.fold(&item, made.clone(), inputs.clone(), at_ms) {
            Ok(other) => {
                self.agree(number, other);
            }
            Err(Some(reason)) => self.fail(&item, made, inputs, reason, None, at_ms),
            Err(None) => self.figures.unresolved += 1,
        }
    }

    /// Merges versions on behalf of the checker. Returns `Err(None)` if the module leaves the
    /// conflict unresolved, and `Err(Some(reason))` if it fails.
    pub fn fold(
        &mut self,
        item: &ItemKey,
        made: Made,
        inputs: Vec<Number>,
        at_ms: u64,
    ) -> Result<Number, Option<String>> {
        let mut siblings: Vec<GuestSibling> =
            inputs.iter().map(|input| self.all[*input].sibling.clone()).collect();
        if !matches!(made, Made::FoldedAsListed) {
            siblings.sort_by_key(|sibling| sibling.dot);
        }
        let request = self.asking.fold(item, siblings);
        match self.call(&request) {
            GuestReply::Done { value, .. } => {
                Ok(self.derive(item, made, inputs, value, None, at_ms))
            }
            GuestReply::Unresolved => Err(None),
            failed => Err(Some(said(&failed))),
        }
    }

    /// Compares two versions derived from the same writes. If they differ, records a counterexample
    /// and returns false.
    fn agree(&mut self, one: Number, other: Number) -> bool {
        let value = |number: Number| &self.all[number].sibling.version.value;
        if self.guest.is_same(value(one), value(other)) {
            self.figures.compared += 1;
            return true;
        }
        let reordered = matches!(self.all[other].made, Made::FoldedAsListed);
        self.find(Finding::Apart { one, other, reordered });
        false
    }
}
