//! Keeps the catalog true to the formats and modules that this node has.

use kinfold_causality::expiry::EXPIRY_CHANGE_FORMAT_VERSION;
use kinfold_cluster::access::{AuthMode, PEER_TLS_FORMAT_VERSION};
use kinfold_cluster::catalog::{ModuleInfo, ModuleInterfaces};
use kinfold_reconcile::registry::{describe_built_ins, is_built_in};

use crate::{AdminError, CatalogAdmin};

/// Something that the catalog lacks.
#[derive(Clone, PartialEq, Debug)]
pub enum CatalogCorrection {
    /// This node has rows in this format, so an earlier release cannot replace it.
    RowFormat(u32),
    /// This node enforces access, and every member supports TLS between peers, so plaintext can end.
    PeerTls,
    /// A release that did not know all of this module's interfaces has registered it.
    Module(String, ModuleInfo),
}

impl CatalogAdmin {
    /// Returns the oldest format that can open the cluster's data, and the feature that needs it.
    pub fn oldest_usable_format(&self) -> (u32, Option<String>) {
        self.cluster.catalog().oldest_usable_format(self.storage.row_format())
    }

    /// Returns the next correction of the catalog that all members can store, if there is one.
    pub fn pending_correction(&self) -> Option<CatalogCorrection> {
        // Documents, options and these rows are all from the same release.
        let (catalog, version) = (self.cluster.catalog(), EXPIRY_CHANGE_FORMAT_VERSION);
        if self.readiness.ensure_ready().is_err() || !self.cluster.all_members_support(version) {
            return None;
        }
        if self.storage.row_format() >= version && catalog.min_format_version() < version {
            return Some(CatalogCorrection::RowFormat(version));
        }
        let access_mode = self.cluster.machine().membership().local_member().security_status.mode;
        if access_mode == AuthMode::Enforce
            && catalog.min_format_version() < PEER_TLS_FORMAT_VERSION
            && self.cluster.all_members_support(PEER_TLS_FORMAT_VERSION)
        {
            return Some(CatalogCorrection::PeerTls);
        }
        catalog.reconcilers().find_map(|(name, versions)| {
            let mut uploaded = versions.modules.iter().filter(|module| !module.built_in);
            let module = uploaded.find_map(|module| self.corrected_module(name, module))?;
            Some(CatalogCorrection::Module(name.to_string(), module))
        })
    }

    /// Returns the description that this release would give an uploaded module, if it is another.
    fn corrected_module(&self, name: &str, module: &ModuleInfo) -> Option<ModuleInfo> {
        let mut built_ins = is_built_in(name).then(describe_built_ins).into_iter().flatten();
        if let Some((_, info)) =
            built_ins.find(|(it, info)| *it == name && info.digest == module.digest)
        {
            return Some(info);
        }
        let ModuleInterfaces { document, options, .. } = self.modules.interfaces(module.digest)?;
        let interfaces = ModuleInterfaces { document, options, ..module.interfaces };
        (interfaces != module.interfaces).then(|| ModuleInfo { interfaces, ..module.clone() })
    }

    /// Applies a correction on this node, from which gossip spreads it.
    ///
    /// # Errors
    ///
    /// Fails if the catalog cannot be stored.
    pub async fn correct_catalog(&self, correction: &CatalogCorrection) -> Result<(), AdminError> {
        let update = self.driver.update_local_catalog(|catalog| match correction {
            CatalogCorrection::RowFormat(version) => drop(catalog.require_format_version(*version)),
            CatalogCorrection::PeerTls => {
                catalog.require_format_version(PEER_TLS_FORMAT_VERSION);
            }
            CatalogCorrection::Module(name, module) => catalog.correct_module(name, module),
        });
        update.await
    }
}
