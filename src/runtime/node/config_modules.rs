//! Uploads the modules that a node's config file names.
//!
//! Guarantees: a file is uploaded only if the cluster has no module of its name, and passes the same
//! checks as any upload. It never replaces an operator's upload, not even a concurrent one. A file
//! that differs from the cluster's current version is logged.

use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;
use kinfold_cluster::catalog::{CatalogChange, Digest, ModuleInfo};

use crate::admin::map_join_error;
use crate::{AdminError, Node, UploadCheck};

/// Time for a majority of nodes to fetch and compile a module. The upload is retried after that.
const REPLICATION_TIMEOUT_MS: u64 = 30_000;

/// A `[reconcilers.NAME]` section of a config file, with the contents of its module file.
#[derive(Clone, Debug)]
pub struct ConfigModule {
    pub name: Arc<str>,
    pub path: PathBuf,
    pub bytes: Bytes,
}

/// A module file that the node has yet to upload or to compare with the cluster's module.
pub(super) struct PendingUpload {
    file: ConfigModule,
    /// The result of the upload checks, kept so that a retry does not repeat the law check.
    validated: Option<ModuleInfo>,
}

impl From<ConfigModule> for PendingUpload {
    fn from(file: ConfigModule) -> Self {
        PendingUpload { file, validated: None }
    }
}

impl Node {
    /// Attempts each upload, and leaves those that must be retried in `uploads`. Returns the reason
    /// for a retry, or `None` if no upload remains.
    pub(super) async fn upload_config_modules(
        &self,
        uploads: &mut Vec<PendingUpload>,
    ) -> Option<String> {
        let mut deferral_reason = None;
        for mut upload in std::mem::take(uploads) {
            let result = self.upload_if_absent(&mut upload).await;
            let ConfigModule { name, path, .. } = &upload.file;
            match result {
                Ok(()) => self.warn_if_file_differs(&upload.file),
                Err(error @ (AdminError::InvalidModule(_) | AdminError::LawViolated { .. })) => {
                    tracing::error!(
                        reconciler = %name, path = %path.display(), reason = error.to_string(),
                        "a module of the config file was rejected, so the tables that need it are \
                         not created; fix the file, then push it or reload the config"
                    );
                }
                Err(error) => {
                    deferral_reason =
                        Some(format!("the module {name} is not uploaded yet: {error}"));
                    uploads.push(upload);
                }
            }
        }
        deferral_reason
    }

    async fn upload_if_absent(&self, upload: &mut PendingUpload) -> Result<(), AdminError> {
        let ConfigModule { name, path, bytes } = upload.file.clone();
        let digest = Digest::of(&bytes);
        let current_digest = self.catalog().reconciler(&name).map(|reconciler| reconciler.current);
        match current_digest {
            // Another node uploaded the same file. Load it before this node reports ready.
            Some(current) if current == digest => return self.install_module(digest, bytes).await,
            Some(_) => return Ok(()),
            None => {}
        }
        let module = match upload.validated.clone() {
            Some(module) => {
                // The node unloads a module that stays out of the catalog, so load it again.
                self.install_module(digest, bytes).await?;
                module
            }
            None => self.validate_and_install(digest, bytes, UploadCheck::default()).await?.info,
        };
        upload.validated = Some(module.clone());
        let change = CatalogChange::InitReconciler { name: name.clone(), module };
        if self.replicate_catalog_change(change, REPLICATION_TIMEOUT_MS).await?.was_created {
            tracing::info!(path = %path.display(), "the config file uploaded {digest} as reconciler {name}");
        }
        Ok(())
    }

    /// Stores and loads a module that has already passed the upload checks.
    pub(super) async fn install_module(
        &self,
        digest: Digest,
        bytes: Bytes,
    ) -> Result<(), AdminError> {
        let modules = self.services.modules.clone();
        let install = tokio::task::spawn_blocking(move || modules.install(digest, &bytes));
        map_join_error(install.await)??;
        self.announce_loaded_modules(vec![digest]);
        Ok(())
    }

    fn warn_if_file_differs(&self, ConfigModule { name, path, bytes }: &ConfigModule) {
        let (file_digest, path) = (Digest::of(bytes), path.display());
        if let Some(reconciler) = self.catalog().reconciler(name)
            && reconciler.current != file_digest
        {
            tracing::warn!(
                %file_digest, cluster_digest = %reconciler.current,
                "{path} differs from the cluster's module {name}, which stays unchanged; to deploy \
                 the file, run `kinfold reconciler push {path} --name {name}`"
            );
        }
    }
}
