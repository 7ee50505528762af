//! Reads the command line, starts what it asks for, and says in one sentence why it failed.

mod cli;
mod memory;

use clap::Parser;

/// Under load the system's allocator takes a fifth of a master's time: what a write allocates on one thread another frees.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> std::process::ExitCode {
    let cli = cli::Cli::parse();
    memory::without_huge_pages();
    set_panic_hook();
    let runtime = match tokio::runtime::Builder::new_multi_thread().enable_all().build() {
        Ok(runtime) => runtime,
        Err(error) => {
            eprintln!("error: cannot start threads: {error}");
            return std::process::ExitCode::FAILURE;
        }
    };
    let result = runtime.block_on(cli.run());
    runtime.shutdown_timeout(std::time::Duration::from_secs(1));
    match result {
        Ok(()) => std::process::ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("error: {}", cli::sentence(&error));
            std::process::ExitCode::FAILURE
        }
    }
}

/// A panic is printed and unwinds, so that the request, reconcile or pod worker in which it happened fails alone. Two
/// kinds end the process here:
/// - A panic on the consensus thread, where a lost task would leave a master that answers but no longer replicates.
/// - Closed output: `hactl get pods | head` ends silently once `head` has gone. SIGPIPE would do that too, but for
///   every broken connection as well.
fn set_panic_hook() {
    let usual = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        let closed = panic
            .payload()
            .downcast_ref::<String>()
            .is_some_and(|text| text.starts_with("failed printing to stdout") && text.contains("Broken pipe"));
        if closed {
            std::process::exit(0);
        }
        usual(panic);
        if std::thread::current().name() == Some(master::CONSENSUS_THREAD) {
            // Not `exit`, whose handlers would run while other threads still write to the databases.
            std::process::abort();
        }
    }));
}
