//! Turns a module request into calls of the module's functions, and their results into a response.

use std::panic::{AssertUnwindSafe, catch_unwind};

use bytes::Bytes;
use kinfold_cluster::catalog::ModuleKind;
use kinfold_protocol::editing::decimals;
use kinfold_protocol::effect::{
    ModuleRequest, ModuleResponse, ModuleSibling, ModuleTask, OperationFault,
};

use super::abi::MergeOutcome;
use super::failure::CallError;
use super::merge_steps;
use super::module::ConfiguredModule;
use super::output_limits::OutputLimits;
use super::sandbox::{CallContext, Sandbox, thread_fuel_consumed};
use crate::registry::renders_every_state;
use crate::{ModuleStats, extra_validation};

/// Executes a request on the current thread and updates the module's statistics. Can be called
/// without a worker pool.
pub fn run_blocking(sandbox: &Sandbox, request: &ModuleRequest) -> ModuleResponse {
    run_with_rule_failure(sandbox, request).0
}

/// Like [`run_blocking`], but also returns why a document type's rule has failed, if the request has
/// succeeded only without it.
pub(super) fn run_with_rule_failure(
    sandbox: &Sandbox,
    request: &ModuleRequest,
) -> (ModuleResponse, Option<CallError>) {
    let Some(module) = sandbox.get_module(request.digest) else {
        return (ModuleResponse::Missing, None);
    };
    let module = module.with_options(request.options.as_ref());
    let is_validation = matches!(request.task, ModuleTask::Validate(_));
    let fuel_before = thread_fuel_consumed();
    let execute =
        |module| catch_unwind(AssertUnwindSafe(|| execute_request(sandbox, module, request)));
    let (mut result, mut rule_failure) = (execute(module), None);
    // A rule only chooses among conflicting values, so a document is usable without it.
    if let Ok(Err(failure)) = &result
        && failure.is_crash()
        && let Some(module) = module.without_rule()
    {
        let failure = failure.clone();
        result = execute(module);
        rule_failure = matches!(result, Ok(Ok(_))).then_some(failure);
    }
    let reply = match result {
        Ok(Ok(reply)) => reply,
        Ok(Err(CallError::Busy)) => ModuleResponse::Overloaded,
        Ok(Err(CallError::Rejected(reason))) if is_validation => ModuleResponse::Rejected(reason),
        Ok(Err(rejection @ CallError::Rejected(_))) => {
            ModuleResponse::Rejected(rejection.to_string())
        }
        Ok(Err(CallError::OutputTooLarge { .. })) if !is_validation && has_large_input(request) => {
            let limit_bytes = request.max_output_bytes;
            let message = |remedy| {
                format!(
                    "the item would have more than {limit_bytes} bytes, the table's limit \
                     (max_value_bytes); {remedy}, or raise the limit"
                )
            };
            match request.operation {
                Some(_) => bad_operation_response(
                    message("remove some of its contents"),
                    OperationFault::Other,
                ),
                None => {
                    ModuleResponse::Rejected(message("replace its siblings with a smaller value"))
                }
            }
        }
        Ok(Err(failure)) => failure.into(),
        Err(_) => ModuleResponse::Failed(
            "the sandbox itself failed; see this node's log".to_owned(),
            None,
        ),
    };
    let fuel = thread_fuel_consumed().wrapping_sub(fuel_before);
    let mut stats = ModuleStats { fuel, ..ModuleStats::default() };
    // Failing on a state that another module version has written is not a fallback version's fault.
    if !request.is_fallback_module && !matches!(reply, ModuleResponse::Overloaded) {
        (stats.calls, stats.failures) = (1, u64::from(rule_failure.is_some()));
        match &reply {
            ModuleResponse::Failed(reason, _) => {
                stats.failures = 1;
                tracing::debug!(digest = %request.digest, table = %request.table, reason, "module call failed");
            }
            // A validator that rejects a write works as intended.
            ModuleResponse::Rejected(_) if is_validation => stats.validator_rejections = 1,
            ModuleResponse::Rejected(_) => (stats.failures, stats.rejections) = (1, 1),
            _ => {}
        }
    }
    module.count(&request.table, stats);
    (reply, rule_failure)
}

fn bad_operation_response(reason: String, fault: OperationFault) -> ModuleResponse {
    ModuleResponse::BadOperation { reason, fault }
}

/// Returns true if the request's input is at least half the output size limit. Oversized output is
/// then attributed to the item's size and not counted as a module failure.
fn has_large_input(request: &ModuleRequest) -> bool {
    request.input_bytes() as u64 >= request.max_output_bytes / 2
}

/// Checks that this module version could have written a data type's state: merging the state alone
/// must return an equal value. Otherwise the state contains data that this module version would
/// lose.
fn check_state_round_trips(
    sandbox: &Sandbox,
    module: ConfiguredModule<'_>,
    call_context: &CallContext<'_>,
    sibling: &ModuleSibling,
) -> Result<(), CallError> {
    let Some(state) = &sibling.version.value else {
        return Ok(());
    };
    match sandbox.fold(module, call_context, std::slice::from_ref(sibling))? {
        MergeOutcome::Merged(merged_state)
            if merged_state == state[..]
                || sandbox.values_equal(module, &merged_state, state)? =>
        {
            Ok(())
        }
        _ => Err(CallError::Rejected("state written by another module version".to_owned())),
    }
}

