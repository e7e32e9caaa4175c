//! The settings of a table: all that there is to say about each, in one place.
//!
//! A setting is a field of [`TableDefinition`], its default, and an entry of [`SETTINGS`]. These
//! define the keys of the config file and of `/v1/tables`, with their checks and errors; the flags
//! of `kinfold table set`; the text of `/openapi.json`; and how a setting is stored and sent. A
//! test compares what `docs/config.md` says of settings with them. So a new setting takes
//!
//! 1. a field, a default and an entry here;
//! 2. `KINFOLD_PIN=1 cargo test -p kinfold-api settings`, which writes that page;
//! 3. the code that obeys it.

use std::sync::Arc;

use kinfold_attributes::schema::Schema;
use serde::{Deserialize, Serialize};

use super::consistency::{self, Consistency};
use super::{Digest, Indexes, QuorumSize, TableApi, table_spec, written};
use crate::access::Limits;
use crate::format::{self, FIRST};

/// How the value of `restoring` begins while `kinfold table copy` fills the table; the name of the
/// other table follows, then a comma.
pub const COPY_OF: &str = "copy of ";

/// How many actors a context keeps by default.
pub const DEFAULT_MAX_ACTORS: u32 = 20;

/// What an operator defines about a table; [`SETTINGS`] says what each setting does. People write
/// it as JSON and TOML, see `written.rs`; `format/` stores and sends it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct TableDefinition {
    pub n: u32,
    #[serde(with = "written::replicas")]
    pub r: QuorumSize,
    #[serde(with = "written::replicas")]
    pub w: QuorumSize,
    /// The reconciler's name; with none, clients get the siblings.
    #[serde(with = "written::reconciler")]
    pub reconciler: Option<Arc<str>>,
    /// The digest of the module to fold with, whatever the reconciler's current one is.
    #[serde(with = "written::digest", skip_serializing_if = "Option::is_none")]
    pub reconciler_digest: Option<Digest>,
    #[serde(deserialize_with = "written::bytes")]
    pub max_value_bytes: u64,
    /// None: 16, or 1 when the module calls itself eager.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub fold_above: Option<u32>,
    pub max_siblings: u32,
    pub max_actors: u32,
    /// Whether only owners count towards quorums.
    #[serde(rename = "quorum", with = "written::strict")]
    pub strict: bool,
    pub sort_keys: bool,
    pub check_values: bool,
    /// How much of the cluster clients may use for the table.
    #[serde(skip_serializing_if = "Limits::is_none")]
    pub limits: Limits,
    /// After how many milliseconds a written value ends, unless the write says otherwise.
    #[serde(with = "written::span", skip_serializing_if = "Option::is_none")]
    pub expire_after: Option<u64>,
    /// For how many milliseconds every node keeps which items changed.
    #[serde(with = "written::kept", skip_serializing_if = "Option::is_none")]
    pub changes: Option<u64>,
    /// The run of a restore that fills the table; clients are refused until it is done.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub restoring: Option<Arc<str>>,
    /// What the table promises about its items; fixed when it is made.
    #[serde(skip_serializing_if = "Consistency::is_default")]
    pub consistency: Consistency,
    /// The table that takes this one's writes by now; clients that write here are told its name.
    #[serde(with = "written::table", skip_serializing_if = "Option::is_none")]
    pub moved_to: Option<Arc<str>>,
    /// For how many milliseconds a strict table keeps every change.
    #[serde(with = "written::history", skip_serializing_if = "Option::is_none")]
    pub history: Option<u64>,
    #[serde(skip_serializing_if = "Indexes::is_empty")]
    pub indexes: Indexes,
    #[serde(skip_serializing_if = "TableApi::is_default")]
    pub api: TableApi,
    /// What the DynamoDB API knows of its table.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub schema: Option<Arc<Schema>>,
    /// Represents a setting of the next release, for tests.
    #[cfg(feature = "next-release")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub next_release: Option<Arc<str>>,
}

