//! Blocking client for the requests that backups, restores and table copies send to a cluster.
//!
//! Guarantees: transient failures are retried a bounded number of times, and errors name the
//! operation that failed.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use kinfold_api::history_holds::HoldRequest;
use kinfold_api::history_records::{HistoryWatermark, RECORDS_FORMAT_VERSION};
use kinfold_base::clock::Stopwatch;
use kinfold_base::logging;
use kinfold_causality::format;
use kinfold_causality::id::{ItemKey, Partition};
use kinfold_causality::siblings::StateHash;
use kinfold_client::http::HeaderName;
use kinfold_client::path::segment;
use kinfold_client::{Call, Client, ClientError, Reply, Request};
use kinfold_cluster::catalog::settings::DELETION_PROTECTION_SETTING;
use kinfold_cluster::catalog::{Digest, HoldAction, SettingsLog, TableDefinition};
use kinfold_protocol::format::backup_stream::{self, BackupRecord, MEDIA_TYPE, PartitionHashes};
use kinfold_reconcile::registry::is_built_in;
use kinfold_strict::request::{ChangeBatch, Version};
use serde_json::{Map, Value};
use tokio::runtime::Handle;
use tokio::sync::mpsc::unbounded_channel;

use crate::clocks::{ClusterClock, offset_from_date_header};
use crate::commit::NON_SETTING_KEYS;
use crate::resolver::ReconcilerModule;
use crate::{BackupError, host};

/// Maximum number of attempts per request, chosen so that the retries outlast a node restart.
const MAX_ATTEMPTS: u32 = 30;
/// Default delay between attempts.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// Upper bound on how long the client honors a `Retry-After` header. Does not apply to HTTP 429
/// responses.
const MAX_RETRY_DELAY: Duration = Duration::from_secs(10);
/// HTTP status of a rate-limited request. Such a request is retried for up to
/// `MAX_RATE_LIMIT_WAIT`, which lets a 500-item batch through even under a rate limit as low as one
/// item per seven seconds.
const TOO_MANY_REQUESTS: u16 = 429;
const MAX_RATE_LIMIT_WAIT: Duration = Duration::from_secs(3_600);
/// Server-side timeout for reading or writing one page of items. The timeout is long because nodes
/// throttle scans as background work.
const PAGE_TIMEOUT_MS: &str = "20000";

/// A blocking client for one cluster, with retries.
#[derive(Clone)]
pub struct ClusterClient {
    client: Client,
    runtime: Handle,
    max_attempts: u32,
    /// Whether requests run at background priority, yielding to client traffic.
    low_priority: bool,
}

/// Status of a cluster member, as reported by the queried node.
#[derive(Clone, Debug)]
pub struct MemberStatus {
    pub name: String,
    pub is_up: bool,
    /// Number of hints that the queried node holds for this member.
    pub pending_hints: u64,
}

/// Identity and size of a cluster.
#[derive(Clone, Debug, Default)]
pub struct ClusterInfo {
    pub id: String,
    pub partitions: u32,
    pub node_count: u32,
    /// How far the local clock is ahead of the responding node's clock. `None` if the response has
    /// no usable `Date` header.
    pub clock_skew_us: Option<i64>,
}

/// Name and definition of a table in the cluster.
#[derive(Clone, Debug)]
pub struct TableInfo {
    pub name: String,
    /// The table definition, as the JSON that the cluster returned.
    pub json: Map<String, Value>,
    pub definition: TableDefinition,
}

/// Parameters for scanning one segment of a table.
#[derive(Clone, Debug)]
pub struct SegmentRequest<'a> {
    pub table: &'a str,
    /// One-based segment number and segment count: `(2, 8)` is the second of eight.
    pub segment: (u32, u32),
    pub read_quorum: u32,
    /// Whether to return only keys and state hashes, without values.
    pub hashes_only: bool,
    /// Whether a row that the only node cannot read is listed by its key, instead of failing the scan.
    pub skips_unreadable: bool,
    /// The total number of hash buckets and the buckets to read, or `None` for all. If set, the
    /// segment must be a single partition.
    pub buckets: Option<(u32, Arc<BTreeSet<u32>>)>,
}

