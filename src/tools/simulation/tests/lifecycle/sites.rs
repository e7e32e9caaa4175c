//! Two real coordinators, each of which serves a row that the caller supplies.
//!
//! They are nodes of a simulated cluster, whose third node decides the median clock. The table has one
//! replica, so a request needs only its node's store and the module.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use kinfold_causality::client_base::ClientBase;
use kinfold_causality::context::Context;
use kinfold_causality::expiry::{NEVER_EXPIRES_US, RequestedExpiry};
use kinfold_causality::id::{ItemKey, Partition};
use kinfold_cluster::catalog::Table;
use kinfold_protocol::editing::DocumentEdit;
use kinfold_protocol::effect::{Effect, Input, ModuleCost, RequestId, StoreReply, StoreRequest};
use kinfold_protocol::message::{ItemOperation, ItemRequest, Rejection, Response};
use kinfold_protocol::replica::{self, Row};
use kinfold_protocol::resolve_kept_expiry;
use serde_json::{Map, Value, json};

use super::oracle::{Elements, Item};
use super::{Request, STEP_MS, Ttl};
use crate::client_requests::put_text;
use crate::tests::item_cluster::{self, operation, run_built_in};
use crate::{SimSettings, Simulation};

const TABLE: &str = "items";
const HOUR_US: i64 = 3_600_000_000;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum TableKind {
    NoModule,
    Lww,
    CartUnion,
    OrSet,
    OrCart,
    Counter,
    EditWins,
    DeleteWins,
}

impl TableKind {
    pub const ALL: [Self; 8] = [
        Self::NoModule,
        Self::Lww,
        Self::CartUnion,
        Self::OrSet,
        Self::OrCart,
        Self::Counter,
        Self::EditWins,
        Self::DeleteWins,
    ];

    pub fn has_documents(self) -> bool {
        matches!(self, Self::EditWins | Self::DeleteWins)
    }

    pub fn has_plain_values(self) -> bool {
        matches!(self, Self::NoModule | Self::Lww | Self::CartUnion)
    }

    /// Returns the requests that such a table accepts.
    pub fn requests(self) -> impl Iterator<Item = Request> {
        let writes = [Ttl::Keep, Ttl::Short, Ttl::Long, Ttl::Never].map(Request::Write);
        writes
            .into_iter()
            .chain([Request::Delete])
            .chain(self.has_documents().then_some(Request::Patch))
    }

