//! Arguments and helpers shared by the item commands: item names, quorums, causal contexts and
//! values.

use std::ffi::{OsStr, OsString};
use std::io::{ErrorKind, Read};
use std::path::{Path, PathBuf};

use clap::{Args, ValueEnum};
use hyper::StatusCode;
use hyper::header::{HeaderName, IF_MATCH, IF_NONE_MATCH};
use kinfold_base::text;
use kinfold_client::headers::{CONFLICTS, IDEMPOTENCY_KEY, VERSION, WARNING};
use kinfold_client::path::item_path;
use kinfold_client::{Client, Reply, Request};
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

use super::error::{CliError, expect_success};
use super::output::{Output, encode_base64, warn};

/// Maximum size of a value read from a file or stdin, in bytes. Larger than any table accepts, but
/// small enough not to exhaust memory.
const MAX_INPUT_BYTES: u64 = 256 << 20;

/// The table and keys of an item. Keys can be any bytes that the shell can pass.
pub struct ItemName {
    pub table: String,
    pub partition_key: OsString,
    pub sort_key: Option<OsString>,
}

impl ItemName {
    pub fn path(&self) -> String {
        item_path(
            &self.table,
            self.partition_key.as_encoded_bytes(),
            self.sort_key.as_deref().map(OsStr::as_encoded_bytes),
        )
    }

    /// Formats the item name for messages, as in `carts/alice`.
    pub fn display(&self) -> String {
        self.join_with("/")
    }

    /// Formats the item name as command arguments, as in `carts alice`.
    pub fn as_arguments(&self) -> String {
        self.join_with(" ")
    }

    fn join_with(&self, separator: &str) -> String {
        let mut text = format!("{}{separator}{}", self.table, self.partition_key.to_string_lossy());
        if let Some(sort_key) = &self.sort_key {
            text.push_str(separator);
            text.push_str(&sort_key.to_string_lossy());
        }
        text
    }
}

/// Whether fallback nodes count towards a quorum.
#[derive(Clone, Copy, Debug, ValueEnum)]
pub enum QuorumMode {
    Sloppy,
    Strict,
}

/// Quorum and timeout options for reads and writes.
#[derive(Args, Debug)]
pub struct QuorumArgs {
    /// Read quorum: a number of replicas, quorum or all
    #[arg(long, value_name = "R")]
    r: Option<String>,
    /// Write quorum: a number of replicas, quorum or all
    #[arg(long, value_name = "W")]
    w: Option<String>,
    /// Count fallback nodes towards the quorum (sloppy), or only primaries (strict)
    #[arg(long, value_enum)]
    quorum: Option<QuorumMode>,
    /// Server-side timeout, in milliseconds
    #[arg(long, value_name = "MS")]
    pub timeout_ms: Option<u64>,
}

impl QuorumArgs {
    pub fn apply(&self, mut request: Request) -> Request {
        if let Some(w) = &self.w {
            request = request.query("w", w);
        }
        with_read_quorum(request, self.r.as_deref(), self.quorum, self.timeout_ms)
    }
}

/// Quorum and timeout options for read-only commands.
#[derive(Args, Debug)]
pub struct ReadQuorumArgs {
    /// Read quorum: a number of replicas, quorum or all
    #[arg(long, value_name = "R")]
    r: Option<String>,
    /// Count fallback nodes towards the quorum (sloppy), or only primaries (strict)
    #[arg(long, value_enum)]
    quorum: Option<QuorumMode>,
    /// Server-side timeout, in milliseconds
    #[arg(long, value_name = "MS")]
    pub timeout_ms: Option<u64>,
}

impl ReadQuorumArgs {
    pub fn apply(&self, request: Request) -> Request {
        with_read_quorum(request, self.r.as_deref(), self.quorum, self.timeout_ms)
    }
}

fn with_read_quorum(
    mut request: Request,
    r: Option<&str>,
    quorum: Option<QuorumMode>,
    timeout_ms: Option<u64>,
) -> Request {
    if let Some(r) = r {
        request = request.query("r", r);
    }
    if let Some(quorum) = quorum {
        let text = match quorum {
            QuorumMode::Sloppy => "sloppy",
            QuorumMode::Strict => "strict",
        };
        request = request.query("quorum", text);
    }
    if let Some(timeout_ms) = timeout_ms {
        request = request.query("timeout_ms", &timeout_ms.to_string());
    }
    request
}

/// Options that supply the causal context of a write.
#[derive(Args, Debug)]
pub struct ContextArgs {
    /// Causal context from an earlier read. The write replaces the siblings that the read returned;
    /// without a context it replaces none
    #[arg(long, value_name = "TOKEN", conflicts_with = "context_file")]
    context: Option<String>,
    /// Read the causal context from this file (see `get --context-file`) and save the new one to
    /// it. The first `put` of an item creates the file
    #[arg(long, value_name = "FILE")]
    context_file: Option<PathBuf>,
}

