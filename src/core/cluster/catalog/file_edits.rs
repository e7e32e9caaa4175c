//! The catalog's log of the edits that config files have made to a table.
//!
//! An edit reaches the nodes one at a time. The log lets the later nodes recognize it, so that they
//! do not undo a change that was made in between. It is kept in hidden settings, which earlier
//! releases preserve and ignore.
//!
//! Each setting has its own log. An edit appends to all of the table's logs, so the entries of one
//! *age*, counted from the newest, are one version of the section.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::settings::SETTINGS;
use super::{Catalog, Digest};

/// The hidden setting of a table that a config file has created or edited.
pub(super) const DECLARED_SETTING: &str = "config file";
/// The bit that replaces [`DECLARED_SETTING`] in the version of a dropped table. Such an entry has
/// no settings, and a new field would prevent a downgrade.
pub(super) const DECLARED_VERSION_BIT: u64 = 1 << 48;
/// Maximum number of logged edits per table, at about 50 bytes per setting. A node whose file lags
/// further behind takes an old edit for a new one.
pub(crate) const MAX_LOGGED_EDITS: usize = 16;

/// Identifies what a file says about a setting: a hash of the value, or `None` if it is omitted.
pub(crate) type Fingerprint = Option<u64>;

/// Hashes a setting's JSON text, which can be too large to log.
pub(crate) fn fingerprint(json: Option<&String>) -> Fingerprint {
    let Digest(hash) = Digest::of(json?.as_bytes());
    hash.first_chunk().copied().map(u64::from_be_bytes)
}

/// A file that `kinfold config apply` has deployed.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct DeclaringFile {
    /// Identifies the file across its versions.
    pub name: String,
    /// True unless the file is a node's config file, or has the name of one. A partial file does
    /// not reset the settings of other files.
    pub is_partial: bool,
}

impl DeclaringFile {
    /// Maximum length of a name, which is stored with each setting.
    const MAX_NAME_BYTES: usize = 64;

    /// Identifies a file without its directory, which differs between checkouts. A name that is long,
    /// or would need escaping in a header, is replaced by its digest.
    pub fn new(path: &str, is_partial: bool) -> Self {
        let name = path.rsplit(['/', '\\']).next().unwrap_or_default();
        let is_plain = name.len() <= Self::MAX_NAME_BYTES
            && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-".contains(&byte));
        let hash = || format!("{:016x}", fingerprint(Some(&name.to_owned())).unwrap_or_default());
        DeclaringFile { name: if is_plain { name.to_owned() } else { hash() }, is_partial }
    }
}

/// The recent edits of one setting. They are numbered from 1, and a file's *position* is the number
/// of the last edit that it contains.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct EditLog {
    /// The number of the newest edit.
    last: u64,
    /// The old and the new value of each edit, newest first.
    edits: Vec<(Fingerprint, Fingerprint)>,
    /// The file that has declared the newest value, unless a node's reload has. Releases before 0.8
    /// drop it when they log an edit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub file: Option<DeclaringFile>,
}

impl EditLog {
    fn numbered(&self) -> impl Iterator<Item = (u64, (Fingerprint, Fingerprint))> {
        (1..=self.last).rev().zip(self.edits.iter().copied())
    }

    /// Returns the value that files declared last, or `None` if nothing is logged.
    pub fn newest(&self) -> Option<Fingerprint> {
        self.edits.first().map(|(_, new)| *new)
    }

    /// Returns the number of the edit of this age, if it left the setting at `value`.
    pub fn number_if(&self, age: usize, value: Fingerprint) -> Option<u64> {
        self.numbered().nth(age).filter(|(_, (_, new))| *new == value).map(|(number, _)| number)
    }

    /// Returns the latest position at which files had `value`, or `None` if no edit mentions it.
    pub fn position_of(&self, value: Fingerprint) -> Option<u64> {
        self.numbered().find_map(|(number, (old, new))| {
            if new == value { Some(number) } else { (old == value).then_some(number - 1) }
        })
    }

