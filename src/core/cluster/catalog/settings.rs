//! The single source of truth for table settings.
//!
//! A setting consists of a field of [`TableDefinition`], its default, and an entry in [`SETTINGS`].
//! These determine the keys of the config file and `/v1/tables` with their validation and errors,
//! the flags of `kinfold table set`, the text of `/openapi.json`, and the stored and wire
//! encodings. A test checks `docs/reference/table-settings.md` against them.
//!
//! To add a setting:
//!
//! 1. Add a field, a default and an entry here.
//! 2. Run `KINFOLD_PIN=1 cargo test -p kinfold-api settings` to regenerate that page.
//! 3. Implement the setting.

use std::sync::Arc;

use kinfold_attributes::schema::Schema;
use serde::{Deserialize, Serialize};

use super::api::MAX_STREAM_SHARDS;
use super::consistency::{self, Consistency};
use super::{Digest, Indexes, JsonSchema, ModuleOptions, QuorumSize, TableApi, setting_serde};
use crate::access::RateLimits;

/// Prefix of the `restoring` setting while `kinfold table copy` populates the table. The source
/// table's name and a comma follow the prefix.
pub const COPY_SOURCE_PREFIX: &str = "copy of ";

/// Name of the table setting that prevents the table's deletion.
pub const DELETION_PROTECTION_SETTING: &str = "deletion_protection";

/// Name of the table setting that rejects client writes.
pub const READ_ONLY_SETTING: &str = "read_only";

/// Default limit on the number of actors in a causal context.
pub const DEFAULT_MAX_ACTORS: u32 = 20;

/// A table's settings, each described in [`SETTINGS`]. The serde implementation is the user-facing
/// JSON and TOML form; the `format` module defines the stored and wire encodings.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct TableDefinition {
    pub n: u32,
    #[serde(with = "setting_serde::replicas")]
    pub r: QuorumSize,
    #[serde(with = "setting_serde::replicas")]
    pub w: QuorumSize,
    /// The reconciler's name. If `None`, reads return all siblings.
    #[serde(with = "setting_serde::reconciler")]
    pub reconciler: Option<Arc<str>>,
    /// Pins the table to this module version instead of the reconciler's current one.
    #[serde(with = "setting_serde::digest", skip_serializing_if = "Option::is_none")]
    pub reconciler_digest: Option<Digest>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reconciler_options: Option<ModuleOptions>,
    #[serde(deserialize_with = "setting_serde::bytes")]
    pub max_value_bytes: u64,
    /// Sibling count above which a write merges the item's stored siblings. Defaults to 16, or to 1
    /// if the module requests merging on every write.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub fold_above: Option<u32>,
    pub max_siblings: u32,
    pub max_actors: u32,
    /// Whether only primaries count toward quorums (strict instead of sloppy quorum).
    #[serde(rename = "quorum", with = "setting_serde::strict")]
    pub strict: bool,
    pub sort_keys: bool,
    pub check_values: bool,
    /// Cluster-wide rate limits for the table.
    #[serde(skip_serializing_if = "RateLimits::is_unlimited")]
    pub limits: RateLimits,
    /// Default TTL in milliseconds, for writes that do not set their own.
    #[serde(with = "setting_serde::duration", skip_serializing_if = "Option::is_none")]
    pub expire_after: Option<u64>,
    /// Change feed retention in milliseconds. `None` disables the change feed.
    #[serde(
        with = "setting_serde::change_feed_retention",
        skip_serializing_if = "Option::is_none"
    )]
    pub changes: Option<u64>,
    /// Identifies the restore that is populating the table. Client requests are rejected until it
    /// finishes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub restoring: Option<Arc<str>>,
    /// The table's consistency model, fixed at creation.
    #[serde(skip_serializing_if = "Consistency::is_default")]
    pub consistency: Consistency,
    /// Name of the table that replaces this one. Writes are rejected with an error that names the
    /// replacement.
    #[serde(with = "setting_serde::table", skip_serializing_if = "Option::is_none")]
    pub moved_to: Option<Arc<str>>,
    /// Retention of a strict table's full change history, in milliseconds.
    #[serde(with = "setting_serde::history", skip_serializing_if = "Option::is_none")]
    pub history: Option<u64>,
    #[serde(skip_serializing_if = "Indexes::is_empty")]
    pub indexes: Indexes,
    #[serde(skip_serializing_if = "TableApi::is_default")]
    pub api: TableApi,
    /// The schema of a table created through the DynamoDB API.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub schema: Option<Arc<Schema>>,
    /// Whether a native table is protected against deletion. A DynamoDB table stores this in its
    /// schema, as in release 0.3. [`Self::is_deletion_protected`] covers both.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub deletion_protection: bool,
    /// The JSON Schema that every written value must match.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub json_schema: Option<JsonSchema>,
    /// Name of the module that must accept every write.
    #[serde(
        deserialize_with = "setting_serde::validator",
        skip_serializing_if = "Option::is_none"
    )]
    pub validator: Option<Arc<str>>,
    /// Whether both APIs reject client writes. Replication and restores can still store items.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub read_only: bool,
    /// Name of the replication that fills this strict table from another cluster.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub standby: Option<Arc<str>>,
    /// The minimum number of open shards of a DynamoDB stream.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub stream_shards: Option<u32>,
    /// How long a shard of a DynamoDB stream stays open, in milliseconds.
    #[serde(with = "setting_serde::stream_rollover", skip_serializing_if = "Option::is_none")]
    pub stream_rollover: Option<u64>,
}

