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
pub struct SharedAlarm(Arc<Mutex<Alarm>>);

/// The Tokio timer shared by all sleeps of a connection.
#[derive(Default)]
struct Alarm {
    /// Created lazily by the first sleep.
    bell: Option<Pin<Box<tokio::time::Sleep>>>,
    /// The waker currently registered with the Tokio timer.
    heard_by: Option<Waker>,
}

impl Alarm {
    /// Returns `Ready` once `deadline` has passed. Otherwise arranges to wake the task no later
    /// than that.
    fn poll_until(&mut self, deadline: Instant, context: &mut Context<'_>) -> Poll<()> {
        let deadline = tokio::time::Instant::from_std(deadline);
        let bell = self.bell.get_or_insert_with(|| Box::pin(tokio::time::sleep_until(deadline)));
        let waker = context.waker();
        let is_heard = self.heard_by.as_ref().is_some_and(|by| by.will_wake(waker));
        let goes_off = bell.deadline();
        let has_gone_off = bell.is_elapsed();
        if is_heard && !has_gone_off && goes_off <= deadline {
            return Poll::Pending;
        }
        if goes_off > deadline || (has_gone_off && goes_off < deadline) {
            bell.as_mut().reset(deadline);
        }
        self.heard_by = Some(waker.clone());
        // Bypass Tokio's cooperative budget. With an exhausted budget, the poll would return
        // `Pending` without registering the waker.
        pin!(tokio::task::coop::unconstrained(bell.as_mut())).poll(context)
    }
}

/// A sleep future backed by the connection's shared timer.
struct Until {
    deadline: Instant,
    alarm: Arc<Mutex<Alarm>>,
}

impl Future for Until {
    type Output = ();

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        // Ignore lock poisoning: a panic cannot leave the timer state invalid.
        let alarm = self.alarm.lock();
        let mut alarm = alarm.unwrap_or_else(PoisonError::into_inner);
        alarm.poll_until(self.deadline, context)
    }
}

impl Sleep for Until {}

impl Timer for SharedAlarm {
    fn sleep(&self, duration: Duration) -> Pin<Box<dyn Sleep>> {
        self.sleep_until(self.now() + duration)
    }

    fn sleep_until(&self, deadline: Instant) -> Pin<Box<dyn Sleep>> {
        Box::pin(Until { deadline, alarm: self.0.clone() })
    }

    fn now(&self) -> Instant {
        tokio::time::Instant::now().into_std()
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;

    use super::*;

    /// Longer than any successful test takes.
    const LONG: Duration = Duration::from_secs(60);
    const SHORT: Duration = Duration::from_millis(10);

    /// Polls `sleep` once in the current task and returns whether it has completed.
    async fn is_over(sleep: &mut Pin<Box<dyn Sleep>>) -> bool {
        poll_fn(|context| Poll::Ready(sleep.as_mut().poll(context).is_ready())).await
    }

    #[tokio::test]
    async fn a_sleep_ends_at_its_deadline_whatever_the_alarm_was_set_for() {
        let timer = SharedAlarm::default();
        let mut long = timer.sleep(LONG);
        assert!(!is_over(&mut long).await);
        // This sleep's deadline is earlier than the shared timer's.
        let begun = timer.now();
        timer.sleep(SHORT).await;
        assert!(timer.now() >= begun + SHORT);
        // The shared timer has fired, but the longer sleeps are still pending.
        assert!(!is_over(&mut long).await);
        assert!(!is_over(&mut timer.sleep(LONG)).await);
        timer.sleep(SHORT).await;
        // A sleep whose deadline has passed completes immediately.
        timer.sleep_until(begun).await;
    }

    #[tokio::test]
    async fn an_alarm_that_woke_nobody_in_particular_is_set_anew() {
        let timer = SharedAlarm::default();
        let mut gone = timer.sleep(SHORT);
        assert!(!is_over(&mut gone).await);
        drop(gone);
        // The timer is still set for the dropped sleep. The new sleep is woken early and must keep
        // waiting until its own deadline.
        let begun = timer.now();
        timer.sleep(2 * SHORT).await;
        assert!(timer.now() >= begun + 2 * SHORT);
    }

    #[tokio::test]
    async fn another_task_is_woken_too() {
        let timer = SharedAlarm::default();
        let mut sleep = timer.sleep(3 * SHORT);
        assert!(!is_over(&mut sleep).await);
        tokio::spawn(sleep).await.expect("it ends");
    }

    #[tokio::test]
    async fn a_task_that_has_used_up_its_turn_is_woken_too() {
        let timer = SharedAlarm::default();
        let mut sleep = timer.sleep(SHORT);
        let woken = tokio::spawn(poll_fn(move |context| {
            while tokio::task::coop::has_budget_remaining() {
                let used = pin!(tokio::task::coop::consume_budget()).poll(context);
                assert!(used.is_ready(), "there was budget");
            }
            sleep.as_mut().poll(context)
        }));
        let woken = tokio::time::timeout(LONG, woken).await;
        woken.expect("it is woken").expect("it ends");
    }
}
