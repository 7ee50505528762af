//! Runs blocking calls on Tokio's blocking thread pool. On a single-threaded runtime, as in a simulation, they run
//! inline so that the order of execution stays deterministic.

use base::task::{self, Panic};
use futures::future::BoxFuture;
use objects::quarantine::Suspect;
use tokio::runtime::{Handle, RuntimeFlavor};

/// Runs a blocking function without stalling async tasks. A crash in it is attributed to the caller's object.
///
/// # Errors
/// Fails if the function panicked.
pub fn call<T: Send + 'static>(call: impl FnOnce() -> T + Send + 'static) -> BoxFuture<'static, Result<T, Panic>> {
    Box::pin(call_boxed(Call(Box::new(call))))
}

/// Returns whether blocking work must run on the caller's thread.
pub(crate) fn is_inline() -> bool {
    Handle::current().runtime_flavor() == RuntimeFlavor::CurrentThread
}

/// A boxed function, so that the code that runs it is compiled for each result type instead of each caller.
struct Call<T>(Box<dyn FnOnce() -> T + Send>);

impl<T> Call<T> {
    fn run(self) -> T {
        (self.0)()
    }
}

async fn call_boxed<T: Send + 'static>(call: Call<T>) -> Result<T, Panic> {
    if is_inline() {
        return Ok(call.run());
    }
    let suspect = Suspect::current();
    let call = move || {
        let _scope = suspect.enter();
        call.run()
    };
    task::catch_panic("node_task", "blocking call", task::blocking(call)).await
}
