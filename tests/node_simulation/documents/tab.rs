//! A browser tab that behaves like the `y-websocket` provider.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use tokio::sync::Notify;
use tokio::task::spawn_local;
use tokio::time::timeout;

use super::encoding::{self, Edits, SYNC_REQUEST, SYNC_RESPONSE, UPDATE};
use super::socket::{Event, Socket};
use crate::site::Site;

/// The close code for a deleted document, after which the provider does not reconnect.
const DOCUMENT_DELETED: u16 = 4404;
/// The close codes for a shutdown and for unavailability.
const TEMPORARY_CLOSE_CODES: [u16; 2] = [1012, 1013];
/// The silence after which the provider reconnects.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// The provider's maximum delay before it reconnects.
const MAX_BACKOFF_MS: u64 = 2_500;

/// The state of a tab's connection.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub enum Status {
    #[default]
    Connecting,
    Synced,
    Deleted,
}

/// A tab with a local copy of one document.
#[derive(Default)]
pub struct Tab {
    status: Cell<Status>,
    document: RefCell<Edits>,
    unsent: RefCell<Edits>,
    edited: Notify,
}

impl Tab {
    /// Opens a tab that connects to the room at `path` on random nodes, until it is deleted.
    pub fn open(site: &Site, path: String) -> Rc<Self> {
        let tab = Rc::<Tab>::default();
        spawn_local(tab.clone().stay_connected(site.clone(), path));
        tab
    }

    /// Applies an edit to the local copy, and sends it if the tab is connected.
    pub fn edit(&self, edit: u64) {
        self.document.borrow_mut().insert(edit);
        self.unsent.borrow_mut().insert(edit);
        self.edited.notify_one();
    }

    /// Returns the local copy.
    pub fn document(&self) -> Edits {
        self.document.borrow().clone()
    }

    /// Returns the state of the connection.
    pub fn status(&self) -> Status {
        self.status.get()
    }

    async fn stay_connected(self: Rc<Self>, site: Site, path: String) {
        loop {
            let node = site.any_node();
            let Err(error) = self.sync_until_deleted(&site, node, &path).await else {
                return self.status.set(Status::Deleted);
            };
            site.cluster.trace(format_args!("tab of {node} disconnected: {error:#}"));
            self.status.set(Status::Connecting);
            site.sleep_up_to_ms(MAX_BACKOFF_MS).await;
        }
    }

    async fn sync_until_deleted(&self, site: &Site, node: usize, path: &str) -> anyhow::Result<()> {
        let mut socket = timeout(IDLE_TIMEOUT, Socket::connect(site, node, path)).await??;
        // Offline edits are sent only when the node asks for them.
        self.unsent.take();
        let state_vector = encoding::encode_state_vector(&self.document());
        socket.send(&encoding::encode_message(SYNC_REQUEST, &state_vector)).await?;
        loop {
            let outgoing = tokio::select! {
                biased;
                () = self.edited.notified() => Some((UPDATE, self.unsent.take())),
                event = timeout(IDLE_TIMEOUT, socket.receive()) => match event?? {
                    Event::Message(message) => self.on_message(&message),
                    Event::Closed { code: DOCUMENT_DELETED, .. } => return Ok(()),
                    Event::Closed { code, reason } => {
                        assert!(TEMPORARY_CLOSE_CODES.contains(&code), "closed: {code} {reason}");
                        anyhow::bail!("{code} {reason}");
                    }
                },
            };
            if let Some((kind, edits)) = outgoing {
                socket
                    .send(&encoding::encode_message(kind, &encoding::encode_update(&edits)))
                    .await?;
            }
        }
    }

    /// Applies a message, and returns the response if it needs one.
    fn on_message(&self, message: &[u8]) -> Option<([u8; 2], Edits)> {
        let (kind, payload) = encoding::decode_message(message)?;
        if kind == SYNC_REQUEST {
            return Some((
                SYNC_RESPONSE,
                &self.document() - &encoding::decode_state_vector(payload),
            ));
        }
        self.document.borrow_mut().extend(encoding::decode_update(payload));
        if kind == SYNC_RESPONSE {
            self.status.set(Status::Synced);
        }
        None
    }
}