impl Default for TableDefinition {
    fn default() -> Self {
        TableDefinition {
            n: 3,
            r: QuorumSize::Quorum,
            w: QuorumSize::Quorum,
            reconciler: None,
            reconciler_digest: None,
            reconciler_options: None,
            max_value_bytes: 1 << 20,
            fold_above: None,
            max_siblings: 100,
            max_actors: DEFAULT_MAX_ACTORS,
            strict: false,
            sort_keys: false,
            check_values: false,
            limits: RateLimits::default(),
            expire_after: None,
            changes: None,
            restoring: None,
            consistency: Consistency::Eventual,
            moved_to: None,
            history: None,
            indexes: Indexes::default(),
            api: TableApi::Kinfold,
            schema: None,
            deletion_protection: false,
            json_schema: None,
            validator: None,
            read_only: false,
            standby: None,
            stream_shards: None,
            stream_rollover: None,
        }
    }
}

/// Metadata of a table setting.
#[derive(Debug)]
pub struct SettingInfo {
    /// The setting's key in config files and JSON. Its flag uses hyphens instead of underscores.
    pub name: &'static str,
    pub introduced: Introduced,
    pub kind: SettingType,
    /// One-line description for `--help`, the OpenAPI document and the manual.
    pub help: &'static str,
}

/// The release that introduced a table setting, as far as that still matters.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Introduced {
    /// Release 0.1. The catalog stores the setting even if it has its default value.
    First,
    /// A later release, up to the previous one. The catalog stores the default value as `null`.
    Later,
    /// This release. Like `Later`, but the setting is rejected until the upgrade is complete.
    Now,
}

/// The type and valid range of a table setting.
#[derive(Clone, Copy, Debug)]
pub enum SettingType {
    /// An integer from 1 to `max`.
    Number { max: u64 },
    /// A size from 1 to `max` bytes. Error messages give `reason` for the limit.
    Bytes { max: u64, reason: &'static str },
    /// A number of replicas: 1 to `n`, `"quorum"` or `"all"`.
    Quorum,
    /// A boolean.
    Flag,
    /// One of the listed keywords. The first is the default.
    Choice(&'static [&'static str]),
    /// A string, such as a name.
    Text,
    /// The digest of a module.
    Digest,
    /// Rate limits by name; see [`RateLimits`].
    Limits,
    /// Secondary indexes by name; see [`Indexes`].
    Indexes,
    /// A [`Schema`], which the DynamoDB API sets.
    Schema,
    /// A [`JsonSchema`] document.
    JsonSchema,
    /// A JSON object; see [`ModuleOptions`].
    Options,
    /// A duration between the given minimum and maximum.
    Duration(&'static str, &'static str),
}