impl SegmentRequest<'_> {
    fn build_request(&self) -> Request {
        let (segment_number, segment_count) = self.segment;
        Request::get(bulk_items_path(self.table))
            .query("segment", &format!("{segment_number}/{segment_count}"))
            .query("r", &self.read_quorum.to_string())
            .query("timeout_ms", PAGE_TIMEOUT_MS)
    }
}

impl ClusterClient {
    /// Wraps an async client. The methods block, so they must not be called from a thread of
    /// `runtime`.
    pub fn new(client: Client, runtime: Handle) -> Self {
        ClusterClient { client, runtime, max_attempts: MAX_ATTEMPTS, low_priority: true }
    }

    /// Returns a clone of this client whose requests are not throttled as background work. Used
    /// while application writes are blocked.
    pub fn with_foreground_priority(&self) -> Self {
        ClusterClient { low_priority: false, ..self.clone() }
    }

    /// Adds this client's priority to a bulk read or write request.
    fn apply_priority(&self, request: Request) -> Request {
        if self.low_priority { request } else { request.query("background", "false") }
    }

    /// Returns the wrapped asynchronous kinfold client.
    pub fn client(&self) -> &Client {
        &self.client
    }

    /// Blocks until the future completes.
    pub fn block_on<T>(&self, future: impl Future<Output = T>) -> T {
        host::block_on(&self.runtime, future)
    }

    fn sleep(&self, duration: Duration) {
        self.block_on(async { tokio::time::sleep(duration).await });
    }

