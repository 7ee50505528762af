//! `hactl support-bundle`: writes the cluster's status and the diagnostics of every machine into one archive.
//!
//! **Invariant:** only a failure to write the archive fails the command. Whatever cannot be collected is listed in the
//! archive's `summary.txt`.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail, ensure};
use daemon::diagnostics::{self, SecretRedactor};
use daemon::installation::Installation;
use futures::stream::{self, LocalBoxStream, StreamExt, TryStreamExt};
use rpc::pb::{self, cluster_client::ClusterClient};
use serde_json::Value;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::Instant;
use tonic::transport::Channel;

use super::archive::BundleArchive;
use crate::cli::client::admin;
use crate::cli::client::credentials::KubeconfigFlags;
use crate::cli::cluster::status;
use crate::cli::output::{self, Progress, pluralize};
use crate::cli::{local_dir, version};

/// Timeout for the cluster's status, and for each list of objects.
const CLUSTER_TIMEOUT: Duration = Duration::from_secs(25);
/// Timeout for the files of one machine.
const MACHINE_TIMEOUT: Duration = Duration::from_secs(90);
/// No further machine is asked after this time, or after this many bytes have been collected.
const TOTAL_TIMEOUT: Duration = Duration::from_secs(15 * 60);
const MAX_TOTAL_BYTES: usize = 4 << 30;
const MAX_CONCURRENT_MACHINES: usize = 8;
const MAX_MACHINE_BYTES: usize = 48 << 20;
const MAX_MACHINE_FILES: usize = 64;
/// Maximum number of Nodes, and of Events.
const MAX_OBJECTS: usize = 10_000;
/// Maximum number of problems that are printed. The archive lists all.
const MAX_PRINTED_PROBLEMS: usize = 10;

/// The contents of one machine's files, by name.
type MachineFiles = BTreeMap<String, Vec<u8>>;

/// Collect the status, settings, logs and metrics of all machines into one archive, without secrets
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  # Write hactl-support-TIME.tar.gz into the current directory
  sudo hactl support-bundle

  # Collect the last hour of two machines
  sudo hactl support-bundle --machine m1 --machine n7 --since 1h -o bundle.tar.gz")]
pub struct SupportBundleArgs {
    /// The file to write [default: hactl-support-TIME.tar.gz]
    #[arg(short, long, value_name = "FILE")]
    output: Option<PathBuf>,
    /// Replace the file if it exists
    #[arg(long)]
    force: bool,
    /// Collect only from this machine; may be repeated [default: all]
    #[arg(long = "machine", value_name = "NAME", value_delimiter = ',')]
    machines: Vec<String>,
    /// Leave out journal entries that are older than this
    #[arg(long, value_name = "DURATION", default_value = "24h", value_parser = daemon::settings::units::duration)]
    since: Duration,
    #[command(flatten)]
    access: KubeconfigFlags,
}

/// The archive, and the account of what is in it.
struct BundleWriter {
    archive: BundleArchive,
    redactor: SecretRedactor,
    bytes: usize,
    /// The machines whose files are in the archive.
    collected: BTreeSet<String>,
    /// The reason for each missing part.
    problems: BTreeMap<String, String>,
}

impl BundleWriter {
    fn add(&mut self, parts: &[&str], content: &[u8]) -> Result<()> {
        self.bytes += content.len();
        tokio::task::block_in_place(|| self.archive.add(parts, content))
    }

    fn add_text(&mut self, parts: &[&str], text: &str) -> Result<()> {
        let text = self.redactor.text(text);
        self.add(parts, text.as_bytes())
    }

    fn add_json(&mut self, parts: &[&str], mut value: Value) -> Result<()> {
        self.redactor.json(&mut value);
        self.add(parts, format!("{value:#}\n").as_bytes())
    }

    /// Adds files that the machine has redacted, or records why there are none.
    fn add_machine(&mut self, name: &str, files: Result<MachineFiles>) -> Result<()> {
        let Some(files) = self.or_record(&format!("machine {name}"), files) else { return Ok(()) };
        self.collected.insert(name.to_owned());
        files.iter().try_for_each(|(file, content)| self.add(&["machines", name, file], content))
    }

