//! Limits the rate at which a node sends and receives rows for rebuilds and repair.
//!
//! A transfer is charged after the fact, and the next one waits until the limit has paid for it.
//!
//! Guarantees: the average rate stays within the limit, unless single rows take longer than
//! [`MAX_DEBT_US`] at that rate. A new limit applies immediately.

/// Default limit on the bytes per second, in each direction: about what one writer can store.
pub const DEFAULT_TRANSFER_BYTES_PER_SECOND: u64 = 256 << 20;
/// The unused time that a limiter saves. Waiting transfers resume on ticks, so they are always late.
const MAX_CREDIT_US: u64 = 50_000;
/// The longest wait. It is below the timeouts of the peers whose requests are waiting.
const MAX_DEBT_US: u64 = 5_000_000;

/// A token bucket for one direction.
#[derive(Debug)]
pub(crate) struct RateLimiter {
    /// The limit, or 0 for none.
    bytes_per_second: u64,
    ready_at_us: u64,
}

impl Default for RateLimiter {
    fn default() -> Self {
        RateLimiter { bytes_per_second: DEFAULT_TRANSFER_BYTES_PER_SECOND, ready_at_us: 0 }
    }
}

impl RateLimiter {
    /// Sets the limit. 0 removes it.
    pub fn set_rate(&mut self, bytes_per_second: u64) {
        if self.bytes_per_second != bytes_per_second {
            *self = RateLimiter { bytes_per_second, ready_at_us: 0 };
        }
    }

    /// Returns the limit in bytes per second, or `u64::MAX` if there is none.
    pub fn bytes_per_second(&self) -> u64 {
        if self.bytes_per_second == 0 { u64::MAX } else { self.bytes_per_second }
    }

    /// Records a transfer.
    pub fn charge(&mut self, bytes: u64, now_ms: u64) {
        self.charge_at_least(bytes, 0, now_ms);
    }

    /// Records a transfer that counts as taking at least `min_us`.
    pub fn charge_at_least(&mut self, bytes: u64, min_us: u64, now_ms: u64) {
        let cost_us = (bytes.saturating_mul(1_000_000) / self.bytes_per_second()).max(min_us);
        let now_us = now_ms.saturating_mul(1_000);
        let start_us = self.ready_at_us.max(now_us.saturating_sub(MAX_CREDIT_US));
        self.ready_at_us = start_us.saturating_add(cost_us).min(now_us.saturating_add(MAX_DEBT_US));
    }

    /// Returns the earliest time for the next transfer.
    pub fn ready_at_ms(&self) -> u64 {
        self.ready_at_us / 1_000
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wait_is_bounded_and_ends_with_a_new_limit() {
        let mut limiter = RateLimiter::default();
        limiter.set_rate(1_000);
        limiter.charge(2_000, 60_000);
        assert_eq!(limiter.ready_at_ms(), 62_000 - MAX_CREDIT_US / 1_000);
        limiter.charge(1 << 30, 60_000);
        limiter.set_rate(1_000);
        assert_eq!(limiter.ready_at_ms(), 60_000 + MAX_DEBT_US / 1_000);
        limiter.set_rate(0);
        limiter.charge(1 << 30, 60_000);
        assert!(limiter.ready_at_ms() <= 60_000);
    }
}
