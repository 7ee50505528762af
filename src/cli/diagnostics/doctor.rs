//! `hactl doctor`: checks this machine before or after the installation, and prints each problem with its fix.

use std::path::Path;
use std::time::Duration;

use anyhow::{Result, ensure};
use daemon::advertise;
use daemon::installation::{ADMIN_KUBECONFIG, Installation};
use daemon::preflight::doctor::{self, DoctorOptions, DoctorReport};
use daemon::preflight::{FindingStatus, PreflightCheck, PreflightFinding, PreflightFindings};
use daemon::settings::SettingFlags;
use rpc::pb;
use serde_json::json;

use crate::cli::client::admin;
use crate::cli::client::credentials::KubeconfigFlags;
use crate::cli::flags::DataDirFlag;
use crate::cli::output::{self, pluralize};

/// Timeout for fetching the cluster's status.
const STATUS_TIMEOUT: Duration = Duration::from_secs(20);

/// Check this machine, before or after installation, and show how to fix each problem
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  # Check this machine, whether or not it is in a cluster
  sudo hactl doctor

  # Check that this machine can join a cluster as a node
  sudo hactl doctor 192.0.2.1:6443 --node

  # Print the findings as JSON
  sudo hactl doctor -o json")]
pub struct DoctorArgs {
    /// `host:port` of a master, to check the connection to it and its clock
    address: Option<String>,
    /// Before installation: check the machine as a master [default: both roles; with ADDRESS, as a node]
    #[arg(long)]
    master: bool,
    /// Before installation: check the machine as a node
    #[arg(long)]
    node: bool,
    /// Before installation: a join token, with which the master also tests its connections to this machine
    #[arg(long, value_name = "TOKEN", requires = "address")]
    token: Option<String>,
    /// With --master and --token: the value of --advertise that you will give to `cluster join`
    #[arg(long, value_name = "HOST", requires = "token", requires = "master")]
    advertise: Option<String>,
    /// Output format: `json`
    #[arg(short, long, value_parser = ["json"])]
    output: Option<String>,
    #[command(flatten)]
    data_dir: DataDirFlag,
    #[command(flatten)]
    flags: SettingFlags,
}

impl DoctorArgs {
    /// Runs the checks and prints their findings.
    ///
    /// # Errors
    /// Fails if an argument is invalid or a check fails. Warnings and skipped checks are no failure.
    pub async fn run(self) -> Result<()> {
        let data_dir = std::path::absolute(&self.data_dir.data_dir)?;
        let is_unusable = data_dir.ancestors().any(|path| path.exists() && !path.is_dir());
        ensure!(!is_unusable, "--data-dir {} is not a directory", data_dir.display());
        let address = self.address.as_deref().map(advertise::master_address).transpose()?;
        self.token.as_deref().map(rpc::token::JoinToken::parse).transpose()?;
        let mut options = DoctorOptions {
            data_dir,
            master: self.master,
            // The default role is that of `cluster join`.
            node: self.node || (address.is_some() && !self.master),
            masters: Vec::from_iter(address.clone()),
            advertise: self.advertise,
            flags: self.flags,
        };
        let progress = output::Progress::new();
        progress.update_on_terminal("checking this machine");
        let status = fetch_status(&options.data_dir).await;
        let members = status.iter().flatten().flat_map(|status| &status.members);
        options.masters.extend(members.filter_map(|member| Some(member.member.as_ref()?.api_address.clone())));
        let mut report = doctor::check_machine(options.clone(), None).await;
        if let Some(status) = status {
            evaluate_status(status, &mut report.findings);
        }
        match (report.is_installed, &address, &self.token) {
            (Some(false), Some(address), Some(token)) => {
                doctor::check_join(&options, address, token, &mut report).await
            }
            (Some(false), Some(_), None) => {
                let message =
                    "the cluster's ranges, and its connections to this machine, are checked only with --token";
                report.findings.add(PreflightCheck::Reachability, FindingStatus::Skipped, message.to_owned());
            }
            (Some(true) | None, ..) if self.token.is_some() => {
                output::print_warning("--token is not used, because this machine is installed already");
            }
            (Some(true), ..) if self.master || self.node => {
                output::print_warning("--master and --node are not used, because the data dir names the roles");
            }
            _ => {}
        }
        progress.finish();
        print(&report, self.output.is_some())
    }
}

/// Fetches the cluster's status with this master's own kubeconfig. Returns `None` on any other machine.
async fn fetch_status(data_dir: &Path) -> Option<Result<pb::ClusterStatusResponse>> {
    Installation::load(data_dir).ok()?.master?;
    let access = KubeconfigFlags::from_path(data_dir.join(ADMIN_KUBECONFIG)).with_local_master();
    let status = tokio::time::timeout(STATUS_TIMEOUT, admin::status_with_leader(&access)).await;
    Some(status.unwrap_or_else(|_| Err(anyhow::anyhow!("no response within {} s", STATUS_TIMEOUT.as_secs()))))
}

fn evaluate_status(status: Result<pb::ClusterStatusResponse>, findings: &mut PreflightFindings) {
    let mut add = |status, message| findings.add(PreflightCheck::Cluster, status, message);
    let status = match status {
        Ok(status) => status,
        Err(error) => {
            let message = format!("the cluster's status is unknown: {}", base::error::chain(error.as_ref()));
            return add(FindingStatus::Warning, message);
        }
    };
    match admin::leader_name(&status) {
        Some(leader) => add(FindingStatus::Passed, format!("{leader} is the leader")),
        None => add(FindingStatus::Failed, "there is no leader: `hactl cluster status` says what to do".to_owned()),
    }
    for problem in rpc::problem::decode(&status.problems) {
        findings.add_problem(PreflightCheck::Cluster, FindingStatus::Warning, problem);
    }
}

fn print(report: &DoctorReport, as_json: bool) -> Result<()> {
    let count = |status| report.findings.messages(status).len();
    let failures = count(FindingStatus::Failed);
    let warnings = count(FindingStatus::Warning);
    let text = if as_json {
        let describe = |finding: &PreflightFinding| {
            let check = finding.check.to_string();
            let status = finding.status.to_string();
            json!({ "check": check, "status": status, "message": finding.message, "problem": finding.problem })
        };
        let findings = Vec::from_iter(report.findings.all().into_iter().map(describe));
        let all = json!({
            "ok": failures == 0, "installed": report.is_installed, "roles": report.roles, "findings": findings,
        });
        format!("{all:#}\n")
    } else {
        let lines = report.render(&|status, word| match status {
            FindingStatus::Passed => output::success(word),
            FindingStatus::Skipped => word,
            FindingStatus::Warning => output::warning(word),
            FindingStatus::Failed => output::failure(word),
        });
        let skipped = count(FindingStatus::Skipped);
        format!("{lines}\n{}, {}, {skipped} skipped\n", pluralize(failures, "failure"), pluralize(warnings, "warning"))
    };
    output::print_all(text.as_bytes())?;
    ensure!(failures == 0, "this machine has {}", pluralize(failures, "failure"));
    Ok(())
}
