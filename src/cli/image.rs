//! `hactl image import`: copies local images and archives to the nodes, through a master.
//!
//! Each node has a call of its own, so that a slow or failing node does not affect the others.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail, ensure};
use base::command::Command;
use futures::StreamExt;
use k8s_openapi::api::core::v1::Node;
use rpc::client::FailoverClient;
use rpc::machine::{CHUNK_BYTES, IMPORT_TIMEOUT};
use rpc::pb;
use rpc::pb::cluster_client::ClusterClient;
use tempfile::TempDir;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::io::ReaderStream;

use super::client::admin::masters_client;
use super::client::api;
use super::client::credentials::KubeconfigFlags;
use super::output::{Progress, ProgressLine, pluralize, print_all, print_warning, table};

const MAX_CONCURRENT_NODES: usize = 4;
/// Timeout for the response to a ping. On a slow link, a ping waits behind the data of an upload.
const PING_TIMEOUT: Duration = Duration::from_secs(45);
/// Width of the progress bar, in characters.
const BAR_WIDTH: usize = 20;
/// The endings of an argument that is meant as a file, even if there is none.
const ARCHIVE_SUFFIXES: [&str; 6] = [".tar", ".tgz", ".gz", ".bz2", ".xz", ".zst"];

#[derive(Debug, clap::Subcommand)]
pub enum ImageCommand {
    Import(ImportArgs),
}

impl ImageCommand {
    /// Runs the subcommand.
    pub async fn run(self) -> Result<()> {
        let Self::Import(arguments) = self;
        tokio::select! {
            result = arguments.run() => result,
            // Returning removes the temporary archive.
            Ok(()) = tokio::signal::ctrl_c() => bail!("interrupted; some nodes may have the images already"),
        }
    }
}

/// Copy images of the local Docker, or archives, to the nodes
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  # Put an image that was built on this machine on all nodes
  sudo hactl image import shop:1

  # Put the images of an archive on two nodes
  sudo hactl image import images.tar.gz --nodes worker-1,worker-2")]
pub struct ImportArgs {
    /// The name of an image, or a file from `docker save`; a file's name starts with `.` or `/`, or ends like `.tar`
    #[arg(required = true, value_name = "IMAGE|ARCHIVE")]
    sources: Vec<String>,
    /// The nodes that get the images, separated by commas [default: all]
    #[arg(long, value_name = "NAME", value_delimiter = ',')]
    nodes: Vec<String>,
    #[command(flatten)]
    access: KubeconfigFlags,
}

impl ImportArgs {
    async fn run(self) -> Result<()> {
        let masters = masters_client(&self.access).await?.independent(PING_TIMEOUT);
        let nodes = self.select_nodes().await?;
        let archives = open_all(&self.sources).await?;

        let mut rows = Vec::new();
        let mut imported = BTreeSet::new();
        let mut failed = BTreeSet::new();
        for archive in &archives {
            for (node, result) in distribute(&masters, archive, &nodes).await {
                match result {
                    Ok(names) => {
                        rows.push(vec![node.to_owned(), "imported".to_owned(), names.join(", ")]);
                        imported.extend(names);
                    }
                    Err(error) => {
                        rows.push(vec![node.to_owned(), "failed".to_owned(), format!("{}: {error:#}", archive.source)]);
                        failed.insert(node);
                    }
                }
            }
        }

        rows.sort();
        rows.insert(0, ["NODE", "RESULT", "IMAGES"].map(str::to_owned).to_vec());
        print_all(table(&rows).as_bytes())?;
        for repository in imported.iter().filter_map(|name| name.strip_suffix(":latest")) {
            print_warning(latest_warning(repository));
        }
        if !failed.is_empty() {
            let count = pluralize(failed.len(), "node");
            let names = Vec::from_iter(failed).join(",");
            bail!("the import failed on {count}; remove the cause, and repeat the command with `--nodes {names}`");
        }
        Ok(())
    }