    /// Estimates the position of a file whose history is unknown. A file with an unknown value may
    /// be about to get the newest edit.
    pub fn estimate_position(&self, value: Fingerprint) -> u64 {
        self.position_of(value).unwrap_or(self.last.saturating_sub(1))
    }

    /// Appends an edit, and evicts the oldest one beyond [`MAX_LOGGED_EDITS`].
    fn push(&mut self, old: Fingerprint, new: Fingerprint) {
        self.last = self.last.saturating_add(1);
        self.edits.insert(0, (old, new));
        self.edits.truncate(MAX_LOGGED_EDITS);
    }
}

/// What a config file adds to a change of a table.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct FileEdit {
    /// The table's generation and version when the edit was planned. If they have changed since,
    /// an edit without a base does nothing, and must be planned again.
    pub(crate) planned_at: Option<(u64, u64)>,
    /// The new logs by setting.
    pub(crate) logs: BTreeMap<String, EditLog>,
}

fn log_setting(setting: &str) -> String {
    format!("{DECLARED_SETTING} {setting}")
}

impl Catalog {
    /// Returns a table's generation and version, or `None` if the name was never used.
    pub(crate) fn table_revision(&self, table: &str) -> Option<(u64, u64)> {
        self.tables.get(table).map(|table| (table.entry().generation, table.entry().version))
    }

    /// Returns whether a config file has created or edited the table, which may be dropped by now.
    pub(crate) fn is_declared_in_file(&self, table: &str) -> bool {
        self.tables.get(table).is_some_and(|table| match &table.entry().settings {
            Some(settings) => settings.contains_key(DECLARED_SETTING),
            None => table.entry().version & DECLARED_VERSION_BIT != 0,
        })
    }

    /// Returns the edits that config files have made to a setting since the table was created.
    fn edit_log(&self, table: &str, setting: &str) -> EditLog {
        let settings = self.tables.get(table).and_then(|table| table.entry().settings.as_ref());
        let log = settings.and_then(|settings| settings.get(log_setting(setting).as_str()));
        log.and_then(|log| serde_json::from_str(&log.value).ok()).unwrap_or_default()
    }

    /// Returns the log of each setting that has one.
    pub(crate) fn edit_logs(&self, table: &str) -> BTreeMap<String, EditLog> {
        let logs =
            SETTINGS.iter().map(|setting| (setting.name, self.edit_log(table, setting.name)));
        logs.filter(|(_, log)| log.last > 0).map(|(name, log)| (name.to_owned(), log)).collect()
    }

    /// Returns the edit that logs these old and new values. The other settings keep theirs.
    pub(crate) fn file_edit(
        &self,
        table: &str,
        changes: BTreeMap<String, (Fingerprint, Fingerprint)>,
    ) -> Box<FileEdit> {
        let mut logs = self.edit_logs(table);
        for (_, log) in logs.iter_mut().filter(|(setting, _)| !changes.contains_key(*setting)) {
            let value = log.newest().flatten();
            log.push(value, value);
        }
        for (setting, (old, new)) in changes {
            let log = logs.entry(setting).or_default();
            log.push(old, new);
            log.file = None;
        }
        Box::new(FileEdit { planned_at: self.table_revision(table), logs })
    }

    /// Stores the logs of an edit that has just been applied to the table.
    pub(super) fn record_file_edit(&mut self, table: &str, edit: &FileEdit) {
        let Some(table) = self.tables.get_mut(table) else { return };
        let version = table.entry().version;
        table.set_hidden_setting(DECLARED_SETTING, version, "true".into());
        for (setting, log) in &edit.logs {
            let json = serde_json::to_string(log).expect("a log encodes as JSON");
            table.set_hidden_setting(&log_setting(setting), version, json.into());
        }
    }
}