    fn or_record<T>(&mut self, part: &str, result: Result<T>) -> Option<T> {
        result.map_err(|error| self.problems.insert(part.to_owned(), base::error::chain(error.as_ref()))).ok()
    }
}

impl SupportBundleArgs {
    /// Writes the archive and prints its path.
    ///
    /// # Errors
    /// Fails if the archive cannot be written, `--machine` names no machine, or the command is interrupted.
    pub async fn run(mut self) -> Result<()> {
        self.access = self.access.with_local_master();
        let [mut interrupt, mut terminate, mut hangup] =
            [signal(SignalKind::interrupt())?, signal(SignalKind::terminate())?, signal(SignalKind::hangup())?];
        // Dropping the future removes the unfinished file.
        tokio::select! {
            written = self.write() => return written,
            _ = interrupt.recv() => {}
            _ = terminate.recv() => {}
            _ = hangup.recv() => {}
        }
        bail!("interrupted; no file was written")
    }

    async fn write(&self) -> Result<()> {
        ensure!(self.since.as_secs() > 0, "--since must be at least 1s");
        if let Some(path) = &self.access.kubeconfig {
            ensure!(path.exists(), "--kubeconfig names {}, which does not exist", path.display());
        }
        ensure!(self.output.as_deref() != Some(Path::new("-")), "--output needs the name of a file, not `-`");
        let root = format!("hactl-support-{}", jiff::Timestamp::now().strftime("%Y%m%dT%H%M%SZ"));
        let path = self.output.clone().unwrap_or_else(|| PathBuf::from(format!("{root}.tar.gz")));
        let mut bundle = BundleWriter {
            archive: BundleArchive::create(&path, &root, self.force)?,
            redactor: SecretRedactor::for_this_machine()?,
            bytes: 0,
            collected: BTreeSet::new(),
            problems: BTreeMap::new(),
        };
        let progress = Progress::new();
        progress.update("collecting the cluster's status");
        let status = within(CLUSTER_TIMEOUT, admin::status_with_leader(&self.access)).await;
        let status = bundle.or_record("the cluster's status and its other machines", status);
        let local = self.local_machines(status.as_ref());
        if let Some(status) = status {
            let names = self.select_machines(&status)?;
            self.add_cluster(status, &mut bundle).await?;
            progress.update(format!("collecting from {}", pluralize(names.len(), "machine")));
            self.add_remote_machines(names, &mut bundle, &progress).await?;
        }
        for (name, data_dir) in local {
            if !bundle.collected.contains(&name) {
                progress.update(format!("collecting from the data dir of {name}"));
                let files = diagnostics::collect(data_dir, None, version::COMMIT.to_owned(), self.request());
                let files = within(MACHINE_TIMEOUT, receive(files.err_into().boxed_local())).await;
                if let Some(problem) = bundle.problems.get_mut(&format!("machine {name}")) {
                    problem.push_str("; its files were read locally instead, without metrics");
                }
                bundle.add_machine(&name, files)?;
            }
        }
        progress.finish();
        finish(bundle, &path)
    }

    fn request(&self) -> pb::CollectDiagnosticsRequest {
        pb::CollectDiagnosticsRequest { since_seconds: self.since.as_secs() }
    }

    /// Returns the names of the machines to ask, masters first.
    fn select_machines(&self, status: &pb::ClusterStatusResponse) -> Result<Vec<String>> {
        let masters = status.members.iter().filter_map(|member| Some(member.member.as_ref()?.name.as_str()));
        let mut seen = BTreeSet::new();
        let all = masters.chain(status.nodes.iter().map(|node| node.name.as_str())).filter(|name| seen.insert(*name));
        let selected = Vec::from_iter(all.filter(|name| self.is_selected(name)).map(str::to_owned));
        if let Some(unknown) = self.machines.iter().find(|name| !seen.contains(name.as_str())) {
            bail!("--machine {unknown}: the cluster has no such machine; `hactl cluster status` lists them");
        }
        Ok(selected)
    }

    fn is_selected(&self, name: &str) -> bool {
        self.machines.is_empty() || self.machines.iter().any(|selected| selected == name)
    }

