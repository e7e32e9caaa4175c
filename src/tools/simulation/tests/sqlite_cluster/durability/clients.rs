//! Writes items to tables of both types, and checks them against the data loss status.

use std::fmt;

use bytes::Bytes;
use kinfold_causality::context::Context;
use kinfold_causality::id::{ItemKey, Partition};
use kinfold_protocol::data_loss::DataLoss;
use kinfold_protocol::effect::RequestId;
use kinfold_protocol::message::{ItemOperation, ItemRequest, Response};
use kinfold_protocol::storage_reports::StorageReportRequest;
use kinfold_protocol::strict_tables::StrictItemRequest;
use kinfold_strict::request::{Condition, ExpiryPolicy, RequestKind, Response as StrictResponse};

use super::{Outcome, Run};
use crate::{log, pages};

/// The start of every value. The item's index follows, and then padding.
const VALUE_PREFIX: &str = "value of item ";
const INDEX_DIGITS: usize = 4;
/// A page holds about ten rows, so a table soon has several pages.
const MAX_PADDING_BYTES: u64 = 600;
const REQUEST_TIMEOUT_MS: u64 = 1_000;

/// An item that a client has tried to write.
#[derive(Clone)]
pub struct Item {
    pub table: String,
    pub name: String,
    pub partition: Partition,
    pub key: ItemKey,
    pub value: Bytes,
    expires_at_us: Option<u64>,
    is_acknowledged: bool,
    /// Whether a corruption has left no primary with an intact copy.
    pub may_be_lost: bool,
}

impl Item {
    /// Returns the index of the item whose value is in `record`, or `None` if there is none.
    pub fn index_in(record: &[u8]) -> Option<usize> {
        let start = pages::find(record, VALUE_PREFIX.as_bytes())? + VALUE_PREFIX.len();
        str::from_utf8(record.get(start..start + INDEX_DIGITS)?).ok()?.parse().ok()
    }
}

impl fmt::Display for Item {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{} in partition {}", self.table, self.name, self.partition.0)
    }
}

impl Run {
    pub(super) fn write_to_all_tables(&mut self) {
        let tables: Vec<String> = self.tables.keys().cloned().collect();
        self.write_items(&tables, 4 + self.random.below(12), None);
    }

    /// Writes new items concurrently, and waits for the responses.
    pub(super) fn write_items(
        &mut self,
        tables: &[String],
        count: u64,
        expires_at_us: Option<u64>,
    ) {
        let mut requests = Vec::new();
        for _ in 0..count {
            let (index, table) = (self.items.len(), self.random.choose(tables));
            let name = format!("k{index}");
            let Some((partition, key)) = self.sim.locate_item(&table, name.as_bytes()) else {
                continue;
            };
            let padding = ".".repeat(self.random.below(MAX_PADDING_BYTES) as usize);
            let value = format!("{VALUE_PREFIX}{index:0INDEX_DIGITS$}{padding}").into();
            let item = Item {
                table,
                name,
                partition,
                key,
                value,
                expires_at_us,
                is_acknowledged: false,
                may_be_lost: false,
            };
            requests.push((index, self.send_put(&item)));
            self.items.push(item);
            self.sim.run(self.random.below(6));
        }
        let deadline_ms = self.sim.now_ms + REQUEST_TIMEOUT_MS;
        for (index, request) in requests {
            self.items[index].is_acknowledged = self.receive(request, deadline_ms).is_ok();
        }
    }

    fn replica_count(&self, item: &Item) -> u32 {
        self.tables[&item.table].n.min(self.sim.members().len() as u32)
    }

    /// Sends a request to a random node. Returns `None` if all are down.
    pub(super) fn send_strict(&mut self, item: &Item, kind: RequestKind) -> Option<RequestId> {
        let request = StrictItemRequest {
            partition: item.partition,
            key: item.key.clone(),
            kind,
            attempt: None,
            timeout_ms: REQUEST_TIMEOUT_MS,
        };
        self.sim.send_strict_request(self.live_member()?, request)
    }

    fn send_eventual(&mut self, item: &Item, operation: ItemOperation) -> Option<RequestId> {
        let r = self.replica_count(item);
        let w = 1 + self.random.below(r.into()) as u32;
        Some(self.sim.send_request(
            self.live_member()?,
            &item.table,
            item.name.as_bytes(),
            |request| ItemRequest {
                operation,
                r,
                w,
                strict_quorum: true,
                expires: item.expires_at_us.into(),
                ..request
            },
        ))
    }

