//! A hyper timer that reuses one Tokio timer per connection.
//!
//! hyper creates a sleep for each request's header timeout, and usually drops it almost
//! immediately. Registering and cancelling a Tokio timer costs more than routing a request, so all
//! sleeps of a connection share one timer. It is reset only if it has fired or would fire too late.
//!
//! Guarantees: a sleep completes at its deadline, with the precision of Tokio's timers. A dropped
//! sleep may cause one spurious wakeup per timeout period. Only one task may wait at a time, which
//! suffices because each connection is a single task.

use std::future::Future;
use std::pin::{Pin, pin};
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

use hyper::rt::{Sleep, Timer};

/// A hyper `Timer` whose sleeps share a single Tokio timer. Use one per connection.
#[derive(Default)]
pub struct ConnectionTimer(Arc<Mutex<TimerState>>);

/// The Tokio timer shared by all sleeps of a connection.
#[derive(Default)]
struct TimerState {
    /// The shared Tokio timer, created when the connection's first sleep is polled.
    tokio_sleep: Option<Pin<Box<tokio::time::Sleep>>>,
    /// The waker currently registered with the Tokio timer.
    registered_waker: Option<Waker>,
}

impl TimerState {
    /// Returns `Ready` once `deadline` has passed. Otherwise arranges to wake the task no later
    /// than that.
    fn poll_until(&mut self, deadline: Instant, context: &mut Context<'_>) -> Poll<()> {
        let deadline = tokio::time::Instant::from_std(deadline);
        let tokio_sleep =
            self.tokio_sleep.get_or_insert_with(|| Box::pin(tokio::time::sleep_until(deadline)));
        let waker = context.waker();
        let is_registered =
            self.registered_waker.as_ref().is_some_and(|registered| registered.will_wake(waker));
        let fires_at = tokio_sleep.deadline();
        let has_fired = tokio_sleep.is_elapsed();
        if is_registered && !has_fired && fires_at <= deadline {
            return Poll::Pending;
        }
        if fires_at > deadline || (has_fired && fires_at < deadline) {
            tokio_sleep.as_mut().reset(deadline);
        }
        self.registered_waker = Some(waker.clone());
        // Bypass Tokio's cooperative budget. With an exhausted budget, the poll would return
        // `Pending` without registering the waker.
        pin!(tokio::task::coop::unconstrained(tokio_sleep.as_mut())).poll(context)
    }
}

/// A sleep future backed by the connection's shared timer.
struct SharedSleep {
    deadline: Instant,
    state: Arc<Mutex<TimerState>>,
}

impl Future for SharedSleep {
    type Output = ();

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        // Ignore lock poisoning: a panic cannot leave the timer state invalid.
        let state = self.state.lock();
        let mut state = state.unwrap_or_else(PoisonError::into_inner);
        state.poll_until(self.deadline, context)
    }
}

impl Sleep for SharedSleep {}

impl Timer for ConnectionTimer {
    fn sleep(&self, duration: Duration) -> Pin<Box<dyn Sleep>> {
        self.sleep_until(self.now() + duration)
    }

    fn sleep_until(&self, deadline: Instant) -> Pin<Box<dyn Sleep>> {
        Box::pin(SharedSleep { deadline, state: self.0.clone() })
    }

    fn now(&self) -> Instant {
        tokio::time::Instant::now().into_std()
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;

    use super::*;

    /// A sleep duration long enough that it never elapses during a passing test.
    const LONG_SLEEP: Duration = Duration::from_secs(60);
    const SHORT_SLEEP: Duration = Duration::from_millis(10);

    /// Polls `sleep` once in the current task and returns whether it has completed.
    async fn is_ready(sleep: &mut Pin<Box<dyn Sleep>>) -> bool {
        poll_fn(|context| Poll::Ready(sleep.as_mut().poll(context).is_ready())).await
    }

    #[tokio::test]
    async fn sleeps_sharing_a_timer_keep_their_own_deadlines() {
        let timer = ConnectionTimer::default();
        let mut long_sleep = timer.sleep(LONG_SLEEP);
        assert!(!is_ready(&mut long_sleep).await);
        // A sleep must finish on time even if the shared timer is set to a later deadline.
        let start = timer.now();
        timer.sleep(SHORT_SLEEP).await;
        assert!(timer.now() >= start + SHORT_SLEEP);
        // The shared timer has fired, but the longer sleeps are still pending.
        assert!(!is_ready(&mut long_sleep).await);
        assert!(!is_ready(&mut timer.sleep(LONG_SLEEP)).await);
        timer.sleep(SHORT_SLEEP).await;
        // A sleep whose deadline has passed completes immediately.
        timer.sleep_until(start).await;
    }

    #[tokio::test]
    async fn timer_is_rearmed_after_spurious_wakeup() {
        let timer = ConnectionTimer::default();
        let mut dropped_sleep = timer.sleep(SHORT_SLEEP);
        assert!(!is_ready(&mut dropped_sleep).await);
        drop(dropped_sleep);
        // The timer is still set for the dropped sleep. The new sleep is woken early and must keep
        // waiting until its own deadline.
        let start = timer.now();
        timer.sleep(2 * SHORT_SLEEP).await;
        assert!(timer.now() >= start + 2 * SHORT_SLEEP);
    }

    #[tokio::test]
    async fn sleep_moved_to_another_task_is_woken() {
        let timer = ConnectionTimer::default();
        let mut sleep = timer.sleep(3 * SHORT_SLEEP);
        assert!(!is_ready(&mut sleep).await);
        tokio::spawn(sleep).await.expect("it ends");
    }

    #[tokio::test]
    async fn task_with_exhausted_coop_budget_is_woken() {
        let timer = ConnectionTimer::default();
        let mut sleep = timer.sleep(SHORT_SLEEP);
        let task = tokio::spawn(poll_fn(move |context| {
            while tokio::task::coop::has_budget_remaining() {
                let budget_poll = pin!(tokio::task::coop::consume_budget()).poll(context);
                assert!(budget_poll.is_ready(), "there was budget");
            }
            sleep.as_mut().poll(context)
        }));
        let task = tokio::time::timeout(LONG_SLEEP, task).await;
        task.expect("it is woken").expect("it ends");
    }
}
