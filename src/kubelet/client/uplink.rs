//! The transport through which a kubelet opens sessions with the masters. It uses gRPC, and simulations replace it.

use std::time::Duration;

use async_trait::async_trait;
use futures::stream::{BoxStream, StreamExt as _};
use rpc::client::{FailoverClient, MastersUnreachable};
use rpc::pb;
use rpc::pb::node_session_client::NodeSessionClient;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;
use tonic::transport::Channel;

/// Maximum size of a message from a master, in bytes. The largest is a full assignment with its Secrets and ConfigMaps.
const MAX_MESSAGE_BYTES: usize = 256 << 20;
/// Time without data after which a session's connection is pinged. Heartbeats detect a dead master, and an earlier ping
/// would close a session that is meant to wait for an overloaded one.
const PING_INTERVAL: Duration = Duration::from_secs(30);

/// The stream of messages that a master sends to a kubelet during a session.
pub type IncomingMasterMessages = BoxStream<'static, Result<pb::MasterMessage, Status>>;

/// The reason why no session with a master was opened.
#[derive(Debug, thiserror::Error)]
pub enum ConnectError {
    /// None of the known addresses responds.
    #[error(transparent)]
    Unreachable(#[from] MastersUnreachable),
    /// The master ended the call with an error.
    #[error("{address}: {message}")]
    Rejected {
        /// The master's API address.
        address: String,
        /// The message of the gRPC status.
        message: String,
        /// The master's epoch, if its history holds the deletion of this node's Node.
        removed_in_epoch: Option<u64>,
    },
    /// Too many hollow nodes of this process are connecting at once.
    #[error("other hollow nodes are dialling")]
    Throttled,
}

impl ConnectError {
    /// Returns the error for a call that the master at `address` ended with `status`.
    pub fn rejected(address: &str, status: &Status) -> Self {
        let removed_in_epoch = rpc::revocation::removal_epoch(status);
        Self::Rejected { address: address.to_owned(), message: status.message().to_owned(), removed_in_epoch }
    }
}

/// Opens a kubelet's sessions with the masters and tracks their addresses.
#[async_trait]
pub trait MasterConnector: Send + Sync + 'static {
    /// Opens a session with the next reachable master. Returns its address and its stream of messages.
    ///
    /// # Errors
    /// Fails if no master can be reached, or the one that was reached rejects the call.
    async fn open(&self, up: mpsc::Receiver<pb::NodeMessage>)
    -> Result<(String, IncomingMasterMessages), ConnectError>;

    /// Makes the next session start with a different master.
    fn switch_master(&self);

    /// Returns the masters' known API addresses.
    fn addresses(&self) -> Vec<String>;

    /// Replaces the masters' known API addresses.
    fn set_addresses(&self, addresses: Vec<String>);

    /// Returns a client for further connections to the masters, such as for exec and logs, or `None` in simulations.
    fn client(&self) -> Option<FailoverClient>;
}

/// Opens the connection for a session, and returns it with the master's address.
pub(crate) async fn connect(masters: &FailoverClient) -> Result<(String, Channel), MastersUnreachable> {
    masters.with_ping_interval(PING_INTERVAL).connect().await
}

/// Starts a session on the result of [`connect`], as [`MasterConnector::open`] does.
pub(crate) async fn start_session(
    address: String,
    channel: Channel,
    up: mpsc::Receiver<pb::NodeMessage>,
) -> Result<(String, IncomingMasterMessages), ConnectError> {
    let mut client = NodeSessionClient::new(channel).max_decoding_message_size(MAX_MESSAGE_BYTES);
    let session = client.session(ReceiverStream::new(up)).await;
    let response = session.map_err(|status| ConnectError::rejected(&address, &status))?;
    Ok((address, response.into_inner().boxed()))
}

#[async_trait]
impl MasterConnector for FailoverClient {
    async fn open(
        &self,
        up: mpsc::Receiver<pb::NodeMessage>,
    ) -> Result<(String, IncomingMasterMessages), ConnectError> {
        let (address, channel) = connect(self).await?;
        start_session(address, channel, up).await
    }

    fn switch_master(&self) {
        FailoverClient::fail_over(self);
    }

    fn addresses(&self) -> Vec<String> {
        FailoverClient::addresses(self).to_vec()
    }

    fn set_addresses(&self, addresses: Vec<String>) {
        FailoverClient::set_addresses(self, addresses);
    }

    fn client(&self) -> Option<FailoverClient> {
        Some(self.clone())
    }
}

#[cfg(test)]
pub mod tests {
    use super::*;

    /// An uplink that reaches no master.
    #[derive(Default)]
    pub struct NoMasters {
        /// The Hello of the last attempt.
        pub hello: tokio::sync::watch::Sender<pb::Hello>,
    }

    #[async_trait]
    impl MasterConnector for NoMasters {
        async fn open(
            &self,
            mut up: mpsc::Receiver<pb::NodeMessage>,
        ) -> Result<(String, IncomingMasterMessages), ConnectError> {
            if let Some(pb::node_message::Message::Hello(hello)) = up.recv().await.and_then(|first| first.message) {
                self.hello.send_replace(hello);
            }
            Err(rpc::client::MastersUnreachable(Vec::new()).into())
        }

        fn switch_master(&self) {}

        fn addresses(&self) -> Vec<String> {
            Vec::new()
        }

        fn set_addresses(&self, _: Vec<String>) {}

        fn client(&self) -> Option<rpc::client::FailoverClient> {
            None
        }
    }
}
