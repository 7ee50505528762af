//! Both ends of a call to an agent over a stream of frames; `machine.proto` describes the frames.

use std::fmt::Debug;
use std::time::Duration;

use bytes::Bytes;
use futures::stream::{self, BoxStream};
use futures::{StreamExt, TryStreamExt};
use tokio::sync::mpsc;
use tokio::time::timeout;
use tonic::Status;

use super::{ByteStream, CHUNK_BYTES, FileStream, IMPORT_TIMEOUT, MachineAgent, MachineError, MachineErrorKind};
use crate::pb;
use crate::pb::machine_request::Operation;
use crate::pb::machine_response::Result as Response;

/// Timeout for connecting to an agent, and for the response to a call that transfers no file.
const CALL_TIMEOUT: Duration = Duration::from_secs(15);
/// Timeout for each chunk of a transfer, and for the verification of a binary after its last chunk.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(60);

/// The frames that the other end of a call sends.
pub type FrameStream = BoxStream<'static, Result<pb::StreamFrame, Status>>;
/// The sender for frames to an agent. Dropping it cancels the call.
pub type FrameSender = mpsc::Sender<Result<pb::StreamFrame, Status>>;

/// Opens streams to the agent of one machine.
#[async_trait::async_trait]
pub trait MachineDialer: Debug + Send + Sync + 'static {
    /// Sends the request, and returns both directions of the call.
    async fn dial(&self, request: pb::MachineRequest) -> Result<(FrameSender, FrameStream), MachineError>;
}

/// The agent of another machine.
#[derive(Debug)]
pub struct RemoteMachineAgent(pub Box<dyn MachineDialer>);

/// The caller's end of a call in progress.
struct Call {
    to_agent: FrameSender,
    from_agent: FrameStream,
}

fn timed_out(limit: Duration) -> MachineError {
    MachineError::unavailable(format!("it did not respond within {} s", limit.as_secs()))
}

fn disconnected(reason: &str) -> MachineError {
    MachineError::unavailable(format!("the connection broke: {reason}"))
}

fn unexpected_response() -> MachineError {
    MachineError::failed("its agent sent an unexpected response")
}

impl Call {
    /// Returns the next response, or `None` for a last frame without one.
    async fn receive(&mut self) -> Result<Option<Response>, MachineError> {
        let frame = self.from_agent.next().await.ok_or_else(|| disconnected("the stream ended"))?;
        let frame = frame.map_err(|status| disconnected(status.message()))?;
        match frame.machine.ok_or_else(unexpected_response)?.result {
            Some(Response::Failure(pb::MachineFailure { kind, message })) => {
                use MachineErrorKind::{Failed, Rejected, StaleLeader, Unavailable};
                let known = [Unavailable, Rejected, StaleLeader].into_iter().find(|known| *known as u32 == kind);
                Err(MachineError { kind: known.unwrap_or(Failed), message })
            }
            None if !frame.eof => Err(unexpected_response()),
            response => Ok(response),
        }
    }

    async fn receive_within(&mut self, limit: Duration) -> Result<Option<Response>, MachineError> {
        timeout(limit, self.receive()).await.map_err(|_| timed_out(limit))?
    }
}

impl RemoteMachineAgent {
    async fn open(&self, operation: Operation) -> Result<Call, MachineError> {
        let dialled = timeout(CALL_TIMEOUT, self.0.dial(pb::MachineRequest { operation: Some(operation) })).await;
        let (to_agent, from_agent) = dialled.map_err(|_| timed_out(CALL_TIMEOUT))??;
        Ok(Call { to_agent, from_agent })
    }

    async fn call(&self, operation: Operation) -> Result<Option<Response>, MachineError> {
        self.open(operation).await?.receive_within(CALL_TIMEOUT).await
    }

    async fn call_for_attempt(&self, operation: Operation) -> Result<pb::UpgradeAttempt, MachineError> {
        match self.call(operation).await? {
            Some(Response::Attempt(attempt)) => Ok(attempt),
            _ => Err(unexpected_response()),
        }
    }

    /// Sends a file, and then waits up to `limit` for the response.
    async fn call_with_file(
        &self,
        operation: Operation,
        content: ByteStream,
        limit: Duration,
    ) -> Result<Option<Response>, MachineError> {
        let mut call = self.open(operation).await?;
        let to_agent = call.to_agent.clone();
        tokio::select! {
            // The agent responds early if it has the file already, or rejects it.
            response = call.receive() => response,
            sent = upload(content, &to_agent) => {
                sent?;
                call.receive_within(limit).await
            }
        }
    }