/// Merges the request's siblings, in steps if the module is associative.
fn merge(
    sandbox: &Sandbox,
    module: ConfiguredModule<'_>,
    call_context: &CallContext<'_>,
    request: &ModuleRequest,
) -> Result<MergeOutcome, CallError> {
    let step = |siblings: &[ModuleSibling]| {
        // An intermediate result may be larger than the final one.
        let context = CallContext::new(&request.table, &request.key, request.max_read_bytes());
        sandbox.fold(module, &context, siblings)
    };
    let reduced =
        if request.is_associative { merge_steps::reduce(&request.siblings, &step)? } else { None };
    sandbox.fold(module, call_context, reduced.as_deref().unwrap_or(&request.siblings))
}

/// Makes the module calls that the request's task needs.
fn execute_request(
    sandbox: &Sandbox,
    module: ConfiguredModule<'_>,
    request: &ModuleRequest,
) -> Result<ModuleResponse, CallError> {
    let is_document = module.exports.data_type.as_ref().is_some_and(|it| it.document.is_some());
    let limits = OutputLimits::new(request, module.kind(), is_document);
    let call_context = CallContext::new(&request.table, &request.key, limits.call);
    if let ModuleTask::Validate(write) = &request.task {
        sandbox.validate(module, &call_context, write)?;
        return Ok(ModuleResponse::Done { value: None, view: None, report: None });
    }
    if let ModuleTask::Sync(call) = &request.task {
        return match sandbox.sync(module, call, limits.call) {
            Ok(result) => {
                Ok(ModuleResponse::Done { value: Some(result), view: None, report: None })
            }
            Err(CallError::Rejected(reason)) => {
                Ok(bad_operation_response(reason, OperationFault::Malformed))
            }
            Err(failure) => Err(failure),
        };
    }
    if request.is_fallback_module && module.kind().takes_operations() {
        for sibling in &request.siblings {
            check_state_round_trips(sandbox, module, &call_context, sibling)?;
        }
    }
    let merged_state: Option<Bytes> = match &request.siblings[..] {
        [] => None,
        [only_sibling] if request.task == ModuleTask::CheckValue => {
            sandbox.fold(module, &call_context, std::slice::from_ref(only_sibling))?;
            None
        }
        // A single sibling needs no merge.
        [only_sibling] => only_sibling.version.value.clone(),
        _ => match merge(sandbox, module, &call_context, request)? {
            MergeOutcome::Merged(value) => Some(value.into()),
            MergeOutcome::Deleted => None,
            MergeOutcome::Unresolved => return Ok(ModuleResponse::Unresolved),
        },
    };
    let updates_state = request.operation.is_some() || request.task == ModuleTask::Migrate;
    let mut state = match merged_state.clone() {
        Some(state) if updates_state || request.render => {
            Some(sandbox.migrate(module, &call_context, state)?)
        }
        state => state,
    };
    let (mut previous_state, mut report) = (None, None);
    if let Some(operation) = &request.operation {
        if let Some(reason) = extra_validation::rejection_reason(request.digest, &operation.body) {
            return Ok(bad_operation_response(reason.to_owned(), OperationFault::Malformed));
        }
        match sandbox.apply_with_report(module, &call_context, state.as_deref(), operation) {
            Ok((new_state, new_report)) => {
                (previous_state, report) = (state.replace(new_state), new_report)
            }
            Err(CallError::BadOperation(fault, reason)) => {
                // Render the state to distinguish an unreadable state from a rejected operation.
                if let Some(state) = &state {
                    sandbox.render(module, state, limits.call)?;
                }
                // Check whether the rejected operation is malformed, unless it is an edit. Only
                // strict tables use the result, and strict tables do not support edits.
                let validation_error = match operation.edit_base {
                    Some(_) => None,
                    None => sandbox.validate_operation(module, &operation.body)?,
                };
                return Ok(match validation_error {
                    Some(reason) => bad_operation_response(reason, OperationFault::Malformed),
                    None => bad_operation_response(reason, fault),
                });
            }
            Err(failure) => return Err(failure),
        }
    }
    // An operation must not store a state that no read can show.
    let needs_check = |state| !renders_every_state(request.digest) || limits.needs_view(state);
    let needs_view = |state| request.render || (request.operation.is_some() && needs_check(state));
    // Only a data type's state is rendered; deleted items and plain values have no view.
    let view = match &state {
        Some(state) if request.task == ModuleTask::Conflicts => {
            Some(sandbox.conflicts(module, state, limits.call)?)
        }
        Some(state) if needs_view(state) && module.kind().takes_operations() => {
            Some(sandbox.render(module, state, limits.call)?)
        }
        _ => None,
    };
    if request.operation.is_some()
        && let Some(state) = &state
        && !limits.allows(state, view.as_ref().map_or(&[][..], |view| &view.body[..]))
    {
        let shrinks = match (&previous_state, &view) {
            (Some(previous), Some(view)) => {
                let previous_view = sandbox.render(module, previous, limits.call)?;
                (view.body.len(), state.len()) <= (previous_view.body.len(), previous.len())
            }
            _ => false,
        };
        if !shrinks && view.as_ref().is_some_and(|view| limits.allows(&[], &view.body)) {
            let remedy = match module.kind() {
                ModuleKind::EditableType => "read the item, DELETE it, and PUT its value again",
                _ => "copy its value to a new key",
            };
            let reason = format!(
                "the item's metadata, such as its edit history, has used up the table's limit \
                 (max_value_bytes); {remedy}, or raise the limit"
            );
            return Ok(bad_operation_response(reason, OperationFault::Other));
        }
        if !shrinks {
            return Err(CallError::OutputTooLarge { limit_bytes: request.max_output_bytes });
        }
    }
    let mut view = view.filter(|_| request.render);
    if let Some(view) = view.as_mut().filter(|_| is_document && decimals::applies_to(request)) {
        view.content_type = decimals::VIEW_CONTENT_TYPE.into();
    }
    Ok(ModuleResponse::Done {
        value: if updates_state { state } else { merged_state },
        view,
        report,
    })
}
