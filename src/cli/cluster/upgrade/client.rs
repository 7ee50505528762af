//! The calls of `hactl cluster upgrade`. Each is repeated on another master if its master restarts or has no leader.

use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail};
use futures::FutureExt;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use rpc::client::FailoverClient;
use rpc::pb;
use rpc::pb::cluster_client::ClusterClient;
use rpc::pb::cluster_upgrade_client::ClusterUpgradeClient;
use tokio::io::AsyncReadExt;
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;
use tonic::{Code, Response, Status};

use super::binary::{VerifiedBinary, mebibytes};
use super::{CONTINUES, reboot};
use crate::cli::client::admin::{masters_client, rpc_error, with_timeout};
use crate::cli::client::credentials::KubeconfigFlags;
use crate::cli::output::{Progress, ProgressLine};

/// Timeout for reading the status from one master.
const STATUS_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for a call for which the master asks every machine.
const PLAN_TIMEOUT: Duration = Duration::from_secs(120);
/// Timeout for uploading one binary.
const UPLOAD_TIMEOUT: Duration = Duration::from_secs(30 * 60);
/// Timeout for the response to a ping. On a slow link, a ping waits behind the data of an upload.
const PING_TIMEOUT: Duration = Duration::from_secs(45);
/// Time after its first failure for which a call is repeated. It covers an election and the restart of a master.
const RETRY_PERIOD: Duration = Duration::from_secs(15);
/// The same during an upgrade. It covers the time that the only master needs to roll itself back.
const FOLLOW_RETRY_PERIOD: Duration = Duration::from_secs(5 * 60);
const RETRY_INTERVAL: Duration = Duration::from_millis(300);
/// Size of one chunk of an upload, in bytes.
const CHUNK_BYTES: u64 = 256 << 10;

type Stub = ClusterUpgradeClient<Channel>;
/// One attempt of a call.
type Attempt<'a, T> = BoxFuture<'a, Result<Response<T>, Status>>;

/// A client of the masters' upgrade service that keeps its connection until a call fails.
pub struct UpgradeClient {
    masters: FailoverClient,
    channel: Mutex<Option<Channel>>,
}

impl UpgradeClient {
    /// Creates a client for the cluster of the kubeconfig, without connecting.
    ///
    /// # Errors
    /// Fails if the kubeconfig cannot be used.
    pub async fn new(access: &KubeconfigFlags) -> Result<Self> {
        Ok(Self { masters: masters_client(access).await?.independent(PING_TIMEOUT), channel: Mutex::default() })
    }

    /// Adds the masters that the kubeconfig does not list, so that the client outlasts the restart of those it does.
    pub async fn discover_masters(&self) {
        // After a failure, the client waits for the masters that it knows.
        let Ok(channel) = self.connect().await else { return };
        let Ok(status) = ClusterClient::new(channel).status(with_timeout(pb::ClusterStatusRequest {})).await else {
            return;
        };
        let mut addresses = self.masters.addresses().to_vec();
        for member in status.into_inner().members.into_iter().filter_map(|member| member.member) {
            if !addresses.contains(&member.api_address) {
                addresses.push(member.api_address);
            }
        }
        self.masters.set_addresses(addresses);
    }

    /// Returns the running or last upgrade.
    ///
    /// # Errors
    /// Fails if no master responds, or the caller is not an administrator.
    pub async fn status(&self) -> Result<pb::UpgradeStatus> {
        self.read_status(RETRY_PERIOD).await.map_err(explain)
    }

