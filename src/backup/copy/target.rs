//! Makes the new table, or takes one that is there and empty, and closes it to clients.

use serde_json::{Map, Value, json};

use super::unfit;
use crate::BackupError;
use crate::making::is_empty;
use crate::protocol::catalog::consistency::{self, OF_EVENTUAL};
use crate::protocol::catalog::settings::COPY_OF;
use crate::protocol::id::{ItemKey, TableId};
use crate::source::{Cluster, Found, Source};
use crate::view::{Module, Ready, View};

/// The reconciler whose numbers `counter` goes on with.
const EVENTUAL_COUNTER: &str = "pn-counter";
const STRICT_COUNTER: &str = "counter";
/// What the new table does not take over from the old one.
const NOT_TAKEN: [&str; 6] =
    ["name", "folds_with", "restoring", "moved_to", "check_values", consistency::NAME];

/// The new table.
pub struct Target {
    pub name: String,
    /// The value of its setting `restoring`.
    pub run: String,
    /// Whether an earlier run has begun to fill it.
    pub resumed: bool,
    pub form: Form,
    /// The old table's items as its clients see them.
    pub view: View,
}

/// What an item of the old table becomes.
pub enum Form {
    /// The value that clients see.
    Value,
    /// The state of the data type that both tables have.
    State,
    /// A number that the new table's data type sets.
    Number(Box<View>),
}

/// Makes the table, closed to clients until the value of `restoring` is gone.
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

/// The definition of a strict table like the old one.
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
        // There are no siblings to fold.
        _ => {
            json.remove("reconciler");
            json.remove("reconciler_digest");
        }
    }
    json.insert(consistency::NAME.to_owned(), json!("strict"));
    json.insert("restoring".to_owned(), json!(run));
    json
}

/// Closes a table that is there already. Returns whether an earlier run has begun to fill it.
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
            // An earlier run that is still under way ends with this.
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
        // Somebody may have written meanwhile.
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

/// What becomes of items, by the tables' modules.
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
