//! Parses the requests in a batch and validates them against the table definitions.

mod strict;

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use serde::de::{SeqAccess, Visitor};
use serde::{Deserialize, Deserializer};
use serde_json::value::RawValue;

use super::super::access::Caller;
use super::super::problem::{Code, Problem};
use super::super::query::Quorum;
use super::super::strict::attempt::Sent;
use super::super::strict::condition::Wish;
use super::super::unknown::no_such_table;
use super::super::{expires, in_json, once, path, taking, token};
use super::MAX_REQUESTS;
use crate::items::edits;
use crate::node::Node;
use crate::protocol::access::{Action, Scope};
use crate::protocol::catalog::Table;
use crate::protocol::groups::StrictItem;
use crate::protocol::id::{ItemKey, Partition};
use crate::protocol::message::{Ask, ItemRequest};
use crate::protocol::once::Once;

/// A description of the expected request body, appended to error messages.
const SHAPE: &str = "the body is {\"requests\": [{\"get\": {\"table\": …, \"partition_key\": …}}, …]}, \
    with get, put, delete and operation";

/// Whether a list of requests is a batch or a transaction.
#[derive(Clone, Copy)]
pub enum Form<'a> {
    /// The requests succeed or fail independently.
    Batch,
    /// The requests are applied atomically, under this optional idempotency key.
    Transaction(Option<&'a str>),
}

/// The body of a batch. Its requests stay raw JSON, so that a parse error can name the request's
/// index.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Requests<'a> {
    #[serde(borrow)]
    requests: Bounded<'a>,
}

/// A list of raw requests whose deserialization fails as soon as it exceeds the batch limit.
struct Bounded<'a>(Vec<&'a RawValue>);

impl<'de: 'a, 'a> Deserialize<'de> for Bounded<'a> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct All;
        impl<'de> Visitor<'de> for All {
            type Value = Vec<&'de RawValue>;

            fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
                formatter.write_str("a list of requests")
            }

            fn visit_seq<A: SeqAccess<'de>>(
                self,
                mut sequence: A,
            ) -> Result<Self::Value, A::Error> {
                let mut all = Vec::new();
                while let Some(one) = sequence.next_element()? {
                    if all.len() == MAX_REQUESTS {
                        return Err(serde::de::Error::custom(format_args!(
                            "there are more than {MAX_REQUESTS} requests; send the rest in \
                             another batch"
                        )));
                    }
                    all.push(one);
                }
                Ok(all)
            }
        }
        deserializer.deserialize_seq(All).map(Bounded)
    }
}

/// One request in a batch or transaction.
#[derive(Deserialize)]
#[serde(rename_all = "lowercase")]
enum Request<'a> {
    #[serde(borrow)]
    Get(Fields<'a>),
    Put(Fields<'a>),
    Delete(Fields<'a>),
    Operation(Fields<'a>),
    /// A condition check without a write. Allowed only in transactions.
    Check(Fields<'a>),
}

/// The union of the fields of all request kinds. Their combination is validated after parsing.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Fields<'a> {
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
    #[serde(borrow, default, deserialize_with = "even_null")]
    value: Option<&'a RawValue>,
    #[serde(borrow)]
    value_base64: Option<Cow<'a, str>>,
    #[serde(borrow)]
    content_type: Option<Cow<'a, str>>,
    #[serde(borrow)]
    context: Option<Cow<'a, str>>,
    #[serde(borrow, default, deserialize_with = "even_null")]
    body: Option<&'a RawValue>,
    #[serde(borrow)]
    idempotency_key: Option<Cow<'a, str>>,
    #[serde(borrow)]
    expires: Option<Cow<'a, str>>,
    #[serde(borrow)]
    if_match: Option<Cow<'a, str>>,
    #[serde(borrow)]
    if_none_match: Option<Cow<'a, str>>,
    r: Option<Count>,
    w: Option<Count>,
    #[serde(borrow)]
    quorum: Option<Cow<'a, str>>,
}

fn even_null<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<&'de RawValue>, D::Error> {
    Deserialize::deserialize(deserializer).map(Some)
}

/// A read or write quorum: `2`, `"2"`, `"quorum"` or `"all"`.
struct Count(String);

impl<'de> Deserialize<'de> for Count {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        #[derive(Deserialize)]
        #[serde(untagged, expecting = "r and w are a number, \"quorum\" or \"all\"")]
        enum Either {
            Number(u32),
            Word(String),
        }
        Either::deserialize(deserializer).map(|given| match given {
            Either::Number(number) => Count(number.to_string()),
            Either::Word(word) => Count(word),
        })
    }
}

/// The kind of a request in a batch.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Verb {
    Get,
    Put,
    Delete,
    Operation,
    Check,
}

