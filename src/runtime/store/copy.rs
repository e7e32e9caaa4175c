//! Copies rows from one store to another, outside the node's state machine.

use kinfold_causality::context::ContextLimits;
use kinfold_causality::id::{Partition, TableId};
use kinfold_cluster::membership::admission::SoleReplicas;
use kinfold_protocol::anti_entropy::{MAX_BATCH_BYTES, MAX_BATCH_ROWS};
use kinfold_protocol::effect::{StoreError, StoreReply, StoreRequest, StoreResult};
use kinfold_protocol::replica::Mutation;
use kinfold_protocol::scan::{KeyRange, StoreScan};

use crate::Store;
use crate::sqlite::scheduling::{block_on, oneshot};

/// Merges the intact rows of `replicas` into `target`, and blocks until they are stored. Repeating it
/// changes nothing. No node may be using `target`, because it would miss the changes.
pub fn copy_rows(
    source: &dyn Store,
    target: &dyn Store,
    replicas: &SoleReplicas,
) -> Result<(), StoreError> {
    for &partition in &replicas.partitions {
        replicas
            .tables
            .iter()
            .try_for_each(|table| copy_table(source, target, partition, *table))?;
    }
    Ok(())
}

fn copy_table(
    source: &dyn Store,
    target: &dyn Store,
    partition: Partition,
    table: TableId,
) -> Result<(), StoreError> {
    let mut range = KeyRange::for_table(table);
    loop {
        let scan = StoreScan {
            range: range.clone(),
            ..StoreScan::after(None, MAX_BATCH_ROWS, MAX_BATCH_BYTES)
        };
        let StoreReply::Rows { rows, .. } =
            execute(source, StoreRequest::Scan { partition, scan })?
        else {
            unreachable!("a scan that skips corrupt rows returns rows");
        };
        let Some((last_key, _)) = rows.last() else {
            return Ok(());
        };
        range = range.advance_past(last_key, false);
        let repair = |set| Mutation::Repair { set, limits: ContextLimits::NONE };
        let rows = rows.into_iter().map(|(key, set)| (key, repair(set))).collect();
        if let StoreReply::UpdatedMany(_, Some(error)) =
            execute(target, StoreRequest::UpdateMany { partition, rows })?
        {
            return Err(error);
        }
    }
}

fn execute(store: &dyn Store, request: StoreRequest) -> StoreResult {
    let (sender, receiver) = oneshot();
    store.submit(request, Box::new(move |reply| sender.send(reply)));
    block_on(receiver.receive()).expect("a store replies to each request")
}
