//! Blocking client for the requests that backups, restores and table copies send to a cluster.
//!
//! Guarantees: transient failures are retried a bounded number of times, and errors name the
//! operation that failed.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::mpsc::channel;
use std::time::Duration;

use bytes::Bytes;
use kinfold_api::records::Settled;
use kinfold_client::path::segment;
use kinfold_client::{Call, Client, ClientError, Reply, Request};
use serde::de::DeserializeOwned;
use serde_json::{Map, Value};
use tokio::runtime::Handle;

use crate::BackupError;
use crate::clock::Stopwatch;
use crate::clocks::{ClusterClock, ahead_of};
use crate::logging;
use crate::protocol::catalog::{Digest, TableDefinition};
use crate::protocol::format::copies::{self, MEDIA_TYPE, PartitionSums, Piece};
use crate::protocol::id::ItemKey;
use crate::protocol::id::Partition;
use crate::protocol::siblings::StateHash;
use crate::protocol::strict::request::{Followed, Version};
use crate::view::Module;

/// Maximum attempts per request. With the retry delays, this covers a node restart.
const MAX_TRIES: u32 = 30;
/// Default delay between attempts.
const WAIT: Duration = Duration::from_secs(1);
/// Upper bound on a `Retry-After` delay, except when rate limited.
const MAX_WAIT: Duration = Duration::from_secs(10);
/// HTTP status of a rate-limited request. Such a request is retried for up to
/// `MAX_RATE_LIMIT_WAIT`, enough for a batch of 500 items at one item per seven seconds.
const TOO_MANY: u16 = 429;
const MAX_LIMITED: Duration = Duration::from_secs(3_600);
/// Server-side timeout for one page. It is long because nodes throttle scans as background work.
const PAGE_TIMEOUT_MS: &str = "20000";

/// A blocking client for one cluster, with retries.
#[derive(Clone)]
pub struct Source {
    client: Client,
    runtime: Handle,
    max_tries: u32,
    /// Whether requests run at background priority, yielding to client traffic.
    in_background: bool,
}

/// Status of a cluster member, as reported by the queried node.
#[derive(Clone, Debug)]
pub struct Member {
    pub name: String,
    pub is_up: bool,
    /// Number of hints that the queried node holds for this member.
    pub hints: u64,
}

/// Identity and size of a cluster.
#[derive(Clone, Debug, Default)]
pub struct Cluster {
    pub id: String,
    pub partitions: u32,
    pub members: u32,
    /// How far the local clock is ahead of the responding node's clock. `None` if the response has
    /// no usable `Date` header.
    pub ahead_us: Option<i64>,
}

/// Name and definition of a table in the cluster.
#[derive(Clone, Debug)]
pub struct Found {
    pub name: String,
    /// The table definition, as the JSON that the cluster returned.
    pub json: Map<String, Value>,
    pub definition: TableDefinition,
}

/// Parameters for scanning one segment of a table.
#[derive(Clone, Debug)]
pub struct Part<'a> {
    pub table: &'a str,
    /// One-based segment number and segment count: `(2, 8)` is the second of eight.
    pub segment: (u32, u32),
    pub r: u32,
    /// Whether to return only keys and state hashes, without values.
    pub states: bool,
    /// The total number of hash buckets and the buckets to read, or `None` for all. If set, the
    /// segment must be a single partition.
    pub buckets: Option<(u32, Arc<BTreeSet<u32>>)>,
}

impl Part<'_> {
    fn request(&self) -> Request {
        let (at, of) = self.segment;
        Request::get(copies_of(self.table))
            .query("segment", &format!("{at}/{of}"))
            .query("r", &self.r.to_string())
            .query("timeout_ms", PAGE_TIMEOUT_MS)
    }
}

impl Source {
    /// Wraps an async client. The methods block, so they must not be called from a thread of
    /// `runtime`.
    pub fn new(client: Client, runtime: Handle) -> Self {
        Source { client, runtime, max_tries: MAX_TRIES, in_background: true }
    }

    /// Returns a copy whose requests are not throttled as background work, for use while clients
    /// are blocked.
    pub fn urgent(&self) -> Self {
        Source { in_background: false, ..self.clone() }
    }

