//! Checks the laws on the items that a table has stored, which generated inputs cannot anticipate.

use std::collections::BTreeSet;
use std::sync::Arc;

use kinfold_causality::id::ItemKey;
use kinfold_cluster::catalog::{ModuleKind, ModuleOptions};
use kinfold_laws::{Counterexample, Dot, Failure, Item, Sibling, Subject};
use kinfold_protocol::effect::{ModuleRequest, ModuleSibling};

use super::{MAX_OUTPUT_BYTES, SandboxedModule, Violation, documents};
use crate::cancellation;
use crate::wasm::{LoadedModule, Sandbox, thread_fuel_consumed};

/// The fuel for all conflicts of a deployment, about four seconds.
const CONFLICT_FUEL: u64 = 5_000_000_000;
/// The fuel for each of the other steps.
pub(super) const STEP_FUEL: u64 = 1_500_000_000;
/// How much larger than its inputs a result may be. A larger one is not checked.
const MAX_EXPANSION: u64 = 4;

/// The siblings of a real item.
#[derive(Clone, Debug)]
pub struct StoredItem {
    pub table: Arc<str>,
    /// The table's `reconciler_options`.
    pub options: Option<ModuleOptions>,
    pub key: ItemKey,
    pub siblings: Vec<ModuleSibling>,
}

impl From<&ModuleRequest> for StoredItem {
    fn from(request: &ModuleRequest) -> Self {
        StoredItem {
            table: request.table.clone(),
            options: request.options.clone(),
            key: request.key.clone(),
            siblings: request.siblings.clone(),
        }
    }
}

impl StoredItem {
    /// Returns the total size of the siblings' values.
    pub fn value_bytes(&self) -> usize {
        self.siblings.iter().map(ModuleSibling::value_bytes).sum()
    }

    pub(crate) fn name(&self) -> Item {
        let (_, partition_key, sort_key) = self.key.parts();
        Item { table: self.table.to_string(), partition_key, sort_key }
    }

    pub(super) fn law_siblings(&self) -> Vec<Sibling> {
        let convert = |ModuleSibling { dot, version }: &ModuleSibling| Sibling {
            value: version.value.as_deref().map(<[u8]>::to_vec),
            content_type: version.content_type.to_string(),
            written_at_us: version.written_at_us,
            dot: Dot { actor: dot.actor.to_bytes().to_vec(), counter: dot.counter },
        };
        self.siblings.iter().map(convert).collect()
    }

