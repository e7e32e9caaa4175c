//! Keeps the catalog true to the modules that this node has.

use kinfold_cluster::catalog::{ModuleInfo, ModuleInterfaces};
use kinfold_reconcile::registry::{describe_built_ins, is_built_in};

use crate::{AdminError, CatalogAdmin};

/// The true description of a module, which a release that did not know all of its interfaces has
/// registered.
#[derive(Clone, PartialEq, Debug)]
pub struct CatalogCorrection {
    name: String,
    module: ModuleInfo,
}

impl CatalogAdmin {
    /// Returns the next correction of the catalog, if there is one.
    pub fn pending_correction(&self) -> Option<CatalogCorrection> {
        self.readiness.ensure_ready().ok()?;
        let catalog = self.cluster.catalog();
        catalog.reconcilers().find_map(|(name, versions)| {
            let mut uploaded = versions.modules.iter().filter(|module| !module.built_in);
            let module = uploaded.find_map(|module| self.corrected_module(name, module))?;
            Some(CatalogCorrection { name: name.to_string(), module })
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
        let CatalogCorrection { name, module } = correction;
        self.driver.update_local_catalog(|catalog| catalog.correct_module(name, module)).await
    }
}