impl Default for TableDefinition {
    fn default() -> Self {
        TableDefinition {
            n: 3,
            r: QuorumSize::Quorum,
            w: QuorumSize::Quorum,
            reconciler: None,
            reconciler_digest: None,
            max_value_bytes: 1 << 20,
            fold_above: None,
            max_siblings: 100,
            max_actors: DEFAULT_MAX_ACTORS,
            strict: false,
            sort_keys: false,
            check_values: false,
            limits: Limits::default(),
            expire_after: None,
            changes: None,
            restoring: None,
            consistency: Consistency::Eventual,
            moved_to: None,
            history: None,
            indexes: Indexes::default(),
            api: TableApi::Kinfold,
            schema: None,
            #[cfg(feature = "next-release")]
            next_release: None,
        }
    }
}

/// What the server knows about a setting apart from its field.
#[derive(Debug)]
pub struct SettingInfo {
    /// Its key in config files and JSON. The flag has hyphens instead of underscores.
    pub name: &'static str,
    /// The format version since which messages can carry it: [`format::NEWEST`] for a new one.
    pub since: u32,
    pub kind: Kind,
    /// What it does, in one line: for the command line, the description of the API and
    /// the docs.
    pub help: &'static str,
}

/// Which values a setting takes.
#[derive(Clone, Copy, Debug)]
pub enum Kind {
    /// A whole number from 1.
    Number { most: u64 },
    /// A size from 1 byte. `why` is the reason for the limit, which errors give.
    Bytes { most: u64, why: &'static str },
    /// How many of an item's copies: 1 to `n`, `"quorum"` or `"all"`.
    Copies,
    /// True or false.
    Flag,
    /// One of these words, of which the first is the default.
    Word(&'static [&'static str]),
    /// Text, such as a name.
    Text,
    /// The digest of a module.
    Digest,
    /// Rates by their names; see [`Limits`].
    Limits,
    /// Indexes by their names; see [`Indexes`].
    Indexes,
    /// A [`Schema`], which people do not write.
    Schema,
    /// A length of time, between these two.
    Span(&'static str, &'static str),
}

