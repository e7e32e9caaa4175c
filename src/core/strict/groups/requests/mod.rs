//! The components that route and serve client requests. `group/requests.rs` dispatches to them.
//!
//! | module | contents |
//! | --- | --- |
//! | `router` | routing and retries of client requests |
//! | `proposer` | proposal of writes |
//! | `overlay` | writes that store reads may not reflect yet |
//! | `response_queue` | responses that wait for a commit or a ReadIndex round |
//! | `read_index` | ReadIndex batched across groups |
//! | `dedup` | expiry and size limit of deduplication tables |
//! | `dedup_horizon` | which requests are too old to deduplicate |
//! | `operations` | operations that run in a data type module |
//! | `group_commit` | batching of the log entries of a hot item's operations |
//! | `scan` | range scans |
//! | `wait_queue` | FIFO queues of the writes to contended items |

pub(super) mod dedup;
pub(super) mod dedup_horizon;
pub(super) mod group_commit;
pub(super) mod operations;
pub(super) mod overlay;
pub(super) mod proposer;
pub(crate) mod read_index;
pub(super) mod response_queue;
pub(super) mod router;
pub(super) mod scan;
pub(super) mod wait_queue;

use kinfold_causality::id::ItemKey;

use crate::evaluate::{DEDUP_RETENTION_US, EvaluationContext};
use crate::groups::context::{GroupContext, PendingRequest};
use crate::groups::features::expiry::LeaseTracker;
use crate::groups::group_core::GroupCore;
use crate::request::{Item, Rejection, Response, StrictRequestId};
use crate::transactions::intent::is_intent;

/// How often a group with write traffic expires old deduplication records, in microseconds. Rare
/// enough that the extra log entries are negligible, and frequent enough that each expiry removes
/// few records.
pub(super) const DEDUP_EXPIRY_INTERVAL_US: u64 = 60 * 1_000_000;
/// The age at which a deduplication record expires, in microseconds. Includes a margin for clock
/// skew, so that no record expires early by another leader's clock.
pub(super) const DEDUP_EXPIRY_AGE_US: u64 = DEDUP_RETENTION_US + DEDUP_EXPIRY_INTERVAL_US;

/// Returns true if the item exists and its TTL has expired.
pub(super) fn is_expired(
    leases: &LeaseTracker,
    ctx: &GroupContext,
    key: &ItemKey,
    item: Option<&Item>,
) -> bool {
    item.is_some_and(|item| {
        let is_expired = leases.is_expired(item, ctx.now_ms(), ctx.cluster_time_us);
        // An item with a write intent does not expire.
        is_expired
            && !is_intent(item)
            && ctx.ttl_settings.confirms_expiry(key.table(), item, ctx.cluster_time_us)
    })
}

/// Collects the leader's state for evaluating a request on `item`. Supplies the inputs of
/// [`crate::evaluate::evaluate`] for both single writes and transactions.
pub(super) fn evaluation_context<'a>(
    core: &GroupCore,
    leases: &LeaseTracker,
    ctx: &GroupContext,
    key: &ItemKey,
    item: Option<&'a Item>,
) -> EvaluationContext<'a> {
    let horizon = &core.dedup_horizon;
    let may_be_ahead = horizon.before_us() > ctx.dedup_expiry_limit_us;
    EvaluationContext {
        item,
        is_expired: is_expired(leases, ctx, key, item),
        dedup_record: None,
        dedup_horizon_us: horizon.before_us(),
        dedup_complete_since_us: may_be_ahead
            .then(|| horizon.complete_since_us(ctx.now_ms(), ctx.cluster_time_us)),
        now_us: ctx.cluster_time_us,
        next_version: core.next_version(),
        module_run: None,
        validation: None,
        coordinator_timed_out: false,
    }
}

/// Generates a request id that starts with a timestamp, so that inserts into the deduplication
/// table are sequential.
pub(super) fn generate_request_id(ctx: &mut GroupContext) -> StrictRequestId {
    let timestamp_bits = u128::from(ctx.cluster_time_us) << 64;
    StrictRequestId((timestamp_bits | u128::from((ctx.rng)())).to_be_bytes())
}

pub(super) fn reject(ctx: &mut GroupContext, pending: &PendingRequest, rejection: Rejection) {
    ctx.respond(pending.sender, Response::Rejected(rejection));
}