    /// Calls `work` with the module as this item's table configures it, and with the item's name.
    pub(super) fn with_module<T>(
        &self,
        sandbox: &Sandbox,
        module: &LoadedModule,
        work: impl FnOnce(&SandboxedModule<'_>, &Item) -> T,
    ) -> T {
        let (name, module) = (self.name(), module.with_options(self.options.as_ref()));
        let subject = SandboxedModule {
            item: Some(&name),
            max_output_bytes: MAX_OUTPUT_BYTES.max(MAX_EXPANSION * self.value_bytes() as u64),
            ..SandboxedModule::new(sandbox, module, u64::MAX)
        };
        work(&subject, &name)
    }

    /// Returns the names of the fields in the values, if those are JSON.
    fn field_names(&self) -> impl Iterator<Item = &[u8]> {
        let values = self.siblings.iter().filter_map(|sibling| sibling.version.value.as_deref());
        let pieces = values.flat_map(|value| value.split(|byte| *byte == b':'));
        pieces.filter_map(|piece| piece.strip_suffix(b"\"")?.rsplit(|byte| *byte == b'"').next())
    }
}

/// Merges an item's siblings reversed, repeated and regrouped, and compares the results.
pub fn check_conflict(
    sandbox: &Sandbox,
    module: &LoadedModule,
    item: &StoredItem,
) -> Result<(), Box<Counterexample>> {
    item.with_module(sandbox, module, |subject, _| {
        kinfold_laws::check_conflict(subject, item.law_siblings())
    })
}

/// Yields elements until their processing on this thread has used `fuel`, or is cancelled.
pub(super) fn within_fuel<I: IntoIterator>(
    fuel: u64,
    elements: I,
) -> impl Iterator<Item = I::Item> {
    let fuel_before = thread_fuel_consumed();
    elements.into_iter().take_while(move |_| {
        thread_fuel_consumed().wrapping_sub(fuel_before) < fuel && !cancellation::is_cancelled()
    })
}

/// Moves the items that introduce a field to the front, so that a slow module meets rare fields before
/// its fuel runs out.
pub(super) fn new_fields_first(items: &[StoredItem]) -> Vec<&StoredItem> {
    let mut seen_fields = BTreeSet::new();
    let (with_new_fields, others): (Vec<_>, Vec<_>) = items.iter().partition(|item| {
        let count_before = seen_fields.len();
        seen_fields
            .extend(item.field_names().map(|name| (&item.table, item.siblings.len() > 1, name)));
        seen_fields.len() > count_before
    });
    [with_new_fields, others].concat()
}

/// Searches for a violation in the stored conflicts, then in conflicts that the stored values could have.
pub(super) fn find_violation(
    sandbox: &Sandbox,
    module: &LoadedModule,
    items: &[&StoredItem],
) -> Option<Violation> {
    let check = |item: &StoredItem| {
        let counterexample = check_conflict(sandbox, module, item).err()?;
        Some(Violation::of_stored_item(counterexample, item.name()))
    };
    let conflicts = items.iter().copied().filter(|item| item.siblings.len() > 1);
    if let Some(violation) = within_fuel(CONFLICT_FUEL, conflicts).find_map(check) {
        return Some(violation);
    }
    if module.interfaces().document {
        return documents::find_violation(sandbox, module, items);
    }
    // The states of different items have the same dots for different operations.
    if module.kind() != ModuleKind::Reconciler || !module.allows_mutation {
        return None;
    }
    let mut by_table = items.to_vec();
    by_table.sort_by_key(|item| &item.table);
    let tables = Vec::from_iter(by_table.chunk_by(|one, other| one.table == other.table));
    tables.iter().find_map(|items| {
        let combinations =
            within_fuel(STEP_FUEL / tables.len() as u64, items.chunks(3).map(combine));
        combinations.filter_map(|item| check(&item)).map(Violation::into_mutated).next()
    })
}

/// Returns a conflict of the first item, with a value from each of the items. A last one is repeated.
fn combine(items: &[&StoredItem]) -> StoredItem {
    let values = items.iter().cycle().take(3).filter_map(|item| {
        item.siblings.iter().rfind(|sibling| sibling.version.value.is_some()).cloned()
    });
    let mut siblings = Vec::from_iter(values);
    for (sibling, counter) in siblings.iter_mut().zip(1..) {
        sibling.dot.counter = counter;
    }
    siblings.sort_by_key(|sibling| sibling.dot);
    StoredItem { siblings, ..items[0].clone() }
}

/// The stored values that a merge function does not accept.
#[derive(Clone, Debug)]
pub(super) struct Rejections {
    count: usize,
    tested_count: usize,
    /// The first such item, and the module's error.
    example: (Item, String),
}

impl Rejections {
    /// Merges each item's values one at a time. Returns `None` if the module accepts them all.
    pub fn find(sandbox: &Sandbox, module: &LoadedModule, items: &[&StoredItem]) -> Option<Self> {
        let (mut count, mut tested_count, mut example) = (0, 0, None);
        for item in within_fuel(STEP_FUEL, items) {
            let failure = item.with_module(sandbox, module, |subject, name| {
                let failures = item.law_siblings().into_iter();
                let mut failures = failures.filter_map(|one| subject.fold(name, &[&one]).err());
                failures.find(|failure| !matches!(failure, Failure::Unavailable(_)))
            });
            tested_count += 1;
            if let Some(failure) = failure {
                count += 1;
                example.get_or_insert_with(|| (item.name(), failure.text().to_owned()));
            }
        }
        Some(Rejections { count, tested_count, example: example? })
    }

    /// Returns the warning. Without `may_quote`, it has nothing that is derived from the items.
    pub fn describe(&self, may_quote: bool) -> String {
        const CONSEQUENCE: &str =
            "a conflict of such an item is returned unmerged, with status 300";
        let Rejections { count, tested_count, example: (item, reason) } = self;
        if !may_quote {
            return format!("the module rejects values in the table {}; {CONSEQUENCE}", item.table);
        }
        format!(
            "the module rejects the values of {count} of {tested_count} tested items, such as {:?} in \
             the table {} ({reason}); {CONSEQUENCE}",
            String::from_utf8_lossy(&item.partition_key),
            item.table
        )
    }
}