    async fn select_nodes(&self) -> Result<BTreeSet<String>> {
        if !self.nodes.is_empty() {
            return Ok(self.nodes.iter().cloned().collect());
        }
        let nodes = api::untyped_api::<Node>(self.access.kube_client().await?);
        let listed = nodes.list(&kube::api::ListParams::default()).await.context("cannot list the nodes")?;
        ensure!(!listed.items.is_empty(), "the cluster has no nodes; add one with `hactl cluster join`");
        Ok(listed.items.into_iter().filter_map(|node| node.metadata.name).collect())
    }
}

/// A file in the format of `docker save`.
struct Archive {
    /// The file or the images, as the user knows them.
    source: String,
    path: PathBuf,
    size_bytes: u64,
    /// The temporary folder of saved images.
    _folder: Option<TempDir>,
}

impl Archive {
    async fn open(source: String, path: PathBuf, folder: Option<TempDir>) -> Result<Self> {
        let file = tokio::fs::metadata(&path).await.with_context(|| format!("cannot read {}", path.display()))?;
        ensure!(file.is_file() && file.len() > 0, "{} is empty or not a regular file", path.display());
        Ok(Self { source, path, size_bytes: file.len(), _folder: folder })
    }

    /// Saves images of the local Docker in one archive, which has their common layers once.
    async fn save(images: &[String]) -> Result<Self> {
        let source = images.join(", ");
        let line = ProgressLine::start(format!("Saving {source}"));
        // /tmp is often in memory.
        let parent = std::env::var_os("TMPDIR").unwrap_or_else(|| "/var/tmp".into());
        let folder = tempfile::tempdir_in(parent).context("cannot create a temporary folder; set TMPDIR")?;
        let path = folder.path().join("images.tar");

        let save = Command::new("docker", IMPORT_TIMEOUT).args(["save", "--output"]).arg(&path).arg("--").args(images);
        save.run().await.with_context(|| {
            format!("cannot get {source} from the local Docker (see `docker images`; write an archive as ./FILE)")
        })?;
        line.done("done");
        Self::open(source, path, Some(folder)).await
    }

    /// Sends the chunks of the call for `node`, and calls `advance` with the size of each.
    async fn read(&self, node: &str, chunks: mpsc::Sender<pb::ImageArchiveChunk>, advance: &dyn Fn(u64)) -> Result<()> {
        let mut parts = ReaderStream::with_capacity(tokio::fs::File::open(&self.path).await?, CHUNK_BYTES);
        let mut chunk = pb::ImageArchiveChunk {
            node: node.to_owned(),
            source: self.source.clone(),
            size_bytes: self.size_bytes,
            ..Default::default()
        };
        // If the master has ended the call, its response says why.
        while chunks.send(chunk).await.is_ok() {
            let Some(data) = parts.next().await.transpose()? else { break };
            advance(data.len() as u64);
            chunk = pb::ImageArchiveChunk { data, ..Default::default() };
        }
        Ok(())
    }
}

async fn open_all(sources: &[String]) -> Result<Vec<Archive>> {
    let mut archives = Vec::new();
    let mut images = Vec::new();
    for source in sources {
        match image_name(source) {
            Some(image) => images.push(image),
            None => archives.push(Archive::open(source.clone(), PathBuf::from(source), None).await?),
        }
    }
    if !images.is_empty() {
        archives.push(Archive::save(&images).await?);
    }
    Ok(archives)
}

/// Returns the image that an argument names, or `None` for a file. Only the text decides, because a project's folder
/// often has a program with the name of its image.
fn image_name(source: &str) -> Option<String> {
    if source.starts_with(['.', '/']) || ARCHIVE_SUFFIXES.iter().any(|suffix| source.ends_with(suffix)) {
        return None;
    }
    // Without a tag, Docker would save all tags.
    let has_tag = source.rsplit('/').next().is_some_and(|last| last.contains(':'));
    Some(if has_tag { source.to_owned() } else { format!("{source}:latest") })
}

