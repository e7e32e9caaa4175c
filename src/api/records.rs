//! `POST /v1/tables/{table}/records`: reads a strict table's raw history records, for backups.
//!
//! With an empty body, it returns a [`HistoryWatermark`]. With a JSON array of one position per
//! Raft group, it returns each group's later records. Responses are postcard-encoded and unstable,
//! so `kinfold backup` must match the nodes' release. Other consumers should use
//! `changes?every=true`.

use hyper::Response;
use serde::{Deserialize, Serialize};

use super::access::Right;
use super::dispatch::hold;
use super::endpoint::{About, Endpoint, Handler, whole};
use super::problem::{Code, Problem};
use super::room::Room;
use super::{Answer, Api, Body, Call, items};
use crate::protocol::access::Action;
use crate::protocol::groups::derivations;
use crate::protocol::strict::derived::Shelf;
use crate::protocol::strict::request::Version;

/// Maximum request body size, enough for one position per partition of the largest ring.
const MAX_BYTES: u64 = 2 << 20;

/// A position in a table's history that covers every write visible to any reader before the
/// request.
#[derive(Debug, Serialize, Deserialize)]
pub struct Settled {
    /// The key prefix that identifies this history.
    pub shelf: Shelf,
    /// The end of the history in each Raft group.
    pub ends: Vec<Version>,
}

impl Endpoint {
    /// Reads a table's history records for a backup.
    pub const RECORDS: Self = Endpoint {
        methods: "POST",
        about: About::Items,
        right: Right::Table(Action::Read),
        metric: "copies",
        handler: Handler::Call(|api, names, call| whole(handle(api, names[0], call))),
        paths: &[("/v1/tables/{table}/records", "")],
    };
}

async fn handle(api: &Api, name: &str, call: &mut Call<'_>) -> Answer {
    let (service, _pass) = (&api.service, api.upkeep.enter()?);
    let table = items::table(service, name)?;
    let history = derivations::history(&table);
    let history =
        history.ok_or_else(|| Problem::new(Code::NoChangesKept, "the table keeps no history"))?;
    let (shelf, body) = (history.shelf, call.body.read(MAX_BYTES).await?);
    let bytes = match serde_json::from_slice::<Vec<Option<Version>>>(&body) {
        Ok(places) => postcard::to_stdvec(&service.records(&table, shelf, &places).await?),
        Err(_) if body.is_empty() => {
            let ends = service.settled(&table, shelf).await?;
            postcard::to_stdvec(&Settled { shelf, ends })
        }
        Err(error) => return Err(Problem::bad_request(error)),
    };
    let answer = Response::new(Body::from(bytes.expect("records encode into memory")));
    Ok(hold(&api.upkeep, answer, Room::default()).await)
}
