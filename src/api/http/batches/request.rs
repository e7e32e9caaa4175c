//! Parses the requests in a batch and validates them against the table definitions.

mod strict;

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use kinfold_causality::id::{ItemKey, Partition};
use kinfold_causality::idempotency::IdempotencyRecord;
use kinfold_cluster::access::{Action, Scope};
use kinfold_cluster::catalog::Table;
use kinfold_node::Node;
use kinfold_protocol::message::{ItemOperation, ItemRequest};
use kinfold_protocol::strict_tables::StrictItemRequest;
use serde::de::{SeqAccess, Visitor};
use serde::{Deserialize, Deserializer};
use serde_json::value::RawValue;

use super::MAX_BATCH_REQUESTS;
use crate::access::{Caller, StateAccess};
use crate::items::operation_body::OperationBody;
use crate::items::{edits, removals};
use crate::lookup_errors::{blocked_table, no_such_table};
use crate::problem::{ErrorCode, Problem};
use crate::query::QuorumOptions;
use crate::strict::attempt::RetryInfo;
use crate::strict::condition::Precondition;
use crate::{context_token, expires, idempotency, item_json, path, write_checks};

/// A description of the expected request body, appended to error messages.
const BODY_SYNTAX_HINT: &str = "the body is {\"requests\": [{\"get\": {\"table\": …, \"partition_key\": …}}, …]}, \
    with get, put, delete and operation";

/// Whether a list of requests is a batch or a transaction.
#[derive(Clone, Copy)]
pub enum BatchMode<'a> {
    /// The requests succeed or fail independently.
    Batch,
    /// The requests are applied atomically, under this optional idempotency key.
    Transaction(Option<&'a str>),
}

/// The body of a batch. Its requests stay raw JSON, so that a parse error can name the request's
/// index.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct BatchBody<'a> {
    #[serde(borrow)]
    requests: BoundedRequestList<'a>,
}

/// A list of raw requests whose deserialization fails as soon as it exceeds the batch limit.
struct BoundedRequestList<'a>(Vec<&'a RawValue>);

impl<'de: 'a, 'a> Deserialize<'de> for BoundedRequestList<'a> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct RequestListVisitor;
        impl<'de> Visitor<'de> for RequestListVisitor {
            type Value = Vec<&'de RawValue>;

            fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
                formatter.write_str("a list of requests")
            }

            fn visit_seq<A: SeqAccess<'de>>(
                self,
                mut sequence: A,
            ) -> Result<Self::Value, A::Error> {
                let mut entries = Vec::new();
                while let Some(entry) = sequence.next_element()? {
                    if entries.len() == MAX_BATCH_REQUESTS {
                        return Err(serde::de::Error::custom(format_args!(
                            "there are more than {MAX_BATCH_REQUESTS} requests; send the rest in \
                             another batch"
                        )));
                    }
                    entries.push(entry);
                }
                Ok(entries)
            }
        }
        deserializer.deserialize_seq(RequestListVisitor).map(BoundedRequestList)
    }
}

/// One request in a batch or transaction.
#[derive(Deserialize)]
#[serde(rename_all = "lowercase")]
enum BatchEntry<'a> {
    #[serde(borrow)]
    Get(EntryFields<'a>),
    Put(EntryFields<'a>),
    Delete(EntryFields<'a>),
    Operation(EntryFields<'a>),
    /// A condition check without a write. Allowed only in transactions.
    Check(EntryFields<'a>),
}

/// All fields that any kind of batch request can have. Fields that do not apply to the request's
/// kind are rejected after parsing.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct EntryFields<'a> {
    #[serde(borrow)]
    table: Cow<'a, str>,
    #[serde(borrow)]
    partition_key: Option<Cow<'a, str>>,
    #[serde(borrow)]
    partition_key_base64: Option<Cow<'a, str>>,
    #[serde(borrow)]
    sort_key: Option<Cow<'a, str>>,
    #[serde(borrow)]
    sort_key_base64: Option<Cow<'a, str>>,
    /// The JSON value to write. An explicit `null` is a value, unlike an absent field.
    #[serde(borrow, default, deserialize_with = "deserialize_present")]
    value: Option<&'a RawValue>,
    #[serde(borrow)]
    value_base64: Option<Cow<'a, str>>,
    #[serde(borrow)]
    content_type: Option<Cow<'a, str>>,
    #[serde(borrow)]
    context: Option<Cow<'a, str>>,
    #[serde(default)]
    replace: bool,
    #[serde(default)]
    base64: bool,
    #[serde(borrow, default, deserialize_with = "deserialize_present")]
    body: Option<&'a RawValue>,
    #[serde(borrow)]
    body_base64: Option<Cow<'a, str>>,
    #[serde(borrow)]
    idempotency_key: Option<Cow<'a, str>>,
    #[serde(borrow)]
    expires: Option<Cow<'a, str>>,
    #[serde(borrow)]
    if_match: Option<Cow<'a, str>>,
    #[serde(borrow)]
    if_none_match: Option<Cow<'a, str>>,
    r: Option<QuorumValue>,
    w: Option<QuorumValue>,
    #[serde(borrow)]
    quorum: Option<Cow<'a, str>>,
}

fn deserialize_present<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<&'de RawValue>, D::Error> {
    Deserialize::deserialize(deserializer).map(Some)
}

/// A read or write quorum: `2`, `"2"`, `"quorum"` or `"all"`.
struct QuorumValue(String);

impl<'de> Deserialize<'de> for QuorumValue {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        // An untagged enum would build a tree of any JSON value before rejecting it.
        let json = <&RawValue>::deserialize(deserializer)?.get();
        let number = json.parse::<u32>().map(|number| number.to_string());
        number
            .or_else(|_| serde_json::from_str(json))
            .map(QuorumValue)
            .map_err(|_| serde::de::Error::custom("r and w are a number, \"quorum\" or \"all\""))
    }
}

/// The kind of a request in a batch.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum EntryKind {
    Get,
    Put,
    Delete,
    Operation,
    Check,
}