    /// Adds this client's priority to a bulk read or write request.
    fn paced(&self, request: Request) -> Request {
        match self.in_background {
            true => request,
            false => request.query("background", "false"),
        }
    }

    /// Returns the underlying client, for typed calls.
    pub fn client(&self) -> &Client {
        &self.client
    }

    /// Blocks until the future completes.
    pub fn wait<T>(&self, answer: impl Future<Output = T>) -> T {
        self.runtime.block_on(answer)
    }

    /// Performs an ordinary client write, retrying while it is rate limited.
    pub fn write<T: Send + 'static>(&self, call: impl Fn() -> Call<T>) -> Result<T, BackupError> {
        let mut limited = Duration::ZERO;
        loop {
            match self.wait(call().into_future()) {
                Err(ClientError::Refused(problem))
                    if problem.status == TOO_MANY && limited < MAX_LIMITED =>
                {
                    limited += WAIT;
                    std::thread::sleep(WAIT);
                }
                written => return Ok(written?),
            }
        }
    }

    /// Returns a copy that makes only one attempt per request.
    pub fn impatient(&self) -> Self {
        Source { max_tries: 1, ..self.clone() }
    }

    /// Sends a request and retries transient failures. A non-2xx response becomes an error that
    /// names `operation`.
    fn send(&self, what: &str, request: Request) -> Result<Reply, BackupError> {
        let mut tries = 1;
        let mut limited = Duration::ZERO;
        loop {
            let sent = self.runtime.block_on(self.client.send(request.clone()));
            let (error, wait) = match sent {
                Ok(reply) if reply.status.is_success() => return Ok(reply),
                Ok(reply) => {
                    let after = reply.header("retry-after").and_then(|text| text.parse().ok());
                    let (what, problem) = (what.to_owned(), Box::new(reply.problem()));
                    let wait = after.map_or(WAIT, Duration::from_secs);
                    (BackupError::Refused { what, problem }, wait)
                }
                Err(error) => (error.into(), WAIT),
            };
            // Give up early on a quorum failure: another endpoint is more likely to help than
            // waiting.
            let is_unmet = matches!(&error, BackupError::Refused { problem, .. }
                if problem.code == "quorum_unmet");
            if !error.is_unavailable() || tries >= self.max_tries || is_unmet && tries >= 3 {
                return Err(error);
            }
            if tries == 1 && matches!(error, BackupError::Client(_)) && self.max_tries > 1 {
                logging::say(&format!("kinfold: {error}; trying again for half a minute"));
            }
            // Rate-limited attempts do not count towards the maximum, because the token bucket
            // always refills eventually.
            let is_limited = matches!(&error, BackupError::Refused { problem, .. }
                if problem.status == TOO_MANY);
            if is_limited && limited < MAX_LIMITED {
                limited += wait;
                std::thread::sleep(wait);
                continue;
            }
            tries += 1;
            std::thread::sleep(wait.min(MAX_WAIT));
        }
    }

    fn json(&self, what: &str, request: Request) -> Result<Value, BackupError> {
        Ok(self.send(what, request)?.json()?)
    }

    /// Fetches the cluster's id and size. Any access key may read them.
    pub fn cluster(&self) -> Result<Cluster, BackupError> {
        let too_old = || {
            BackupError::Unfit(
                "the node does not say which cluster it is in: it is of 0.1; upgrade all nodes first"
                    .to_owned(),
            )
        };
        let reply = match self.send("looking at the cluster", Request::get("/v1/cluster/ring")) {
            Err(BackupError::Refused { problem, .. }) if problem.status == 404 => {
                return Err(too_old());
            }
            reply => reply?,
        };
        let ring: Value = reply.json()?;
        let nodes = ring["nodes"].as_array().map_or(0, Vec::len);
        let partitions = ring["partitions"].as_u64().unwrap_or_default();
        Ok(Cluster {
            id: ring["cluster"].as_str().ok_or_else(too_old)?.to_owned(),
            partitions: u32::try_from(partitions).unwrap_or_default().max(1),
            members: u32::try_from(nodes).unwrap_or(u32::MAX).max(1),
            ahead_us: reply.header("date").and_then(ahead_of),
        })
    }

    /// Lists the cluster's tables.
    pub fn tables(&self) -> Result<Vec<Found>, BackupError> {
        let shown = self.json("listing the tables", Request::get("/v1/tables"))?;
        let tables = shown["tables"].as_array().into_iter().flatten();
        let tables = tables.map(|table| {
            let json = table.as_object().cloned().unwrap_or_default();
            let name = json.get("name").and_then(Value::as_str).unwrap_or_default();
            Ok(Found { name: name.to_owned(), definition: definition(&json)?, json })
        });
        tables.collect()
    }

    /// Downloads the table's reconciler module. Returns `None` if the table has no reconciler or it
    /// was deleted.
    pub fn module_of(&self, table: &Found) -> Result<Option<Module>, BackupError> {
        let Some(name) = &table.definition.reconciler else {
            return Ok(None);
        };
        let path = format!("/v1/reconcilers/{}", segment(name.as_bytes()));
        let what = format!("reading the reconciler {name}");
        let shown = match self.json(&what, Request::get(&path)) {
            Err(BackupError::Refused { problem, .. }) if problem.code == "no_such_reconciler" => {
                return Ok(None);
            }
            other => other?,
        };
        let pinned = table.definition.reconciler_digest.as_ref().map(Digest::to_string);
        let current = shown["digest"].as_str().unwrap_or_default().to_owned();
        let digest = pinned.unwrap_or(current);
        let versions = shown["versions"].as_array().into_iter().flatten();
        let built_in = versions
            .filter(|version| version["digest"] == *digest)
            .any(|version| version["built_in"] == true);
        let request = Request::get(path).query("digest", &digest);
        let request = request.header(kinfold_client::http::header::ACCEPT, "application/wasm")?;
        let bytes = self.send(&what, request)?.body.to_vec();
        Ok(Some(Module {
            name: name.to_string(),
            digest,
            bytes,
            built_in,
            is_data_type: shown["kind"] == "data-type",
        }))
    }

    /// Reads one page of a segment. Returns its records, the next cursor (`None` after the last
    /// page) and the response size in bytes.
    pub fn page(
        &self,
        part: &Part<'_>,
        cursor: Option<&str>,
    ) -> Result<(Vec<Piece>, Option<String>, u64), BackupError> {
        let mut request = part.request();
        if let Some((width, wanted)) = &part.buckets {
            let mut body = Vec::new();
            copies::write(Piece::Buckets(*width, (**wanted).clone()), &mut body);
            request = Request::post(request.path(), body).content_type(MEDIA_TYPE)?;
        }
        if part.states {
            request = request.query("states", "true");
        }
        if let Some(cursor) = cursor {
            request = request.query("cursor", cursor);
        }
        self.pieces(&format!("reading table {}", part.table), self.paced(request))
    }

    /// Returns, for each Raft group, a position in the table's history that covers all completed
    /// writes.
    pub fn settled(&self, table: &str) -> Result<Settled, BackupError> {
        self.of_history(table, String::new())
    }

    /// Fetches the table's history records after the given cursors, one per Raft group. Groups with
    /// `None` are skipped.
    pub fn records(
        &self,
        table: &str,
        places: &[Option<Version>],
    ) -> Result<Vec<(Partition, Followed)>, BackupError> {
        self.of_history(table, serde_json::json!(places).to_string())
    }

    fn of_history<T: DeserializeOwned>(&self, table: &str, body: String) -> Result<T, BackupError> {
        let what = format!("reading the history of {table}");
        let path = format!("/v1/tables/{}/records", segment(table.as_bytes()));
        let read = postcard::from_bytes(&self.send(&what, Request::post(path, body))?.body);
        read.map_err(|_| {
            BackupError::Unfit(format!("{what}: use the program of the nodes' release"))
        })
    }

    /// Reads items by key with read quorum `r`. A missing item is returned as a state hash only.
    /// The response may be truncated, but has at least one item.
    pub fn items(&self, table: &str, r: u32, keys: &[ItemKey]) -> Result<Vec<Piece>, BackupError> {
        let mut body = Vec::new();
        for key in keys {
            copies::write(Piece::State(key.clone(), StateHash::OF_NOTHING), &mut body);
        }
        let request = Request::post(copies_of(table), body)
            .query("r", &r.to_string())
            .query("timeout_ms", PAGE_TIMEOUT_MS);
        let request = self.paced(request.content_type(MEDIA_TYPE)?);
        Ok(self.pieces(&format!("reading table {table}"), request)?.0)
    }

    /// Fetches the checksums of those partitions in the segment for which the node has them.
    pub fn sums(&self, part: &Part<'_>) -> Result<Vec<PartitionSums>, BackupError> {
        let request = part.request().query("sums", "true");
        let (pieces, ..) = self.pieces(&format!("looking at table {}", part.table), request)?;
        let sums = pieces.into_iter().filter_map(|piece| match piece {
            Piece::Sums(sums) => Some(sums),
            _ => None,
        });
        Ok(sums.collect())
    }

    fn pieces(
        &self,
        what: &str,
        request: Request,
    ) -> Result<(Vec<Piece>, Option<String>, u64), BackupError> {
        let reply = self.send(what, request)?;
        let mut rest = &reply.body[..];
        let mut pieces = Vec::new();
        loop {
            match copies::read(&mut rest)? {
                Some(Piece::End(cursor)) => return Ok((pieces, cursor, reply.body.len() as u64)),
                Some(piece) => pieces.push(piece),
                None => return Err(copies::CopyError::Short.into()),
            }
        }
    }

    /// Writes encoded items to a table that is being restored, with write quorum `w`.
    pub fn store(&self, table: &str, w: u32, items: Bytes) -> Result<(), BackupError> {
        let request = Request::put(copies_of(table), items)
            .query("w", &w.to_string())
            .query("timeout_ms", PAGE_TIMEOUT_MS);
        let request = request.content_type(MEDIA_TYPE)?;
        self.send(&format!("restoring table {table}"), request).map(drop)
    }

    /// Writes encoded items to the target table of the copy run `run_id`.
    pub fn fill(&self, table: &str, run: &str, items: Bytes) -> Result<(), BackupError> {
        let request = Request::put(copies_of(table), items)
            .query("run", run)
            .query("timeout_ms", PAGE_TIMEOUT_MS);
        let request = self.paced(request.content_type(MEDIA_TYPE)?);
        self.send(&format!("filling table {table}"), request).map(drop)
    }

    /// Creates a table, or replaces the definition of an empty table.
    pub fn set_table(&self, name: &str, json: &Map<String, Value>) -> Result<(), BackupError> {
        let request = Request::put(path_of(name), Value::Object(json.clone()).to_string());
        let what = format!("making table {name}");
        self.send(&what, request.content_type("application/json")?).map(drop)
    }

    /// Deletes a table.
    pub fn delete_table(&self, name: &str) -> Result<(), BackupError> {
        let request = Request::delete(path_of(name)).query("confirm", name);
        let what = format!("replacing the empty table {name}");
        self.send(&what, request).map(drop)
    }

    /// Updates the given settings of a table and returns the response body.
    pub fn change_table(&self, name: &str, settings: &Value) -> Result<Value, BackupError> {
        let patch = kinfold_client::http::Method::PATCH;
        let request = Request::new(patch, path_of(name)).body(settings.to_string());
        let what = format!("changing table {name}");
        self.json(&what, request.content_type("application/json")?)
    }

    /// Lists the cluster's members as the responding node sees them, excluding removed nodes.
    pub fn members(&self) -> Result<Vec<Member>, BackupError> {
        let shown = self.json("looking at the nodes", Request::get("/v1/cluster"))?;
        let members = shown["members"].as_array().into_iter().flatten();
        let members = members.filter(|member| member["status"] != "removed");
        let members = members.map(|member| Member {
            name: member["node"].as_str().unwrap_or_default().to_owned(),
            is_up: member["up"] == true,
            hints: member["hints"].as_u64().unwrap_or_default(),
        });
        Ok(members.collect())
    }

    /// Lists the cluster's access keys, with the hashes of their secrets.
    pub fn keys(&self) -> Result<Vec<Value>, BackupError> {
        let request = Request::get("/v1/access/keys").query("hashes", "true");
        let shown = self.json("reading the access keys", request)?;
        Ok(shown["keys"].as_array().cloned().unwrap_or_default())
    }

    /// Recreates a backed-up access key. An existing key is left unchanged.
    pub fn bring_key(&self, key: &Value) -> Result<(), BackupError> {
        let id = key["id"].as_str().unwrap_or_default();
        let mut body = Map::new();
        for name in ["name", "allow", "expires", "limits", "hash"] {
            body.insert(name.to_owned(), key[name].clone());
        }
        body.extend(key.get("signing").map(|it| ("signing".into(), it.clone())));
        let path = format!("/v1/access/keys/{}", segment(id.as_bytes()));
        let request = Request::put(path, Value::Object(body).to_string());
        let what = format!("bringing back the access key {}", key["name"]);
        match self.send(&what, request.content_type("application/json")?) {
            Err(BackupError::Refused { problem, .. }) if problem.code == "key_exists" => Ok(()),
            sent => sent.map(drop),
        }
    }

    /// Returns the digest of a reconciler's current module and the digests of all its versions, or
    /// `None` if it does not exist.
    pub fn digests(&self, name: &str) -> Result<Option<(String, Vec<String>)>, BackupError> {
        let path = format!("/v1/reconcilers/{}", segment(name.as_bytes()));
        let shown = match self.json("looking for a reconciler", Request::get(path)) {
            Err(BackupError::Refused { problem, .. }) if problem.code == "no_such_reconciler" => {
                return Ok(None);
            }
            // Without read permission, assume that the module is missing. Uploading an existing
            // module is harmless.
            Err(BackupError::Refused { problem, .. }) if problem.code == "forbidden" => {
                return Ok(Some((String::new(), Vec::new())));
            }
            other => other?,
        };
        let versions = shown["versions"].as_array().into_iter().flatten();
        let digest = |shown: &Value| shown["digest"].as_str().unwrap_or_default().to_owned();
        Ok(Some((digest(&shown), versions.map(digest).collect())))
    }

    /// Uploads a module version without making it current. Creates the reconciler if necessary.
    pub fn add_module(&self, module: &Module) -> Result<(), BackupError> {
        let path = format!("/v1/reconcilers/{}", segment(module.name.as_bytes()));
        // The table already used this module, so accept it even if it fails the merge law checks.
        let request = Request::put(path, module.bytes.clone())
            .query("current", "false")
            .query("accept", "unlawful")
            .content_type("application/wasm")?;
        self.send(&format!("adding the reconciler {}", module.name), request).map(drop)
    }
}