/// Every setting, in the order of the fields.
pub const SETTINGS: &[SettingInfo] = &[
    SettingInfo {
        name: "n",
        since: FIRST,
        // As many as a ring keeps of each preference list. `n` may exceed the present number of
        // nodes.
        kind: Kind::Number { most: 16 },
        help: "How many copies an item has",
    },
    SettingInfo {
        name: "r",
        since: FIRST,
        kind: Kind::Copies,
        help: "Copies that must answer a read: a number, quorum (a majority of n) or all",
    },
    SettingInfo {
        name: "w",
        since: FIRST,
        kind: Kind::Copies,
        help: "Copies that must store a write: a number, quorum (a majority of n) or all",
    },
    SettingInfo {
        name: "reconciler",
        since: FIRST,
        kind: Kind::Text,
        help: "The module that folds siblings; none gives them to clients",
    },
    SettingInfo {
        name: "reconciler_digest",
        since: FIRST,
        kind: Kind::Digest,
        help: "Fold with this version of the module instead of its current one",
    },
    SettingInfo {
        name: "max_value_bytes",
        since: FIRST,
        // A value travels in one frame, and every node on its way holds it in memory; larger values
        // belong in an object store.
        kind: Kind::Bytes { most: 16 << 20, why: "a value is held whole" },
        help: "The largest value, like 1MiB",
    },
    SettingInfo {
        name: "fold_above",
        since: FIRST,
        kind: Kind::Number { most: MAX_SIBLINGS },
        help: "Fold what is stored when there would be more siblings than this; if not set, 16, or \
               1 when the module is eager",
    },
    SettingInfo {
        name: "max_siblings",
        since: FIRST,
        kind: Kind::Number { most: MAX_SIBLINGS },
        help: "Refuse writes that would leave more siblings than this",
    },
    SettingInfo {
        name: "max_actors",
        since: FIRST,
        // Every actor is some 30 bytes in every row, message and token.
        kind: Kind::Number { most: 1_000 },
        help: "How many writers an item remembers",
    },
    SettingInfo {
        name: "quorum",
        since: FIRST,
        kind: Kind::Word(&["sloppy", "strict"]),
        help: "Whether stand-ins count towards quorums (sloppy) or only owners (strict)",
    },
    SettingInfo {
        name: "sort_keys",
        since: FIRST,
        kind: Kind::Flag,
        help: "Whether items have sort keys; fixed when the table is made",
    },
    SettingInfo {
        name: "check_values",
        since: 4,
        kind: Kind::Flag,
        help: "Whether a PUT of a value that the reconciler refuses gets 422",
    },
    SettingInfo {
        name: "limits",
        since: 4,
        kind: Kind::Limits,
        help: "How much may be used in a second, by all clients together",
    },
    SettingInfo {
        name: "expire_after",
        since: 4,
        kind: Kind::Span("1s", "100y"),
        help: "How long items live after their last write, like 30d; what was written before keeps \
               its end",
    },
    SettingInfo {
        name: "changes",
        since: 4,
        kind: Kind::Span("1m", "30d"),
        help: "For how long to keep which items changed, for readers of the table's changes",
    },
    SettingInfo {
        name: "restoring",
        since: 4,
        kind: Kind::Text,
        help: "Set by `kinfold restore` and `kinfold table copy` while they fill the table: clients \
               are refused until it is gone",
    },
    SettingInfo {
        name: consistency::NAME,
        since: 5,
        kind: Kind::Word(&["eventual", "strict"]),
        help: "Whether every node takes every write (eventual), or a majority of an item's nodes \
               agrees on one value (strict); fixed when the table is made",
    },
    SettingInfo {
        name: "moved_to",
        since: 5,
        kind: Kind::Text,
        help: "Set by `kinfold table copy --switch`: writes are refused with this table's name; \"\" \
               takes them again",
    },
    SettingInfo {
        name: "history",
        since: 5,
        kind: Kind::Span("1m", "35d"),
        help: "For how long a strict table keeps every change, with the old value",
    },
    SettingInfo {
        name: "indexes",
        since: 5,
        kind: Kind::Indexes,
        help: "All indexes of a strict table: by which fields of their values items are looked up",
    },
    SettingInfo {
        name: "api",
        since: 5,
        kind: Kind::Word(&["kinfold", "dynamodb"]),
        help: "Set by `CreateTable` of the DynamoDB API, through which alone the table is written then",
    },
    SettingInfo {
        name: "schema",
        since: 5,
        kind: Kind::Schema,
        help: "Set by the DynamoDB API: the keys, indexes, stream and tags of its table",
    },
    #[cfg(feature = "next-release")]
    SettingInfo {
        name: "next_release",
        since: format::NEWEST,
        kind: Kind::Text,
        help: "Stands for a setting of the next release",
    },
];

/// The most siblings of an item, because they are read, shown and folded together.
const MAX_SIBLINGS: u64 = 10_000;

impl TableDefinition {
    /// Whether a read needs every one of several copies, so that it fails when one of their nodes
    /// is away.
    pub fn reads_need_all(&self) -> bool {
        self.n > 1 && self.r.resolve(self.n) == Some(self.n)
    }

    /// The oldest format version that knows every setting in use.
    pub fn since(&self) -> u32 {
        self.needed().map_or(format::FIRST, |(_, since)| since)
    }

    /// The setting in use that the fewest releases know, and the format version since which they
    /// do; none where every release knows all settings in use.
    pub fn needed(&self) -> Option<(Arc<str>, u32)> {
        let defaults = table_spec::to_values(&TableDefinition::default());
        let values = table_spec::to_values(self).into_iter();
        values
            .filter(|value| !defaults.contains(value))
            .filter_map(|(name, _)| Some((table_spec::since(&name)?, name)))
            .filter(|(since, _)| *since > format::FIRST)
            .max()
            .map(|(since, name)| (name, since))
    }
}
