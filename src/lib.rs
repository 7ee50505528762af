//! The commands of `hactl`, and the set-up of the process, which `hactl-bench` shares.

#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "tests need no supervision or durability"))]

pub mod cli;

use clap::Parser;
use futures::future::LocalBoxFuture;

/// The global allocator. Under load the system allocator takes a fifth of a master's CPU time, because memory for a
/// write is allocated on one thread and freed on another.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Parses the command line of `hactl` and runs the command. Exits the process if the arguments are invalid.
pub fn run() -> std::process::ExitCode {
    run_command(Box::pin(cli::HactlCli::parse().run()))
}

/// Sets up the process, runs `command` on a new runtime, and prints its error as one line.
pub fn run_command(command: LocalBoxFuture<'_, anyhow::Result<()>>) -> std::process::ExitCode {
    daemon::process::memory::disable_huge_pages();
    set_panic_hook();
    let runtime = match tokio::runtime::Builder::new_multi_thread().enable_all().build() {
        Ok(runtime) => runtime,
        Err(error) => {
            eprintln!("error: cannot start threads: {error}");
            return std::process::ExitCode::FAILURE;
        }
    };
    let result = runtime.block_on(command);
    runtime.shutdown_timeout(std::time::Duration::from_secs(1));
    daemon::process::log::flush();
    match result {
        Ok(()) => std::process::ExitCode::SUCCESS,
        Err(error) => {
            cli::output::print_error(&error);
            std::process::ExitCode::FAILURE
        }
    }
}

/// Installs a panic hook that prints the panic and lets it unwind, so that only the affected request, reconcile or pod
/// worker fails. Two kinds of panic end the process instead:
///
/// - A panic on the consensus thread, which would leave a master that responds but no longer replicates.
/// - A closed stdout: `hactl get pods | head` exits silently. SIGPIPE would do that too, but also for broken
///   connections.
fn set_panic_hook() {
    let default_hook = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        let closed = panic
            .payload()
            .downcast_ref::<String>()
            .is_some_and(|text| text.starts_with("failed printing to stdout") && text.contains("Broken pipe"));
        if closed {
            std::process::exit(0);
        }
        if !daemon::process::log::write_panic(panic) {
            default_hook(panic);
        }
        if std::thread::current().name() == Some(master::CONSENSUS_THREAD) {
            // Not `exit`, whose handlers would run while other threads still write to the databases.
            std::process::abort();
        }
    }));
}