    /// Performs an ordinary client write, retrying while it is rate limited.
    pub fn write<T: Send + 'static>(
        &self,
        build_write_call: impl Fn() -> Call<T>,
    ) -> Result<T, BackupError> {
        let mut rate_limit_wait = Duration::ZERO;
        loop {
            match self.block_on(build_write_call().into_future()) {
                Err(ClientError::Refused(problem))
                    if problem.status == TOO_MANY_REQUESTS
                        && rate_limit_wait < MAX_RATE_LIMIT_WAIT =>
                {
                    rate_limit_wait += RETRY_DELAY;
                    self.sleep(RETRY_DELAY);
                }
                result => return Ok(result?),
            }
        }
    }

    /// Returns a clone of this client that makes only one attempt per request.
    pub fn without_retries(&self) -> Self {
        ClusterClient { max_attempts: 1, ..self.clone() }
    }

    /// Sends a request and retries transient failures. A non-2xx response becomes an error that
    /// names `operation`.
    fn send(&self, operation: &str, request: Request) -> Result<Reply, BackupError> {
        // The caller has listed or created the table, but this request may reach a node that has
        // yet to learn of it.
        self.send_with_retries(operation, request, |error| {
            error.is_unavailable()
                || matches!(error, BackupError::Rejected { problem, .. } if problem.code == "no_such_table")
        })
    }

    fn send_with_retries(
        &self,
        operation: &str,
        request: Request,
        is_transient: fn(&BackupError) -> bool,
    ) -> Result<Reply, BackupError> {
        let mut attempts = 1;
        let mut rate_limit_wait = Duration::ZERO;
        loop {
            let result = self.block_on(self.client.send(request.clone()));
            let (error, retry_delay) = match result {
                Ok(reply) if reply.status.is_success() => return Ok(reply),
                Ok(reply) => {
                    let retry_after =
                        reply.header("retry-after").and_then(|text| text.parse().ok());
                    let (operation, problem) = (operation.to_owned(), Box::new(reply.problem()));
                    let retry_delay = retry_after.map_or(RETRY_DELAY, Duration::from_secs);
                    (BackupError::Rejected { operation, problem }, retry_delay)
                }
                Err(error) => (error.into(), RETRY_DELAY),
            };
            // Give up early on a quorum failure: another endpoint is more likely to help than
            // waiting.
            let is_quorum_failure = matches!(&error, BackupError::Rejected { problem, .. }
                if problem.code == "quorum_unmet");
            if !is_transient(&error)
                || attempts >= self.max_attempts
                || is_quorum_failure && attempts >= 3
            {
                return Err(error);
            }
            if attempts == 1 && matches!(error, BackupError::Client(_)) && self.max_attempts > 1 {
                logging::print_to_stderr(&format!("kinfold: {error}; retrying for 30 seconds"));
            }
            // Do not count rate-limited attempts towards `max_attempts`, because the server's token
            // bucket always refills eventually.
            let is_rate_limited = matches!(&error, BackupError::Rejected { problem, .. }
                if problem.status == TOO_MANY_REQUESTS);
            if is_rate_limited && rate_limit_wait < MAX_RATE_LIMIT_WAIT {
                rate_limit_wait += retry_delay;
                self.sleep(retry_delay);
                continue;
            }
            attempts += 1;
            self.sleep(retry_delay.min(MAX_RETRY_DELAY));
        }
    }

    fn send_for_json(&self, operation: &str, request: Request) -> Result<Value, BackupError> {
        Ok(self.send(operation, request)?.json()?)
    }

    /// Fetches the cluster's id, node count and partition count. Requires no specific permission.
    pub fn fetch_cluster_info(&self) -> Result<ClusterInfo, BackupError> {
        let reply = self.send("querying the cluster", Request::get("/v1/cluster/ring"))?;
        let ring: Value = reply.json()?;
        let node_count = ring["nodes"].as_array().map_or(0, Vec::len);
        let partitions = ring["partitions"].as_u64().unwrap_or_default();
        let id = ring["cluster"].as_str().ok_or_else(|| {
            BackupError::Unsupported(
                "the node reports no cluster id; check the endpoint".to_owned(),
            )
        })?;
        Ok(ClusterInfo {
            id: id.to_owned(),
            partitions: u32::try_from(partitions).unwrap_or_default().max(1),
            node_count: u32::try_from(node_count).unwrap_or(u32::MAX).max(1),
            clock_skew_us: reply.header("date").and_then(offset_from_date_header),
        })
    }

    /// Lists the cluster's tables.
    pub fn tables(&self) -> Result<Vec<TableInfo>, BackupError> {
        let response = self.send_for_json("listing the tables", Request::get("/v1/tables"))?;
        let tables = response["tables"].as_array().into_iter().flatten();
        let tables = tables.map(|table| {
            let mut json = table.as_object().cloned().unwrap_or_default();
            if json.contains_key("schema") {
                // The schema has the same flag, in a form that release 0.3 can restore.
                json.remove(DELETION_PROTECTION_SETTING);
            }
            let name = json.get("name").and_then(Value::as_str).unwrap_or_default();
            Ok(TableInfo { name: name.to_owned(), definition: parse_definition(&json)?, json })
        });
        tables.collect()
    }

    /// Downloads the table's reconciler module. Returns `None` if the table has no reconciler or it
    /// was deleted.
    pub fn download_table_module(
        &self,
        table: &TableInfo,
    ) -> Result<Option<ReconcilerModule>, BackupError> {
        let definition = &table.definition;
        self.download_module(definition.reconciler.as_deref(), definition.reconciler_digest)
    }

    /// Downloads the pinned or else the current version of a module. Returns `None` if `name` is
    /// `None` or the module was deleted.
    pub fn download_module(
        &self,
        name: Option<&str>,
        pinned_digest: Option<Digest>,
    ) -> Result<Option<ReconcilerModule>, BackupError> {
        let Some(name) = name else {
            return Ok(None);
        };
        let path = format!("/v1/reconcilers/{}", segment(name.as_bytes()));
        let operation = format!("reading the reconciler {name}");
        let response = match self.send_for_json(&operation, Request::get(&path)) {
            Err(BackupError::Rejected { problem, .. }) if problem.code == "no_such_reconciler" => {
                return Ok(None);
            }
            other => other?,
        };
        let pinned_digest = pinned_digest.as_ref().map(Digest::to_string);
        let current_digest = response["digest"].as_str().unwrap_or_default().to_owned();
        let digest = pinned_digest.unwrap_or(current_digest);
        let versions = response["versions"].as_array().into_iter().flatten();
        let built_in = versions
            .filter(|version| version["digest"] == *digest)
            .any(|version| version["built_in"] == true);
        let request = Request::get(path).query("digest", &digest);
        let request = request.header(kinfold_client::http::header::ACCEPT, "application/wasm")?;
        let bytes = self.send(&operation, request)?.body.to_vec();
        Ok(Some(ReconcilerModule {
            name: name.to_string(),
            digest,
            bytes,
            built_in,
            is_data_type: response["kind"] == "data-type",
        }))
    }

    /// Reads one page of a parallel scan segment. Returns the page's records, the next cursor
    /// (`None` after the last page) and the response size in bytes.
    pub fn scan_page(
        &self,
        segment_request: &SegmentRequest<'_>,
        cursor: Option<&str>,
    ) -> Result<(Vec<BackupRecord>, Option<String>, u64), BackupError> {
        let mut request = segment_request.build_request();
        if let Some((bucket_count, selected_buckets)) = &segment_request.buckets {
            let mut body = Vec::new();
            backup_stream::write(
                BackupRecord::BucketFilter(*bucket_count, (**selected_buckets).clone()),
                &mut body,
            );
            request = Request::post(request.path(), body).content_type(MEDIA_TYPE)?;
        }
        if segment_request.hashes_only {
            request = request.query("states", "true");
        }
        if segment_request.skips_unreadable {
            request = request.header(HeaderName::from_static("prefer"), "return=readable")?;
        }
        if let Some(cursor) = cursor {
            request = request.query("cursor", cursor);
        }
        self.fetch_records(
            &format!("reading table {}", segment_request.table),
            self.apply_priority(request),
        )
    }

    /// Returns, for each Raft group, a position in the table's change history at or after every
    /// completed write.
    pub fn fetch_history_watermark(&self, table: &str) -> Result<HistoryWatermark, BackupError> {
        self.request_history(table, String::new(), |bytes| {
            format::decode(bytes, RECORDS_FORMAT_VERSION).ok()
        })
    }

    /// Fetches the table's history records after the given cursors, one per Raft group. Groups with
    /// `None` are skipped.
    pub fn history_records(
        &self,
        table: &str,
        cursors: &[Option<Version>],
    ) -> Result<Vec<(Partition, ChangeBatch)>, BackupError> {
        self.request_history(table, serde_json::json!(cursors).to_string(), |bytes| {
            format::decode(bytes, RECORDS_FORMAT_VERSION).ok()
        })
    }

    /// Starts, renews or releases the history holds of strict tables.
    pub fn change_holds(&self, tables: &[Arc<str>], action: HoldAction) -> Result<(), BackupError> {
        let body = serde_json::json!(HoldRequest { tables: tables.to_vec(), action });
        let request = Request::post("/v1/history-holds", body.to_string());
        let operation = "recording the changes of strict tables";
        self.send(operation, request.content_type("application/json")?).map(drop)
    }

    /// Returns whether the cluster reports an unacknowledged loss of data.
    pub fn has_data_loss(&self) -> Result<bool, BackupError> {
        let status = self.send_for_json("checking for lost data", Request::get("/v1/cluster"))?;
        Ok(status["data_loss"].as_array().is_some_and(|losses| !losses.is_empty()))
    }

    /// Fetches the recent changes of a table's settings.
    pub fn settings_log(&self, table: &str) -> Result<SettingsLog, BackupError> {
        let request = Request::get(format!("{}/settings-log", table_path(table)));
        let operation = format!("reading the settings log of {table}");
        Ok(self.send_with_retries(&operation, request, BackupError::is_unavailable)?.json()?)
    }

    /// Makes a standby apply the rest of its last cut. Returns false if it has no cut.
    pub fn apply_last_cut(&self, table: &str) -> Result<bool, BackupError> {
        let request = Request::post(format!("{}/standby-barrier", table_path(table)), "");
        Ok(self.send_for_json(&format!("waiting for the standby {table}"), request)? == true)
    }

    /// Returns an upper bound of all versions that strict tables have issued.
    pub fn highest_version(&self, table: &str) -> Result<u64, BackupError> {
        let request = Request::get(format!("{}/version-counter", table_path(table)));
        Ok(self.send(&format!("reading the versions of {table}"), request)?.json()?)
    }

    /// Makes later writes to a strict table get versions above `version`.
    pub fn raise_versions(&self, table: &str, version: u64) -> Result<(), BackupError> {
        let path = format!("{}/version-counter", table_path(table));
        let request =
            Request::new(kinfold_client::http::Method::PUT, path).body(version.to_string());
        self.send_for_json(&format!("raising the versions of {table}"), request).map(drop)
    }

    /// Returns whether this cluster replicates the table from another one. Unlike the list of
    /// replications, this needs permissions on the table only.
    pub fn is_replicated(&self, table: &str) -> Result<bool, BackupError> {
        let request =
            Request::get(format!("{}/replication", table_path(table))).query("format", "1");
        let operation = format!("checking whether {table} is replicated");
        let description = self.send_for_json(&operation, request)?;
        Ok(description["inbound"].as_array().is_some_and(|inbound| !inbound.is_empty()))
    }

    fn request_history<T>(
        &self,
        table: &str,
        body: String,
        decode: impl Fn(&[u8]) -> Option<T>,
    ) -> Result<T, BackupError> {
        let operation = format!("reading the history of {table}");
        let path = format!("/v1/tables/{}/records", segment(table.as_bytes()));
        let decode_result = decode(&self.send(&operation, Request::post(path, body))?.body);
        decode_result.ok_or_else(|| {
            BackupError::Unsupported(format!(
                "{operation}: use the same kinfold release as the nodes"
            ))
        })
    }

    /// Reads items by key with read quorum `r`. For an item that does not exist, the result has a
    /// hash record without a value. The result may cover only some of the keys, but at least one.
    pub fn get_items(
        &self,
        table: &str,
        r: u32,
        keys: &[ItemKey],
    ) -> Result<Vec<BackupRecord>, BackupError> {
        let mut body = Vec::new();
        for key in keys {
            backup_stream::write(BackupRecord::ItemHash(key.clone(), StateHash::EMPTY), &mut body);
        }
        let request = Request::post(bulk_items_path(table), body)
            .query("r", &r.to_string())
            .query("timeout_ms", PAGE_TIMEOUT_MS);
        let request = self.apply_priority(request.content_type(MEDIA_TYPE)?);
        Ok(self.fetch_records(&format!("reading table {table}"), request)?.0)
    }

    /// Fetches the checksums of the scan segment's partitions. The node omits partitions for which
    /// it has no checksums.
    pub fn partition_checksums(
        &self,
        segment_request: &SegmentRequest<'_>,
    ) -> Result<Vec<PartitionHashes>, BackupError> {
        let request = segment_request.build_request().query("sums", "true");
        let (records, ..) =
            self.fetch_records(&format!("inspecting table {}", segment_request.table), request)?;
        let checksums = records.into_iter().filter_map(|record| match record {
            BackupRecord::BucketHashes(checksums) => Some(checksums),
            _ => None,
        });
        Ok(checksums.collect())
    }

    fn fetch_records(
        &self,
        operation: &str,
        request: Request,
    ) -> Result<(Vec<BackupRecord>, Option<String>, u64), BackupError> {
        let reply = self.send(operation, request)?;
        let mut unread_bytes = &reply.body[..];
        let mut records = Vec::new();
        loop {
            match backup_stream::read(&mut unread_bytes)? {
                Some(BackupRecord::End(cursor)) => {
                    return Ok((records, cursor, reply.body.len() as u64));
                }
                Some(record) => records.push(record),
                None => return Err(backup_stream::BackupStreamError::Truncated.into()),
            }
        }
    }

    /// Writes encoded items to a table that is being restored, with write quorum `w`.
    pub fn restore_items(&self, table: &str, w: u32, items: Bytes) -> Result<(), BackupError> {
        let request = Request::put(bulk_items_path(table), items)
            .query("w", &w.to_string())
            .query("timeout_ms", PAGE_TIMEOUT_MS);
        let request = request.content_type(MEDIA_TYPE)?;
        self.send(&format!("restoring table {table}"), request).map(drop)
    }

    /// Writes encoded items to the destination table of the table copy identified by `run_id`.
    pub fn copy_items(&self, table: &str, run_id: &str, items: Bytes) -> Result<(), BackupError> {
        let request = Request::put(bulk_items_path(table), items)
            .query("run", run_id)
            .query("timeout_ms", PAGE_TIMEOUT_MS);
        let request = self.apply_priority(request.content_type(MEDIA_TYPE)?);
        self.send(&format!("loading table {table}"), request).map(drop)
    }

    /// Creates a table whose `restoring` setting identifies this run. Fails if someone else has
    /// created the table in the meantime.
    pub fn put_table(&self, name: &str, json: &Map<String, Value>) -> Result<(), BackupError> {
        let request = Request::put(table_path(name), Value::Object(json.clone()).to_string())
            .content_type("application/json")?;
        let create = request.clone().header(kinfold_client::http::header::IF_NONE_MATCH, "*")?;
        let operation = format!("creating table {name}");
        let is_from_this_run = |table: &TableInfo| {
            let run_id = json.get("restoring").and_then(Value::as_str);
            let existing_id = table.definition.restoring.as_deref();
            table.name == name && existing_id.map(resumable_part) == run_id.map(resumable_part)
        };
        match self.send(&operation, create) {
            // An earlier attempt created the table, but may not have reached a majority. If it only
            // reserved a strict table's name, this request has completed that creation.
            Err(BackupError::Rejected { problem, .. })
                if problem.code == "precondition_failed"
                    && self.tables()?.iter().any(is_from_this_run) =>
            {
                self.send(&operation, request).map(drop)
            }
            result => result.map(drop),
        }
    }

    /// Deletes a table.
    pub fn delete_table(&self, name: &str) -> Result<(), BackupError> {
        let request = Request::delete(table_path(name)).query("confirm", name);
        let operation = format!("replacing the empty table {name}");
        self.send(&operation, request).map(drop)
    }

    /// Updates the given settings of a table and returns the response body.
    pub fn patch_table(&self, name: &str, settings: &Value) -> Result<Value, BackupError> {
        let patch = kinfold_client::http::Method::PATCH;
        let request = Request::new(patch, table_path(name)).body(settings.to_string());
        let operation = format!("changing table {name}");
        self.send_for_json(&operation, request.content_type("application/json")?)
    }

    /// Lists the cluster's members as the responding node sees them, excluding removed nodes.
    pub fn members(&self) -> Result<Vec<MemberStatus>, BackupError> {
        let response = self.send_for_json("querying the nodes", Request::get("/v1/cluster"))?;
        let members = response["members"].as_array().into_iter().flatten();
        let members = members.filter(|member| member["status"] != "removed");
        let members = members.map(|member| MemberStatus {
            name: member["node"].as_str().unwrap_or_default().to_owned(),
            is_up: member["up"] == true,
            pending_hints: member["hints"].as_u64().unwrap_or_default(),
        });
        Ok(members.collect())
    }

    /// Lists the cluster's access keys, with the hashes of their secrets.
    pub fn access_keys(&self) -> Result<Vec<Value>, BackupError> {
        let request = Request::get("/v1/access/keys").query("hashes", "true");
        let response = self.send_for_json("reading the access keys", request)?;
        Ok(response["keys"].as_array().cloned().unwrap_or_default())
    }

    /// Recreates a backed-up access key. Returns false if the cluster already has it, or has revoked it.
    pub fn restore_access_key(&self, key: &Value) -> Result<bool, BackupError> {
        let id = key["id"].as_str().unwrap_or_default();
        let mut body = Map::new();
        for name in ["name", "allow", "expires", "limits", "hash", "made_by"] {
            body.insert(name.to_owned(), key[name].clone());
        }
        body.extend(key.get("signing").map(|signing| ("signing".into(), signing.clone())));
        let path = format!("/v1/access/keys/{}", segment(id.as_bytes()));
        let operation = format!("restoring the access key {}", key["name"]);
        let request = Request::put(path, Value::Object(body).to_string());
        match self.send(&operation, request.content_type("application/json")?) {
            Err(BackupError::Rejected { problem, .. }) if problem.code == "key_exists" => Ok(false),
            result => result.map(|_| true),
        }
    }

    /// Returns the digest of a reconciler's current WASM module and the digests of all its module
    /// versions, or `None` if the reconciler does not exist.
    pub fn module_digests(&self, name: &str) -> Result<Option<(String, Vec<String>)>, BackupError> {
        let path = format!("/v1/reconcilers/{}", segment(name.as_bytes()));
        let response = match self.send_for_json("looking up a reconciler", Request::get(path)) {
            Err(BackupError::Rejected { problem, .. }) if problem.code == "no_such_reconciler" => {
                return Ok(None);
            }
            // Without read permission, assume that the module is missing. Uploading an existing
            // module is harmless.
            Err(BackupError::Rejected { problem, .. }) if problem.code == "forbidden" => {
                return Ok(Some((String::new(), Vec::new())));
            }
            other => other?,
        };
        let versions = response["versions"].as_array().into_iter().flatten();
        let extract_digest =
            |response: &Value| response["digest"].as_str().unwrap_or_default().to_owned();
        Ok(Some((extract_digest(&response), versions.map(extract_digest).collect())))
    }

    /// Returns the name and current digest of each module whose current version is not built in.
    pub fn uploaded_modules(&self) -> Result<BTreeMap<String, String>, BackupError> {
        let response =
            self.send_for_json("listing the modules", Request::get("/v1/reconcilers"))?;
        let modules = response["reconcilers"].as_array().into_iter().flatten();
        let modules = modules.filter_map(|module| {
            let (name, digest) = (module["name"].as_str()?, module["digest"].as_str()?);
            // A copy of a built-in module under another name is also marked as built in.
            let is_uploaded = module["built_in"] != true || !is_built_in(name);
            is_uploaded.then(|| (name.to_owned(), digest.to_owned()))
        });
        Ok(modules.collect())
    }

    /// Uploads a WASM module as an inactive version of its reconciler. Creates the reconciler if
    /// necessary.
    pub fn add_module(&self, module: &ReconcilerModule) -> Result<(), BackupError> {
        let request = upload_request(module)?.query("current", "false");
        self.send(&format!("adding the reconciler {}", module.name), request).map(drop)
    }

    /// Uploads a WASM module as the current version of its reconciler, even if it behaves
    /// differently from the version that it replaces.
    pub fn activate_module(&self, module: &ReconcilerModule) -> Result<(), BackupError> {
        let request = upload_request(module)?.query("confirm", &module.name);
        self.send(&format!("restoring the module {}", module.name), request).map(drop)
    }
}

