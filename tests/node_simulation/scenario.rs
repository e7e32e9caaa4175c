//! One random run: starts a cluster, and runs some of the activities concurrently, under faults.

use std::pin::Pin;
use std::time::Duration;

use tokio::task::spawn_local;
use tokio::time::sleep;

use crate::cluster::Cluster;
use crate::site::{Phase, Site};

/// Creates its own tables, uses them while the site is active, and checks them once it has settled.
pub type Activity = fn(Site) -> Pin<Box<dyn Future<Output = ()>>>;

/// The activities, by their names in `KINFOLD_ONLY`.
const ACTIVITIES: &[(&str, Activity)] = &[
    ("settings", |site| Box::pin(crate::settings::run(site))),
    ("eventual", |site| Box::pin(crate::eventual::run(site))),
    ("strict", |site| Box::pin(crate::strict::run(site))),
    ("modules", |site| Box::pin(crate::modules::run(site))),
    ("backups", |site| Box::pin(crate::backups::run(site))),
    ("documents", |site| Box::pin(crate::documents::run(site))),
    ("dynamodb", |site| Box::pin(crate::dynamodb::run(site))),
    ("replication", |site| Box::pin(crate::replication::run(site))),
];

/// The initial numbers of nodes. Larger clusters have fallback nodes, but cost more CPU time.
const CLUSTER_SIZES: [usize; 6] = [3, 3, 3, 4, 4, 5];
/// The time before the first fault, in which most activities create their tables.
const WARM_UP: Duration = Duration::from_secs(2);
/// The duration of the faults. It exceeds `reap_after`, so that tombstones are purged under load.
const FAULT_PERIOD: Duration = Duration::from_secs(20);

/// Runs the scenario that the cluster's seed selects.
pub async fn run(cluster: Cluster) {
    let has_faults = cluster.random(4) != 0;
    let site = Site::new(cluster.clone(), has_faults);
    crate::config_files::bootstrap(&site, site.choose(&CLUSTER_SIZES)).await;
    run_activities(&site, draw_activities(&site)).await;
}

/// Runs one activity on three nodes without faults, where a test finds a planted bug in few seeds.
pub async fn run_only(cluster: Cluster, activity: Activity) {
    let site = Site::new(cluster, false);
    crate::config_files::bootstrap(&site, 3).await;
    run_activities(&site, vec![activity]).await;
}

/// Runs one activity under faults.
pub async fn run_with_faults(cluster: Cluster, activity: Activity) {
    let site = Site::new(cluster, true);
    crate::config_files::bootstrap(&site, site.choose(&CLUSTER_SIZES)).await;
    run_activities(&site, vec![activity]).await;
}

async fn run_activities(site: &Site, activities: Vec<Activity>) {
    let Site { cluster, has_faults, .. } = site.clone();
    let activities =
        Vec::from_iter(activities.into_iter().map(|run| spawn_local(run(site.clone()))));

    sleep(WARM_UP).await;
    let faults = has_faults.then(|| spawn_local(crate::faults::run(site.clone())));
    sleep(FAULT_PERIOD).await;

    site.enter(Phase::Healing);
    if let Some(faults) = faults {
        faults.await.expect("the faults are healed");
    }
    for node in site.nodes() {
        let _lock = site.lock_node(node).await;
        cluster.wait_until_ready(node).await;
    }

    site.enter(Phase::Settled);
    for activity in activities {
        activity.await.expect("the activity passes its checks");
    }
    let errors = cluster.error_logs();
    assert!(has_faults || errors.is_empty(), "a run without faults logged errors: {errors:#?}");
}

/// Draws at least one activity, or returns the one that `KINFOLD_ONLY` names.
fn draw_activities(site: &Site) -> Vec<Activity> {
    if let Ok(only) = std::env::var("KINFOLD_ONLY") {
        let found = ACTIVITIES.iter().find(|(name, _)| *name == only);
        return vec![found.expect("KINFOLD_ONLY names an activity").1];
    }
    let (required, _) = site.choose(ACTIVITIES);
    let (names, activities): (Vec<_>, _) =
        ACTIVITIES.iter().copied().filter(|(name, _)| *name == required || site.one_in(4)).unzip();
    site.cluster.trace(format_args!("activities: {names:?}, faults: {}", site.has_faults));
    activities
}
