//! A task that panics or returns early shows in `hactl cluster status`, under each policy. The failures are planted in
//! debug builds; see [`base::task::planted`].

use anyhow::{Error, Result, ensure};
use lab::{Backend, Lab, ProcessSignal, Topology};
use problem::{Code, Subject};

use crate::support::status::Status;
use crate::support::{eventually, text};

const ESSENTIAL: &str = "api-port";
/// A task of the master, and one of the process that runs it.
const RESTARTING: [&str; 2] = ["ping-suspects", "address-watcher"];
const ONCE: &str = "become-voter";

#[test]
fn the_status_names_a_failed_task_under_each_policy() -> Result<()> {
    let lab = Lab::new(Backend::Processes, env!("CARGO_BIN_EXE_hactl"))?;
    lab.start(&Topology::separate(1, 0))?;
    let master = lab.machine("master-1")?;
    let mut status = master.command(master.program())?;
    status.args(["cluster", "status", "-o", "json"]).env("KUBECONFIG", lab.kubeconfig());

    for (end, cause) in [("panic", "panicked"), ("return", "returned unexpectedly")] {
        master.signal(ProcessSignal::Terminate)?;
        master.set_env("HACTL_MUTANT", format!("{end}:{ESSENTIAL}"));
        master.start_hactl()?;
        eventually("the essential task ends the process", || master.hactl_pid().map_or(Ok(()), Err));

        let restarting = RESTARTING.map(|task| format!("{end}:{task}")).join(",");
        master.set_env("HACTL_MUTANT", format!("{restarting},{end}:{ONCE}"));
        master.start_hactl()?;

        eventually("the status names the restart and the other tasks", || -> Result<()> {
            let output = status.output()?;
            let shown = text(&output.stdout) + &text(&output.stderr);
            ensure!(output.status.success(), "the master does not serve: {shown}");

            let report = Status::parse(&shown).map_err(Error::msg)?;
            let find =
                |fact: &str| report.find(Code::TaskFailed, &Subject::master("master-1"), &[fact]).map_err(Error::msg);
            let restart = format!("hactl restarted because the master stopped: the task {ESSENTIAL} {cause}");
            find(&restart)?;
            for task in RESTARTING {
                find(&format!("the task {task} {cause}"))?;
            }

            // A task that runs once may return.
            let has_failed = end == "panic";
            ensure!(find(ONCE).is_ok() == has_failed, "{shown}");
            Ok(())
        });
    }
    Ok(())
}
