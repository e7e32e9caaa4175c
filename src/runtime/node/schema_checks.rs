//! Runs expensive JSON Schema validations on blocking threads, so that they delay no other request.

use std::sync::Arc;

use kinfold_protocol::effect::{ModuleResponse, SchemaCheck};
use tokio::runtime::Handle;
use tokio::sync::Semaphore;

use crate::host;

/// Maximum number of validations that are queued or running: several full batches. A validation
/// stays queued even if its request times out.
const MAX_PENDING_CHECKS: usize = 4_096;

/// Limits the validations of a node.
pub struct SchemaChecks {
    runtime: Handle,
    pending: Semaphore,
    running: Arc<Semaphore>,
}

impl Default for SchemaChecks {
    /// Leaves half of the cores to other requests.
    fn default() -> Self {
        let cores = host::available_cores();
        SchemaChecks {
            runtime: Handle::current(),
            pending: Semaphore::new(MAX_PENDING_CHECKS),
            running: Arc::new(Semaphore::new(cores.div_ceil(2))),
        }
    }
}

impl SchemaChecks {
    /// Validates a value. Responds with `Done`, `Rejected`, or `Overloaded` if the queue is full.
    pub async fn check(&self, check: SchemaCheck) -> ModuleResponse {
        let SchemaChecks { pending, running, runtime } = self;
        let Ok(_slot) = pending.try_acquire() else { return ModuleResponse::Overloaded };
        let permit = running.clone().acquire_owned().await;
        let task = host::spawn_blocking(runtime, move || {
            let _permit = permit;
            check.run()
        });
        task.await.unwrap_or(ModuleResponse::Overloaded)
    }

    /// Validates a value in the background.
    pub(crate) fn submit(
        self: &Arc<Self>,
        check: SchemaCheck,
        on_complete: impl FnOnce(ModuleResponse) + Send + 'static,
    ) {
        let checks = self.clone();
        self.runtime.spawn(async move { on_complete(checks.check(check).await) });
    }
}
