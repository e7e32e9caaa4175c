//! Tabs edit a Yjs document, and an operator rolls it back as `docs/backups.md` describes.
//!
//! Checks that all edits are stored and reach every tab, that the deletion disconnects the tabs, and
//! that no idle tab undoes the restore.

mod encoding;
mod socket;
mod tab;

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use anyhow::ensure;
use serde_json::json;
use tokio::time::sleep;

use self::encoding::Edits;
use self::tab::{Status, Tab};
use crate::backup_tool::BackupTool;
use crate::client::{Request, eventually};
use crate::site::Site;

const TABLE: &str = "documents";
const ROOM: &str = "draft";
/// The time in which a room writes or retries the edits that it holds.
const FLUSH_TIME: Duration = Duration::from_secs(3);
/// The time in which a room asks its tabs for missing edits, and stores them.
const RESYNC_TIME: Duration = Duration::from_secs(7);

/// Runs the activity.
pub async fn run(site: Site) {
    site.create_table(TABLE, json!({"reconciler": "yjs", "quorum": "strict"})).await;
    let tabs = Vec::from_iter((0..2 + site.cluster.random(3)).map(|_| open_tab(&site)));
    let (edits, acknowledged) = Default::default();
    let document = Document { site: site.clone(), tabs, edits, acknowledged };
    let tool = BackupTool::new(&site);
    document.edit_over_http().await;

    let backup = async {
        site.sleep_up_to_ms(10_000).await;
        let required = document.acknowledged.borrow().clone();
        tool.back_up(&[TABLE], false).await;
        (required, document.edits.borrow().clone())
    };
    let ((required, allowed), ()) = tokio::join!(backup, document.edit_while_active());
    site.settled().await;

    // The manual warns that a reconnecting tab, or a write that overlaps the deletion, creates the
    // document again. So no node may restart now, and the rooms must finish their writes.
    let mut node_locks = Vec::new();
    for node in site.nodes() {
        node_locks.push(site.lock_node(node).await);
    }
    document.wait_for_convergence().await;
    sleep(FLUSH_TIME).await;
    document.edit_over_http().await;
    document.wait_for_convergence().await;

    let restored = document.roll_back(&tool).await;
    assert!(restored.is_superset(&required), "the restore lacks {:?}", &required - &restored);
    assert!(restored.is_subset(&allowed), "the restore has {:?}", &restored - &allowed);
    let visitor = open_tab(&site);
    sleep(RESYNC_TIME).await;
    assert_eq!(document.read_stored().await, restored, "the restore was undone");
    for tab in &document.tabs {
        assert_eq!(tab.status(), Status::Deleted, "a tab missed the deletion");
    }
    assert_eq!(
        (visitor.status(), visitor.document()),
        (Status::Synced, restored),
        "a later visitor"
    );
}

fn open_tab(site: &Site) -> Rc<Tab> {
    Tab::open(site, format!("/v1/tables/{TABLE}/yjs/{ROOM}"))
}

fn item_request(method: &'static str, suffix: &str) -> Request {
    Request::new(method, format!("/v1/tables/{TABLE}/items/{ROOM}{suffix}"))
}

struct Document {
    site: Site,
    /// The first tab stays idle.
    tabs: Vec<Rc<Tab>>,
    /// All edits that anyone has made.
    edits: RefCell<Edits>,
    /// The edits whose HTTP requests have succeeded.
    acknowledged: RefCell<Edits>,
}

impl Document {
    fn new_edit(&self) -> u64 {
        let edit = self.edits.borrow().len() as u64 + 1;
        self.edits.borrow_mut().insert(edit);
        edit
    }

    async fn edit_while_active(&self) {
        while self.site.is_active() {
            if self.site.one_in(8) {
                self.edit_over_http().await;
            } else {
                self.site.choose(&self.tabs[1..]).edit(self.new_edit());
            }
            self.site.sleep_up_to_ms(1_500).await;
        }
    }

    async fn edit_over_http(&self) {
        let edit = self.new_edit();
        let update = encoding::encode_update(&[edit].into());
        let request = item_request("POST", "/operations").body("application/octet-stream", update);
        self.site.expect_success(&request).await;
        self.acknowledged.borrow_mut().insert(edit);
    }

    async fn read_stored(&self) -> Edits {
        eventually("the document is read", async || {
            let response = self.site.retry(&item_request("GET", "?r=all")).await;
            ensure!(response.is_success(), "{response}");
            Ok(encoding::decode_update(&response.body))
        })
        .await
    }

    async fn wait_for_convergence(&self) {
        let edits = self.edits.borrow().clone();
        eventually("the document converges", async || {
            for tab in &self.tabs {
                assert_ne!(
                    tab.status(),
                    Status::Deleted,
                    "a live document was reported as deleted"
                );
                ensure!(tab.status() == Status::Synced, "a tab is disconnected");
                ensure!(tab.document() == edits, "a tab differs in {:?}", &edits ^ &tab.document());
            }
            let stored = self.read_stored().await;
            ensure!(stored == edits, "the table differs in {:?}", &edits ^ &stored);
            Ok(())
        })
        .await;
    }

    /// Deletes and restores the document, and returns the result.
    async fn roll_back(&self, tool: &BackupTool) -> Edits {
        self.site.expect_success(&item_request("DELETE", "")).await;
        // A room reads at most once per second, so after a short pause it never finds the item absent.
        self.site.sleep_up_to_ms(self.site.choose(&[10, 500, 3_000])).await;
        tool.restore_item(TABLE, ROOM).await;
        self.read_stored().await
    }
}

mod tests {
    use kinfold_simulated_host::Seeds;
    use kinfold_yjs::planted_bugs::PlantedBug;

    use crate::cluster::simulate;
    use crate::scenario::run_only;

    #[test]
    #[ignore = "planted bug"]
    fn finds_a_tab_that_misses_the_deletion() {
        let run =
            |seed| simulate(seed, |cluster| run_only(cluster, |site| Box::pin(super::run(site))));
        let command =
            "cargo test --test node_simulation documents -- --include-ignored --nocapture";
        Seeds { run, command }.assert_finds(
            PlantedBug::RoomMissesRecreation,
            "a tab missed the deletion",
            0..40,
        );
    }
}