    fn send_put(&mut self, item: &Item) -> Option<RequestId> {
        let (value, content_type) = (item.value.clone(), "text/plain".into());
        if self.tables[&item.table].is_strict() {
            let (expiry, condition) = (ExpiryPolicy::Never, Condition::None);
            return self
                .send_strict(item, RequestKind::Put { value, content_type, expiry, condition });
        }
        let client_context = Context::new();
        self.send_eventual(
            item,
            ItemOperation::Put { client_context, value, content_type, return_item: false },
        )
    }

    pub(super) fn send_get(&mut self, item: &Item) -> Option<RequestId> {
        if self.tables[&item.table].is_strict() {
            return self.send_strict(item, RequestKind::Get);
        }
        self.send_eventual(item, ItemOperation::Get { raw: true })
    }

    /// Waits for a response, and returns the values in it. Fails unless the request succeeded.
    fn receive(&mut self, request: Option<RequestId>, deadline_ms: u64) -> Outcome<Vec<Bytes>> {
        let (request, sim) = (request.ok_or("all nodes are down")?, &mut self.sim);
        sim.run_until(deadline_ms.saturating_sub(sim.now_ms), |sim| {
            sim.responses.contains_key(&request) || sim.strict_responses.contains_key(&request)
        });
        match (sim.responses.remove(&request), sim.strict_responses.remove(&request)) {
            (Some(Response::Siblings { set, .. }), _) => {
                Ok(set.siblings().filter_map(|(_, version)| version.value.clone()).collect())
            }
            (_, Some(StrictResponse::Item(item))) => {
                Ok(item.into_iter().map(|item| item.value).collect())
            }
            (Some(Response::Written { .. } | Response::Absent { .. }), _)
            | (_, Some(StrictResponse::Written { .. })) => Ok(Vec::new()),
            other => Err(format!("{other:?}")),
        }
    }

    /// Retries a request until it succeeds, and returns the values in the response.
    fn retry(
        &mut self,
        item: &Item,
        send: fn(&mut Run, &Item) -> Option<RequestId>,
    ) -> Outcome<Vec<Bytes>> {
        let mut values = Vec::new();
        self.wait_for(|run| {
            let request = send(run, item);
            let result = run.receive(request, run.sim.now_ms + 2 * REQUEST_TIMEOUT_MS);
            result
                .map(|received| values = received)
                .err()
                .map(|error| format!("a request for {item} fails: {error}"))
        })?;
        Ok(values)
    }

    /// Returns the losses that `kinfold cluster status` shows, or showed until they were acknowledged.
    pub(super) fn reported_losses(&mut self) -> Vec<DataLoss> {
        let request = StorageReportRequest { acknowledge: false };
        let members = self.sim.members().into_iter();
        let reports = members.filter_map(|node| {
            self.sim.update_machine(node, |machine, now| machine.storage_report(now, &request))
        });
        let losses = reports.map(|report| report.loss).collect();
        [losses, self.sim.acknowledged_losses.clone()].concat()
    }

    /// Checks the items of a cluster that has recovered from all faults.
    pub(super) fn check_items(&mut self) -> Outcome {
        let mut items = self.items.clone();
        items.retain(|item| item.expires_at_us.is_none() && self.tables.contains_key(&item.table));
        for item in items {
            self.check_item(&item)
                .inspect_err(|_| self.sim.trace_lines(Some(&item.key)).iter().for_each(log))?;
        }
        Ok(())
    }

    fn check_item(&mut self, item: &Item) -> Outcome {
        let values = self.retry(item, Run::send_get)?;
        if values.iter().any(|value| *value != item.value) {
            return Err(format!("{item} has a value that no client wrote: {values:?}"));
        }
        let is_missing = item.is_acknowledged && values.is_empty();
        if is_missing && !item.may_be_lost {
            return Err(format!("{item} is lost, although no fault destroyed its last copy"));
        }

        self.wait_for(|run| run.sim.instability_reason())?;
        let losses = self.reported_losses();
        let is_listed = losses.iter().any(|loss| loss.items.contains(&item.key));
        let table = item.key.table();
        let is_table_listed = losses.iter().any(|loss| {
            let is_warning = self.has_lost_write_quorum && loss.possible_tables.contains(&table);
            loss.is_extent_unknown || loss.tables.contains(&table) && !is_warning
        });
        if is_listed && !item.may_be_lost || is_table_listed && !self.has_zeroed_pages {
            return Err(format!("{item} was given up, although it had an intact copy: {losses:?}"));
        }
        if is_missing && !is_listed && !is_table_listed {
            return Err(format!("the loss of {item} is not reported: {losses:?}"));
        }

        if is_missing {
            self.retry(item, Run::send_put)?;
            if !self.retry(item, Run::send_get)?.contains(&item.value) {
                return Err(format!("{item} is still missing after it was written again"));
            }
        }
        Ok(())
    }
}