impl ContextArgs {
    pub fn apply(&self, request: Request) -> Result<Request, CliError> {
        match (&self.context, &self.context_file) {
            (Some(token), _) => Ok(request.context(token)?),
            (None, Some(path)) => {
                let file_error = |source| CliError::File { path: path.clone(), source };
                let token = read_context(path).map_err(file_error)?;
                Ok(request.context(&token)?)
            }
            (None, None) => Ok(request),
        }
    }

    /// Adds the causal context to a request, tolerating a missing context file because this may be
    /// the item's first write.
    pub fn apply_if_exists(&self, request: Request) -> Result<Request, CliError> {
        match self.apply(request.clone()) {
            Err(CliError::File { source, .. }) if source.kind() == ErrorKind::NotFound => {
                Ok(request)
            }
            result => result,
        }
    }

    pub fn save(&self, reply: &Reply) -> Result<(), CliError> {
        self.context_file.as_deref().map_or(Ok(()), |path| write_context(path, reply))
    }
}

/// The option that makes it safe to rerun a command that writes.
#[derive(Args, Debug)]
pub struct IdempotencyArgs {
    /// Unique id of this write, such as a UUID. If you rerun the command with the same id, the write
    /// is applied only once
    #[arg(long, value_name = "ID")]
    idempotency_key: Option<String>,
}

impl IdempotencyArgs {
    /// Adds the idempotency key to a request, if one was given.
    pub fn apply(&self, request: Request) -> Result<Request, CliError> {
        match &self.idempotency_key {
            Some(key) => Ok(request.header(IDEMPOTENCY_KEY, key)?),
            None => Ok(request),
        }
    }
}

/// Options of every write to a single item.
#[derive(Args, Debug)]
pub struct WriteArgs {
    /// Write only if the item has this ETag, as shown by `get --json`; * matches any existing item.
    /// Strict tables only
    #[arg(long, value_name = "TAG")]
    if_match: Option<String>,
    /// If the condition fails, print the current item as JSON. Strict tables only
    #[arg(long)]
    return_current: bool,
    #[command(flatten)]
    idempotency: IdempotencyArgs,
}

impl WriteArgs {
    /// Sends a write with its precondition, if any, and prints the node's warnings. A conditional
    /// write without `--idempotency-key` is retried until its outcome is known: if the first attempt
    /// was applied, rerunning the command would fail the precondition.
    pub async fn send(
        &self,
        output: &Output,
        client: &Client,
        request: Request,
        if_absent: bool,
    ) -> Result<Reply, CliError> {
        #[derive(Deserialize)]
        struct FailedCondition {
            item: Box<RawValue>,
        }
        let request = match &self.if_match {
            Some(etag) => request.header(IF_MATCH, etag)?,
            None if if_absent => request.header(IF_NONE_MATCH, "*")?,
            None => request,
        };
        let request = if self.return_current { with_representation(request)? } else { request };
        let is_conditional = if_absent || self.if_match.is_some();
        let reply = if is_conditional && self.idempotency.idempotency_key.is_none() {
            client.send_write(request).await?
        } else {
            client.send(self.idempotency.apply(request)?).await?
        };
        print_warnings(&reply);
        if self.return_current
            && reply.status == StatusCode::PRECONDITION_FAILED
            && let Ok(FailedCondition { item }) = reply.json()
        {
            output.line(item.get())?;
        }
        // Status 300 means that the write was stored, and the returned item has siblings.
        if reply.status == StatusCode::MULTIPLE_CHOICES { Ok(reply) } else { expect_success(reply) }
    }
}

/// Requests the item in the response to a write.
pub fn with_representation(request: Request) -> Result<Request, CliError> {
    Ok(request.header(HeaderName::from_static("prefer"), "return=representation")?)
}

/// Reads a context token from a UTF-8 or UTF-16 file.
fn read_context(path: &Path) -> std::io::Result<String> {
    let bytes = std::fs::read(path)?;
    let text = text::as_utf8(&bytes).map_err(std::io::Error::other)?;
    Ok(String::from_utf8_lossy(&text).trim().to_owned())
}

/// Saves a response's causal context to a file, if it has one.
pub fn write_context(path: &Path, reply: &Reply) -> Result<(), CliError> {
    let Some(context) = reply.context() else {
        return Ok(());
    };
    std::fs::write(path, format!("{context}\n"))
        .map_err(|source| CliError::File { path: path.to_owned(), source })
}

/// Reads a file, or stdin if `path` is `None`. Fails above `MAX_INPUT_BYTES`.
pub fn read_input(path: Option<&Path>) -> Result<Vec<u8>, CliError> {
    let read = |source: &mut dyn Read| {
        let mut bytes = Vec::new();
        source.take(MAX_INPUT_BYTES + 1).read_to_end(&mut bytes)?;
        if bytes.len() as u64 > MAX_INPUT_BYTES {
            let text = format!("the input exceeds the limit of {MAX_INPUT_BYTES} bytes");
            return Err(std::io::Error::new(std::io::ErrorKind::FileTooLarge, text));
        }
        Ok(bytes)
    };
    match path {
        None => read(&mut std::io::stdin().lock()).map_err(|source| CliError::Input { source }),
        Some(path) => std::fs::File::open(path)
            .and_then(|mut file| read(&mut file))
            .map_err(|source| CliError::File { path: path.to_owned(), source }),
    }
}

