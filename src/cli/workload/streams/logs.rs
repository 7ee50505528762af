//! `hactl logs`: prints the log of one container.

use anyhow::{Context, Result};
use futures::AsyncReadExt;

use super::pods;
use crate::cli::workload::client::{ConfigFlags, percent_encode, request, user_error};
use crate::cli::workload::retry::with_retries;

use std::io::Write;

/// Print the log of a pod's container
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  # Follow a log, starting with its last 20 lines
  hactl logs web-0 --follow --tail 20

  # Print the log from before the last restart
  hactl logs web-0 --previous")]
pub struct LogsArgs {
    /// The pod, or `deploy/NAME` for one pod of a deployment
    #[arg(value_name = "POD")]
    pod: String,
    /// The container, if the pod has several
    #[arg(short, long, value_name = "NAME")]
    container: Option<String>,
    /// Stream the log as it is written
    #[arg(short, long)]
    follow: bool,
    /// Print the log of the previous container instance
    #[arg(short, long)]
    previous: bool,
    /// Print only this many lines from the end
    #[arg(long, value_name = "LINES")]
    tail: Option<u64>,
    /// Print only lines newer than this many seconds
    #[arg(long, value_name = "SECONDS", conflicts_with = "since_time")]
    since: Option<u64>,
    /// Print only lines after this time, such as 2026-01-31T12:00:00Z
    #[arg(long, value_name = "TIME")]
    since_time: Option<String>,
    /// Maximum number of bytes to print
    #[arg(long, value_name = "BYTES")]
    limit_bytes: Option<u64>,
    /// Prefix each line with its timestamp
    #[arg(long)]
    timestamps: bool,
    #[command(flatten)]
    scope: ConfigFlags,
}

impl LogsArgs {
    /// Streams the container's log to stdout.
    pub async fn run(self) -> Result<()> {
        let client = self.scope.client().await?;
        let namespace = self.scope.namespace(&client).to_owned();
        let pod = pods::resolve_pod(&client, &namespace, &self.pod).await?.pod;
        let mut path = format!("/api/v1/namespaces/{namespace}/pods/{pod}/log?follow={}", self.follow);
        let number = |value: Option<u64>| value.map(|value| value.to_string());
        for (name, value) in [
            ("container", self.container.clone()),
            ("tailLines", number(self.tail)),
            ("sinceSeconds", number(self.since)),
            ("sinceTime", self.since_time.clone()),
            ("limitBytes", number(self.limit_bytes)),
        ] {
            if let Some(value) = value {
                path.push_str(&format!("&{name}={}", percent_encode(&value)));
            }
        }
        path.push_str(&format!("&previous={}&timestamps={}", self.previous, self.timestamps));
        let request = request("GET", &path, "*/*", None)?;
        let stream = with_retries(async || client.request_stream(request.clone()).await).await?.map_err(user_error)?;
        let mut stream = std::pin::pin!(stream);
        let mut buffer = vec![0; 16 * 1024];
        let mut out = std::io::stdout();
        loop {
            let count = stream.read(&mut buffer).await.context("the stream broke; run the command again")?;
            if count == 0 {
                return Ok(());
            }
            if out.write_all(&buffer[..count]).and_then(|()| out.flush()).is_err() {
                // Stdout was closed, as in `hactl logs … | head`.
                return Ok(());
            }
        }
    }
}