/// A batch request that has passed validation and authorization.
pub struct ValidatedEntry {
    pub kind: EntryKind,
    /// Whether the client may see the resulting value.
    pub may_read_value: bool,
    /// Whether a get returns `value_base64` for every kind of value.
    pub wants_base64: bool,
    /// Whether the client may see the message of a module that fails on the item.
    pub state_access: StateAccess,
    pub table: Arc<Table>,
    pub key: ItemKey,
    pub node_request: NodeRequest,
}

/// A batch entry converted into the node's internal request type. The timeout is filled in just
/// before execution.
pub enum NodeRequest {
    Eventual(ItemRequest),
    /// A request to a strict table, with the client's precondition.
    Strict(StrictItemRequest, Precondition),
}

fn invalid_body(reason: impl fmt::Display) -> Problem {
    Problem::bad_request(format_args!("{reason}; {BODY_SYNTAX_HINT}"))
}

impl<'a> BatchBody<'a> {
    /// Parses a batch body. Fails if it contains no requests.
    pub fn parse(body: &'a str) -> Result<Self, Problem> {
        let requests: BatchBody<'a> = serde_json::from_str(body).map_err(invalid_body)?;
        if requests.requests.0.is_empty() {
            return Err(invalid_body("the list of requests is empty"));
        }
        Ok(requests)
    }

