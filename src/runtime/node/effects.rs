//! Routes the effects that the [driver](crate::Driver) does not execute to their components.

use kinfold_protocol::effect::{Effect, Input, ModuleCost, StoreRequest};
use kinfold_protocol::machine::Machine;

use crate::driver::EffectHandler;
use crate::{ItemEvent, Node};

impl EffectHandler for Node {
    fn on_ordered(&self, machine: &Machine, effect: Effect) {
        match effect {
            Effect::CatalogChanged => {
                self.modules.load_local_modules(machine.catalog());
                self.cluster.refresh_catalog(machine);
            }
            Effect::MembersChanged => self.cluster.log_members(machine),
            Effect::StrictEntriesCommitted { group, entries } => {
                self.feeds.on_committed(group, &entries)
            }
            effect => unreachable!("{effect:?} is not ordered"),
        }
    }

    fn on_unordered(&self, effect: Effect) {
        match effect {
            Effect::CheckSchema { job, check } => {
                let driver = self.driver.clone();
                self.schema_checks.submit(check, move |reply| {
                    driver.enqueue_input(Input::ModuleResult {
                        job,
                        reply,
                        cost: ModuleCost::default(),
                    });
                });
            }
            Effect::ServeModule { to, address, digest } => self.modules.serve(to, address, digest),
            Effect::SaveModule { digest, bytes } => self.modules.save(digest, bytes),
            Effect::ServeDiagnostics { to, address, id, query } => {
                self.diagnostics.serve_diagnostics(to, &address, id, &query);
            }
            Effect::RemoteUsage { usage } => self.rate_limits.apply_usage_report(&usage),
            Effect::Relayed { from, message } => {
                self.live_clients
                    .on_item_event(&message.key, ItemEvent::Relayed(from, message.payload));
            }
            Effect::ItemChanged { key } => {
                self.live_clients.on_item_event(&key, ItemEvent::Changed)
            }
            Effect::ReportFault { text } => tracing::error!(node = %self.name(), "{text}"),
            response => self.requests.complete(response),
        }
    }

    fn on_store_request(&self, request: &StoreRequest) {
        self.feeds.on_store_request(request);
    }
}
