//! Re-encrypts the signing secrets of access keys when the cluster secret is rotated.
//!
//! The job runs on every node, because only some nodes may have both the old and the new secret.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use kinfold_base::secret::SharedSecrets;
use kinfold_cluster::access::AccessKey;
use kinfold_cluster::catalog::{Catalog, CatalogChange};
use kinfold_node::signing_secret_pads;

use crate::{Cluster, Job, Policy, Step};

/// The job.
pub struct SecretReencryption {
    pub cluster: Cluster,
    pub secrets: SharedSecrets,
}

impl Job for SecretReencryption {
    const NAME: &'static str = "secret_reencryption";
    const POLICY: Policy =
        Policy { is_leader_only: false, poll_interval: Duration::from_secs(1), ..Policy::DEFAULT };
    /// The fingerprints of this node's secrets and of all members' secrets, and the keys.
    type Target = (Vec<u32>, Vec<u32>, Arc<Catalog>);
    /// The number of keys that have been checked.
    type State = usize;

    fn targets(&self) -> BTreeMap<String, Self::Target> {
        let catalog = self.cluster.catalog();
        if catalog.keys().all(|(_, key)| key.signing_secret.is_none()) {
            return BTreeMap::new();
        }
        let target = (
            self.secrets.get().raw_fingerprints().to_vec(),
            self.cluster.secret_fingerprints(),
            catalog,
        );
        BTreeMap::from([("all access keys".to_owned(), target)])
    }

    async fn step(
        &self,
        (_, in_use, catalog): &Self::Target,
        checked: &mut usize,
    ) -> anyhow::Result<Step> {
        let secrets = self.secrets.get();
        let change = catalog.keys().enumerate().skip(*checked).find_map(|(number, (id, key))| {
            let (old, pads) = (key.signing_secret.as_ref()?, signing_secret_pads(&secrets, id));
            let new = old.reencrypted(&pads, |fingerprint| in_use.contains(&fingerprint))?;
            (new != *old).then_some((number, id, key, new))
        });
        let Some((number, id, old_key, secret)) = change else { return Ok(Step::Done) };
        let key = Box::new(AccessKey { signing_secret: Some(secret), ..old_key.clone() });
        let change = CatalogChange::SetKey { id, key, base: Some(Box::new(old_key.clone())) };
        self.cluster.publish(change).await.context(format!("access key {id}"))?;
        *checked = number + 1;
        Ok(Step::Continue)
    }
}
