//! Spreads the requests of one step over time.
//!
//! [`Policy::throttle_factor`](crate::Policy::throttle_factor) limits a job's average load. That does
//! not help a job that must keep up with its input: its bursts are what delays clients.

use std::time::Duration;

use tokio::time::{Instant, sleep_until};

/// Releases requests at an even rate. If the caller is slower, it gets more of them at once, so the
/// throttle never adds more than its period to a step.
pub struct Throttle<T> {
    requests: std::vec::IntoIter<T>,
    /// When the next request is due.
    due_at: Instant,
    interval: Duration,
}

impl<T> Throttle<T> {
    /// Spreads `requests` over `period`. A period of zero releases them together.
    pub fn new(requests: Vec<T>, period: Duration) -> Self {
        let interval = period / requests.len().max(1) as u32;
        Throttle { requests: requests.into_iter(), due_at: Instant::now(), interval }
    }

    /// Waits until requests are due, and returns them in order. Returns `None` after the last one.
    pub async fn next(&mut self) -> Option<Vec<T>> {
        if self.requests.len() > 0 && self.due_at > Instant::now() {
            sleep_until(self.due_at).await;
        }
        let (now, mut due) = (Instant::now(), Vec::new());
        while self.due_at <= now
            && let Some(request) = self.requests.next()
        {
            due.push(request);
            self.due_at += self.interval;
        }
        (!due.is_empty()).then_some(due)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn slow_caller_gets_larger_groups() {
        for (period_ms, work_ms, expected) in
            [(60, 0, &[1; 6][..]), (60, 30, &[1, 3, 2]), (0, 0, &[6])]
        {
            let mut throttle = Throttle::new(vec![(); 6], Duration::from_millis(period_ms));
            let mut sizes = Vec::new();
            while let Some(requests) = throttle.next().await {
                sizes.push(requests.len());
                tokio::time::advance(Duration::from_millis(work_ms)).await;
            }
            assert_eq!(sizes, expected);
        }
    }
}
