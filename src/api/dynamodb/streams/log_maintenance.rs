//! Keeps a stream's [log](super::log) in line with its table's settings, in the background.
//!
//! Pages have a TTL, so that a deleted stream needs no cleanup. When `history` is raised, they are
//! extended oldest first, and the head records the progress.

use futures_util::{StreamExt, TryStreamExt, stream};

use super::log::Head;
use super::log_writer::{Log, MAX_ATTEMPTS, MAX_CONCURRENT_READS, StoredHead};
use crate::error::{self, Result};

/// Maximum number of pages that one step extends, because the node's job appends nothing meanwhile.
/// The busiest log expires about ten pages per second.
const MAX_PAGES_PER_STEP: u64 = 64;

impl Log<'_> {
    /// Returns whether the head must be read again and passed to [`Log::maintain`].
    pub fn needs_maintenance(&self, head: &Head) -> bool {
        self.has_outdated_shards(head)
            || head.predates_recovery(self.history_state())
            || self.has_outdated_retention(head)
    }

    fn has_outdated_retention(&self, head: &Head) -> bool {
        head.is_behind(self.history_state()) || !head.pages_to_extend().is_empty()
    }

    /// Updates the shards, and extends one batch of pages if the retention period was raised.
    pub async fn maintain(&self, stored: StoredHead) -> Result<StoredHead> {
        let stored = self.update_shards(stored).await?;
        if !self.has_outdated_retention(&stored.head) {
            return Ok(stored);
        }
        // Every commit records the retention period.
        let stored = self.commit_if(stored, |head| head.is_behind(self.history_state())).await?;
        let (head, mut pages) = (&stored.head, stored.head.pages_to_extend());
        pages.end = pages.end.min(pages.start + MAX_PAGES_PER_STEP);
        let extensions = stream::iter(pages.clone()).map(|page| self.extend_page(head, page));
        extensions.buffer_unordered(MAX_CONCURRENT_READS).try_collect::<()>().await?;
        let retention_ms = head.retention_ms(self.policy());
        self.commit_if(stored, |head| head.mark_extended(&pages, retention_ms)).await
    }

    /// Extends a page's TTL. A missing page is left to the reader that needs it.
    async fn extend_page(&self, head: &Head, page: u64) -> Result<()> {
        let spans = self.read_page(page).await?.unwrap_or_default();
        let Some(last) = spans.last() else { return Ok(()) };
        self.store_page(head, page, &spans, last.at_us).await
    }

    /// Applies `change` to the latest head, and commits the result if it returns true.
    async fn commit_if(
        &self,
        mut stored: StoredHead,
        change: impl Fn(&mut Head) -> bool,
    ) -> Result<StoredHead> {
        for _ in 0..MAX_ATTEMPTS {
            if !change(&mut stored.head) {
                return Ok(stored);
            }
            match self.commit(Some(stored.version), stored.head).await? {
                Some(stored) => return Ok(stored),
                None => stored = self.read_head().await?,
            }
        }
        Err(error::stream_busy())
    }
}
