//! `hactl completion`: prints a shell completion script.

use anyhow::{Context, Result};
use clap_complete::Shell;

use super::output;

/// Print a shell completion script: `source <(hactl completion bash)`
#[derive(Debug, clap::Args)]
pub struct ShellCompletionArgs {
    #[arg(value_name = "SHELL")]
    shell: Shell,
}

impl ShellCompletionArgs {
    /// Writes the completion script for `command` to stdout.
    pub fn run(self, mut command: clap::Command) -> Result<()> {
        let mut script = Vec::new();
        clap_complete::generate(self.shell, &mut command, "hactl", &mut script);
        output::print_all(&script).context("cannot print the completion script")
    }
}
