//! Runs operations on strict table items in the Raft leader's WASM sandbox.

use std::sync::Arc;

use kinfold_causality::dot::Dot;
use kinfold_causality::siblings::Version;
use kinfold_strict::evaluate::OperationResult;
use kinfold_strict::groups::{OperationCall, StateUpdate};
use kinfold_strict::request::Rejection;

use super::conversions::STRICT_ITEM_ACTOR;
use crate::editing::decimals;
use crate::effect::{
    ModuleRequest, ModuleResponse, ModuleSibling, ModuleTask, Operation, OperationFault,
};
use crate::io::{Io, Job};
use crate::item::rendering::STATE_CONTENT_TYPE;

/// Submits an operation to the table's WASM module. Returns `Some(failure)` if the module cannot be
/// called, or `None` if the result will arrive later.
pub fn submit_operation(
    io: &mut Io<'_>,
    job_id: u64,
    call: OperationCall,
) -> Option<OperationResult> {
    let make_failure =
        |reason: &str| Some(OperationResult::Failed(Rejection::NotReady(reason.to_owned())));
    let Some(table) = io.cluster.table(call.key.table()).cloned() else {
        return make_failure("the node does not know the table: it is new or was deleted");
    };
    let Some(module) = &table.module else {
        return make_failure("the table's reconciler has not arrived there yet");
    };
    let (counter, written_at_us) = call.id_and_timestamp;
    let dot_for_counter = |counter| Dot { actor: STRICT_ITEM_ACTOR, counter };
    let state_content_type = |content_type: &str| {
        let has_decimals = table.has_documents() && decimals::is_declared_in(content_type);
        if has_decimals { decimals::STATE_CONTENT_TYPE } else { STATE_CONTENT_TYPE }
    };
    let state = call.state.map(|(state, content_type)| ModuleSibling {
        dot: dot_for_counter(counter - 1),
        version: Version::new(Some(state), state_content_type(&content_type).into(), written_at_us),
    });
    let (task, body, fallback_digests) = match call.update {
        StateUpdate::Apply(body) => {
            (ModuleTask::Merge, Some(body), table.operation_fallbacks.clone())
        }
        StateUpdate::Migrate { module_digest } if module_digest != module.digest.0 => {
            return make_failure("the leader uses another version of the table's reconciler");
        }
        StateUpdate::Migrate { .. } if state.is_none() => {
            let reason = "the item does not exist".into();
            return Some(OperationResult::Rejected { reason, is_invalid: false });
        }
        StateUpdate::Migrate { .. } => (ModuleTask::Migrate, None, Arc::default()),
    };
    let request = ModuleRequest {
        digest: module.digest,
        table: table.name.clone(),
        options: table.definition.reconciler_options.clone(),
        key: call.key,
        siblings: state.into_iter().collect(),
        operation: body.map(|body| Operation {
            edit_base: None,
            body,
            dot: dot_for_counter(counter),
            written_at_us,
            // The Raft group deduplicates retries, so the module needs no operation id.
            operation_id: None,
        }),
        task,
        render: true,
        max_output_bytes: table.definition.max_value_bytes,
        fallback_digests,
        is_fallback_module: false,
        is_associative: false,
    };
    io.run_module(Job::StrictModuleCall(job_id), request);
    None
}

/// Converts a module's response into the operation result for the Raft group.
pub fn to_operation_result(reply: ModuleResponse) -> OperationResult {
    let make_failure =
        |reason: &str| OperationResult::Failed(Rejection::ModuleFailed(reason.to_owned()));
    match reply {
        ModuleResponse::Done { value: Some(state), view: Some(view), .. } => {
            OperationResult::Item {
                state: (state != view.body).then_some(state),
                value: view.body,
                content_type: view.content_type,
            }
        }
        ModuleResponse::BadOperation { reason, fault: OperationFault::Unprocessable } => {
            OperationResult::Failed(Rejection::ValueRejected(reason))
        }
        ModuleResponse::BadOperation { reason, fault } => OperationResult::Rejected {
            reason: reason.into(),
            is_invalid: fault == OperationFault::Malformed,
        },
        ModuleResponse::Failed(reason, _) => make_failure(&reason),
        ModuleResponse::Rejected(reason) => make_failure(&format!(
            "no permitted version can read the item's state ({reason}). A version that was rolled \
             back, or replaced by one with `migrate`, applies no operations; push a version whose \
             `migrate` converts this state. `kinfold reconciler failures` lists such items"
        )),
        ModuleResponse::Missing => OperationResult::Failed(Rejection::NotReady(
            "the table's reconciler has not arrived there yet".to_owned(),
        )),
        ModuleResponse::Overloaded => OperationResult::Failed(Rejection::Overloaded),
        ModuleResponse::Quarantined(reason) => {
            OperationResult::Failed(Rejection::Quarantined(reason))
        }
        ModuleResponse::Unresolved | ModuleResponse::Done { .. } => {
            make_failure("the module returned no state for the operation")
        }
    }
}