/// A batch request that has passed validation and authorization.
pub struct Checked {
    pub verb: Verb,
    /// Whether the client may see the resulting value.
    pub is_shown: bool,
    pub table: Arc<Table>,
    pub key: ItemKey,
    pub asked: Asked,
}

/// The request to submit to the node. Its timeout is set at execution.
pub enum Asked {
    Eventual(ItemRequest),
    /// A request to a strict table, with the client's precondition.
    Strict(StrictItem, Wish),
}

fn refused(why: impl fmt::Display) -> Problem {
    Problem::bad_request(format_args!("{why}; {SHAPE}"))
}

impl<'a> Requests<'a> {
    /// Parses a batch body. Fails if it contains no requests.
    pub fn parse(body: &'a str) -> Result<Self, Problem> {
        let requests: Requests<'a> = serde_json::from_str(body).map_err(refused)?;
        if requests.requests.0.is_empty() {
            return Err(refused("there is no request"));
        }
        Ok(requests)
    }

    /// Validates and authorizes all requests, without executing any.
    pub fn check(
        &self,
        service: &Node,
        caller: &Caller<'_>,
        (sent, form): (Sent, Form<'_>),
    ) -> Result<Vec<Checked>, Problem> {
        let mut seen: BTreeMap<ItemKey, usize> = BTreeMap::new();
        let mut checked = Vec::with_capacity(self.requests.0.len());
        for (at, text) in self.requests.0.iter().enumerate() {
            let one = serde_json::from_str(text.get())
                .map_err(Problem::bad_request)
                .and_then(|request| check(service, caller, (sent, form), request))
                .and_then(|one: Checked| match seen.insert(one.key.clone(), at) {
                    None => Ok(one),
                    Some(earlier) => Err(Problem::bad_request(format_args!(
                        "request {earlier} is about the same item; what comes of both would \
                         depend on chance: send one of them in another request"
                    ))),
                })
                .map_err(|problem| self.unless_forbidden(caller, problem.of_request(at)))?;
            checked.push(one);
        }
        Ok(checked)
    }

    /// Returns an authorization error if any request in the batch has one, and otherwise `problem`.
    /// Unauthorized clients thus learn nothing else.
    fn unless_forbidden(&self, caller: &Caller<'_>, problem: Problem) -> Problem {
        if caller.is_anyone() {
            return problem;
        }
        let lacking = self.requests.0.iter().enumerate().find_map(|(at, text)| {
            let request: Request<'_> = serde_json::from_str(text.get()).ok()?;
            let (verb, fields) = request.parts();
            let partition_key = fields.partition_key().ok()?;
            let refused = caller.may(verb.action(), fields.scope(&partition_key));
            refused.err().map(|refused| refused.of_request(at))
        });
        lacking.unwrap_or(problem)
    }
}

fn check(
    service: &Node,
    caller: &Caller<'_>,
    (sent, form): (Sent, Form<'_>),
    mut request: Request<'_>,
) -> Result<Checked, Problem> {
    request.fit(form)?;
    let (verb, fields) = request.parts();
    fields.refuse_others(verb)?;
    let text = Option::as_deref;
    let partition_key = fields.partition_key()?;
    let sort_key =
        in_json::bytes_of("sort_key", text(&fields.sort_key), text(&fields.sort_key_base64))?;
    path::check_partition_key(&partition_key)?;
    let scope = fields.scope(&partition_key);
    caller.may(verb.action(), scope)?;
    let tables = service.tables();
    let table = tables.get(&*fields.table).cloned().ok_or_else(|| no_such_table(service))?;
    taking::anything(&table)?;
    if !table.definition.is_strict() && !matches!(form, Form::Batch) {
        return Err(Problem::new(
            Code::NotStrict,
            format_args!(
                "{} is an eventual table, whose items have no one order; a transaction is for \
                 tables with consistency = \"strict\"",
                table.name
            ),
        ));
    }
    if verb != Verb::Get {
        taking::writes(&table)?;
    }
    match (&sort_key, table.definition.sort_keys) {
        (Some(key), true) => path::check_sort_key(key)?,
        (None, false) => {}
        (None, true) => {
            return Err(Problem::bad_request("the table has sort keys: sort_key is missing"));
        }
        (Some(_), false) => {
            return Err(Problem::bad_request("the table has no sort keys: leave sort_key out"));
        }
    }
    let key = ItemKey::new(table.id, &partition_key, sort_key.as_deref());
    let partition = service.partition(&table.name, &partition_key);
    let asked = match table.definition.is_strict() {
        false => fields.eventual(service, verb, &table, (partition, &key))?,
        true => fields.strict(service, sent, verb, &table, (partition, &key))?,
    };
    Ok(Checked {
        verb,
        is_shown: verb.reads() || caller.is_allowed(Action::Read, scope),
        table,
        key,
        asked,
    })
}

impl Checked {
    /// Fails a write if its table was replaced while the write was in flight.
    pub fn still(&self, service: &Node) -> Result<(), Problem> {
        match self.verb {
            Verb::Get => Ok(()),
            _ => taking::still(service, &self.table),
        }
    }
}

impl Request<'_> {
    fn parts(&self) -> (Verb, &Fields<'_>) {
        match self {
            Request::Get(fields) => (Verb::Get, fields),
            Request::Put(fields) => (Verb::Put, fields),
            Request::Delete(fields) => (Verb::Delete, fields),
            Request::Operation(fields) => (Verb::Operation, fields),
            Request::Check(fields) => (Verb::Check, fields),
        }
    }

    /// Copies the transaction's idempotency key to this request, or rejects a `check` outside a
    /// transaction.
    fn fit(&mut self, form: Form<'_>) -> Result<(), Problem> {
        let name = match form {
            Form::Transaction(name) => name,
            Form::Batch if matches!(self, Request::Check(_)) => {
                return Err(Problem::bad_request(
                    "a check is for POST /v1/transaction, where the rest depends on it",
                ));
            }
            Form::Batch => return Ok(()),
        };
        let is_get = matches!(self, Request::Get(_));
        let (Request::Get(fields)
        | Request::Put(fields)
        | Request::Delete(fields)
        | Request::Operation(fields)
        | Request::Check(fields)) = self;
        if fields.idempotency_key.is_some() {
            return Err(Problem::bad_request(
                "a transaction has one name for all of its requests: send it as the header \
                 Idempotency-Key",
            ));
        }
        // Each write is hashed with the shared idempotency key, and the hashes together identify
        // the transaction.
        fields.idempotency_key = name.filter(|_| !is_get).map(|name| name.to_owned().into());
        Ok(())
    }
}

impl Verb {
    /// Returns false for a delete, which leaves no value.
    pub fn has_value(self) -> bool {
        self != Verb::Delete
    }

