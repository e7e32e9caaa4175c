//! Decides how many partitions a scan page reads at once.
//!
//! Keys are hashed, so the partitions that a page has read predict the others. A page reads as many
//! as it expects to fit, and at most [`GROWTH`] times as many as it has seen.

/// Maximum number of reads that a node's pages have started ahead of their positions: a quarter of
/// what a replica accepts.
pub(super) const MAX_READS_AHEAD: u32 = 128;
/// How far a page extrapolates. This bounds the wasted reads if the first partitions are unusual.
const GROWTH: u64 = 8;
/// The smallest item limit of a read ahead. Small partitions vary too much for a mere share.
const MIN_ITEM_LIMIT: u32 = 16;

/// The measures by which a page becomes full.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct PageTotals {
    pub items: u64,
    /// Includes tombstones and expired items.
    pub rows: u64,
    pub bytes: u64,
}

/// What a page has learned from the partitions that it has read from start to end.
#[derive(Default)]
pub(super) struct ReadAhead {
    /// The page's totals before the first such partition. A cursor can start in the middle of one.
    baseline: Option<PageTotals>,
    whole_partitions: u64,
}

impl ReadAhead {
    /// Records that the page is about to consume the first rows of a partition.
    pub fn on_partition_start(&mut self, totals: PageTotals) {
        self.baseline.get_or_insert(totals);
    }

    /// Records that the page has consumed the last rows of a partition.
    pub fn on_partition_end(&mut self) {
        self.whole_partitions += u64::from(self.baseline.is_some());
    }

    /// Returns how many more partitions probably fit into a page that has `totals` and can take
    /// `capacity`. The result is 0 until a whole partition has been read.
    pub fn partition_count(&self, totals: PageTotals, capacity: PageTotals) -> u32 {
        let baseline = self.baseline.unwrap_or(totals);
        let fitting = |measure: fn(PageTotals) -> u64| {
            let room = measure(capacity).saturating_sub(measure(totals));
            room * self.whole_partitions / (measure(totals) - measure(baseline) + 1)
        };
        let count = fitting(|it| it.items).min(fitting(|it| it.rows)).min(fitting(|it| it.bytes));
        count.min(GROWTH * self.whole_partitions) as u32
    }

    /// Returns the item limit of a read ahead: twice its share of the items that the page needs.
    pub fn item_limit(missing_items: u32, partition_count: u32) -> u32 {
        (2 * missing_items / partition_count).max(MIN_ITEM_LIMIT).min(missing_items)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CAPACITY: PageTotals = PageTotals { items: 1_001, rows: 20_000, bytes: 4 << 20 };

    /// Returns the count after `whole` partitions, which follow part of one with 5 items.
    fn count_after(whole: u64, each: PageTotals) -> u32 {
        let (mut read_ahead, mut totals) = (ReadAhead::default(), PageTotals::default());
        (totals.items, totals.rows) = (5, 5);
        read_ahead.on_partition_end();
        for _ in 0..whole {
            read_ahead.on_partition_start(totals);
            totals.items += each.items;
            totals.rows += each.rows;
            totals.bytes += each.bytes;
            read_ahead.on_partition_end();
        }
        read_ahead.partition_count(totals, CAPACITY)
    }

    #[test]
    fn page_reads_as_many_partitions_as_fit_by_each_measure() {
        let each = |items, rows, bytes| PageTotals { items, rows, bytes };
        assert_eq!(count_after(0, each(0, 0, 0)), 0, "part of a partition predicts nothing");
        assert_eq!(count_after(9, each(0, 0, 0)), 72);
        assert_eq!(count_after(1, each(300, 300, 30_000)), 2);
        assert_eq!(count_after(1, each(0, 4_000, 0)), 3);
        assert_eq!(count_after(1, each(2, 2, 2 << 20)), 0);
    }
}