/// All table settings, in the field order of [`TableDefinition`].
pub const SETTINGS: &[SettingInfo] = &[
    SettingInfo {
        name: "n",
        introduced: Introduced::First,
        // `n` may exceed the current number of nodes.
        kind: SettingType::Number { max: super::MAX_REPLICATION_FACTOR as u64 },
        help: "Number of replicas of each item",
    },
    SettingInfo {
        name: "r",
        introduced: Introduced::First,
        kind: SettingType::Quorum,
        help: "Replicas that must respond to a read: a number, quorum (a majority of n) or all",
    },
    SettingInfo {
        name: "w",
        introduced: Introduced::First,
        kind: SettingType::Quorum,
        help: "Replicas that must store a write: a number, quorum (a majority of n) or all",
    },
    SettingInfo {
        name: "reconciler",
        introduced: Introduced::First,
        kind: SettingType::Text,
        help: "The module that merges siblings; with `none`, clients get all siblings",
    },
    SettingInfo {
        name: "reconciler_digest",
        introduced: Introduced::First,
        kind: SettingType::Digest,
        help: "Merge with this version of the module instead of its current one",
    },
    SettingInfo {
        name: "reconciler_options",
        introduced: Introduced::Later,
        kind: SettingType::Options,
        help: "A JSON object that configures the module, such as the field policies of `json`",
    },
    SettingInfo {
        name: "max_value_bytes",
        introduced: Introduced::First,
        // Limit values to 16 MiB, because a value is sent in one frame and buffered in memory by
        // every node on its path. Larger values belong in an object store.
        kind: SettingType::Bytes { max: 16 << 20, reason: "each value must fit in memory" },
        help: "Maximum value size, like 1MiB",
    },
    SettingInfo {
        name: "fold_above",
        introduced: Introduced::First,
        kind: SettingType::Number { max: MAX_SIBLINGS },
        help: "Merge stored siblings when their number would exceed this; defaults to 16, to 1 \
             when the module is eager, and to never when it failed the law check",
    },
    SettingInfo {
        name: "max_siblings",
        introduced: Introduced::First,
        kind: SettingType::Number { max: MAX_SIBLINGS },
        help: "Reject writes that would leave more siblings than this",
    },
    SettingInfo {
        name: "max_actors",
        introduced: Introduced::First,
        // Cap the number of writers in a causal context: each adds about 30 bytes to every row,
        // message and context token.
        kind: SettingType::Number { max: 1_000 },
        help: "Maximum number of writers in an item's causal context",
    },
    SettingInfo {
        name: "quorum",
        introduced: Introduced::First,
        kind: SettingType::Choice(&["sloppy", "strict"]),
        help: "Whether fallback nodes count towards quorums (sloppy) or only primaries (strict)",
    },
    SettingInfo {
        name: "sort_keys",
        introduced: Introduced::First,
        kind: SettingType::Flag,
        help: "Whether items have sort keys; fixed when the table is created",
    },
    SettingInfo {
        name: "check_values",
        introduced: Introduced::Later,
        kind: SettingType::Flag,
        help: "Whether the reconciler validates the value of each PUT; an invalid value is \
             rejected with HTTP 422",
    },
    SettingInfo {
        name: "limits",
        introduced: Introduced::Later,
        kind: SettingType::Limits,
        help: "Rate limits per second, shared by all clients",
    },
    SettingInfo {
        name: "expire_after",
        introduced: Introduced::Later,
        kind: SettingType::Duration("1s", "100y"),
        help: "Default TTL, counted from an item's last write, like 30d; existing items keep their \
             expiry time",
    },
    SettingInfo {
        name: "changes",
        introduced: Introduced::Later,
        kind: SettingType::Duration("1m", "30d"),
        help: "Retention period of the change feed",
    },
    SettingInfo {
        name: "restoring",
        introduced: Introduced::Later,
        kind: SettingType::Text,
        help: "Identifies the `kinfold restore` or `kinfold table copy` run that is loading data \
             into the table; client requests are rejected while this is set",
    },
    SettingInfo {
        name: consistency::CONSISTENCY_SETTING,
        introduced: Introduced::Later,
        kind: SettingType::Choice(&["eventual", "strict"]),
        help: "Whether every replica accepts writes (eventual) or requests are linearizable \
             through Raft (strict); fixed when the table is created",
    },
    SettingInfo {
        name: "moved_to",
        introduced: Introduced::Later,
        kind: SettingType::Text,
        help: "Name of the table that replaces this one, set by `kinfold table copy --switch`. \
             Writes are rejected with an error that names the replacement; set to \"\" to \
             accept writes again",
    },
    SettingInfo {
        name: "history",
        introduced: Introduced::Later,
        kind: SettingType::Duration("1m", "35d"),
        help: "Retention period of a strict table's history: every change, with the old value",
    },
    SettingInfo {
        name: "indexes",
        introduced: Introduced::Later,
        kind: SettingType::Indexes,
        help: "All secondary indexes of a strict table, with the fields that each one indexes",
    },
    SettingInfo {
        name: "api",
        introduced: Introduced::Later,
        kind: SettingType::Choice(&["kinfold", "dynamodb"]),
        help: "Set by `CreateTable` of the DynamoDB API; the table can then be written only \
             through that API",
    },
    SettingInfo {
        name: "schema",
        introduced: Introduced::Later,
        kind: SettingType::Schema,
        help: "Keys, indexes, stream and tags of a DynamoDB table; set by the DynamoDB API",
    },
    SettingInfo {
        name: DELETION_PROTECTION_SETTING,
        introduced: Introduced::Later,
        kind: SettingType::Flag,
        help: "Whether requests to delete the table are rejected; `DeletionProtectionEnabled` in \
             the DynamoDB API",
    },
    SettingInfo {
        name: "json_schema",
        introduced: Introduced::Later,
        kind: SettingType::JsonSchema,
        help: "A JSON Schema that every written value must match",
    },
    SettingInfo {
        name: "validator",
        introduced: Introduced::Later,
        kind: SettingType::Text,
        help: "The module that validates writes and deletes; `none` removes the validator",
    },
    SettingInfo {
        name: READ_ONLY_SETTING,
        introduced: Introduced::Later,
        kind: SettingType::Flag,
        help: "Whether client writes and deletes are rejected, in both APIs",
    },
    SettingInfo {
        name: "standby",
        introduced: Introduced::Later,
        kind: SettingType::Text,
        help: "Name of the replication that keeps this table as a standby; set automatically",
    },
    SettingInfo {
        name: "stream_shards",
        introduced: Introduced::Later,
        kind: SettingType::Number { max: MAX_STREAM_SHARDS as u64 },
        help: "Open shards of a DynamoDB stream, rounded up to a power of two; defaults to 1. A \
             stream's shards split, but never merge",
    },
    SettingInfo {
        name: "stream_rollover",
        introduced: Introduced::Later,
        kind: SettingType::Duration("1s", "1d"),
        help: "How long a shard of a DynamoDB stream stays open; defaults to 4h",
    },
];