    /// Returns the current status of the upgrade `known`, and says on `progress` when no master responds.
    ///
    /// # Errors
    /// Fails if no master responds for minutes, or the masters no longer know that upgrade.
    pub async fn next_status(&self, known: &pb::UpgradeStatus, progress: &Progress) -> Result<pb::UpgradeStatus> {
        let since = Instant::now();
        let is_upgrade = known.operation() == pb::RollingOperation::Upgrade;
        let continues = if is_upgrade { CONTINUES } else { reboot::CONTINUES };
        loop {
            match self.read_status(Duration::from_secs(2)).await {
                Ok(status) if status.id == known.id => return Ok(status),
                Ok(_) => bail!("the operation has ended, and someone has dismissed its report or started another"),
                // A master that is starting or stopping may fail in any way.
                Err(failure) if failure.code() != Code::PermissionDenied && since.elapsed() < FOLLOW_RETRY_PERIOD => {}
                Err(failure) => bail!("cannot read the status: {}; {continues}", failure.message()),
            }
            self.fail_over();
            progress.update(format!("{} (waiting for a master to respond)", known.summary));
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }

    async fn read_status(&self, retry_period: Duration) -> Result<pb::UpgradeStatus, Status> {
        let attempt = |mut stub: Stub| async move { stub.status(pb::UpgradeStatusRequest {}).await }.boxed();
        self.call(STATUS_TIMEOUT, retry_period, &attempt).await
    }

    /// Returns what [`Self::start`] would do.
    ///
    /// # Errors
    /// Fails if no master responds or the request is invalid.
    pub async fn plan(&self, request: &pb::UpgradeRequest) -> Result<pb::UpgradePlan> {
        let attempt = |mut stub: Stub| async move { stub.plan(request.clone()).await }.boxed();
        self.call(PLAN_TIMEOUT, RETRY_PERIOD, &attempt).await.map_err(explain)
    }

    /// Copies a binary to one master.
    ///
    /// # Errors
    /// Fails if the file cannot be read, or the master rejects it or cannot store it.
    pub async fn upload(&self, binary: &VerifiedBinary) -> Result<()> {
        let line = Mutex::new(ProgressLine::start(format!("Uploading {}", binary.name)));
        let size = mebibytes(binary.build.size_bytes);
        let show = |sent: u64| {
            let mut line = line.lock();
            line.update_on_terminal(&format!("{} of {size}", mebibytes(sent)));
        };
        let attempt = |stub: Stub| upload_once(stub, binary, &show).boxed();
        let uploaded = self.call(UPLOAD_TIMEOUT, RETRY_PERIOD, &attempt).await.map_err(explain);
        uploaded.with_context(|| format!("cannot upload {}, and nothing was changed", binary.name))?;
        line.into_inner().done(&size);
        Ok(())
    }

    /// Starts an upgrade. Returns `None` if the masters do not have a binary, which must then be uploaded again.
    ///
    /// # Errors
    /// Fails if the masters reject the upgrade, or do not say whether it has started.
    pub async fn start(&self, request: &pb::UpgradeRequest) -> Result<Option<pb::UpgradeStatus>> {
        let attempt = |mut stub: Stub| async move { stub.start(request.clone()).await }.boxed();
        match self.call(PLAN_TIMEOUT, RETRY_PERIOD, &attempt).await {
            Ok(status) => Ok(Some(status)),
            Err(failure) if failure.code() == Code::NotFound => Ok(None),
            Err(failure) if is_transient(&failure) => {
                let verb = if request.reboot { "reboot" } else { "upgrade" };
                let hint = format!("the {verb} may have started; `hactl cluster {verb} --status` shows it");
                Err(explain(failure).context(hint))
            }
            Err(failure) => Err(explain(failure)),
        }
    }

    /// Rolls the running upgrade back, or dismisses a failed one.
    ///
    /// # Errors
    /// Fails if there is neither, or no master responds.
    pub async fn cancel(&self) -> Result<pb::UpgradeStatus> {
        let attempt = |mut stub: Stub| async move { stub.cancel(pb::CancelUpgradeRequest {}).await }.boxed();
        self.call(PLAN_TIMEOUT, RETRY_PERIOD, &attempt).await.map_err(explain)
    }

    /// Makes attempts of at most `timeout` each, until one succeeds or fails permanently, or `retry_period` has passed
    /// since the first failure.
    async fn call<'a, T>(
        &self,
        timeout: Duration,
        retry_period: Duration,
        attempt: &(dyn Fn(Stub) -> Attempt<'a, T> + Sync),
    ) -> Result<T, Status> {
        let mut first_failure = None;
        loop {
            let once = async { attempt(ClusterUpgradeClient::new(self.connect().await?)).await };
            let failure = match tokio::time::timeout(timeout, once).await {
                Ok(Ok(response)) => return Ok(response.into_inner()),
                Ok(Err(failure)) => failure,
                Err(_) => Status::deadline_exceeded(format!("no response within {} s", timeout.as_secs())),
            };
            if !is_transient(&failure) || first_failure.get_or_insert_with(Instant::now).elapsed() >= retry_period {
                return Err(failure);
            }
            self.fail_over();
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }

    async fn connect(&self) -> Result<Channel, Status> {
        let kept = self.channel.lock().clone();
        if let Some(channel) = kept {
            return Ok(channel);
        }
        let (_, channel) = self.masters.connect().await.map_err(|error| {
            let message = error.to_string();
            // Waiting does not help with the certificate authority of another cluster.
            let code = if message.contains("UnknownIssuer") { Code::FailedPrecondition } else { Code::Unavailable };
            Status::new(code, message)
        })?;
        *self.channel.lock() = Some(channel.clone());
        Ok(channel)
    }

    fn fail_over(&self) {
        if self.channel.lock().take().is_some() {
            self.masters.fail_over();
        }
    }
}

/// Streams the binary to the master of `stub`, and calls `show` with the number of bytes that were sent so far.
async fn upload_once(
    mut stub: Stub,
    binary: &VerifiedBinary,
    show: &(dyn Fn(u64) + Sync),
) -> Result<Response<pb::UploadUpgradeBinaryResponse>, Status> {
    let (sender, receiver) = tokio::sync::mpsc::channel(1);
    let read = async move {
        let mut file = tokio::fs::File::open(&binary.path).await?;
        let mut sha256 = binary.build.sha256.clone();
        let mut size_bytes = binary.build.size_bytes;
        let mut sent = 0;
        loop {
            let mut data = Vec::with_capacity(CHUNK_BYTES as usize);
            let length = (&mut file).take(CHUNK_BYTES).read_to_end(&mut data).await?;
            let sha256 = std::mem::take(&mut sha256);
            let size_bytes = std::mem::take(&mut size_bytes);
            // If the master has ended the call, its response says why.
            if length == 0
                || sender.send(pb::UpgradeBinaryChunk { sha256, size_bytes, data: data.into() }).await.is_err()
            {
                return std::io::Result::Ok(());
            }
            sent += length as u64;
            show(sent);
        }
    };
    let mut call = std::pin::pin!(stub.upload(ReceiverStream::new(receiver)));
    tokio::select! {
        response = &mut call => response,
        read = read => match read {
            Ok(()) => call.await,
            Err(error) => Err(Status::data_loss(format!("cannot read {}: {error}", binary.path.display()))),
        },
    }
}

/// Returns whether another attempt may succeed. tonic reports a broken connection with several codes.
fn is_transient(failure: &Status) -> bool {
    let is_broken_connection = std::error::Error::source(failure).is_some();
    is_broken_connection
        || matches!(failure.code(), Code::Unavailable | Code::DeadlineExceeded | Code::Cancelled | Code::Aborted)
}

fn explain(failure: Status) -> anyhow::Error {
    match failure.code() {
        Code::PermissionDenied => anyhow!(
            "only an administrator may upgrade or reboot the cluster ({}); run this on a master with sudo, or give an \
             administrator's --kubeconfig",
            failure.message()
        ),
        _ => rpc_error(failure),
    }
}