    /// Validates and authorizes all requests, without executing any.
    pub fn validate(
        &self,
        node: &Node,
        caller: &Caller<'_>,
        (retry_info, mode): (RetryInfo, BatchMode<'_>),
    ) -> Result<Vec<ValidatedEntry>, Problem> {
        let mut index_by_key: BTreeMap<ItemKey, usize> = BTreeMap::new();
        let mut validated_entries = Vec::with_capacity(self.requests.0.len());
        for (index, text) in self.requests.0.iter().enumerate() {
            let entry = serde_json::from_str(text.get())
                .map_err(Problem::bad_request)
                .and_then(|request| validate_entry(node, caller, (retry_info, mode), request))
                .and_then(|entry: ValidatedEntry| {
                    match index_by_key.insert(entry.key.clone(), index) {
                        None => Ok(entry),
                        Some(earlier_index) => Err(Problem::bad_request(format_args!(
                            "request {earlier_index} targets the same item; their order would be \
                         undefined: send one of them in another request"
                        ))),
                    }
                })
                .map_err(|problem| {
                    self.prefer_access_error(caller, problem.for_batch_entry(index))
                })?;
            validated_entries.push(entry);
        }
        Ok(validated_entries)
    }

    /// Returns the first authorization error among the batch's requests, or `problem` if there is
    /// none. This keeps unauthorized clients from learning anything through validation errors.
    fn prefer_access_error(&self, caller: &Caller<'_>, problem: Problem) -> Problem {
        if caller.is_auth_disabled() {
            return problem;
        }
        let access_error = self.requests.0.iter().enumerate().find_map(|(index, text)| {
            let request: BatchEntry<'_> = serde_json::from_str(text.get()).ok()?;
            let (kind, fields) = request.parts();
            let partition_key = fields.partition_key().ok()?;
            let auth_result = caller.authorize(kind.action(), fields.scope(&partition_key));
            auth_result.err().map(|auth_result| auth_result.for_batch_entry(index))
        });
        access_error.unwrap_or(problem)
    }
}

fn validate_entry(
    node: &Node,
    caller: &Caller<'_>,
    (retry_info, mode): (RetryInfo, BatchMode<'_>),
    mut request: BatchEntry<'_>,
) -> Result<ValidatedEntry, Problem> {
    request.apply_mode(mode)?;
    let (kind, fields) = request.parts();
    fields.reject_inapplicable_fields(kind)?;
    let text = Option::as_deref;
    let partition_key = fields.partition_key()?;
    let sort_key = item_json::parse_bytes_field(
        "sort_key",
        text(&fields.sort_key),
        text(&fields.sort_key_base64),
    )?;
    path::check_partition_key(&partition_key)?;
    let scope = fields.scope(&partition_key);
    caller.authorize(kind.action(), scope)?;
    let tables = node.tables();
    let table = tables
        .get(&*fields.table)
        .cloned()
        .ok_or_else(|| blocked_table(node, &fields.table).unwrap_or_else(|| no_such_table(node)))?;
    write_checks::ensure_not_restoring(&table)?;
    let may_be_retry = fields.idempotency_key.is_some() && !retry_info.is_first();
    if !table.definition.is_strict() && !matches!(mode, BatchMode::Batch) {
        return Err(Problem::new(
            ErrorCode::NotStrict,
            format_args!(
                "{} is an eventual table, which is not linearizable; a transaction is for tables \
                 with consistency = \"strict\"",
                table.name
            ),
        ));
    }
    match kind {
        EntryKind::Get => {}
        EntryKind::Check => write_checks::ensure_native_and_not_moved(&table)?,
        _ if may_be_retry => {
            write_checks::ensure_writable(&table).map_err(write_checks::for_possible_retry)?
        }
        _ => write_checks::ensure_writable(&table)?,
    }
    match (&sort_key, table.definition.sort_keys) {
        (Some(key), true) => path::check_sort_key(key)?,
        (None, false) => {}
        (None, true) => {
            return Err(Problem::missing_sort_key("sort_key is missing"));
        }
        (Some(_), false) => {
            return Err(Problem::bad_request("the table has no sort keys: leave sort_key out"));
        }
    }
    let key = ItemKey::new(table.id, &partition_key, sort_key.as_deref());
    let partition = node.cluster.partition(&table.name, &partition_key);
    let node_request = if table.definition.is_strict() {
        fields.to_strict_request(node, retry_info, kind, &table, (partition, &key))
    } else {
        fields.to_eventual_request(node, kind, &table, (partition, &key))
    };
    let node_request = node_request.map_err(|problem| {
        let has_passed =
            fields.expires.as_deref().is_some_and(|text| expires::has_passed(node, text));
        if may_be_retry && has_passed { problem.with_unknown_outcome() } else { problem }
    })?;
    Ok(ValidatedEntry {
        kind,
        may_read_value: kind.is_read_only() || caller.is_allowed(Action::Read, scope),
        wants_base64: fields.base64,
        state_access: caller.state_access(&table),
        table,
        key,
        node_request,
    })
}

impl ValidatedEntry {
    /// Fails a write if its table was replaced or became read-only while the write was in flight.
    pub fn check_still_writable(&self, node: &Node) -> Result<(), Problem> {
        match self.kind {
            EntryKind::Get => Ok(()),
            _ => write_checks::ensure_still_writable(node, &self.table),
        }
    }
}

impl BatchEntry<'_> {
    fn parts(&self) -> (EntryKind, &EntryFields<'_>) {
        match self {
            BatchEntry::Get(fields) => (EntryKind::Get, fields),
            BatchEntry::Put(fields) => (EntryKind::Put, fields),
            BatchEntry::Delete(fields) => (EntryKind::Delete, fields),
            BatchEntry::Operation(fields) => (EntryKind::Operation, fields),
            BatchEntry::Check(fields) => (EntryKind::Check, fields),
        }
    }

    /// Copies the transaction's idempotency key to this request, or rejects a `check` outside a
    /// transaction.
    fn apply_mode(&mut self, mode: BatchMode<'_>) -> Result<(), Problem> {
        let idempotency_key = match mode {
            BatchMode::Transaction(idempotency_key) => idempotency_key,
            BatchMode::Batch if matches!(self, BatchEntry::Check(_)) => {
                return Err(Problem::bad_request("a check is only valid in POST /v1/transaction"));
            }
            BatchMode::Batch => return Ok(()),
        };
        let is_get = matches!(self, BatchEntry::Get(_));
        let (BatchEntry::Get(fields)
        | BatchEntry::Put(fields)
        | BatchEntry::Delete(fields)
        | BatchEntry::Operation(fields)
        | BatchEntry::Check(fields)) = self;
        if fields.idempotency_key.is_some() {
            return Err(Problem::bad_request(
                "a transaction has one idempotency key for all of its requests: send it as the \
                 header Idempotency-Key",
            ));
        }
        // Copy the transaction's idempotency key to every request except gets. Each request is
        // hashed with that key, and the hashes together identify the transaction.
        fields.idempotency_key = idempotency_key
            .filter(|_| !is_get)
            .map(|idempotency_key| idempotency_key.to_owned().into());
        Ok(())
    }
}

impl EntryKind {
    /// Returns false for a delete, which leaves no value.
    pub fn has_value(self) -> bool {
        self != EntryKind::Delete
    }

