//! The commands of `hactl`, and the clients, output and local clusters that `hactl-bench` shares.
//!
//! **Invariant:** nothing that must be fast is compiled here, so this crate needs no optimization. Generic functions
//! and the body of an `async fn` are compiled in the crate that uses them. A role is therefore entered through a
//! function that is not generic and returns a boxed future.

#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "tests need no supervision or durability"))]

pub mod cli;

use clap::Parser;
use futures::future::LocalBoxFuture;

/// Parses the command line of `hactl` and runs the command. Exits the process if the arguments are invalid.
pub fn run() -> std::process::ExitCode {
    match cli::HactlCli::try_parse() {
        Ok(parsed) => run_command(parsed.run()),
        Err(error) => cli::suggest_command(error, &Vec::from_iter(std::env::args_os().skip(1))).exit(),
    }
}

/// Sets up the process, runs `command` on a new runtime, and prints its error as one line.
pub fn run_command(command: LocalBoxFuture<'_, anyhow::Result<()>>) -> std::process::ExitCode {
    let mut result = Ok(());
    if let Err(error) = daemon::process::runtime::run(Box::pin(async { result = command.await })) {
        result = Err(anyhow::Error::new(error).context("cannot start threads"));
    }

    match result {
        Ok(()) => std::process::ExitCode::SUCCESS,
        Err(error) => {
            cli::output::print_error(&error);
            std::process::ExitCode::FAILURE
        }
    }
}