    fn settings(self) -> Value {
        let mut settings = match self {
            Self::NoModule => json!({}),
            Self::Lww => json!({"reconciler": "lww"}),
            Self::CartUnion => json!({"reconciler": "cart-union"}),
            Self::OrSet => json!({"reconciler": "or-set"}),
            Self::OrCart => json!({"reconciler": "or-cart"}),
            Self::Counter => json!({"reconciler": "pn-counter"}),
            Self::EditWins => json!({"reconciler": "json"}),
            Self::DeleteWins => {
                json!({"reconciler": "json", "reconciler_options": {"on_delete": "delete-wins"}})
            }
        };
        settings["n"] = json!(1);
        settings
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Clocks {
    Right,
    /// The first site's clock is an hour ahead.
    OneFast,
}

/// The result of a read.
pub struct Read {
    pub item: Option<Item>,
    context: Context,
}

impl Ttl {
    /// Returns the expiry time that a write at `now_us` sets, if any.
    pub fn expiry_us(self, now_us: u64) -> Option<u64> {
        match self {
            Ttl::Keep => None,
            Ttl::Short => Some(now_us + STEP_MS * 500),
            Ttl::Long => Some(now_us + STEP_MS * 1_500),
            Ttl::Never => Some(NEVER_EXPIRES_US),
        }
    }
}

/// Returns the JSON object that has these elements as its keys.
fn to_object(elements: Elements) -> Bytes {
    let members = (0..Elements::BITS).filter(|element| elements >> element & 1 == 1);
    Value::Object(Map::from_iter(members.map(|it| (it.to_string(), json!(1))))).to_string().into()
}

/// Returns the elements of an object, an array or a counter.
fn to_elements(json: &[u8]) -> Elements {
    match serde_json::from_slice(json).unwrap() {
        Value::Object(fields) => fields.keys().map(|key| 1 << key.parse::<u8>().unwrap()).sum(),
        Value::Array(values) => values.iter().map(|value| 1 << value.as_u64().unwrap()).sum(),
        total => total.as_i64().unwrap() as Elements,
    }
}

pub struct Sites {
    pub kind: TableKind,
    sim: Simulation,
    table: Arc<Table>,
    /// For each site, a key of which its node is the primary.
    keys: [(Partition, ItemKey); 2],
}

impl Sites {
    pub fn start(kind: TableKind, clocks: Clocks) -> Self {
        let mut sim =
            item_cluster::start(0, SimSettings::fault_free(3), &[(TABLE, kind.settings())]);
        sim.nodes[0].clock.offset_us += if clocks == Clocks::OneFast { HOUR_US } else { 0 };
        sim.run(STEP_MS);
        let machine = sim.machine(0).unwrap();
        let keys = [0, 1].map(|site| {
            let mut items = (0..=u8::MAX).map(|key| sim.locate_item(TABLE, &[key]).unwrap());
            let ring = machine.ring().unwrap();
            items
                .find(|(partition, _)| ring.primaries(*partition, 1) == [sim.node_id(site)])
                .unwrap()
        });
        Sites { kind, table: machine.tables()[TABLE].clone(), keys, sim }
    }

    pub fn now_us(&self) -> u64 {
        self.sim.true_time_us()
    }

    pub fn advance(&mut self, duration_ms: u64) {
        self.sim.run(duration_ms);
    }

    fn request(&self, site: usize, operation: ItemOperation) -> ItemRequest {
        let (partition, key) = self.keys[site].clone();
        ItemRequest {
            table: self.table.id,
            partition,
            key,
            operation,
            r: 1,
            w: 1,
            strict_quorum: true,
            timeout_ms: 1_000,
            idempotency: None,
            expires: RequestedExpiry::Default,
        }
    }

    /// Executes a request at once, with `row` in place of the node's store.
    fn execute(&mut self, site: usize, row: &mut Row, item: ItemRequest) -> Response {
        let now = self.sim.now(site);
        let machine = self.sim.nodes[site].machine.as_mut().unwrap();
        let mut inputs = VecDeque::from([Input::Client { request: RequestId(0), item }]);
        let mut result = None;
        while let Some(input) = inputs.pop_front() {
            for effect in machine.step(now, input) {
                match effect {
                    Effect::Respond { response, .. } => result = Some(response),
                    Effect::RunModule { job, request } => {
                        let (reply, cost) = (run_built_in(&request), ModuleCost::default());
                        inputs.push_back(Input::ModuleResult { job, reply, cost });
                    }
                    Effect::Store { job, request } => {
                        inputs
                            .push_back(Input::StoreResult { job, reply: Ok(serve(row, request)) });
                    }
                    effect => panic!("a single replica needs no {effect:?}"),
                }
            }
        }
        result.expect("every request gets a response").split_warnings().0
    }

    pub fn read(&mut self, site: usize, row: &Row) -> Read {
        let get = self.request(site, ItemOperation::Get { raw: false });
        let item = |elements, at_us: Option<u64>| {
            Some(Item { elements, expires_at_us: at_us.unwrap_or(NEVER_EXPIRES_US) })
        };
        match self.execute(site, &mut row.clone(), get) {
            Response::Value(value) => Read {
                item: item(to_elements(&value.value), value.expires_at_us),
                context: value.context,
            },
            Response::Siblings { set, reason: None, .. } => {
                let values = set.siblings().filter_map(|(_, version)| version.value.as_ref());
                let elements = values.fold(0, |all, value| all | to_elements(value));
                Read { item: item(elements, set.expires_at_us()), context: set.context().clone() }
            }
            Response::Absent { context } => {
                Read { item: None, context: context.unwrap_or(ClientBase::Absent.to_context()) }
            }
            response => panic!("the read has failed: {response:?}"),
        }
    }

    /// Sends a request that adds `element` to the item that was `read`, or deletes it.
    pub fn write(
        &mut self,
        site: usize,
        row: &mut Row,
        (request, element): (Request, usize),
        read: &Read,
    ) -> Result<(), Rejection> {
        let client_context = read.context.clone();
        let body = to_object(read.item.map_or(0, |item| item.elements) | 1 << element);
        let write = match (request, self.kind) {
            (Request::Delete, _) => ItemOperation::Delete { client_context: Some(client_context) },
            (Request::Patch, _) => operation(&format!(r#"{{"{element}":1}}"#)),
            (_, TableKind::OrSet) => operation(&format!(r#"{{"add":{element}}}"#)),
            (_, TableKind::OrCart) => operation(&format!(r#"{{"add":"{element}"}}"#)),
            (_, TableKind::Counter) => operation(&format!(r#"{{"add":{}}}"#, 1 << element)),
            (_, kind) if kind.has_documents() => ItemOperation::Edit(DocumentEdit {
                is_replacement: false,
                body,
                is_full_document: true,
                client_context,
                minimal_response: true,
            }),
            _ => put_text(client_context, body),
        };
        let mut item = self.request(site, write);
        if let Request::Write(ttl) = request {
            item.expires =
                ttl.expiry_us(self.now_us()).map_or(RequestedExpiry::Keep, RequestedExpiry::At);
        }
        if item.expires == RequestedExpiry::Keep && !item.operation.is_operation() {
            item.expires = resolve_kept_expiry(&self.table, &row.set, &item, self.now_us())?;
        }
        match self.execute(site, row, item) {
            Response::Rejected(rejection) => Err(rejection),
            _ => Ok(()),
        }
    }

    /// Does to the row what the background removal of ended items does.
    pub fn remove_ended(&self, row: &mut Row) {
        if let Some(removal) = self.table.lifecycle(&row.set, self.now_us()).removal() {
            row.set.sync(&removal);
        }
    }
}

/// Executes a store request on one row.
fn serve(row: &mut Row, request: StoreRequest) -> StoreReply {
    match request {
        StoreRequest::Read { .. } => {
            StoreReply::Row((!row.set.is_empty()).then(|| (row.clone(), row.set.hash())))
        }
        StoreRequest::Update { mutation, .. } => {
            let (new_row, outcome) = replica::apply(Some(row.clone()), mutation);
            *row = new_row.unwrap_or(row.clone());
            StoreReply::Updated(outcome, None)
        }
        request => panic!("an item's request needs no {request:?}"),
    }
}
