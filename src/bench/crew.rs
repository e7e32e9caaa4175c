//! Distributes benchmark connections over worker threads.
//!
//! Each thread has its own single-threaded runtime with one task per connection, so tasks never
//! migrate. The first failure on a thread cancels that thread's other tasks.

use tokio::task::JoinSet;

use super::BenchError;

/// Runs `work` once per connection index, spread over `threads` threads.
pub fn spawn<Work, Working>(
    threads: usize,
    places: usize,
    work: Work,
) -> JoinSet<Result<(), BenchError>>
where
    Work: Fn(usize) -> Working + Clone + Send + 'static,
    Working: Future<Output = Result<(), BenchError>> + Send + 'static,
{
    let mut crew = JoinSet::new();
    for first in 0..threads.min(places) {
        let work = work.clone();
        crew.spawn_blocking(move || {
            let runtime = tokio::runtime::Builder::new_current_thread()
                .enable_all()
                .build()
                .map_err(BenchError::Thread)?;
            runtime.block_on(async move {
                let mut connections = JoinSet::new();
                for place in (first..places).step_by(threads) {
                    connections.spawn(work(place));
                }
                while let Some(ended) = connections.join_next().await {
                    ended??;
                }
                Ok(())
            })
        });
    }
    crew
}

/// Waits until all workers have finished or one has failed.
pub async fn wait(crew: &mut JoinSet<Result<(), BenchError>>) -> Result<(), BenchError> {
    while let Some(ended) = crew.join_next().await {
        ended??;
    }
    Ok(())
}