    /// Returns true for requests that do not modify the item.
    pub fn reads(self) -> bool {
        matches!(self, Verb::Get | Verb::Check)
    }

    /// Returns the permission that this kind of request requires.
    fn action(self) -> Action {
        match self {
            Verb::Get | Verb::Check => Action::Read,
            _ => Action::Write,
        }
    }
}

impl Fields<'_> {
    fn partition_key(&self) -> Result<Cow<'_, [u8]>, Problem> {
        in_json::bytes_of(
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
    fn refuse_others(&self, verb: Verb) -> Result<(), Problem> {
        let writes = verb != Verb::Get;
        let takes_context = matches!(verb, Verb::Put | Verb::Delete | Verb::Check);
        let given = [
            ("value", self.value.is_some(), verb == Verb::Put),
            ("value_base64", self.value_base64.is_some(), verb == Verb::Put),
            ("content_type", self.content_type.is_some(), verb == Verb::Put),
            ("context", self.context.is_some(), takes_context),
            ("if_match", self.if_match.is_some(), writes),
            ("if_none_match", self.if_none_match.is_some(), writes),
            ("body", self.body.is_some(), verb == Verb::Operation),
            ("idempotency_key", self.idempotency_key.is_some(), writes),
            ("expires", self.expires.is_some(), matches!(verb, Verb::Put | Verb::Operation)),
        ];
        match given.iter().find(|(_, given, fits)| *given && !fits) {
            None => Ok(()),
            Some((name, ..)) => Err(Problem::bad_request(format_args!(
                "{name} does not go with {}",
                format!("{verb:?}").to_lowercase()
            ))),
        }
    }

    fn said(&self, name: &str) -> Option<&str> {
        match name {
            "r" => self.r.as_ref().map(|count| count.0.as_str()),
            "w" => self.w.as_ref().map(|count| count.0.as_str()),
            _ => self.quorum.as_deref(),
        }
    }

    /// Builds the node request for an item in an eventual table.
    fn eventual(
        &self,
        service: &Node,
        verb: Verb,
        table: &Table,
        (partition, key): (Partition, &ItemKey),
    ) -> Result<Asked, Problem> {
        if self.if_match.is_some() || self.if_none_match.is_some() {
            return Err(Problem::bad_request(
                "if_match and if_none_match are for tables with consistency = \"strict\"; here, \
                 send the context that you read",
            ));
        }
        let quorum = Quorum::said(|name| self.said(name), 0, &table.definition)?;
        let ends = self.expires.as_deref();
        let ends = ends.map(|expires| expires::checked(service, expires));
        let (ask, once) = self.ask(verb, table, key)?;
        Ok(Asked::Eventual(ItemRequest {
            table: table.id,
            partition,
            key: key.clone(),
            ask,
            r: quorum.r,
            w: quorum.w,
            strict: quorum.strict,
            timeout_ms: 0,
            once,
            ends_us: ends.transpose()?.map(|(_, ends_us)| ends_us),
        }))
    }

    /// Decodes and validates a put's value and content type.
    fn put_value(&self, table: &Table) -> Result<(Bytes, String), Problem> {
        taking::values(table)?;
        let (value, content_type) = in_json::value_in(
            self.value,
            self.value_base64.as_deref(),
            self.content_type.as_deref(),
        )?;
        check_size(table, &value)?;
        Ok((value, content_type))
    }

    fn operation(&self, table: &Table) -> Result<Bytes, Problem> {
        taking::operations(table)?;
        let body = self.body.ok_or_else(|| {
            Problem::bad_request("an operation has a body: what its module takes")
        })?;
        let operation = Bytes::copy_from_slice(body.get().as_bytes());
        check_size(table, &operation)?;
        Ok(operation)
    }

    /// Builds the item operation and its idempotency record. Both match those of the equivalent
    /// single request, so a write can be retried in either form.
    fn ask(
        &self,
        verb: Verb,
        table: &Table,
        key: &ItemKey,
    ) -> Result<(Ask, Option<Once>), Problem> {
        let text = Option::as_deref;
        let context =
            text(&self.context).map(|context| token::of_text(key, context)).transpose()?;
        let once = |request: &[&[u8]]| {
            let given = text(&self.idempotency_key);
            given.map(|once| once::of_text(once.as_bytes(), key, request, text(&self.expires)))
        };
        let (ask, once) = match verb {
            Verb::Get | Verb::Check => (Ask::Get { raw: false }, None),
            Verb::Delete => (Ask::Delete { client: context }, once(&[b"DELETE"])),
            Verb::Put => {
                let (value, content_type) = self.put_value(table)?;
                let once = once(&[b"PUT", content_type.as_bytes(), &value]);
                let put = (value, content_type.into());
                (edits::put(table, put, context.unwrap_or_default(), false), once)
            }
            Verb::Operation => {
                let operation = self.operation(table)?;
                let once = once(&[b"POST", &operation]);
                (Ask::Operate { operation }, once)
            }
        };
        Ok((ask, once.transpose()?))
    }
}

/// Rejects a value or operation that exceeds the table's `max_value_bytes`.
fn check_size(table: &Table, value: &Bytes) -> Result<(), Problem> {
    let most = table.definition.max_value_bytes;
    match value.len() as u64 > most {
        true => Err(Problem::bad_request(format_args!(
            "it has {} bytes, and the table takes {most}",
            value.len()
        ))),
        false => Ok(()),
    }
}

impl From<String> for Problem {
    fn from(why: String) -> Self {
        Problem::bad_request(why)
    }
}

impl Problem {
    /// Converts one request's error into an error for the entire batch. Most codes become
    /// `bad_request`; access, availability and some validation codes are kept.
    fn of_request(self, at: usize) -> Problem {
        let keeps = matches!(
            self.code(),
            Code::InvalidContext
                | Code::InvalidQuorum
                | Code::NotReady
                | Code::Moved
                | Code::Forbidden
                | Code::Unauthenticated
                | Code::Expired
                | Code::Revoked
                | Code::NotStrict
        );
        let problem = match keeps {
            true => self,
            false => self.under(Code::BadRequest),
        };
        problem.with_prefix(format_args!("request {at}: ")).with_member("request", at.into())
    }
}
