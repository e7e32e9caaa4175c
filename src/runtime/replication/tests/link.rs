//! A [`Source`] that calls a node in the same process, as the HTTP handlers do.

use bytes::Bytes;
use kinfold_cluster::catalog::Digest;
use kinfold_protocol::replication::{SourceRequest, SourceResponse};
use kinfold_strict::standby::messages::{PullRequest, PullResponse};
use kinfold_strict::standby::promotion::ReadOnly;

use super::*;
use crate::description::{TableDescription, check_identity, check_read_only_version};
use crate::source::{Connector, ReadOnlyStatus, Source, SourceError, SourceFuture, SourceTable};
use crate::{Error, standby};

const LATENCY: Duration = Duration::from_millis(20);

/// The kinds of request, which can fail separately.
#[derive(Clone, Copy, PartialEq)]
pub enum Traffic {
    Metadata,
    Items,
}

/// The connection to the source.
#[derive(Clone)]
pub struct Link {
    node: Arc<Node>,
    failing: Arc<Mutex<Vec<Traffic>>>,
}

impl Link {
    pub fn new(node: &Arc<Node>) -> Self {
        Link { node: node.clone(), failing: Arc::default() }
    }

    pub fn connector(&self) -> Connector {
        let link = Arc::new(self.clone());
        Box::new(move |_| Ok(link.clone()))
    }

    /// Makes exactly these kinds of request fail.
    pub fn fail(&self, traffic: &[Traffic]) {
        *self.failing.lock().unwrap() = traffic.to_vec();
    }

    fn call<'a, T, F>(
        &'a self,
        traffic: Traffic,
        table: &SourceTable,
        handler: impl FnOnce(&'a Arc<Node>, String) -> F + Send + 'a,
    ) -> SourceFuture<'a, T>
    where
        F: Future<Output = Result<T, Error>> + Send,
    {
        let SourceTable { name, identity } = table.clone();
        let reject = |error: Error| match error {
            Error::Mismatch { code, detail } => {
                SourceError::Rejected { status: 409, code: code.to_owned(), detail }
            }
            error => SourceError::Unreachable(error.to_string()),
        };
        Box::pin(async move {
            sleep(LATENCY).await;
            if self.failing.lock().unwrap().contains(&traffic) {
                return Err(SourceError::Unreachable("the link is cut".to_owned()));
            }
            if let Some(identity) = identity {
                check_identity(&self.node, &name, &identity).map_err(reject)?;
            }
            handler(&self.node, name).await.map_err(reject)
        })
    }
}

impl Source for Link {
    fn describe(&self, table: &SourceTable) -> SourceFuture<'_, TableDescription> {
        self.call(Traffic::Metadata, table, move |node, name| async move {
            Replicator::new(node, None, self.connector()).describe(node, &name).await
        })
    }

    fn module(&self, table: &SourceTable, digest: Digest) -> SourceFuture<'_, Bytes> {
        self.call(Traffic::Metadata, table, move |node, _| async move {
            Ok(node.module_bytes(digest).ok_or(AdminError::NoSuchReconciler)?)
        })
    }

    fn items(
        &self,
        table: &SourceTable,
        request: SourceRequest,
    ) -> SourceFuture<'_, SourceResponse> {
        self.call(Traffic::Items, table, |node, name| async move {
            let site = node.replication_site(node.tables()[&*name].id).map_err(AdminError::from)?;
            Ok(node.export(site, request).await.map_err(AdminError::from)?)
        })
    }

    fn history(&self, table: &SourceTable, request: PullRequest) -> SourceFuture<'_, PullResponse> {
        self.call(Traffic::Items, table, |node, name| async move {
            let table = &node.tables()[&*name];
            Ok(standby::export(node, table, request).await.map_err(AdminError::from)?)
        })
    }

    fn set_read_only(
        &self,
        table: &SourceTable,
        change: Option<ReadOnly>,
    ) -> SourceFuture<'_, ReadOnlyStatus> {
        self.call(Traffic::Metadata, table, move |node, name| async move {
            let _guard = node.table_edit_lock().lock_owned().await;
            if let Some(version) = change.and_then(|change| change.version) {
                check_read_only_version(node, &name, version)?;
            }
            let base = node.tables()[&*name].definition.clone();
            let read_only = change.map_or(base.read_only, |change| change.is_set);
            let definition = TableDefinition { read_only, ..base };
            let change = CatalogChange::SetTable { name: name.into(), definition, base: None };
            let outcome = node.publish_catalog_change(change, 10_000).await?;
            Ok(ReadOnlyStatus { read_only, unconfirmed: Some(outcome.unconfirmed_nodes) })
        })
    }
}
