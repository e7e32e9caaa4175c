//! Converts the results of strict table requests to HTTP responses.
//!
//! Guarantees: every success carries the item's version in `Kinfold-Version` and `ETag`. A failed
//! precondition carries the current item's version, if it exists. Every response that reveals the
//! item's state includes a context for the next write.

use std::sync::Arc;

use bytes::Bytes;
use http_body_util::Full;
use hyper::header::{ETAG, HeaderValue};
use hyper::{HeaderMap, Response, StatusCode};

use super::super::etag::EntityTag;
use super::super::headers::RequestHeaders;
use super::super::in_json::{self, Item as ShownItem};
use super::super::items::{Target, absent};
use super::super::problem::{Code, Problem};
use super::super::siblings::rfc3339;
use super::super::{Answer, Body, Call, accept, headers, token};
use super::condition::{Matching, Wish, context};
use super::shows;
use crate::protocol::id::ItemKey;
use crate::protocol::strict::request::{
    Condition, Item, Refusal, Response as NodeResponse, Verdict, Version,
};

impl From<Refusal> for Problem {
    fn from(refusal: Refusal) -> Self {
        let (code, may_be_done) = match &refusal {
            Refusal::QuorumUnmet { may_be_done: true } => (Code::QuorumUnmetOfWrite, true),
            Refusal::QuorumUnmet { may_be_done: false } => (Code::QuorumUnmet, false),
            Refusal::OutcomeForgotten => (Code::OutcomeForgotten, false),
            Refusal::KeyReused => (Code::KeyReused, false),
            Refusal::Overloaded => (Code::Overloaded, false),
            Refusal::NotReady(_) => (Code::NotReady, false),
            Refusal::Storage(_) => (Code::StorageFailed, false),
            Refusal::Failed(_) => (Code::ReconcileFailed, false),
            Refusal::Quarantined(_) => (Code::Quarantined, false),
            Refusal::ChangesGone => (Code::CursorExpired, false),
            Refusal::ValueRefused(_) => (Code::ValueRefused, false),
            Refusal::Busy => (Code::Busy, false),
            Refusal::TableGone => (Code::NoSuchTable, false),
        };
        let problem = Problem::new(code, &refusal);
        match may_be_done {
            true => problem.perhaps_stored(),
            false => problem,
        }
    }
}

/// Sets the `ETag`, version and context headers for the item's current state.
fn tell(fields: &mut HeaderMap, target: &Target<'_>, version: Version, is_there: bool) {
    fields.reserve(headers::USUAL);
    let tag = EntityTag::of_version(&target.key, version);
    headers::tag(fields, tag.header());
    fields.insert(headers::VERSION, HeaderValue::from(version.0));
    let seen = context(is_there.then_some(version));
    let token = token::header_of_read(&target.key, &seen);
    fields.insert(headers::CONTEXT, token);
}

/// Builds the response to a GET, evaluating `If-Match` and `If-None-Match`.
pub fn to_read(
    target: &Target<'_>,
    call: &Call<'_>,
    wanted: &Option<Matching>,
    told: NodeResponse,
) -> Answer {
    let item = match told {
        NodeResponse::Item(Some(item)) => item,
        NodeResponse::Item(None) => {
            let token = token::header_of_read(&target.key, &context(None));
            return Err(absent().with(headers::CONTEXT, token));
        }
        NodeResponse::Refused(refusal) => return Err(refusal.into()),
        other => unreachable!("a read is not answered by {other:?}"),
    };
    let request = &call.parts.headers;
    if let Some(wanted) = wanted
        && !wanted.has(item.version)
    {
        let present = Some(item.version);
        let problem = refused(present, "If-Match does not name it", wanted.is_weak);
        return Err(unmet(target, present, problem));
    }
    if accept::rules_out(request, &item.content_type) {
        return Err(Problem::new(
            Code::NotAcceptable,
            format_args!("the value is {}", item.content_type),
        ));
    }
    let mut response = Response::new(Body::default());
    let fields = response.headers_mut();
    tell(fields, target, item.version, true);
    fields.insert(headers::SIBLINGS, headers::count(1));
    if let Some(ends_us) = item.ends_us {
        fields.insert(headers::EXPIRES, headers::text(&rfc3339(ends_us)));
    }
    let is_named = || EntityTag::of_version(&target.key, item.version).is_named_by(request);
    if call.said.has(RequestHeaders::PRECONDITION) && is_named() {
        *response.status_mut() = StatusCode::NOT_MODIFIED;
        return Ok(response);
    }
    headers::confine(fields, &item.content_type);
    *response.body_mut() = Full::new(item.value);
    Ok(response)
}