/// Fails if an endpoint belongs to a cluster other than `id`, which would mix the items of two
/// clusters. Skips endpoints that do not respond within `timeout`. Returns a clock adjusted to the
/// responding nodes.
pub fn check_clusters(
    sources: &[Source],
    id: &str,
    patience: Duration,
) -> Result<ClusterClock, BackupError> {
    let (told, answers) = channel();
    for source in sources {
        let (source, told) = (source.clone(), told.clone());
        // The thread is detached, so that a hung endpoint cannot block past the timeout.
        std::thread::spawn(move || told.send(source.impatient().cluster()));
    }
    drop(told);
    let begun = Stopwatch::start();
    let mut ahead = Vec::new();
    loop {
        let left = patience.saturating_sub(Duration::from_nanos(begun.elapsed_ns()));
        match answers.recv_timeout(left) {
            Ok(Ok(there)) if there.id != id => {
                let why = "the endpoints belong to several clusters; name those of one";
                return Err(BackupError::Unfit(why.to_owned()));
            }
            Ok(there) => ahead.extend(there.ok().and_then(|there| there.ahead_us)),
            Err(_) => return Ok(ClusterClock::by(ahead)),
        }
    }
}

/// Parses a table definition from the JSON that the cluster returns.
pub fn definition(json: &Map<String, Value>) -> Result<TableDefinition, BackupError> {
    let mut json = json.clone();
    for shown in ["name", "folds_with"] {
        json.remove(shown);
    }
    TableDefinition::from_json(json).map_err(|error| {
        BackupError::Unfit(format!(
            "this kinfold does not know all settings of a table ({error}); use that of the nodes"
        ))
    })
}

fn path_of(table: &str) -> String {
    format!("/v1/tables/{}", segment(table.as_bytes()))
}

fn copies_of(table: &str) -> String {
    format!("{}/copies", path_of(table))
}
