//! `hactl cluster give-up`: shows what the loss of machines costs, asks, and removes them from the cluster.

use std::time::{Duration, Instant};

use anyhow::{Result, bail};
use rpc::pb;

use crate::cli::client::admin;
use crate::cli::client::credentials::KubeconfigFlags;
use crate::cli::cluster::members::is_transient;
use crate::cli::output::{ProgressLine, confirm, printable};

/// Time for which a call is repeated. A machine that has just failed must first count as unreachable.
const RETRY_TIMEOUT: Duration = Duration::from_secs(90);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// Timeout of one call, which waits for the masters that do not respond, and changes the membership.
const CALL_TIMEOUT: Duration = Duration::from_secs(60);

/// Give up lost machines, masters or nodes: release their pods, and let their local claims start empty
#[derive(Debug, clap::Args)]
#[command(after_help = "A machine of that name that runs hactl stays. Only the data that it misses is given up.

Examples:
  # Give up a machine that is off for good, or has a new, empty disk
  sudo hactl cluster give-up node-4")]
pub struct GiveUpArgs {
    /// Names of the machines, as shown by `hactl cluster status`
    #[arg(required = true)]
    names: Vec<String>,
    /// Do not ask for confirmation
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    access: KubeconfigFlags,
}

impl GiveUpArgs {
    /// Shows what is lost, asks, gives the machines up, and prints the command with which others take their place.
    pub async fn run(mut self) -> Result<()> {
        self.names.sort();
        self.names.dedup();
        let mut request = pb::GiveUpRequest { names: self.names.clone(), dry_run: true, accepted_claims: Vec::new() };
        let machines = self.call(&request, "checking the machines").await?;
        if machines.iter().all(|machine| machine.runs && machine.claims.is_empty()) {
            bail!(
                "hactl runs on {}, and no volume there misses its data. To take out a machine that works, run `hactl \
                 cluster leave` there. Nothing was changed",
                self.names.join(" and ")
            );
        }
        print!("{}", String::from_iter(machines.iter().map(describe)));
        if !self.yes {
            confirm(
                "Continue? Only if these machines are off for good or have an empty disk",
                "nothing was changed, and there is no terminal for confirmation: add --yes if these machines are off \
                 for good or have an empty disk",
            )?;
        }

        request.dry_run = false;
        request.accepted_claims = machines.iter().flat_map(|machine| machine.claims.clone()).collect();
        self.call(&request, "giving up").await?;
        let lost = Vec::from_iter(machines.iter().filter(|machine| !machine.runs));
        if !lost.is_empty() {
            self.print_join_command(&lost).await?;
        }
        Ok(())
    }

    async fn call(&self, request: &pb::GiveUpRequest, step: &'static str) -> Result<Vec<pb::GivenUpMachine>> {
        let mut progress = ProgressLine::start(step);
        let since = Instant::now();
        loop {
            let mut call = tonic::Request::new(request.clone());
            call.set_timeout(CALL_TIMEOUT);
            match admin::connect(&self.access).await?.give_up(call).await {
                Ok(response) => {
                    progress.done("done");
                    return Ok(response.into_inner().machines);
                }
                Err(status) if is_transient(&status) && since.elapsed() < RETRY_TIMEOUT => {
                    progress.update(status.message())
                }
                Err(status) => return Err(admin::rpc_error(status)),
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }

    /// Creates a token for as many machines as were lost, in their roles.
    async fn print_join_command(&self, lost: &[&pb::GivenUpMachine]) -> Result<()> {
        let count = |has_role: fn(&pb::GivenUpMachine) -> bool| lost.iter().filter(|one| has_role(one)).count() as u32;
        let masters_max = count(|machine| machine.is_master);
        let nodes_max = count(|machine| machine.is_node || !machine.is_master);
        let request = admin::token_request(masters_max > 0, nodes_max > 0, "for `hactl cluster give-up`");
        let hours = request.ttl_seconds / 3600;
        let token =
            admin::request_token(&self.access, pb::CreateTokenRequest { masters_max, nodes_max, ..request }).await?;

        let address = admin::reachable_master(&self.access).await?;
        let roles = match (masters_max > 0, nodes_max > 0) {
            (true, true) => "--master --node",
            (true, false) => "--master",
            (false, _) => "--node",
        };
        println!("\nTo replace a machine within {hours} hours, run this on an empty one. It may have the same name:");
        println!("  hactl cluster join {} {roles} --token {token}", master::shell_word(&address));
        Ok(())
    }
}

fn describe(machine: &pb::GivenUpMachine) -> String {
    let name = printable(&machine.name);
    let mut text = match (machine.runs, machine.is_master) {
        (true, _) => format!("{name} runs hactl, and stays.\n"),
        (false, true) => format!("The master {name} leaves the cluster.\n"),
        (false, false) => format!("The node {name} leaves the cluster.\n"),
    };
    for (title, names) in [
        ("Pods that are released", &machine.pods),
        ("Claims whose data is LOST, and that start empty", &machine.claims),
    ] {
        if !names.is_empty() {
            text += &format!("  {title}:\n");
            text.extend(names.iter().map(|name| format!("    {}\n", printable(name))));
        }
    }
    text
}
