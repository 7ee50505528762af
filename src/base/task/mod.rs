//! Background tasks whose end is always noticed.
//!
//! A role starts its tasks in a group, [`Tasks`]. Each task has a name and a policy:
//!
//! | Policy | After a panic or an error | After a return |
//! |---|---|---|
//! | [`Supervisor::essential`] | the role ends | the same |
//! | [`Supervisor::restarting`] | it starts again after a delay | the same |
//! | [`Supervisor::once`] | it stays failed | it is done |
//!
//! Every failure is logged, counted in `hactl_task_failures_total{task}` and raised as a health condition.
//!
//! Work for one request, connection or object has no policy, because its client or owner sees it end. It uses
//! [`spawn`], [`blocking`] or [`catch_panic`].
//!
//! Generic functions only box their work and pass it on. Everything in them, including closures and `async` blocks, is
//! compiled again for each caller, and so is Tokio's task code for each type that they spawn.

pub mod planted;
mod supervisor;
#[cfg(test)]
mod tests;

use std::any::Any;
use std::panic::{AssertUnwindSafe, resume_unwind};

use futures::FutureExt;
use futures::future::BoxFuture;
use tokio::task::JoinHandle;

pub use supervisor::{Cause, Failure, Outcome, Supervisor, Tasks};

/// A panic that was caught. Its text may hold secrets, so only the panic hook prints that.
#[derive(Debug, thiserror::Error)]
#[error("internal error in the {}; see the log", .component.replace('_', " "))]
pub struct Panic {
    /// The label `component` of `hactl_panics_total`, in snake case.
    pub component: &'static str,
}

/// Runs `work`, and reports a panic with [`report_panic`].
///
/// # Errors
/// Fails if `work` panicked. The caller must discard the state that `work` was changing.
pub fn catch_panic<T>(
    component: &'static str,
    key: &str,
    work: impl Future<Output = T>,
) -> impl Future<Output = Result<T, Panic>> {
    AssertUnwindSafe(work).catch_unwind().map(move |result| {
        result.map_err(|_| {
            report_panic(component, key);
            Panic { component }
        })
    })
}

/// Logs a caught panic with the `key` of its object or task, and counts it in `hactl_panics_total{component}`.
pub fn report_panic(component: &'static str, key: &str) {
    tracing::error!(component, key, "contained a panic");
    metrics::counter!("hactl_panics_total", "component" => component).increment(1);
}

/// Spawns the work for one request, connection or object. A loop on which a role depends belongs in [`Tasks`].
///
/// A panic is reported under `name`, and also fails the handle. Dropping the handle does not stop the work.
pub fn spawn<T: Send + 'static>(name: &'static str, work: impl Future<Output = T> + Send + 'static) -> JoinHandle<T> {
    spawn_boxed(name, work.boxed())
}

fn spawn_boxed<T: Send + 'static>(name: &'static str, work: BoxFuture<'static, T>) -> JoinHandle<T> {
    let work = AssertUnwindSafe(work).catch_unwind();
    tokio::spawn(work.map(move |result| {
        result.unwrap_or_else(|panic| {
            report_panic("task", name);
            resume_unwind(panic)
        })
    }))
}

/// Runs `work` on a thread that may block. A panic continues in the caller. Dropping the future does not stop the work.
pub async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    let value = blocking_boxed(Box::new(move || -> AnyValue { Box::new(work()) })).await;
    *value.downcast::<T>().expect("the work returns this type")
}

type AnyValue = Box<dyn Any + Send>;

fn blocking_boxed(work: Box<dyn FnOnce() -> AnyValue + Send>) -> BoxFuture<'static, AnyValue> {
    let task = tokio::task::spawn_blocking(work);
    Box::pin(async move {
        match task.await {
            Ok(value) => value,
            Err(error) if error.is_panic() => resume_unwind(error.into_panic()),
            // The runtime is shutting down, and is about to drop the caller.
            Err(_) => std::future::pending().await,
        }
    })
}