    /// Returns true for requests that do not modify the item.
    pub fn is_read_only(self) -> bool {
        matches!(self, EntryKind::Get | EntryKind::Check)
    }

    /// Returns the permission that this kind of request requires.
    fn action(self) -> Action {
        match self {
            EntryKind::Get | EntryKind::Check => Action::Read,
            _ => Action::Write,
        }
    }
}

impl EntryFields<'_> {
    fn partition_key(&self) -> Result<Cow<'_, [u8]>, Problem> {
        item_json::parse_bytes_field(
            "partition_key",
            self.partition_key.as_deref(),
            self.partition_key_base64.as_deref(),
        )?
        .ok_or_else(|| Problem::bad_request("partition_key is missing"))
    }

    fn scope<'a>(&'a self, partition_key: &'a [u8]) -> Scope<'a> {
        Scope::Items(&self.table, partition_key)
    }

    /// Rejects fields that do not apply to this kind of request.
    fn reject_inapplicable_fields(&self, kind: EntryKind) -> Result<(), Problem> {
        let is_write = kind != EntryKind::Get;
        let has_contents = matches!(kind, EntryKind::Put | EntryKind::Operation);
        let field_presence = [
            ("value", self.value.is_some(), kind == EntryKind::Put),
            ("value_base64", self.value_base64.is_some(), kind == EntryKind::Put),
            ("content_type", self.content_type.is_some(), has_contents),
            ("context", self.context.is_some(), is_write),
            ("replace", self.replace, kind == EntryKind::Put),
            ("base64", self.base64, kind == EntryKind::Get),
            ("if_match", self.if_match.is_some(), is_write),
            ("if_none_match", self.if_none_match.is_some(), is_write),
            ("body", self.body.is_some(), kind == EntryKind::Operation),
            ("body_base64", self.body_base64.is_some(), kind == EntryKind::Operation),
            ("idempotency_key", self.idempotency_key.is_some(), is_write),
            ("expires", self.expires.is_some(), has_contents),
        ];
        match field_presence
            .iter()
            .find(|(_, field_presence, is_allowed)| *field_presence && !is_allowed)
        {
            None => Ok(()),
            Some((name, ..)) => Err(Problem::bad_request(format_args!(
                "{name} cannot be combined with {}",
                format!("{kind:?}").to_lowercase()
            ))),
        }
    }

    fn quorum_param(&self, name: &str) -> Option<&str> {
        match name {
            "r" => self.r.as_ref().map(|count| count.0.as_str()),
            "w" => self.w.as_ref().map(|count| count.0.as_str()),
            _ => self.quorum.as_deref(),
        }
    }

    /// Builds the node request for an item in an eventual table.
    fn to_eventual_request(
        &self,
        node: &Node,
        kind: EntryKind,
        table: &Table,
        (partition, key): (Partition, &ItemKey),
    ) -> Result<NodeRequest, Problem> {
        if self.if_match.is_some() || self.if_none_match.is_some() {
            return Err(Problem::bad_request(
                "if_match and if_none_match are for tables with consistency = \"strict\"; here, \
                 send the context that you read",
            ));
        }
        let quorum =
            QuorumOptions::from_params(|name| self.quorum_param(name), 0, &table.definition)?;

        let (item_op, idempotency) = self.item_operation(kind, table, key)?;
        Ok(NodeRequest::Eventual(ItemRequest {
            table: table.id,
            partition,
            key: key.clone(),
            operation: item_op,
            r: quorum.r,
            w: quorum.w,
            strict_quorum: quorum.strict,
            timeout_ms: 0,
            idempotency,
            expires: expires::parse_item_expiry(node, self.expires.as_deref())?,
        }))
    }

    /// Decodes and validates a put's value and content type.
    fn put_value(&self, table: &Table) -> Result<(Bytes, String), Problem> {
        write_checks::ensure_accepts_values(table)?;
        let (value, content_type) = item_json::parse_value(
            self.value,
            self.value_base64.as_deref(),
            self.content_type.as_deref(),
        )?;
        check_size(table, &value)?;
        Ok((value, content_type))
    }

    fn operation(&self, table: &Table) -> Result<OperationBody, Problem> {
        write_checks::ensure_accepts_operations(table)?;
        let text = self.body.map(RawValue::get);
        let body = item_json::parse_bytes_field("body", text, self.body_base64.as_deref())?
            .ok_or_else(|| {
                Problem::bad_request("an operation requires a body in its module's format")
            })?;
        let operation = Bytes::copy_from_slice(&body);
        check_size(table, &operation)?;
        OperationBody::new(
            table,
            (operation, self.content_type.as_deref().unwrap_or_default()),
            None,
        )
    }

    /// Builds the item operation and its idempotency record exactly as for a standalone request, so
    /// that a write can be retried inside or outside a batch.
    fn item_operation(
        &self,
        kind: EntryKind,
        table: &Table,
        key: &ItemKey,
    ) -> Result<(ItemOperation, Option<IdempotencyRecord>), Problem> {
        let text = Option::as_deref;
        let context =
            text(&self.context).map(|context| context_token::parse(key, context)).transpose()?;
        let idempotency = |request: &[&[u8]]| {
            let idempotency_key = text(&self.idempotency_key);
            idempotency_key.map(|idempotency| {
                idempotency::record_from_key(
                    idempotency.as_bytes(),
                    key,
                    request,
                    text(&self.expires),
                )
            })
        };
        let (item_operation, idempotency) = match kind {
            EntryKind::Get | EntryKind::Check => (ItemOperation::Get { raw: false }, None),
            EntryKind::Delete => {
                removals::check_context(table, context.as_ref())?;
                (ItemOperation::Delete { client_context: context }, idempotency(&[b"DELETE"]))
            }
            EntryKind::Put => {
                let (value, content_type) = self.put_value(table)?;
                let idempotency = idempotency(&[b"PUT", content_type.as_bytes(), &value]);
                let put = (value, content_type.into());
                let base = edits::PutBase::new(table, context, self.replace)?;
                (edits::build_put(table, put, base, false)?, idempotency)
            }
            EntryKind::Operation => {
                let OperationBody { operation, fingerprint } = self.operation(table)?;
                let idempotency = idempotency(&[b"POST", &fingerprint]);
                let is_removal = || removals::recognize(table, &operation).is_some();
                if context.is_some() && !table.has_documents() && !is_removal() {
                    return Err(Problem::bad_request(
                        "context cannot be combined with an operation other than a removal or a patch",
                    ));
                }

                (edits::build_operation(table, operation, context, false)?, idempotency)
            }
        };
        Ok((item_operation, idempotency.transpose()?))
    }
}