    /// Waits for the first chunk, so that a rejected call fails here and not in the stream.
    async fn download(&self, operation: Operation) -> Result<FileStream, MachineError> {
        let mut chunks = stream::try_unfold(self.open(operation).await?, |mut call| async move {
            match call.receive_within(PROGRESS_TIMEOUT).await? {
                Some(Response::Chunk(chunk)) => Ok(Some((chunk, call))),
                Some(_) => Err(unexpected_response()),
                None => Ok(None),
            }
        })
        .boxed();
        Ok(match chunks.try_next().await? {
            Some(first) => stream::iter([Ok(first)]).chain(chunks).boxed(),
            None => stream::empty().boxed(),
        })
    }
}

/// Splits data into pieces of at most [`CHUNK_BYTES`]. Empty data is one piece.
fn split(mut data: Bytes) -> impl Iterator<Item = Bytes> {
    let count = data.len().div_ceil(CHUNK_BYTES).max(1);
    (0..count).map(move |_| data.split_to(data.len().min(CHUNK_BYTES)))
}

/// Sends a file to an agent. Stops without an error if the agent no longer reads, because its response says why.
async fn upload(mut content: ByteStream, to_agent: &FrameSender) -> Result<(), MachineError> {
    let stalled = |_| timed_out(PROGRESS_TIMEOUT);
    loop {
        let data = timeout(PROGRESS_TIMEOUT, content.try_next()).await.map_err(stalled)??;
        let eof = data.is_none();
        for data in split(data.unwrap_or_default()) {
            let frame = pb::StreamFrame { data, eof, ..Default::default() };
            if timeout(PROGRESS_TIMEOUT, to_agent.send(Ok(frame))).await.map_err(stalled)?.is_err() || eof {
                return Ok(());
            }
        }
    }
}

#[async_trait::async_trait]
impl MachineAgent for RemoteMachineAgent {
    async fn describe(&self) -> Result<pb::MachineDescription, MachineError> {
        match self.call(Operation::Describe(pb::DescribeMachineRequest { settings_only: false })).await? {
            Some(Response::Description(description)) => Ok(description),
            _ => Err(unexpected_response()),
        }
    }

    async fn settings(&self) -> Result<Vec<pb::SettingReport>, MachineError> {
        match self.call(Operation::Describe(pb::DescribeMachineRequest { settings_only: true })).await? {
            Some(Response::Description(description)) => Ok(description.settings),
            _ => Err(unexpected_response()),
        }
    }

    async fn stage(
        &self,
        request: pb::StageBinaryRequest,
        content: ByteStream,
    ) -> Result<pb::StagedBinary, MachineError> {
        match self.call_with_file(Operation::Stage(request), content, PROGRESS_TIMEOUT).await? {
            Some(Response::Staged(staged)) => Ok(staged),
            _ => Err(unexpected_response()),
        }
    }

    async fn read_binary(&self, sha256: String) -> Result<ByteStream, MachineError> {
        Ok(self.download(Operation::ReadBinary(sha256)).await?.map_ok(|chunk| chunk.data).boxed())
    }

    async fn activate(&self, fence: pb::UpgradeFence, sha256: String) -> Result<pb::UpgradeAttempt, MachineError> {
        self.call_for_attempt(Operation::Activate(pb::ActivateBinaryRequest { fence: Some(fence), sha256 })).await
    }

    async fn confirm(&self, fence: pb::UpgradeFence) -> Result<pb::UpgradeAttempt, MachineError> {
        self.call_for_attempt(Operation::Confirm(fence)).await
    }

    async fn roll_back(&self, fence: pb::UpgradeFence) -> Result<pb::UpgradeAttempt, MachineError> {
        self.call_for_attempt(Operation::RollBack(fence)).await
    }

    async fn discard(&self, fence: pb::UpgradeFence) -> Result<(), MachineError> {
        self.call(Operation::Discard(fence)).await.map(drop)
    }

    async fn reboot(&self, boot: String) -> Result<(), MachineError> {
        self.call(Operation::Reboot(boot)).await.map(drop)
    }

