//! Tells the leader which snapshot is meant, sends it if it is a file, and receives the plan.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use control::recovery::undo::Step;
use daemon::installation::DEFAULT_DATA_DIR;
use jiff::Timestamp;
use jiff::tz::Offset;
use master::snapshot::SnapshotLocation;
use rpc::pb;
use rpc::pb::cluster_client::ClusterClient;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;

use crate::cli::client::admin;
use crate::cli::client::credentials::KubeconfigFlags;

const CHUNK_BYTES: usize = 256 << 10;
const MAX_QUEUED_CHUNKS: usize = 4;
/// Maximum size of one step. It has an object and its field managers.
const MAX_PART_BYTES: usize = 16 << 20;
/// Timeout for the whole exchange, in which a master may read many large snapshots.
const TIMEOUT: Duration = Duration::from_mins(15);

/// The snapshot that `--to` means.
pub(super) enum Source {
    /// The newest automatic one that differs.
    Newest,
    /// The last automatic one up to this Unix time.
    Until(i64),
    File(SnapshotLocation),
}

impl Source {
    pub fn parse(to: Option<&str>, now: Timestamp) -> Result<Self> {
        let Some(to) = to else { return Ok(Self::Newest) };
        if let Some(time) = parse_time(to.trim(), now) {
            return Ok(Self::Until(time.as_second()));
        }
        if !to.contains("://") && !Path::new(to).exists() {
            bail!("--to {to:?} is no file, no time such as 2027-01-08T13:41:39Z, and no age such as 30m");
        }
        Ok(Self::File(SnapshotLocation::parse(to, Path::new(DEFAULT_DATA_DIR))?))
    }

    /// Returns the value of `--to` that means the same snapshot later on.
    pub fn pinned(&self, saved_at: i64) -> String {
        match self {
            Self::File(location) => location.to_string(),
            _ => Timestamp::from_second(saved_at).unwrap_or_default().to_string(),
        }
    }
}

/// A time without an offset is in UTC, as all that hactl prints.
fn parse_time(text: &str, now: Timestamp) -> Option<Timestamp> {
    let age = || now.checked_sub(settings::units::duration(text).ok()?).ok();
    let in_utc = || Offset::UTC.to_timestamp(text.trim_end_matches(" UTC").parse().ok()?).ok();
    text.parse().ok().or_else(age).or_else(in_utc)
}

/// What a master has planned.
pub(super) struct Plan {
    /// When the snapshot was saved, in Unix seconds.
    pub saved_at: i64,
    /// The same for all automatic snapshots.
    pub available: Vec<i64>,
    pub steps: Vec<Step>,
}

pub(super) async fn fetch(access: &KubeconfigFlags, mut request: pb::UndoRequest, source: &Source) -> Result<Plan> {
    let client = connect_to_leader(access).await?;
    request.until = if let Source::Until(time) = source { Some(*time) } else { None };
    request.has_file = matches!(source, Source::File(_));
    let (sender, messages) = mpsc::channel(MAX_QUEUED_CHUNKS);
    sender.send(request).await?;

    let upload = async {
        let Source::File(location) = source else { return Ok(()) };
        let sent = location.read(move |file| send_file(file, &sender)).await;
        sent.with_context(|| format!("{location} cannot be used"))
    };
    let exchange = async { tokio::try_join!(biased; upload, receive(client, messages)) };
    Ok(tokio::time::timeout(TIMEOUT, exchange).await.context("timed out waiting for the master; try again")??.1)
}

/// Blocks. It ends early if the master has rejected the file, and that one's error counts.
fn send_file(file: &mut dyn std::io::Read, sender: &mpsc::Sender<pb::UndoRequest>) -> Result<(), master::Error> {
    loop {
        let mut chunk = vec![0; CHUNK_BYTES];
        let length = file.read(&mut chunk).map_err(|error| master::Error::Invalid(error.to_string()))?;
        chunk.truncate(length);
        if length == 0 || sender.blocking_send(pb::UndoRequest { file: chunk.into(), ..Default::default() }).is_err() {
            return Ok(());
        }
    }
}

async fn receive(client: ClusterClient<Channel>, messages: mpsc::Receiver<pb::UndoRequest>) -> Result<Plan> {
    let response = client.max_decoding_message_size(MAX_PART_BYTES).plan_undo(ReceiverStream::new(messages)).await;
    let mut parts = response.map_err(admin::rpc_error)?.into_inner();
    let head = parts.message().await.map_err(admin::rpc_error)?.context("the master has sent no plan")?;

    let mut steps = Vec::new();
    while let Some(part) = parts.message().await.map_err(admin::rpc_error)? {
        steps.push(serde_json::from_slice(&part.step_json).context("the masters run another version of hactl")?);
    }
    Ok(Plan { saved_at: head.saved_at, available: head.available, steps })
}

/// Only the leader has the newest files of a `snapshot-dir` that is not shared. Any master does if it is out of reach.
async fn connect_to_leader(access: &KubeconfigFlags) -> Result<ClusterClient<Channel>> {
    let status = admin::status_with_leader(access).await?;
    let leader =
        status.members.iter().filter_map(|member| member.member.as_ref()).find(|info| info.id == status.leader);
    let leader = leader.context("the cluster has no leader; see `hactl cluster status`")?;
    match admin::masters_client(access).await?.connect_to(&leader.api_address).await {
        Ok(channel) => Ok(ClusterClient::new(channel)),
        Err(_) => admin::connect(access).await,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_is_an_age_or_as_hactl_prints_it() {
        let now: Timestamp = "2027-01-08T14:00:00Z".parse().expect("a time");
        let expected = "2027-01-08T13:30:00Z".parse().ok();
        for text in ["30m", "0.5h", "2027-01-08T14:30:00+01:00", "2027-01-08 13:30:00 UTC", "2027-01-08 13:30"] {
            assert_eq!(parse_time(text, now), expected, "{text}");
        }
        for text in ["", "yesterday", "30", "all.snapshot"] {
            assert_eq!(parse_time(text, now), None, "{text}");
        }
    }
}
