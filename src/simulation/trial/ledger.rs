//! The ledger of a trial: it calls the module under trial, and records the inputs of every version.
//!
//! Promises: of two versions with the same writes the ledger knows both, and where and when each
//! was made; the first two that differ are the finding. It also compares each fold with the result
//! of folding the same writes all at once. If the inputs of a version are uncertain, the ledger
//! leaves it out and never guesses.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use bytes::Bytes;

use super::derivation::{Asking, Derived, Guest, Made, Number, folded, said};
use crate::protocol::dot::Dot;
use crate::protocol::effect::{GuestReply, GuestRequest, GuestSibling, JobId, StoreRequest};
use crate::protocol::id::ItemKey;
use crate::protocol::replica::Mutation;
use crate::protocol::siblings::{SiblingSet, Version};

/// A fold of at most this many writes is repeated with the writes themselves, all at once. With
/// more, the check would cost more than the run.
const MAX_AT_ONCE: usize = 24;

/// Evidence that replicas may end up different.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Finding {
    /// The same writes became two values. `reordered`: only their order differed, which nodes do
    /// not choose.
    Apart { one: Number, other: Number, reordered: bool },
    /// A fold gave no value.
    Failed { fold: Number, reason: String },
    /// A data type cannot render a state that it made.
    Unshown { state: Number, reason: String },
}

/// What identifies a folded version when a module gets it: modules do not see its own dot.
type Face = (ItemKey, Option<Dot>, u64, Option<Bytes>);

/// All versions so far.
pub struct Ledger {
    pub guest: Rc<dyn Guest>,
    pub asking: Asking,
    pub all: Vec<Derived>,
    pub finding: Option<Finding>,
    pub figures: Figures,
    /// Whether the module may refuse what clients write, because the samples are not its own.
    pub lenient: bool,
    by_dot: BTreeMap<Dot, Number>,
    /// None if two versions with different histories look the same.
    by_face: BTreeMap<Face, Option<Number>>,
    /// The first version with these writes.
    by_writes: BTreeMap<(ItemKey, BTreeSet<Number>), Number>,
    /// The versions that modules are working on.
    working: BTreeMap<(usize, u64, JobId), Number>,
    /// The inputs of the answer that a machine is getting at the moment.
    deciding: Option<Number>,
}

/// The figures of a trial.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Figures {
    /// Folds that nodes asked for, of two versions or more.
    pub folds: u64,
    /// The most versions that one of them folded.
    pub most_siblings: u64,
    /// Folds that the module could not decide.
    pub unresolved: u64,
    /// Refusals of values that are not the module's own samples.
    pub refused: u64,
    /// Pairs of versions with the same writes by different paths that agree.
    pub compared: u64,
    /// The most fuel that one call used.
    pub max_fuel: u64,
}

impl Figures {
    /// Adds the figures of another run.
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
        // Only the first finding counts, because others follow from it.
        self.finding.get_or_insert(finding);
    }

    /// A node's machine sends its module a request.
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
                // The state to which the operation was applied is a fold as well.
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

    /// Notes a version with these inputs.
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

    /// The number of a version that a module gets. A write that is new to the ledger is noted.
    fn number_of(&mut self, item: &ItemKey, sibling: &GuestSibling, at_ms: u64) -> Option<Number> {
        let version = &sibling.version;
        if version.stands_for.is_some() {
            let face =
                (item.clone(), version.stands_for, version.written_at_us, version.value.clone());
            return self.by_face.get(&face).copied().flatten();
        }
        // A dot that was planned but never stored names another write the next time. So only
        // versions that also look the same are the same.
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

    /// The machine is about to get the module's answer to this job.
    pub fn decide(&mut self, node: usize, life: u64, job: JobId) {
        self.deciding = self.working.remove(&(node, life, job));
    }

    /// The machine has processed the module's answer.
    pub fn decided(&mut self) {
        self.deciding = None;
    }

    /// A machine sends its store a change. If there is something new in it, that was made from the
    /// module's answer that the machine has just got.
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
            // If the dot named another version before, that was planned and never stored.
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

    /// A store took a client's write.
    pub fn stored(&mut self, node: usize, at_ms: u64, item: &ItemKey, delta: &SiblingSet) {
        for (dot, version) in delta.siblings() {
            if self.version(dot, version).is_none() && version.stands_for.is_none() {
                let version = version.clone();
                let number = self.wrote(item, GuestSibling { dot, version }, at_ms);
                self.all[number].node = Some(node);
            }
        }
    }

    /// The number of the version that a store holds under this dot.
    pub fn version(&self, dot: Dot, version: &Version) -> Option<Number> {
        let number = *self.by_dot.get(&dot)?;
        let known = &self.all[number].sibling.version;
        let same = known.value == version.value && known.stands_for == version.stands_for;
        (same && known.written_at_us == version.written_at_us).then_some(number)
    }

    /// Compares a version with every other one that has the same writes.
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

    /// Compares a version with a fold of these inputs, which have the same writes.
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

    /// Folds versions for a check. Returns none when the module does not decide, otherwise the
    /// reason if it fails.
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

    /// Whether two versions with the same writes are equal; if not, that is the finding.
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