/// Builds the response to a write. `returned_value` is the written value, if the client requested
/// it back.
pub fn to_write(
    target: &Target<'_>,
    call: &Call<'_>,
    wish: &Wish,
    shown: Option<(Bytes, Arc<str>)>,
    told: NodeResponse,
) -> Answer {
    let (verdict, present) = match told {
        NodeResponse::Written { verdict, present } => (verdict, present),
        NodeResponse::Refused(refusal) => return Err(refusal.into()),
        other => unreachable!("a write is not answered by {other:?}"),
    };
    let is_there = call.parts.method != hyper::Method::DELETE;
    match verdict {
        Verdict::Done { version } => {
            let is_preferred = shown.is_some();
            // An operation returns the resulting value if the client may read it.
            let made = present.filter(|_| target.may_read(call));
            let shown = shown.or(made.map(|item| (item.value, item.content_type)));
            let mut response = written(target, version, is_there, shown);
            if is_preferred {
                let applied = HeaderValue::from_static("return=representation");
                let fields = response.headers_mut();
                fields.insert(headers::PREFERENCE_APPLIED, applied);
            }
            Ok(response)
        }
        Verdict::Operated { version, value, content_type } => {
            let shown = target.may_read(call).then_some((value, content_type));
            Ok(written(target, version, is_there, shown))
        }
        Verdict::NotOperated { why, is_wrong } => Err(not_operated(&why, is_wrong)),
        Verdict::NotFound => {
            let token = token::header_of_read(&target.key, &context(None));
            Err(absent().with(headers::CONTEXT, token))
        }
        Verdict::Unmet { version } => {
            let problem = unmet(target, version, precondition_failed(version, wish));
            match present.filter(|_| shows(target, call)) {
                Some(item) => Ok(with_item(target, call, problem, &item)),
                None => Err(problem),
            }
        }
    }
}

/// Builds the response to a successful write: 200 with `returned_value`, or 204 without it.
fn written(
    target: &Target<'_>,
    version: Version,
    is_there: bool,
    shown: Option<(Bytes, Arc<str>)>,
) -> Response<Body> {
    let mut response = Response::new(Body::default());
    let fields = response.headers_mut();
    tell(fields, target, version, is_there);
    match shown {
        None => *response.status_mut() = StatusCode::NO_CONTENT,
        Some((value, content_type)) => {
            fields.insert(headers::SIBLINGS, headers::count(1));
            headers::confine(fields, &content_type);
            *response.body_mut() = Full::new(value);
        }
    }
    response
}

/// Builds the error for an operation that the module rejected, with the module's reason.
fn not_operated(why: &str, is_wrong: bool) -> Problem {
    match is_wrong {
        true => Problem::new(Code::BadOperation, why),
        false => Problem::new(Code::OperationRefused, why),
    }
}

/// Strips the value from a write's result, for a client without read permission.
pub fn without_view(told: NodeResponse) -> NodeResponse {
    match told {
        NodeResponse::Written { verdict: Verdict::Operated { version, .. }, .. } => {
            NodeResponse::Written { verdict: Verdict::Done { version }, present: None }
        }
        NodeResponse::Written { verdict, .. } => NodeResponse::Written { verdict, present: None },
        told => told,
    }
}

