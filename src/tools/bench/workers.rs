//! Distributes benchmark connections over worker threads.
//!
//! Each thread has its own single-threaded runtime with one task per connection, so tasks never
//! migrate. The first failure on a thread cancels that thread's other tasks.

use tokio::task::JoinSet;

use super::BenchError;

/// Runs `work` once per connection index, spread over `threads` threads.
pub fn spawn<Work, WorkFuture>(
    threads: usize,
    connection_count: usize,
    work: Work,
) -> JoinSet<Result<(), BenchError>>
where
    Work: Fn(usize) -> WorkFuture + Clone + Send + 'static,
    WorkFuture: Future<Output = Result<(), BenchError>> + Send + 'static,
{
    let mut workers = JoinSet::new();
    for thread_index in 0..threads.min(connection_count) {
        let work = work.clone();
        workers.spawn_blocking(move || {
            let runtime = tokio::runtime::Builder::new_current_thread()
                .enable_all()
                .build()
                .map_err(BenchError::Thread)?;
            runtime.block_on(async move {
                let mut connections = JoinSet::new();
                for connection_index in (thread_index..connection_count).step_by(threads) {
                    connections.spawn(work(connection_index));
                }
                while let Some(result) = connections.join_next().await {
                    result??;
                }
                Ok(())
            })
        });
    }
    workers
}

/// Waits until all workers have finished or one has failed.
pub async fn join_all(workers: &mut JoinSet<Result<(), BenchError>>) -> Result<(), BenchError> {
    while let Some(result) = workers.join_next().await {
        result??;
    }
    Ok(())
}
