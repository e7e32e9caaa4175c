//! Builds the per-request responses of a batch, with the same content as for single requests.

use hyper::Method;
use serde::Serialize;
use serde_json::{Map, Value};

use super::super::in_json::{self, Item};
use super::super::problem::{Code, Problem};
use super::super::strict::condition::Wish;
use super::super::{items, strict, token};
use super::request::{Checked, Verb};
use crate::protocol::context::Context;
use crate::protocol::message::{Refusal, Response};
use crate::protocol::strict::request::{Response as StrictResponse, Verdict, Version};

/// The node's result for one request in a batch.
pub enum Told {
    Eventual(Response),
    Strict(StrictResponse, Wish),
}

/// The client-facing response to one request in a batch.
pub struct Answer<'a> {
    pub has_failed: bool,
    /// Whether a write was applied or may have been.
    pub has_written: bool,
    shown: Shown<'a>,
}

#[derive(Serialize)]
#[serde(untagged)]
enum Shown<'a> {
    Item(Box<Item<'a>>),
    Problem(Map<String, Value>),
}

impl<'a> Answer<'a> {
    /// Converts the node's result to a response. `timed_out` is true if the batch's timeout has
    /// expired.
    pub fn new(one: &Checked, told: &'a Told, is_late: bool) -> Self {
        match told {
            Told::Eventual(told) => Self::eventual(one, told, is_late),
            Told::Strict(told, wish) => Self::strict(one, wish, told),
        }
    }

    fn strict(one: &Checked, wish: &Wish, told: &'a StrictResponse) -> Self {
        if let (Verb::Check, StrictResponse::Written { verdict, .. }) = (one.verb, told)
            && *verdict == (Verdict::Done { version: Version(0) })
        {
            // The check passed: the item does not exist, as the client required.
            let mut item = Item::default();
            item.status = Some(204);
            return Answer {
                has_failed: false,
                has_written: false,
                shown: Shown::Item(Box::new(item)),
            };
        }
        let answered = strict::in_batch(&one.key, one.verb.has_value(), wish, told);
        match answered {
            Ok(item) => Answer {
                has_failed: false,
                has_written: !one.verb.reads(),
                shown: Shown::Item(Box::new(item)),
            },
            Err(problem) => {
                let is_absent = problem.code() == Code::NotFound;
                let mut answer = Self::problem(one, problem);
                answer.has_failed = !is_absent;
                answer
            }
        }
    }

    fn eventual(one: &Checked, told: &'a Response, is_late: bool) -> Self {
        let key = &one.key;
        let mut item = match one.verb {
            Verb::Get | Verb::Operation => Item::of_key(key),
            _ => Item::default(),
        };
        let status = match told {
            Response::Value(value) => {
                item.put_value(&one.table, key, value);
                200
            }
            Response::Siblings { set, reason, .. } if !set.is_empty() => {
                item.put_siblings(key, set, reason.as_deref());
                300
            }
            Response::Written { context } if one.table.is_edited() => {
                match crate::items::edits::token_after(key, context) {
                    Ok(token) => item.context = Some(token),
                    Err(problem) => return Self::problem(one, problem),
                }
                204
            }
            Response::Written { context } => {
                item.context = Some(token::of_write(key, context));
                204
            }
            Response::Siblings { .. } => return Self::absent(one, None),
            Response::Absent { context } => return Self::absent(one, context.as_ref()),
            Response::Refused(refusal) => return Self::refused(one, refusal, is_late),
            // Batch requests cannot use `explain`, so just unwrap the result.
            Response::Explained(explained) => return Self::eventual(one, &explained.told, is_late),
        };
        item.status = Some(status);
        Answer {
            has_failed: false,
            has_written: one.verb != Verb::Get,
            shown: Shown::Item(Box::new(item)),
        }
    }

    /// Builds the response for an absent item: a get or delete found nothing, or a module merged a
    /// write into a deletion.
    fn absent(one: &Checked, context: Option<&Context>) -> Self {
        let context = context.map(|context| token::of_read(&one.key, context));
        if matches!(one.verb, Verb::Put | Verb::Operation) {
            let mut item = Item::default();
            (item.status, item.context) = (Some(204), context);
            return Answer {
                has_failed: false,
                has_written: true,
                shown: Shown::Item(Box::new(item)),
            };
        }
        let mut answer = Self::problem(one, items::absent());
        (answer.has_failed, answer.has_written) = (false, one.verb == Verb::Delete);
        if let (Shown::Problem(shown), Some(context)) = (&mut answer.shown, context) {
            shown.insert("context".into(), context.into());
        }
        answer
    }

    fn refused(one: &Checked, refusal: &Refusal, is_late: bool) -> Self {
        let is_unmet = matches!(refusal, Refusal::QuorumUnmet { .. });
        let problem = Problem::from(refusal.clone());
        Self::problem(
            one,
            match is_unmet && is_late {
                true => problem.under(Code::QuorumUnmetOfWrite),
                false => problem,
            },
        )
    }

    /// Builds the response for a request that had not started when the batch timed out.
    pub fn not_begun(one: &Checked) -> Self {
        let late = Problem::new(
            Code::QuorumUnmetOfWrite,
            "the batch's timeout_ms was over before this request was begun; nothing of it was \
             done; send it again",
        );
        Self::problem(one, late)
    }

    /// Builds the response for a request that was aborted because another request in its
    /// transaction was rejected.
    pub fn not_done(one: &Checked) -> Self {
        let problem = Problem::new(
            Code::NotDone,
            "this would have been done, but another request of the transaction was refused",
        );
        Self::problem(one, problem)
    }

    /// Builds the response for a large item that did not fit in the node's memory budget.
    pub fn without_room(one: &Checked) -> Self {
        let problem = Problem::new(
            Code::Overloaded,
            "the item has many versions, and this node has room for few such items at a time; \
             nothing of this request was done; send it again, alone or with a longer timeout_ms",
        );
        Self::problem(one, problem)
    }

    /// Builds the response for an item that would exceed the batch's response size limit.
    pub fn too_large(one: &Checked) -> Self {
        let problem = Problem::new(
            Code::AnswerTooLarge,
            format_args!(
                "a batch is answered with {} bytes at most, and this item would pass them; ask \
                 for it alone",
                super::MAX_BYTES
            ),
        );
        Self::problem(one, problem)
    }

    /// Builds the response for a successful write whose resulting value does not fit in the batch
    /// response.
    pub fn without_value(one: &Checked, told: &Told) -> Self {
        let context = match told {
            Told::Eventual(Response::Value(value)) => &value.context,
            Told::Eventual(Response::Siblings { set, .. }) => set.context(),
            _ => return Self::too_large(one),
        };
        Self::absent(one, Some(context))
    }

    /// Builds the response for a failed request.
    pub fn problem(one: &Checked, problem: Problem) -> Self {
        let problem = match one.verb {
            Verb::Get | Verb::Check => problem,
            _ => problem.to(&Method::PUT),
        };
        let has_written = problem.may_be_stored();
        let mut shown = problem.as_members();
        shown.remove("type");
        shown.remove("title");
        Answer { has_failed: true, has_written, shown: Shown::Problem(shown) }
    }

    /// Serializes the response as JSON.
    pub fn text(&self) -> Vec<u8> {
        in_json::write(&self.shown, 1)
    }
}
