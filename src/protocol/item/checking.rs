//! Validates written values through the table's module, for tables with `check_values`.

use super::super::effect::GuestRequest;
use super::super::io::{Io, Job};
use super::super::message::Ask;
use super::super::replica::{Row, plan_write};
use super::{Items, SlotId, Stage};

impl Items {
    /// Submits a PUT's value to the table's module for validation. Returns false if no validation
    /// is needed. If the module fails, the value is stored anyway, so that a faulty module cannot
    /// block writes.
    pub(super) fn checks_value(&mut self, io: &mut Io<'_>, id: SlotId) -> bool {
        let Some(slot) = self.slots.get_mut(&id) else {
            return false;
        };
        if !slot.table.definition.check_values || slot.checked {
            return false;
        }
        let module = slot.table.module.as_ref();
        let (Some(module), Ask::Put { .. }, Some(draft)) = (module, &slot.item.ask, slot.draft(io))
        else {
            return false;
        };
        let (planned, _) = plan_write(Row::default(), &draft, &io.fresh_minting());
        let request = GuestRequest { check: true, ..slot.guest_request(module, &planned.set) };
        slot.checked = true;
        slot.work(Stage::Checking);
        io.run_guest(Job::SlotGuest(id), request);
        true
    }
}