/// Converts a read or write result to a batch response entry. `has_value` is whether the item
/// exists after the write.
pub fn in_batch<'a>(
    key: &ItemKey,
    has_value: bool,
    wish: &Wish,
    told: &'a NodeResponse,
) -> Result<ShownItem<'a>, Problem> {
    let nothing = || {
        let token = token::of_read(key, &context(None));
        absent().with_member("context", token.into())
    };
    let (verdict, present) = match told {
        NodeResponse::Item(Some(item)) => {
            let token = token::of_read(key, &context(Some(item.version)));
            let mut shown = ShownItem::of_strict(key, item, token);
            shown.status = Some(200);
            return Ok(shown);
        }
        NodeResponse::Item(None) => return Err(nothing()),
        NodeResponse::Refused(refusal) => return Err(refusal.clone().into()),
        NodeResponse::Written { verdict, present } => (verdict, present),
        other => unreachable!("no request of a batch is answered by {other:?}"),
    };
    let written = |version: Version, shown: Option<(&'a Bytes, &'a str)>| {
        let token = token::of_read(key, &context(has_value.then_some(version)));
        Ok(ShownItem::of_written(key, version, token, shown))
    };
    match verdict {
        Verdict::Done { version } => {
            let made = present.as_ref();
            written(*version, made.map(|item| (&item.value, &*item.content_type)))
        }
        Verdict::Operated { version, value, content_type } => {
            written(*version, Some((value, &**content_type)))
        }
        Verdict::NotOperated { why, is_wrong } => Err(not_operated(why, *is_wrong)),
        Verdict::NotFound => Err(nothing()),
        Verdict::Unmet { version } => {
            let token = token::of_read(key, &context(*version));
            let problem = precondition_failed(*version, wish).with_member("context", token.into());
            Err(match version {
                None => problem,
                Some(version) => problem
                    .with_member("etag", EntityTag::of_version(key, *version).as_str().into())
                    .with_member("version", version.0.into()),
            })
        }
    }
}

/// Adds the item's current context, ETag and version headers to a 412 error.
fn unmet(target: &Target<'_>, present: Option<Version>, problem: Problem) -> Problem {
    let token = token::header_of_read(&target.key, &context(present));
    let problem = problem.with(headers::CONTEXT, token);
    match present {
        None => problem,
        Some(version) => problem
            .with(ETAG, EntityTag::of_version(&target.key, version).header())
            .with(headers::VERSION, HeaderValue::from(version.0)),
    }
}

/// Builds the 412 error for a write whose precondition failed.
fn precondition_failed(present: Option<Version>, wish: &Wish) -> Problem {
    let why = match wish.condition {
        Condition::Absent => "the request wants that there is none",
        _ => "it is not the one that the request names",
    };
    refused(present, why, wish.is_weak)
}

fn refused(present: Option<Version>, why: &str, is_weak: bool) -> Problem {
    let is = match present {
        Some(Version(version)) => format!("there is an item of version {version}, and {why}"),
        None => "there is no such item".to_owned(),
    };
    let weak = match is_weak {
        true => "; a weak tag (W/…) never matches here: send the ETag as a node gave it",
        false => "",
    };
    Problem::new(
        Code::PreconditionFailed,
        format_args!("{is}; nothing was changed{weak}. GET the item, and decide anew"),
    )
}

/// Builds an error response that includes the conflicting item, in the JSON format of scans.
fn with_item(
    target: &Target<'_>,
    call: &Call<'_>,
    problem: Problem,
    item: &Item,
) -> Response<Body> {
    let token = token::of_read(&target.key, &context(Some(item.version)));
    let shown = ShownItem::of_strict(&target.key, item, token);
    let member = [&b"\"item\":"[..], &in_json::write(&shown, 1)].concat();
    let problem = problem.to(&call.parts.method);
    problem.into_response_with(&member)
}