fn upload_request(module: &ReconcilerModule) -> Result<Request, BackupError> {
    let path = format!("/v1/reconcilers/{}", segment(module.name.as_bytes()));
    // Ask the cluster to accept the module even if it fails the merge property checks (such as
    // commutativity), because the backed-up cluster already had this module.
    let request = Request::put(path, module.bytes.clone()).query("accept", "unlawful");
    Ok(request.content_type("application/wasm")?)
}

/// Checks that all endpoints belong to the cluster `cluster_id`, so that items of two clusters are
/// never mixed. Skips endpoints that do not respond within `timeout`. Returns a clock that
/// estimates the responding nodes' time.
pub fn check_endpoints(
    cluster_clients: &[ClusterClient],
    cluster_id: &str,
    timeout: Duration,
) -> Result<ClusterClock, BackupError> {
    let (sender, mut responses) = unbounded_channel();
    for cluster_client in cluster_clients {
        let (cluster_client, sender) = (cluster_client.clone(), sender.clone());
        // The thread is detached, so that a hung endpoint cannot block past the timeout.
        host::spawn(move || {
            sender.send(cluster_client.without_retries().fetch_cluster_info()).ok();
        });
    }
    drop(sender);
    let stopwatch = Stopwatch::start();
    let mut skews_us = Vec::new();
    loop {
        let remaining_time = timeout.saturating_sub(Duration::from_nanos(stopwatch.elapsed_ns()));
        let response = async { tokio::time::timeout(remaining_time, responses.recv()).await.ok()? };
        match cluster_clients[0].block_on(response) {
            Some(Ok(cluster)) if cluster.id != cluster_id => {
                let message =
                    "the endpoints belong to several clusters; specify nodes of a single cluster";
                return Err(BackupError::Unsupported(message.to_owned()));
            }
            Some(cluster) => {
                skews_us.extend(cluster.ok().and_then(|cluster| cluster.clock_skew_us))
            }
            None => return Ok(ClusterClock::from_offsets(skews_us)),
        }
    }
}

/// Parses a table definition from the JSON that the cluster returns.
pub fn parse_definition(json: &Map<String, Value>) -> Result<TableDefinition, BackupError> {
    let mut json = json.clone();
    for derived_key in NON_SETTING_KEYS {
        json.remove(derived_key);
    }
    TableDefinition::from_json(json).map_err(|error| {
        BackupError::Unsupported(format!(
            "a table has settings that this release does not support ({error}); use the same \
             kinfold release as the nodes"
        ))
    })
}

/// Returns the part of a run id that all attempts of a restore share: all but the start time. The id
/// of a table copy has no slash, and is returned whole.
fn resumable_part(run_id: &str) -> &str {
    run_id.rsplit_once('/').map_or(run_id, |(prefix, _)| prefix)
}

fn table_path(table: &str) -> String {
    format!("/v1/tables/{}", segment(table.as_bytes()))
}

fn bulk_items_path(table: &str) -> String {
    format!("{}/copies", table_path(table))
}