/// Upper limit on siblings per item, because they are read, returned and merged together.
const MAX_SIBLINGS: u64 = 10_000;

impl TableDefinition {
    /// Returns the options that the validator receives: the reconciler's, if both are one module.
    pub fn validator_options(&self) -> Option<ModuleOptions> {
        self.reconciler_options.clone().filter(|_| self.validator == self.reconciler)
    }

    /// Returns whether deletion protection is enabled, through either API.
    pub fn is_deletion_protected(&self) -> bool {
        self.schema.as_ref().map_or(self.deletion_protection, |schema| schema.is_protected)
    }

    /// Returns the definition with deletion protection enabled or disabled.
    pub fn with_deletion_protection(mut self, is_enabled: bool) -> Self {
        self.deletion_protection = is_enabled && self.schema.is_none();
        if let Some(schema) = &mut self.schema {
            Arc::make_mut(schema).is_protected = is_enabled;
        }
        self
    }

    /// Returns whether R = N > 1, so that reads fail if any replica is down.
    pub fn reads_need_all_replicas(&self) -> bool {
        self.n > 1 && self.r.resolve(self.n) == Some(self.n)
    }

    /// Returns a setting in use that the previous release lacks.
    pub fn new_setting(&self) -> Option<&'static str> {
        let mut new = SETTINGS.iter().filter(|info| info.introduced == Introduced::Now);
        let is_set = |name: &str| self.to_json().get(name) != Self::default().to_json().get(name);
        let options =
            self.reconciler_options.as_ref().filter(|_| self.reconciler.as_deref() == Some("json"));
        let new_policy = options.filter(|it| it.has_index_policy()).map(|_| "reconciler_options");
        new.find(|info| is_set(info.name)).map(|info| info.name).or(new_policy)
    }
}