    async fn apply_settings(&self, request: pb::ApplySettingsRequest) -> Result<(), MachineError> {
        self.call(Operation::ApplySettings(request)).await.map(drop)
    }

    async fn import_images(&self, size: u64, archive: ByteStream) -> Result<pb::ImportedImages, MachineError> {
        match self.call_with_file(Operation::ImportImages(size), archive, IMPORT_TIMEOUT).await? {
            Some(Response::Imported(images)) => Ok(images),
            _ => Err(unexpected_response()),
        }
    }

    async fn collect(&self, request: pb::CollectDiagnosticsRequest) -> Result<FileStream, MachineError> {
        self.download(Operation::Collect(request)).await
    }
}

/// Performs a master's request, sends all frames but the last to `output`, and returns the last. The caller must have
/// established that the request comes from a master. `agent` is `None` on a simulated machine.
pub async fn serve(
    agent: Option<&dyn MachineAgent>,
    request: pb::MachineRequest,
    input: FrameStream,
    output: &mpsc::Sender<pb::StreamFrame>,
) -> pb::StreamFrame {
    let result = dispatch(agent, request, input, output).await.unwrap_or_else(|MachineError { kind, message }| {
        Some(Response::Failure(pb::MachineFailure { kind: kind as u32, message }))
    });
    pb::StreamFrame { machine: Some(Box::new(pb::MachineResponse { result })), eof: true, ..Default::default() }
}

async fn dispatch(
    agent: Option<&dyn MachineAgent>,
    request: pb::MachineRequest,
    input: FrameStream,
    output: &mpsc::Sender<pb::StreamFrame>,
) -> Result<Option<Response>, MachineError> {
    let agent = agent.ok_or_else(|| MachineError::rejected("it is a simulated machine, which has no agent"))?;
    let operation =
        request.operation.ok_or_else(|| MachineError::rejected("its hactl does not know this operation"))?;
    let mut chunks = match operation {
        Operation::Describe(request) if request.settings_only => {
            let settings = agent.settings().await?;
            return Ok(Some(Response::Description(pb::MachineDescription { settings, ..Default::default() })));
        }
        Operation::Describe(_) => return Ok(Some(Response::Description(agent.describe().await?))),
        Operation::Stage(request) => return Ok(Some(Response::Staged(agent.stage(request, uploaded(input)).await?))),
        Operation::Activate(pb::ActivateBinaryRequest { fence, sha256 }) => {
            return Ok(Some(Response::Attempt(agent.activate(fence.unwrap_or_default(), sha256).await?)));
        }
        Operation::Confirm(fence) => return Ok(Some(Response::Attempt(agent.confirm(fence).await?))),
        Operation::RollBack(fence) => return Ok(Some(Response::Attempt(agent.roll_back(fence).await?))),
        Operation::Discard(fence) => return agent.discard(fence).await.map(|()| None),
        Operation::ApplySettings(request) => return agent.apply_settings(request).await.map(|()| None),
        Operation::Reboot(boot) => return agent.reboot(boot).await.map(|()| None),
        Operation::ImportImages(size) => {
            return Ok(Some(Response::Imported(agent.import_images(size, uploaded(input)).await?)));
        }
        Operation::ReadBinary(sha256) => {
            agent.read_binary(sha256).await?.map_ok(|data| pb::FileChunk { name: String::new(), data }).boxed()
        }
        Operation::Collect(request) => agent.collect(request).await?,
    };
    while let Some(pb::FileChunk { name, data }) = chunks.try_next().await? {
        for data in split(data) {
            let result = Some(Response::Chunk(pb::FileChunk { name: name.clone(), data }));
            let frame =
                pb::StreamFrame { machine: Some(Box::new(pb::MachineResponse { result })), ..Default::default() };
            let sent = output.send_timeout(frame, PROGRESS_TIMEOUT).await;
            sent.map_err(|_| disconnected("the master does not read"))?;
        }
    }
    Ok(None)
}

/// Returns the data of the frames up to the one with `eof`. A stream that ends before it is an error.
fn uploaded(input: FrameStream) -> ByteStream {
    let chunks = stream::try_unfold(input, |mut input| async move {
        match input.next().await {
            Some(Ok(frame)) => Ok((!frame.eof).then_some((frame.data, input))),
            Some(Err(status)) => Err(disconnected(status.message())),
            None => Err(disconnected("the transfer ended early")),
        }
    });
    chunks.boxed()
}
