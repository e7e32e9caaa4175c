//! Reconciles the table name reservations with the catalog. The two can differ if a table predates
//! the Raft groups, or if a node crashed while creating or dropping a table.

use std::collections::BTreeSet;

use super::{BACKGROUND_TIMEOUT_MS, NameRecord};
use crate::AdminError;
use crate::strict_client::{PageOptions, Pager, SystemTable};
use crate::table_names::TableNames;

/// Time that a node has to add a table to the catalog after reserving the table's name. After that,
/// another node adds the table.
const PUBLISH_GRACE_PERIOD_US: u64 = 60_000_000;
/// Maximum number of name records read per page. Most clusters need one page.
const SCAN_PAGE_SIZE: usize = 1_000;

impl TableNames {
    /// Returns the names whose reservation differs from the catalog. Skips unreadable records.
    pub async fn inconsistent_names(&self) -> Result<BTreeSet<String>, AdminError> {
        let (catalog, now_us) = (self.cluster.catalog(), self.cluster.clock.now().wall_us);
        let mut names: BTreeSet<String> = catalog.table_names().map(ToString::to_string).collect();
        let any_record = self.requests.strict().record(SystemTable::TableNames, "any");
        let mut pager = Pager::for_table(any_record.key.table(), [any_record.partition]);
        while !pager.is_done() {
            let options = PageOptions { rows: SCAN_PAGE_SIZE, ..PageOptions::default() };
            let pages =
                pager.next(self.requests.strict(), options).await.map_err(AdminError::Rejected)?;
            for (key, item) in pages.into_iter().flat_map(|page| page.items) {
                let name = String::from_utf8(key.parts().2.unwrap_or_default()).unwrap_or_default();
                let is_inconsistent = match NameRecord::decode(&item) {
                    // The record may be from a clock that was ahead.
                    Ok(record) if record.incarnation > catalog.generation(&name) => {
                        item.written_us.abs_diff(now_us) > PUBLISH_GRACE_PERIOD_US
                    }
                    Ok(record) => {
                        record.incarnation < catalog.generation(&name)
                            || record.definition.is_some() != catalog.table(&name).is_some()
                    }
                    Err(error) => {
                        tracing::warn!(table = name, %error, "skipping an unreadable name record");
                        false
                    }
                };
                if is_inconsistent {
                    names.insert(name)
                } else {
                    names.remove(&name)
                };
            }
        }
        Ok(names)
    }

    /// Updates the reservation or the catalog entry of `name`, whichever is older.
    pub async fn sync(&self, name: &str) -> Result<(), AdminError> {
        let deadline_ms = self.cluster.now_ms() + BACKGROUND_TIMEOUT_MS;
        let item = self.name_record(name, deadline_ms).get().await?;
        let stored =
            item.as_ref().map(NameRecord::decode).transpose().map_err(AdminError::TableName)?;
        let catalog = self.cluster.catalog();
        let current = NameRecord {
            incarnation: catalog.generation(name),
            definition: catalog.table(name).cloned(),
        };
        if let Some((item, stored)) = item.as_ref().zip(stored) {
            if stored.incarnation > current.incarnation {
                let age_us = item.written_us.abs_diff(self.cluster.clock.now().wall_us);
                if age_us > PUBLISH_GRACE_PERIOD_US {
                    self.apply_name_record(name, &stored).await?;
                }
                return Ok(());
            }
            self.finish_interrupted_drop(name, &stored, deadline_ms).await?;
        }
        if current.definition.is_none() {
            return self.release_name(name, current.incarnation).await;
        }
        let version = item.map(|item| item.version);
        self.name_record(name, deadline_ms).compare_and_set(version, current.encode()).await?;
        Ok(())
    }
}
