//! The file in which a running node keeps its problems and the addresses of its masters. It lets `hactl doctor` show
//! them when the node reaches no master and its conditions are out of date.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use problem::{Problem, Subject};
use rpc::link::ProxyLink;
use serde::{Deserialize, Serialize};

use crate::error::{ErrorContextExt, Result};

/// Path of the file in the data directory.
pub(crate) const FILE: &str = "proxy/report.json";
const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// A node's view of its own data path.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct NodeSelfReport {
    /// The process that wrote the report.
    pub pid: u32,
    /// The API addresses of the masters.
    pub masters: Vec<String>,
    /// The start of the network probe in Unix seconds, if it runs.
    pub probe_started: Option<i64>,
    /// The reason why the pod network is not ready.
    pub pod_network_error: Option<String>,
    /// The problems that the node has raised.
    pub problems: Vec<Problem>,
}

/// Reads the last report. Returns `None` if there is none or it is damaged. Blocks.
pub(crate) fn read(data_dir: &Path) -> Option<NodeSelfReport> {
    serde_json::from_slice(&std::fs::read(data_dir.join(FILE)).ok()?).ok()
}

fn observe(name: &str, link: &ProxyLink, previous: &NodeSelfReport) -> NodeSelfReport {
    let problems = link.problems.current();
    let masters = link.registration.borrow().as_ref().map(|node| node.masters.addresses().to_vec());
    let is_probing = link.probe_report.borrow().is_some();
    let pod_network = link.pod_network.borrow().clone();
    NodeSelfReport {
        pid: std::process::id(),
        masters: masters.unwrap_or_default(),
        probe_started: is_probing.then(|| previous.probe_started.unwrap_or_else(rpc::pki::unix_now)),
        pod_network_error: pod_network.and_then(Result::err).map(|error| base::error::chain(&*error)),
        problems: problems.iter().map(|(_, problem)| problem.clone().about(Subject::node(name))).collect(),
    }
}

async fn write(path: PathBuf, report: &NodeSelfReport) -> Result<()> {
    let json = serde_json::to_vec(report).context("cannot encode it")?;
    base::task::blocking(move || base::fs::replace_private(&path, json)).await.context("cannot write it")
}

/// Writes the report of the node `name` whenever it changes. Never returns.
pub(crate) async fn keep_writing(data_dir: PathBuf, name: String, link: Arc<ProxyLink>) {
    let mut report = NodeSelfReport::default();
    let mut is_written = false;
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let current = observe(&name, &link, &report);
        if is_written && current == report {
            continue;
        }
        report = current;
        let result = write(data_dir.join(FILE), &report).await;
        is_written = result.is_ok();
        if let Err(error) = result {
            // The node does not need the report, and reports a full or failing disk by itself.
            tracing::debug!(error = base::error::chain(&error), "failed to save the node's report for `hactl doctor`");
        }
    }
}
