//! Entry points for client requests: single items, batches, scans and change feeds.
//!
//! Guarantees: every request gets exactly one response. A write interrupted by shutdown is reported
//! as possibly stored.

use std::sync::atomic::Ordering;

use tokio::sync::oneshot;

use super::{Node, Waiting, lock, shuts_down};
use crate::format;
use crate::protocol::changes::{Changes, ChangesAsk};
use crate::protocol::effect::{Input, Page, PageAsk, RequestId, Sums, SumsAsk};
use crate::protocol::message::{ItemRequest, Refusal, Response};
use crate::protocol::pending::Pending;

/// The wire format version that introduced scans and batches.
const MANY_SINCE: u32 = 4;

impl Node {
    /// Starts an item request immediately. The returned future holds only the response channel,
    /// which keeps callers' futures small.
    pub fn item(&self, item: ItemRequest) -> impl Future<Output = Response> + use<> {
        let answer = (!self.draining.load(Ordering::Relaxed)).then(|| {
            let (asked, answer) = self.expect(item, &mut lock(&self.waiting));
            self.begin(asked);
            answer
        });
        async move {
            match answer {
                Some(answer) => answer.await,
                None => shuts_down(),
            }
        }
    }

    /// Passes a client request to the state machine: batched on a single-threaded runtime, directly
    /// otherwise.
    pub(super) fn begin(&self, asked: Input) {
        match self.has_one_thread {
            true => self.step_soon(asked),
            false => self.step(asked),
        }
    }

    /// Executes item requests as a batch that shares network messages and commits. Returns the
    /// responses in request order.
    pub async fn items(&self, items: Vec<ItemRequest>) -> Vec<Response> {
        if self.draining.load(Ordering::Relaxed) {
            return items.iter().map(|_| shuts_down()).collect();
        }
        let (asked, answers): (Vec<Input>, Vec<_>) = {
            let waiting = &mut lock(&self.waiting);
            let items = items.into_iter();
            items.map(|item| self.expect(item, waiting)).unzip()
        };
        self.step_all(asked);
        let mut told = Vec::with_capacity(answers.len());
        for answer in answers {
            told.push(answer.await);
        }
        told
    }

    /// Assigns a request id, and returns the state machine input and a future for the response.
    fn expect(
        &self,
        item: ItemRequest,
        waiting: &mut Pending<RequestId, oneshot::Sender<Response>>,
    ) -> (Input, impl Future<Output = Response> + use<>) {
        let request = RequestId(self.next_request.fetch_add(1, Ordering::Relaxed));
        let (is_write, needed) = (!item.ask.is_read(), item.w);
        let (client, response) = oneshot::channel();
        waiting.insert(request, client);
        let answer = async move {
            match response.await {
                Ok(response) => response,
                // The node is shutting down, so the write's outcome is unknown.
                Err(_) if is_write => {
                    Response::Refused(Refusal::QuorumUnmet { needed, got: 0, may_be_stored: true })
                }
                Err(_) => shuts_down(),
            }
        };
        (Input::Client { request, item }, answer)
    }

    /// Fails if any member's release predates scans and batches. `feature` names the operation in
    /// the error.
    pub fn offers(&self, what: &str) -> Result<(), Refusal> {
        let machine = self.machine.lock();
        let older = machine.membership().older_than(MANY_SINCE);
        let names: Vec<&str> = older.map(|member| &*member.name).collect();
        if names.is_empty() {
            return Ok(());
        }
        Err(Refusal::NotReady(format!(
            "{what} need kinfold {} on every node; upgrade {} first",
            format::release(MANY_SINCE),
            names.join(", ")
        )))
    }

    /// Returns the cluster time derived from all members' clocks, in microseconds since the Unix
    /// epoch. Uses local time until peers have been heard from.
    pub fn shared_us(&self) -> u64 {
        let now = self.ports.clock.now();
        self.machine.lock().shared_us(now)
    }

    /// Reads one page of a table's change feed and records the consumer's lag.
    pub async fn changes(&self, ask: ChangesAsk) -> Result<Changes, Refusal> {
        let table = ask.table;
        let changes = match self.strict_table(table) {
            Some(strict) => self.strict_changes(&strict, ask).await?,
            None => {
                let input = |request| Input::Changes { request, ask };
                self.ask(&self.changes, input).await?
            }
        };
        let behind_us = match changes.items.last().filter(|_| changes.more) {
            Some(last) => self.ports.clock.now().wall_us.saturating_sub(last.written_at_us),
            None => 0,
        };
        let metrics = &self.ports.metrics;
        metrics.changes_behind(table, behind_us / 1_000_000);
        Ok(changes)
    }

    /// Returns the checksums of a partition's rows.
    pub async fn sums(&self, ask: SumsAsk) -> Result<Sums, Refusal> {
        let input = |request| Input::Sums { request, ask };
        self.ask(&self.sums, input).await
    }

    /// Scans one page of an eventual or strict table.
    pub async fn page(&self, ask: PageAsk) -> Result<Page, Refusal> {
        if let Some(strict) = self.strict_table(ask.table) {
            return self.strict_page(&strict, ask).await;
        }
        let input = |request| Input::Page { request, ask };
        self.ask(&self.pages, input).await
    }

    /// Registers a response channel in `channels`, submits the request to the state machine and
    /// awaits the response.
    async fn ask<T>(
        &self,
        asking: &Waiting<Result<T, Refusal>>,
        input: impl FnOnce(RequestId) -> Input,
    ) -> Result<T, Refusal> {
        let shuts_down = || Refusal::NotReady("it is shutting down".to_owned());
        if self.draining.load(Ordering::Relaxed) {
            return Err(shuts_down());
        }
        let request = RequestId(self.next_request.fetch_add(1, Ordering::Relaxed));
        let (asker, answer) = oneshot::channel();
        lock(asking).insert(request, asker);
        self.step(input(request));
        answer.await.unwrap_or_else(|_| Err(shuts_down()))
    }
}
