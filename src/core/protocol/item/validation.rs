//! Validates written values through the table's module, for tables with `check_values`.

use super::{ItemCoordinator, PendingRequestId, RequestStage};
use crate::effect::{ModuleRequest, ModuleTask};
use crate::io::{Io, Job};
use crate::message::ItemOperation;
use crate::replica::{Row, plan_write};

impl ItemCoordinator {
    /// Submits a PUT's value to the table's module for validation. Returns false if no validation
    /// is needed. If the module fails, the value is stored anyway, so that a faulty module cannot
    /// block writes.
    pub(super) fn start_validation(&mut self, io: &mut Io<'_>, id: PendingRequestId) -> bool {
        let Some(pending_request) = self.requests.get_mut(&id) else {
            return false;
        };
        if !pending_request.table.definition.check_values || pending_request.is_validated {
            return false;
        }
        let module = pending_request.table.module.as_ref();
        let (Some(module), ItemOperation::Put { .. }, Some(client_write)) =
            (module, &pending_request.item.operation, pending_request.client_write(io))
        else {
            return false;
        };
        let (planned_row, _) = plan_write(Row::default(), &client_write, &io.mint_params());
        let request = ModuleRequest {
            task: ModuleTask::CheckValue,
            ..pending_request.module_request(module, &planned_row.set)
        };
        pending_request.is_validated = true;
        pending_request.start_job(RequestStage::ValidatingValue);
        io.run_module(Job::CoordinatorModuleCall(id), request);
        true
    }
}