/// Rejects a value or operation that exceeds the table's `max_value_bytes`.
fn check_size(table: &Table, value: &Bytes) -> Result<(), Problem> {
    let max_bytes = table.definition.max_value_bytes;
    if value.len() as u64 > max_bytes {
        Err(Problem::bad_request(format_args!(
            "the value has {} bytes; the table's limit is {max_bytes}",
            value.len()
        )))
    } else {
        Ok(())
    }
}

impl From<item_json::FieldError> for Problem {
    fn from(reason: item_json::FieldError) -> Self {
        Problem::bad_request(reason)
    }
}

impl Problem {
    /// Converts one request's error into an error for the entire batch. Most codes become
    /// `bad_request`; access, availability and some validation codes are kept.
    fn for_batch_entry(self, index: usize) -> Problem {
        let keep_code = matches!(
            self.code(),
            ErrorCode::InvalidContext
                | ErrorCode::InvalidQuorum
                | ErrorCode::NotReady
                | ErrorCode::TableMoved
                | ErrorCode::ReadOnly
                | ErrorCode::Forbidden
                | ErrorCode::Unauthenticated
                | ErrorCode::AccessKeyExpired
                | ErrorCode::AccessKeyRevoked
                | ErrorCode::NotStrict
                | ErrorCode::NodesTooOld
        );
        let problem = if keep_code { self } else { self.with_code(ErrorCode::BadRequest) };
        let detail = problem.detail().into();
        problem
            .with_prefix(format_args!("request {index}: "))
            .with_field("request", index.into())
            .with_field("request_detail", detail)
    }
}
