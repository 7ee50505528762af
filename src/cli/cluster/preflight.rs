//! The flags and the output of the preflight checks of `init` and `join`.

use std::path::Path;

use anyhow::{Result, bail};
use daemon::installation::Installation;
use daemon::preflight::{FindingStatus, PreflightCheck, PreflightFindings};
use futures::future::LocalBoxFuture;

use crate::cli::output::{ProgressLine, print_warning};

/// The flags of the preflight checks.
#[derive(Clone, Debug, Default, clap::Args)]
pub struct PreflightFlags {
    /// Checks whose errors are only shown as warnings
    #[arg(
        long,
        value_name = "CHECKS",
        value_delimiter = ',',
        ignore_case = true,
        env = "HACTL_IGNORE_PREFLIGHT_ERRORS",
        hide_env = true
    )]
    ignore_preflight_errors: Vec<PreflightCheck>,
}

impl PreflightFlags {
    /// Runs the checks that `check` starts for the ignored checks, and prints their warnings.
    ///
    /// # Errors
    /// Fails if `data_dir` already belongs to a cluster, or with a list of all findings that are errors.
    pub async fn run<'a>(
        &self,
        data_dir: &Path,
        check: impl FnOnce(Vec<PreflightCheck>) -> LocalBoxFuture<'a, daemon::Result<PreflightFindings>>,
    ) -> Result<()> {
        Installation::reject_existing(data_dir)?;
        let progress = ProgressLine::start("checking this machine");
        let findings = check(self.ignore_preflight_errors.clone()).await?;
        let errors = findings.messages(FindingStatus::Failed);
        let warnings = findings.messages(FindingStatus::Warning);
        progress.done(if errors.is_empty() { "passed" } else { "failed" });
        for warning in warnings {
            print_warning(warning);
        }
        if errors.is_empty() {
            return Ok(());
        }
        let hint = match findings.has_ignorable_failure() {
            true => "\nIf a [check] is wrong about this machine, add --ignore-preflight-errors=CHECK",
            false => "",
        };
        bail!("the preflight checks failed, and nothing was changed:\n  - {}{hint}", errors.join("\n  - "))
    }
}
