//! Runs blocking calls on Tokio's blocking thread pool. On a single-threaded runtime, as in a simulation, they run
//! inline so that the order of execution stays deterministic.

use objects::quarantine::Suspect;
use tokio::runtime::{Handle, RuntimeFlavor};

/// Runs a blocking function without stalling async tasks.
///
/// # Errors
/// Fails if the function panicked.
pub async fn call<T: Send + 'static>(call: impl FnOnce() -> T + Send + 'static) -> Result<T, tokio::task::JoinError> {
    if Handle::current().runtime_flavor() == RuntimeFlavor::CurrentThread {
        return Ok(call());
    }
    let suspect = Suspect::current();
    let call = move || {
        let _scope = suspect.enter();
        call()
    };
    tokio::task::spawn_blocking(call).await.inspect_err(|error| {
        if error.is_panic() {
            metrics::counter!("hactl_panics_total", "component" => "node_task").increment(1);
        }
    })
}
