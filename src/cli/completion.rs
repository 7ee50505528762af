//! `hactl completion` and `hactl man-pages`, which render the command line's definition for shells and for `man`.

use std::path::PathBuf;

use anyhow::{Context, Result};
use clap_complete::Shell;

use super::output;

/// Print a shell completion script: `source <(hactl completion bash)`
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  # Install completion for your user in Bash
  hactl completion bash > ~/.local/share/bash-completion/completions/hactl")]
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

/// Write a man page for each command; used by the installer and to build the package
#[derive(Debug, clap::Args)]
pub struct ManPagesArgs {
    /// Directory for the pages, such as /usr/local/share/man/man1
    dir: PathBuf,
}

impl ManPagesArgs {
    /// Writes the pages of `command` and of its visible subcommands.
    ///
    /// # Errors
    /// Fails if the directory or a page cannot be written.
    pub fn run(self, command: clap::Command) -> Result<()> {
        std::fs::create_dir_all(&self.dir)
            .and_then(|()| clap_mangen::generate_to(command, &self.dir))
            .with_context(|| format!("cannot write man pages to {}", self.dir.display()))
    }
}
