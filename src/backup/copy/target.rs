//! Creates the target table of a copy, or reuses an existing empty table, and closes it to clients.

use serde_json::{Map, Value, json};

use super::unfit;
use crate::BackupError;
use crate::making::is_empty;
use crate::protocol::catalog::consistency::{self, OF_EVENTUAL};
use crate::protocol::catalog::settings::COPY_OF;
use crate::protocol::id::{ItemKey, TableId};
use crate::source::{Cluster, Found, Source};
use crate::view::{Module, Ready, View};

/// Counter reconciler of eventual tables. A copy converts it to `STRICT_COUNTER`.
const EVENTUAL_COUNTER: &str = "pn-counter";
const STRICT_COUNTER: &str = "counter";
/// Table settings that the target table does not inherit from the source table.
const NOT_TAKEN: [&str; 6] =
    ["name", "folds_with", "restoring", "moved_to", "check_values", consistency::NAME];

/// The table that a copy writes to.
pub struct Target {
    pub name: String,
    /// Id of this copy run, stored in the table's `restoring` setting.
    pub run: String,
    /// Whether an earlier, interrupted run has already written to the table.
    pub resumed: bool,
    pub form: Form,
    /// Resolves the source table's siblings to the values that clients see.
    pub view: View,
}

/// How an item of the source table is converted for the target table.
pub enum Form {
    /// Copy the resolved value that clients see.
    Value,
    /// Copy the internal state, because both tables have the same data type.
    State,
    /// Parse the value as an integer and apply it as a `set` operation of the target's data type.
    Number(Box<View>),
}

/// Creates or reuses the target table. The table stays closed to clients until its `restoring`
/// setting is cleared.
pub fn prepare(
    source: &Source,
    cluster: &Cluster,
    old: &Found,
    there: Option<&Found>,
    name: &str,
    run: &str,
) -> Result<Target, BackupError> {
    if old.name == name {
        return unfit(
            "a table cannot be copied to itself: give the new one another name".to_owned(),
        );
    }
    if old.definition.restoring.is_some() {
        return unfit(format!("{} is still being filled itself", old.name));
    }
    let module = source.module_of(old)?;
    let resumed = match there {
        None => {
            source.set_table(name, &definition(old, module.as_ref(), run))?;
            false
        }
        Some(there) => take(source, cluster, old, there, run)?,
    };
    let tables = source.tables()?;
    let new = tables.iter().find(|table| table.name == name);
    let new = new.ok_or_else(|| BackupError::NoSuchTable(name.to_owned(), "in the cluster"))?;
    let mut ready = Ready::default();
    let form = form(source, old, module.as_ref(), new, &mut ready)?;
    let view = View::new(&old.name, old.definition.clone(), module.as_ref(), &mut ready)?;
    Ok(Target { name: name.to_owned(), run: run.to_owned(), resumed, form, view })
}

/// Derives the definition of the strict target table from the source table's definition.
fn definition(old: &Found, module: Option<&Module>, run: &str) -> Map<String, Value> {
    let mut json = old.json.clone();
    let is_taken = |key: &String| !NOT_TAKEN.contains(&&**key) && !OF_EVENTUAL.contains(&&**key);
    json.retain(|key, _| is_taken(key));
    match module {
        Some(module) if module.built_in && module.name == EVENTUAL_COUNTER => {
            json.insert("reconciler".to_owned(), json!(STRICT_COUNTER));
            json.remove("reconciler_digest");
        }
        Some(module) if module.is_data_type => {}
        // A strict table has no siblings, so it needs no merge module.
        _ => {
            json.remove("reconciler");
            json.remove("reconciler_digest");
        }
    }
    json.insert(consistency::NAME.to_owned(), json!("strict"));
    json.insert("restoring".to_owned(), json!(run));
    json
}

/// Closes an existing table to clients so that it can be the copy target. Returns true if this
/// resumes an earlier run.
fn take(
    source: &Source,
    cluster: &Cluster,
    old: &Found,
    there: &Found,
    run: &str,
) -> Result<bool, BackupError> {
    let name = &there.name;
    if !there.definition.is_strict() || there.definition.sort_keys != old.definition.sort_keys {
        return unfit(format!(
            "there is a table {name}, which is {}; give the new one another name",
            match there.definition.is_strict() {
                true => "another kind of table: only one of them has sort keys",
                false => "no strict one",
            }
        ));
    }
    let close = || source.change_table(name, &json!({ "restoring": run }));
    match &there.definition.restoring {
        Some(earlier) if earlier.starts_with(&format!("{COPY_OF}{},", old.name)) => {
            // Overwriting the run id fences off an earlier run that is still in progress.
            close()?;
            return Ok(true);
        }
        Some(_) => {
            return unfit(format!(
                "the table {name} is being filled from somewhere else; give the new one another name"
            ));
        }
        None => {}
    }
    let has_items = || is_empty(source, cluster, there).map(|is_empty| !is_empty);
    let mut is_taken = has_items()?;
    if !is_taken {
        close()?;
        // A client may have written between the first check and closing the table.
        is_taken = has_items()?;
        if is_taken {
            source.change_table(name, &json!({"restoring": null}))?;
        }
    }
    match is_taken {
        true => unfit(format!(
            "there is a table {name} with items, and nothing was copied; give the new one another name"
        )),
        false => Ok(false),
    }
}

/// Chooses how to convert items, based on the modules of the two tables.
fn form(
    source: &Source,
    old: &Found,
    module: Option<&Module>,
    new: &Found,
    ready: &mut Ready,
) -> Result<Form, BackupError> {
    let Some(new_module) = source.module_of(new)?.filter(|module| module.is_data_type) else {
        return Ok(Form::Value);
    };
    let is_same = |module: &&Module| module.is_data_type && module.name == new_module.name;
    if module.filter(is_same).is_some() {
        return Ok(Form::State);
    }
    let view = View::new(&new.name, new.definition.clone(), Some(&new_module), ready)?;
    let any = ItemKey::new(TableId(0), b"any", None);
    match view.made_of(&any, &[json!({"set": 7})]) == Some(json!(7)) {
        true => Ok(Form::Number(Box::new(view))),
        false => unfit(format!(
            "the items of {} cannot become those of {}, whose data type is {}: name a table of the same \
             data type, or one without a reconciler",
            old.name, new.name, new_module.name
        )),
    }
}
