//! `hactl completion`: prints a shell completion script.

use anyhow::{Context, Result};
use clap::CommandFactory;
use clap_complete::Shell;

/// Print a shell completion script: `source <(hactl completion bash)`
#[derive(Debug, clap::Args)]
pub struct CompletionArgs {
    #[arg(value_name = "SHELL")]
    shell: Shell,
}

impl CompletionArgs {
    /// Writes the completion script to stdout.
    pub fn run(self) -> Result<()> {
        let mut script = Vec::new();
        clap_complete::generate(self.shell, &mut super::HactlCli::command(), "hactl", &mut script);
        super::workload::print_all(&script).context("cannot print the completion script")
    }
}