/// Copies an archive to the nodes. Returns each node with the names of the images that it has loaded.
async fn distribute<'a>(
    masters: &FailoverClient,
    archive: &Archive,
    nodes: &'a BTreeSet<String>,
) -> Vec<(&'a str, Result<Vec<String>>)> {
    let progress = Progress::new();
    let count = pluralize(nodes.len(), "node");
    progress.println(format!("Copying {} ({} MiB) to {count}", archive.source, archive.size_bytes.div_ceil(1 << 20)));
    let total = archive.size_bytes * nodes.len() as u64;
    let copied = Cell::new(0_u64);
    let advance = &|bytes: u64| {
        copied.set(copied.get() + bytes);
        progress.update_on_terminal(progress_bar(copied.get(), total));
    };

    let calls = nodes.iter().map(|node| async move {
        let left = Cell::new(archive.size_bytes);
        let record = |bytes: u64| {
            left.set(left.get().saturating_sub(bytes));
            advance(bytes);
        };
        let result = upload(masters, archive, node, &record).await;
        // What a failed node did not get is no longer awaited.
        advance(left.get());
        (node.as_str(), result)
    });
    futures::stream::iter(calls).buffer_unordered(MAX_CONCURRENT_NODES).collect().await
}

async fn upload(masters: &FailoverClient, archive: &Archive, node: &str, advance: &dyn Fn(u64)) -> Result<Vec<String>> {
    let (_, channel) = rpc::readiness::connect_to_ready(masters).await?;
    let mut client = ClusterClient::new(channel);
    let (sender, chunks) = mpsc::channel(1);
    let call = async { client.import_images(ReceiverStream::new(chunks)).await?.into_inner().message().await };
    let response = tokio::select! {
        response = tokio::time::timeout(IMPORT_TIMEOUT, call) => response.context("the import took too long")?,
        Err(error) = archive.read(node, sender, advance) => return Err(error.context("cannot read the archive")),
    };
    let images = response.map_err(|status| anyhow!("{}", status.message()))?;
    Ok(images.context("the master sent no result")?.names)
}

fn progress_bar(copied: u64, total: u64) -> String {
    let percent = (copied * 100 / total).min(100);
    let filled = "#".repeat(percent as usize * BAR_WIDTH / 100);
    let stage = if copied < total { "" } else { ", unpacking" };
    format!("[{filled:-<BAR_WIDTH$}] {percent}% of {} MiB{stage}", total.div_ceil(1 << 20))
}

fn latest_warning(repository: &str) -> String {
    let patch = r#"[{"op":"add","path":"/spec/template/spec/containers/0/imagePullPolicy","value":"IfNotPresent"}]"#;
    format!(
        "a pod ignores the imported {repository}:latest and asks a registry, unless its container has \
         `imagePullPolicy: IfNotPresent`. To set that:\n  kubectl patch deployment NAME --type json -p '{patch}'\n\
         For a new workload, another tag is enough:\n  \
         docker tag {repository}:latest {repository}:1 && hactl image import {repository}:1"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_argument_is_one_tag_or_a_file() {
        let cases = [
            ("shop", Some("shop:latest")),
            ("team/shop:1.2", Some("team/shop:1.2")),
            ("example.com:5000/shop", Some("example.com:5000/shop:latest")),
            ("out/shop.tar.gz", None),
            ("./shop", None),
            ("/srv/shop", None),
        ];
        for (source, expected) in cases {
            assert_eq!(image_name(source).as_deref(), expected, "{source}");
        }
    }

    #[test]
    fn the_bar_shows_the_copied_share() {
        assert_eq!(progress_bar(1 << 20, 4 << 20), "[#####---------------] 25% of 4 MiB");
        assert_eq!(progress_bar(5, 4), "[####################] 100% of 1 MiB, unpacking");
    }
}
