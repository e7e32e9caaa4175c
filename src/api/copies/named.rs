//! Reads raw items by key, which `kinfold table copy` uses to compare changed items.
//!
//! Guarantees: the response has one record per requested key, in order, until it reaches its size
//! limit. A missing item is returned with the empty state hash.

use std::sync::Arc;

use super::{BACKGROUND, TOGETHER, answer, is_in_background, quorum, request, unexpected};
use crate::access::shares::{Share, usage};
use crate::gate::Pass;
use crate::node::Node;
use crate::problem::{Code, Problem};
use crate::protocol::access::{Action, Scope};
use crate::protocol::catalog::Table;
use crate::protocol::format::copies::{self, Piece, key_of};
use crate::protocol::groups::{StrictItem, forms};
use crate::protocol::id::ItemKey;
use crate::protocol::message::{Ask, Response};
use crate::protocol::scan::{KeyRange, SortKeys};
use crate::protocol::siblings::{SiblingSet, StateHash};
use crate::protocol::strict::request::{
    Ask as StrictAsk, Listing, Part, Response as StrictResponse,
};
use crate::query::{Query, Quorum};
use crate::{Answer, Call};

/// No more items are added once the response reaches this size.
const MAX_ANSWER_BYTES: usize = 4 << 20;

/// Returns the keys listed in a request body, or `None` if it is empty or contains other records.
pub fn keys(body: &[Piece]) -> Option<Vec<&ItemKey>> {
    let named = body.iter().map(|piece| match piece {
        Piece::State(key, _) => Some(key),
        _ => None,
    });
    named.collect::<Option<Vec<_>>>().filter(|keys| !keys.is_empty())
}

/// Reads the items with the given keys, which do not include a table id.
pub async fn read(
    service: &Node,
    table: &Arc<Table>,
    keys: Vec<&ItemKey>,
    call: &Call<'_>,
    pass: &mut Pass<'_>,
) -> Answer {
    let parameters = ["r", "quorum", "timeout_ms", BACKGROUND];
    let query = Query::parse(call.parts.uri.query(), &parameters)?;
    let mut quorum = quorum(&query, table)?;
    let in_background = is_in_background(&query)?;
    call.caller.may(Action::Read, Scope::Table(&table.name))?;
    let share = Share::of_upkeep(call.caller, table);
    share.admit(service, usage::READ)?;
    let weight = service.heaviest(table.id);
    pass.admit_heavy(weight, &mut quorum.timeout_ms).await?;
    let (mut document, mut count) = (Vec::new(), 0);
    for some in keys.chunks(TOGETHER) {
        if document.len() >= MAX_ANSWER_BYTES {
            break;
        }
        let sets = match table.definition.is_strict() {
            true => strict(service, table, some, quorum, in_background).await?,
            false => eventual(service, table, some, quorum).await?,
        };
        for (key, set) in some.iter().copied().zip(sets) {
            let piece = match set {
                Some(set) => Piece::Item(key.clone(), set.hash(), set),
                None => Piece::State(key.clone(), StateHash::OF_NOTHING),
            };
            copies::write(piece, &mut document);
        }
        count += some.len();
        if in_background {
            service.rest_after_restoring(some.len()).await;
        }
    }
    copies::write(Piece::End(None), &mut document);
    share.charge(service, usage::of_page(count, document.len()));
    Ok(answer(document))
}

async fn eventual(
    service: &Node,
    table: &Table,
    keys: &[&ItemKey],
    quorum: Quorum,
) -> Result<Vec<Option<SiblingSet>>, Problem> {
    let ask = |key: &&ItemKey| request(service, table, key, Ask::Get { raw: true }, quorum);
    let asked = keys.iter().map(ask).collect::<Result<_, _>>()?;
    let told = service.items(asked).await.into_iter();
    let sets = told.map(|told| match told {
        Response::Siblings { set, .. } => Ok(Some(set).filter(|set| !set.is_absent())),
        Response::Absent { .. } => Ok(None),
        Response::Refused(refusal) => Err(refusal.into()),
        other => Err(unexpected(&other)),
    });
    sets.collect()
}

/// Reads items from a strict table with one-item scans, because a get would return a data type's
/// rendered view instead of its raw state.
async fn strict(
    service: &Node,
    table: &Table,
    keys: &[&ItemKey],
    quorum: Quorum,
    background: bool,
) -> Result<Vec<Option<SiblingSet>>, Problem> {
    let ask = |key: &&ItemKey| {
        let (_, partition_key, sort_key) = key.parts();
        let sort_keys =
            SortKeys { prefix: sort_key.unwrap_or_default().to_vec(), ..SortKeys::default() };
        StrictItem {
            partition: service.partition(&table.name, &partition_key),
            key: ItemKey::new(table.id, &partition_key, None),
            ask: StrictAsk::List(Listing {
                range: KeyRange::of_partition_key(table.id, &partition_key, &sort_keys),
                reverse: false,
                limit: 1,
                max_bytes: 1,
                part: Part::States,
                background,
            }),
            attempt: None,
            timeout_ms: quorum.timeout_ms,
        }
    };
    let told = service.stricts(keys.iter().map(ask).collect()).await;
    let sets = keys.iter().zip(told).map(|(key, told)| match told {
        StrictResponse::Listed(listed) => {
            // If the item exists, it is the first result of the prefix scan.
            let first = listed.items.into_iter().next();
            let own = first.filter(|(found, _)| key_of(found) == **key);
            Ok(own.map(|(_, item)| forms::set(&item)))
        }
        StrictResponse::Refused(refusal) => Err(refusal.into()),
        other => {
            tracing::error!(?other, "a list of one item was answered by something else");
            let why = "the node cannot say what the item is";
            Err(Problem::new(Code::StorageFailed, why))
        }
    });
    sets.collect()
}
