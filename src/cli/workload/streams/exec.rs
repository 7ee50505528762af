//! `hactl exec` and `hactl attach`: connect local stdio to a process in a container, and exit with its exit code.

use std::io::Write;

use anyhow::{Context, Result, bail};
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Status;
use kube::api::{Api, AttachParams, AttachedProcess};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};

use super::pods;
use super::terminal::{self, RawModeGuard};
use crate::cli::workload::client::{ConfigFlags, user_error};
use crate::cli::workload::retry::with_retries;

const BUFFER_BYTES: usize = 32 * 1024;

/// Run a command in a container
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  # Run a command
  hactl exec web-0 -- cat /etc/resolv.conf

  # Open a shell
  hactl exec -it web-0 -- sh")]
pub struct ExecArgs {
    #[command(flatten)]
    target: StreamFlags,
    /// The command and its arguments, after `--`
    #[arg(last = true, required = true, value_name = "COMMAND")]
    command: Vec<String>,
}

/// Attach to the main process of a running container
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  # Attach this terminal to a container that has `stdin` and `tty` set
  hactl attach -it web-0")]
pub struct AttachArgs {
    #[command(flatten)]
    target: StreamFlags,
}

#[derive(Debug, clap::Args)]
struct StreamFlags {
    /// The pod, or `deploy/NAME` for one pod of a deployment
    #[arg(value_name = "POD")]
    pod: String,
    /// The container, if the pod has several
    #[arg(short, long, value_name = "NAME")]
    container: Option<String>,
    /// Pass standard input to the container
    #[arg(short = 'i', long)]
    stdin: bool,
    /// Allocate a terminal; use with -i for shells
    #[arg(short, long)]
    tty: bool,
    #[command(flatten)]
    scope: ConfigFlags,
}

impl ExecArgs {
    /// Runs the command in the container and exits this process with its exit code.
    pub async fn run(self) -> Result<()> {
        let command = &self.command;
        self.target.run(async |api, pod, params| api.exec(pod, command, params).await).await
    }
}

impl AttachArgs {
    /// Attaches to the container and exits this process with its exit code.
    pub async fn run(self) -> Result<()> {
        self.target.run(async |api, pod, params| api.attach(pod, params).await).await
    }
}

impl StreamFlags {
    async fn run(
        &self,
        begin: impl AsyncFn(&Api<Pod>, &str, &AttachParams) -> kube::Result<AttachedProcess>,
    ) -> Result<()> {
        let client = self.scope.client().await?;
        let namespace = self.scope.namespace(&client).to_owned();
        let pod = pods::resolve_pod(&client, &namespace, &self.pod).await?.pod;
        let api = Api::<Pod>::namespaced(client, &namespace);
        let params = AttachParams {
            container: self.container.clone(),
            stdin: self.stdin,
            stdout: true,
            // A terminal has one output.
            stderr: !self.tty,
            tty: self.tty,
            max_stdin_buf_size: Some(BUFFER_BYTES),
            max_stdout_buf_size: Some(BUFFER_BYTES),
            max_stderr_buf_size: Some(BUFFER_BYTES),
        };
        let process = with_retries(async || begin(&api, &pod, &params).await).await?.map_err(user_error)?;
        let terminal = if self.tty && self.stdin { RawModeGuard::enable()? } else { None };
        let ended = relay_stdio(process).await;
        drop(terminal);
        let code = exit_code(ended?)?;
        if code != 0 {
            eprintln!("command terminated with exit code {code}");
        }
        // Exit directly, because the blocking read of stdin would delay the runtime's shutdown.
        std::process::exit(code)
    }
}

/// Relays stdio until the remote process has exited and all its output is written. Returns its final status.
async fn relay_stdio(mut process: AttachedProcess) -> Result<Option<Status>> {
    let status = process.take_status();
    if let Some(mut to) = process.stdin() {
        base::task::spawn("exec-input", async move {
            // Errors are ignored, because the remote process may close its stdin.
            let _ = tokio::io::copy(&mut tokio::io::stdin(), &mut to).await;
            let _ = to.shutdown().await;
        });
    }
    if let Some(sizes) = process.terminal_size() {
        base::task::spawn("exec-resize", terminal::forward_resizes(sizes));
    }
    let out = process.stdout();
    let err = process.stderr();
    tokio::try_join!(copy_output(out, std::io::stdout()), copy_output(err, std::io::stderr()))?;
    Ok(match status {
        Some(status) => status.await,
        None => None,
    })
}

async fn copy_output(from: Option<impl AsyncRead + Unpin>, mut to: impl Write) -> Result<()> {
    let Some(mut from) = from else { return Ok(()) };
    let mut buffer = vec![0; BUFFER_BYTES];
    loop {
        let count = from.read(&mut buffer).await.context("the stream broke; run the command again")?;
        if count == 0 {
            return Ok(());
        }
        to.write_all(&buffer[..count]).and_then(|()| to.flush()).context("cannot write the program's output")?;
    }
}

/// Extracts the exit code of the remote process from the server's final Status.
fn exit_code(status: Option<Status>) -> Result<i32> {
    let Some(status) = status else { bail!("the connection ended before the program did; run the command again") };
    if status.status.as_deref() == Some("Success") {
        return Ok(0);
    }
    let causes = status.details.and_then(|details| details.causes).unwrap_or_default();
    let code = causes.into_iter().find(|cause| cause.reason.as_deref() == Some("ExitCode"));
    match code.and_then(|cause| cause.message?.parse().ok()) {
        Some(code) => Ok(code),
        None => bail!("{}", status.message.unwrap_or_else(|| "the program failed".to_owned())),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_remote_exit_code_is_extracted_from_the_status() {
        let code = |status: serde_json::Value| exit_code(serde_json::from_value(status).expect("a status"));
        assert_eq!(code(json!({"status": "Success"})).expect("a code"), 0);
        let causes = json!([{"reason": "ExitCode", "message": "3"}]);
        assert_eq!(code(json!({"status": "Failure", "details": {"causes": causes}})).expect("a code"), 3);
        let error = code(json!({"status": "Failure", "message": "no such program"})).expect_err("it never ran");
        assert_eq!(error.to_string(), "no such program");
        assert!(exit_code(None).is_err());
    }
}