    /// Returns the data directories on this host that belong to the cluster, by the names of their machines. Without a
    /// status and without any, it is this host as it is.
    fn local_machines(&self, status: Option<&pb::ClusterStatusResponse>) -> BTreeMap<String, PathBuf> {
        // A machine that has no kubeconfig has no local cluster.
        let kubeconfig = self.access.path().ok();
        let local_cluster = kubeconfig.as_deref().and_then(Path::parent).filter(|dir| local_dir::has_cluster(dir));
        let dirs: Vec<PathBuf> = match local_cluster {
            Some(dir) => std::fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path()).collect(),
            None => vec![self.access.data_dir()],
        };
        let installed = dirs.into_iter().filter_map(|dir| Some((Installation::load(&dir).ok()?, dir)));
        let mut machines: BTreeMap<String, PathBuf> = installed
            .filter(|(machine, _)| status.is_none_or(|status| status.cluster_id == machine.cluster_id))
            .filter(|(machine, _)| self.is_selected(&machine.name))
            .map(|(machine, dir)| (machine.name, dir))
            .collect();
        if machines.is_empty() && status.is_none() {
            machines.insert("localhost".to_owned(), self.access.data_dir());
        }
        // The unit names its data directory by the absolute path.
        machines.into_iter().map(|(name, dir)| (name, std::path::absolute(&dir).unwrap_or(dir))).collect()
    }

    async fn add_cluster(&self, mut status: pb::ClusterStatusResponse, bundle: &mut BundleWriter) -> Result<()> {
        status::mark_unconfirmed_nodes(&mut status);
        bundle.add_text(&["cluster", "status.txt"], &status::render(&status, rpc::pki::unix_now()))?;
        bundle.add_json(&["cluster", "status.json"], master::status_json::to_json(&status))?;
        if admin::leader_name(&status).is_none() {
            bundle.problems.insert("Nodes and Events".to_owned(), "there is no leader".to_owned());
            return Ok(());
        }
        for resource in ["nodes", "events"] {
            let list = within(CLUSTER_TIMEOUT, self.list(resource)).await;
            let Some(mut list) = bundle.or_record(resource, list) else { continue };
            if list["metadata"]["continue"].as_str().is_some_and(|token| !token.is_empty()) {
                bundle.problems.insert(resource.to_owned(), format!("only the first {MAX_OBJECTS} are included"));
            }
            let mut items = list.get_mut("items").map(Value::take).unwrap_or_default();
            for item in items.as_array_mut().into_iter().flatten() {
                // Annotations are free-form, and may hold a whole manifest.
                if let Some(metadata) = item.get_mut("metadata").and_then(Value::as_object_mut) {
                    metadata.retain(|field, _| field != "annotations" && field != "managedFields");
                }
                if let Some(Value::String(message)) = item.get_mut("message") {
                    remove_probe_output(message);
                }
            }
            bundle.add_json(&["cluster", &format!("{resource}.json")], items)?;
        }
        Ok(())
    }

    async fn list(&self, resource: &str) -> Result<Value> {
        let request = http::Request::get(format!("/api/v1/{resource}?limit={MAX_OBJECTS}")).body(Vec::new())?;
        Ok(self.access.kube_client().await?.request(request).await?)
    }

    async fn add_remote_machines(&self, names: Vec<String>, bundle: &mut BundleWriter, shown: &Progress) -> Result<()> {
        let client = within(CLUSTER_TIMEOUT, admin::connect(&self.access)).await;
        let Some(client) = bundle.or_record("the other machines", client) else { return Ok(()) };
        let fetch = |name: String| {
            let request = pb::MachineDiagnosticsRequest { machine: name.clone(), options: Some(self.request()) };
            let files = within(MACHINE_TIMEOUT, fetch_machine(client.clone(), request));
            async move { (name, files.await) }
        };
        let mut results = stream::iter(names.clone()).map(fetch).buffer_unordered(MAX_CONCURRENT_MACHINES);
        let deadline = Instant::now() + TOTAL_TIMEOUT;
        let mut pending = BTreeSet::from_iter(names);
        while bundle.bytes < MAX_TOTAL_BYTES
            && let Ok(Some((name, files))) = tokio::time::timeout_at(deadline, results.next()).await
        {
            pending.remove(&name);
            bundle.add_machine(&name, files)?;
            shown.update_on_terminal(format!("waiting for {}", pluralize(pending.len(), "machine")));
        }
        for name in pending {
            bundle.add_machine(&name, Err(anyhow!("the bundle reached its limit of time or size; use --machine")))?;
        }
        Ok(())
    }
}

