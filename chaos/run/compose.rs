//! Tests `docker-compose.yml` on a machine with a network and a Docker daemon of its own, so that the host's images,
//! containers and firewall stay as they are. The trial consists of a user's commands, so it is the script `compose.sh`.

use std::path::Path;
use std::sync::Arc;

use anyhow::{Result, ensure};
use lab::{Backend, Lab, Machine, Role, Spec};
use tokio::process::Command;

use super::targets::blocking;
use super::trials::{Selection, run_script};

/// The trial, relative to the root of the repository.
const SCRIPT: &str = "chaos/run/compose.sh";

/// Runs the trial.
pub async fn run(selection: &Selection) -> Result<()> {
    ensure!(Path::new(SCRIPT).exists(), "run this trial in the root directory of the repository");
    let boot = async |lab: Arc<Lab>| blocking(lab, |lab| lab.add(Spec::new("host", 11, Role::Node))).await;
    let run = async |machine: &Arc<Machine>, _: &str, ()| {
        let mut command = Command::from(machine.command("bash")?);
        run_script(command.arg(SCRIPT).arg(machine.program()).arg(std::env::current_exe()?).arg(machine.dir())).await
    };
    selection.run_each(Backend::Namespaces, [("compose", ())], boot, run).await
}
