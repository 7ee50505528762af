//! Runs blocking calls on Tokio's blocking thread pool. On a single-threaded runtime, as in a simulation, they run
//! inline so that the order of execution stays deterministic.

use base::task::{self, Panic};
use objects::quarantine::Suspect;
use tokio::runtime::{Handle, RuntimeFlavor};

/// Runs a blocking function without stalling async tasks. A crash in it is attributed to the caller's object.
///
/// # Errors
/// Fails if the function panicked.
pub async fn call<T: Send + 'static>(call: impl FnOnce() -> T + Send + 'static) -> Result<T, Panic> {
    if Handle::current().runtime_flavor() == RuntimeFlavor::CurrentThread {
        return Ok(call());
    }
    let suspect = Suspect::current();
    let call = move || {
        let _scope = suspect.enter();
        call()
    };
    task::catch_panic("node_task", "blocking call", task::blocking(call)).await
}