/// Removes what a container has printed or responded from the message of an Event about a probe.
fn remove_probe_output(message: &mut String) {
    /// The beginnings of the results that the kubelet words itself.
    const OWN_RESULTS: [&str; 3] = ["HTTP probe failed with statuscode", "dial tcp ", "Get \"http"];
    let Some((subject, result)) = message.split_once(": ") else { return };
    let is_probe = subject.ends_with(" probe failed") || subject.ends_with(" probe warning");
    if is_probe && !OWN_RESULTS.iter().any(|own| result.starts_with(own)) {
        *message = format!("{subject}: [REDACTED]");
    }
}

async fn within<T>(timeout: Duration, work: impl Future<Output = Result<T>>) -> Result<T> {
    let result = tokio::time::timeout(timeout, Box::pin(work)).await;
    result.ok().with_context(|| format!("no response within {} s", timeout.as_secs()))?
}

async fn fetch_machine(
    mut client: ClusterClient<Channel>,
    request: pb::MachineDiagnosticsRequest,
) -> Result<MachineFiles> {
    let explain = |status: tonic::Status| anyhow!("{}", status.message());
    let chunks = client.collect_diagnostics(request).await.map_err(explain)?.into_inner();
    receive(chunks.map_err(explain).boxed_local()).await
}

/// Joins the chunks of one machine's files, within the limits for a machine.
async fn receive(mut chunks: LocalBoxStream<'static, Result<pb::FileChunk>>) -> Result<MachineFiles> {
    let mut files = MachineFiles::new();
    let mut bytes = 0;
    while let Some(pb::FileChunk { name, data }) = chunks.try_next().await? {
        bytes += name.len() + data.len();
        files.entry(name).or_default().extend_from_slice(&data);
        ensure!(bytes <= MAX_MACHINE_BYTES && files.len() <= MAX_MACHINE_FILES, "it sent more than a machine may");
    }
    Ok(files)
}

/// Adds the summary, completes the archive, and tells the user what it lacks.
fn finish(mut bundle: BundleWriter, path: &Path) -> Result<()> {
    let problems = bundle.problems.iter().map(|(part, why)| output::printable(&format!("{part}: {why}")));
    let problems = Vec::from_iter(problems);
    let machines = Vec::from_iter(bundle.collected.iter().map(String::as_str)).join(", ");
    let missing = if problems.is_empty() { " nothing".to_owned() } else { format!("\n- {}", problems.join("\n- ")) };
    let summary = format!("Written by hactl {}\nMachines: {machines}\nMissing:{missing}\n", version::VERSION_LINE);
    bundle.add_text(&["summary.txt"], &summary)?;
    let BundleWriter { archive, collected, .. } = bundle;
    tokio::task::block_in_place(|| archive.finish())?;
    for problem in problems.iter().take(MAX_PRINTED_PROBLEMS) {
        output::print_warning(format!("not collected: {problem}"));
    }
    if problems.len() > MAX_PRINTED_PROBLEMS {
        output::print_warning(format!("summary.txt in the archive lists all {} missing parts", problems.len()));
    }
    output::note(format!(
        "Collected {}. Credentials are removed, but names, addresses and logs are not: read it before you share it.",
        pluralize(collected.len(), "machine")
    ));
    output::print_all(format!("{}\n", path.display()).as_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_machine_cannot_send_without_limit() {
        let chunk = |name: usize, data: &bytes::Bytes| Ok(pb::FileChunk { name: name.to_string(), data: data.clone() });
        let small = bytes::Bytes::from("ab");
        let large = bytes::Bytes::from(vec![0_u8; 1 << 20]);
        let files = receive(stream::iter([chunk(1, &small), chunk(1, &small)]).boxed_local()).await;
        assert_eq!(files.expect("within the limits")["1"], b"abab");
        assert!(receive(stream::iter(0..).map(move |name| chunk(name, &small)).boxed_local()).await.is_err());
        assert!(receive(stream::repeat_with(move || chunk(0, &large)).boxed_local()).await.is_err());
    }
}
