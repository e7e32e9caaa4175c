//! Converts batch requests to strict table requests.

use super::super::super::problem::Problem;
use super::super::super::strict::attempt::Sent;
use super::super::super::strict::check_quorum;
use super::super::super::strict::condition::{Given, Wish};
use super::super::super::strict::writes::{Said, Write};
use super::super::super::{expires, once, token};
use super::{Asked, Fields, Verb};
use crate::node::Node;
use crate::protocol::catalog::Table;
use crate::protocol::groups::StrictItem;
use crate::protocol::id::{ItemKey, Partition};
use crate::protocol::strict::request::{Ask, Condition};

impl Fields<'_> {
    /// Builds the node request for an item in a strict table.
    pub(super) fn strict(
        &self,
        service: &Node,
        sent: Sent,
        verb: Verb,
        table: &Table,
        (partition, key): (Partition, &ItemKey),
    ) -> Result<Asked, Problem> {
        check_quorum(|name| self.said(name))?;
        let item =
            |ask, attempt| StrictItem { partition, key: key.clone(), ask, attempt, timeout_ms: 0 };
        let said = || self.of_write(service, sent, key);
        let Write { ask, attempt, wish } = match verb {
            Verb::Get => return Ok(Asked::Strict(item(Ask::Get, None), Wish::default())),
            Verb::Put => {
                let (value, content_type) = self.put_value(table)?;
                said()?.put(table, key, value, content_type.into())?
            }
            Verb::Delete => said()?.delete(key)?,
            Verb::Check => {
                let said = said()?;
                if said.wish.condition == Condition::None {
                    return Err(Problem::bad_request(
                        "a check has what it looks for: if_match with an etag or \"*\", or \
                         if_none_match with \"*\"",
                    ));
                }
                said.check(key)?
            }
            Verb::Operation => {
                let operation = self.operation(table)?;
                said()?.operate(table, key, operation)?
            }
        };
        Ok(Asked::Strict(item(ask, attempt), wish))
    }

    /// Collects the precondition, idempotency key and expiry that a single request would carry in
    /// its headers.
    fn of_write(&self, service: &Node, sent: Sent, key: &ItemKey) -> Result<Said<'_>, Problem> {
        let bytes = |text| Option::map(text, str::as_bytes);
        let context = self.context.as_deref();
        let given = Given {
            seen: context.map(|text| token::of_text(key, text)).transpose()?,
            if_match: bytes(self.if_match.as_deref()).into_iter().collect(),
            if_none_match: bytes(self.if_none_match.as_deref()).into_iter().collect(),
        };
        let expires = self.expires.as_deref();
        let name = bytes(self.idempotency_key.as_deref());
        Ok(Said {
            sent,
            key: name.map(once::bare).transpose()?,
            wish: Wish::new(&given, key)?,
            expires: expires.map(|text| expires::checked(service, text)).transpose()?,
        })
    }
}
