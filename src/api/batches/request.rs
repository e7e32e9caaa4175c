//! The requests of a batch: read from its body, and checked against the tables' definitions.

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

/// The form of the whole body, for error messages.
const SHAPE: &str = "the body is {\"requests\": [{\"get\": {\"table\": …, \"partition_key\": …}}, …]}, \
    with get, put, delete and operation";

/// What the requests come in.
#[derive(Clone, Copy)]
pub enum Form<'a> {
    /// Each on its own.
    Batch,
    /// All or none of them, with this idempotency key.
    Transaction(Option<&'a str>),
}

/// The body. Its requests are still text, so that an error can name the one that it is about.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Requests<'a> {
    #[serde(borrow)]
    requests: Bounded<'a>,
}

/// The requests: as many as a batch may have, and at most one more.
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

/// One request.
#[derive(Deserialize)]
#[serde(rename_all = "lowercase")]
enum Request<'a> {
    #[serde(borrow)]
    Get(Fields<'a>),
    Put(Fields<'a>),
    Delete(Fields<'a>),
    Operation(Fields<'a>),
    /// In transactions only.
    Check(Fields<'a>),
}

/// All fields that requests can have. A later check finds out whether they fit together.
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
    /// `null` counts as a value.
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

/// A number of replicas: `2`, `"2"`, `"quorum"` or `"all"`.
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

/// The kind of a request. The answer depends on it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Verb {
    Get,
    Put,
    Delete,
    Operation,
    Check,
}

/// A checked request.
pub struct Checked {
    pub verb: Verb,
    /// Whether the client may see the resulting value.
    pub is_shown: bool,
    pub table: Arc<Table>,
    pub key: ItemKey,
    pub asked: Asked,
}

/// What the node is asked. The timeouts are set when the request is carried out.
pub enum Asked {
    Eventual(ItemRequest),
    /// Of a strict table, with what the client wants of the present item.
    Strict(StrictItem, Wish),
}

fn refused(why: impl fmt::Display) -> Problem {
    Problem::bad_request(format_args!("{why}; {SHAPE}"))
}

impl<'a> Requests<'a> {
    /// Reads a body.
    pub fn parse(body: &'a str) -> Result<Self, Problem> {
        let requests: Requests<'a> = serde_json::from_str(body).map_err(refused)?;
        if requests.requests.0.is_empty() {
            return Err(refused("there is no request"));
        }
        Ok(requests)
    }

    /// Checks all requests. If this fails, nothing has been done.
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

    /// The refusal of the batch. A client that lacks a grant for any of its requests learns only
    /// that.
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
    /// Refuses to call a write done if another table has taken the place of its own meanwhile.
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

    /// Takes the name of the whole transaction, or refuses what goes in transactions alone.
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
        // Each write is hashed under this name, and the transaction is what they are together.
        fields.idempotency_key = name.filter(|_| !is_get).map(|name| name.to_owned().into());
        Ok(())
    }
}

impl Verb {
    /// Whether the item has a value after it.
    pub fn has_value(self) -> bool {
        self != Verb::Delete
    }

    /// Whether it changes nothing.
    pub fn reads(self) -> bool {
        matches!(self, Verb::Get | Verb::Check)
    }

    /// The action that a key must allow for it.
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

    /// Refuses fields that do not fit a request of this kind.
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

    /// The request for an item of an eventual table.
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

    /// The value of a put, with its content type.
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

    /// The request for the item, with its idempotency key. Both are the same as those of a single
    /// request, so that the write can be sent again either way.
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

/// Refuses a value or an operation that is too large for the table.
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
    /// Makes the refusal of a whole batch out of that of one request: 400, unless the node cannot
    /// decide yet.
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