/// Guesses the content type of a value: JSON, UTF-8 text or binary.
pub fn guess_content_type(value: &[u8]) -> &'static str {
    let first = value.trim_ascii_start().first();
    let looks_like_json = matches!(first, Some(b'{' | b'['));
    if looks_like_json && serde_json::from_slice::<serde::de::IgnoredAny>(value).is_ok() {
        "application/json"
    } else if std::str::from_utf8(value).is_ok() {
        "text/plain; charset=utf-8"
    } else {
        "application/octet-stream"
    }
}

/// Returns a value with its guessed content type. JSON in UTF-16 or with a byte order mark is
/// converted to plain UTF-8.
pub fn with_content_type(value: Vec<u8>) -> (Vec<u8>, &'static str) {
    if text::has_bom(&value)
        && let Ok(utf8) = text::as_utf8(&value)
        && guess_content_type(&utf8) == "application/json"
    {
        return (utf8.into_owned(), "application/json");
    }
    let content_type = guess_content_type(&value);
    (value, content_type)
}

/// The `--json` output for a response that contains a value.
#[derive(Serialize)]
struct ValueJson<'a> {
    value: String,
    /// The item's value embedded as JSON, so that scripts need not decode base64. `None` unless the
    /// value is JSON.
    json: Option<&'a RawValue>,
    content_type: &'a str,
    context: Option<&'a str>,
    etag: Option<&'a str>,
    /// The item version. Only present for strict tables.
    version: Option<u64>,
    siblings: Option<u64>,
    /// The number of a JSON document's conflicts.
    conflicts: u64,
    reconciler: Option<&'a str>,
    expires: Option<&'a str>,
}

fn format_value_json(reply: &Reply) -> String {
    let content_type = reply.header("content-type").unwrap_or_default();
    let is_json = content_type.starts_with("application/json");
    // The output must be one line. Replacing line breaks is safe, because JSON only allows them
    // between tokens.
    let text = is_json.then(|| std::str::from_utf8(&reply.body).ok());
    let text = text.flatten().map(|text| text.replace(['\r', '\n'], " "));
    let document = ValueJson {
        value: encode_base64(&reply.body),
        json: text.as_deref().and_then(|text| serde_json::from_str(text).ok()),
        content_type,
        context: reply.context(),
        etag: reply.header("etag"),
        version: version(reply),
        siblings: reply.header("kinfold-siblings").and_then(|count| count.parse().ok()),
        conflicts: conflict_count(reply),
        reconciler: reply.header("kinfold-reconciler"),
        expires: reply.header("kinfold-expires"),
    };
    serde_json::to_string(&document).expect("the output is serializable")
}

fn conflict_count(reply: &Reply) -> u64 {
    reply.header(CONFLICTS.as_str()).and_then(|count| count.parse().ok()).unwrap_or(0)
}

/// Returns the item version from a response, or `None` for an eventual table.
fn version(reply: &Reply) -> Option<u64> {
    reply.header(VERSION.as_str())?.parse().ok()
}

/// Prints the result of a write. `message` is the human-readable form, such as `stored
/// carts/alice`.
pub fn print_write_result(output: &Output, reply: &Reply, message: &str) -> Result<(), CliError> {
    #[derive(Serialize)]
    struct WriteResultJson<'a> {
        context: Option<&'a str>,
        #[serde(skip_serializing_if = "Option::is_none")]
        etag: Option<&'a str>,
        #[serde(skip_serializing_if = "Option::is_none")]
        version: Option<u64>,
    }
    let version = version(reply);
    if output.json {
        let write_result =
            WriteResultJson { context: reply.context(), etag: reply.header("etag"), version };
        return output
            .line(&serde_json::to_string(&write_result).expect("the output is serializable"));
    }
    match version {
        Some(version) => output.info(&format!("{message}, version {version}")),
        None => output.info(message),
    }
}

/// Adds the `expires` (TTL) parameter to a write request, if given.
pub fn with_expiry(request: Request, expires: Option<&str>) -> Request {
    match expires {
        Some(expires) => request.query("expires", expires),
        None => request,
    }
}

/// Prints the node's warnings about a request.
pub fn print_warnings(reply: &Reply) {
    for warning in reply.headers.get_all(WARNING) {
        warn(&String::from_utf8_lossy(warning.as_bytes()));
    }
}

/// Prints a response's value, as raw bytes or as JSON with metadata.
pub fn print_value(output: &Output, reply: &Reply) -> Result<(), CliError> {
    if output.json {
        return output.line(&format_value_json(reply));
    }
    if let count @ 1.. = conflict_count(reply) {
        let noun = if count == 1 { "conflict" } else { "conflicts" };
        warn(&format!(
            "the document has {count} {noun}, listed by a GET of the item with ?view=conflicts; \
             writing a field resolves its conflict"
        ));
    }
    output.bytes(&reply.body)
}
