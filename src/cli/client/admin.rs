//! The gRPC calls with which commands administer a cluster. Any master serves them, given the administrator's
//! certificate.

use std::time::Duration;

use anyhow::Result;
use rpc::pb;
use rpc::pb::cluster_client::ClusterClient;
use tonic::transport::Channel;

use super::credentials::{KubeconfigFlags, wrong_cluster_hint};

/// Timeout of one gRPC call to a master.
const CALL_TIMEOUT: Duration = Duration::from_secs(15);
/// The default number of masters that a join token may add, which turns one master into three.
pub const TOKEN_MASTERS: u32 = 2;
/// The default number of nodes that may join with a token.
pub const TOKEN_NODES: u32 = 10;
/// The default lifetime of a token for masters, in hours. It gives all keys, like kubeadm's certificate key.
pub const MASTER_TOKEN_HOURS: u64 = 2;
/// The default lifetime of a token that is only for nodes, in hours, as in kubeadm.
pub const NODE_TOKEN_HOURS: u64 = 24;

/// Returns a gRPC client for the cluster's masters that authenticates with the administrator's certificate.
pub async fn masters_client(access: &KubeconfigFlags) -> Result<rpc::client::FailoverClient> {
    let (addresses, tls) = access.masters().await?.into_tls_config()?;
    Ok(rpc::client::FailoverClient::with_transport(access.transport()?, addresses, tls))
}

/// Connects to a master that is ready, or else to any.
pub async fn connect(access: &KubeconfigFlags) -> Result<ClusterClient<Channel>> {
    let masters = masters_client(access).await?;
    let (_, channel) = rpc::readiness::connect_to_ready(&masters).await.map_err(connect_error)?;
    Ok(ClusterClient::new(channel))
}

/// Returns the `host:port` of a master to use instead of the kubeconfig's server, if that one cannot serve.
///
/// Returns `None` without a client certificate, and on any error: the caller's own request then reports it.
pub async fn substitute_master(access: &KubeconfigFlags) -> Option<String> {
    let masters = masters_client(access).await.ok()?;
    let addresses = masters.addresses();
    let [configured, _, ..] = addresses.as_slice() else { return None };
    let (address, _) = rpc::readiness::connect_to_ready(&masters).await.ok()?;
    (address != *configured).then_some(address)
}

fn connect_error(error: rpc::client::MastersUnreachable) -> anyhow::Error {
    let default_hint = "is `hactl run` running on the masters? (`systemctl status hactl`, `hactl local status`)";
    let remedy = wrong_cluster_hint(&error.to_string()).unwrap_or(default_hint);
    anyhow::Error::new(error).context(remedy)
}

/// Returns the `host:port` of a master that accepts connections.
pub async fn reachable_master(access: &KubeconfigFlags) -> Result<String> {
    Ok(masters_client(access).await?.connect().await?.0)
}

/// Converts a master's gRPC error status into a user-facing error with a hint.
pub fn rpc_error(status: tonic::Status) -> anyhow::Error {
    match status.code() {
        tonic::Code::Unavailable | tonic::Code::DeadlineExceeded => {
            anyhow::anyhow!(
                "the masters are unavailable: {}; try again, or check `hactl cluster status`",
                status.message()
            )
        }
        _ => match wrong_cluster_hint(status.message()) {
            Some(remedy) => anyhow::anyhow!("{remedy}: {}", status.message()),
            None => anyhow::anyhow!("{}", status.message()),
        },
    }
}

/// Wraps a message in a gRPC request with the default call timeout.
pub fn with_timeout<T>(message: T) -> tonic::Request<T> {
    let mut request = tonic::Request::new(message);
    request.set_timeout(CALL_TIMEOUT);
    request
}

/// Fetches the cluster status from any master that completes a TLS handshake. It need not be ready.
///
/// # Errors
/// Fails if no master responds or the credentials are rejected.
pub async fn fetch_status(access: &KubeconfigFlags) -> Result<pb::ClusterStatusResponse> {
    let (_, channel) = masters_client(access).await?.connect().await.map_err(connect_error)?;
    let mut client = ClusterClient::new(channel);
    Ok(client.status(with_timeout(pb::ClusterStatusRequest {})).await.map_err(rpc_error)?.into_inner())
}

/// Fetches the cluster status from each master that responds, with that master's `host:port`. The most authoritative
/// status comes first: the latest epoch, then one that reports a leader. A single master may be partitioned from a
/// healthy majority.
///
/// # Errors
/// Fails if the credentials cannot be used.
pub async fn all_statuses(access: &KubeconfigFlags) -> Result<Vec<(String, pb::ClusterStatusResponse)>> {
    let answers = daemon::recovery::masters::ask_all(&masters_client(access).await?).await;
    Ok(answers.into_iter().map(|answer| (answer.address, answer.status)).collect())
}

/// Fetches the cluster status like [`fetch_status`]. If that master reports no leader, prefers the status of another
/// master that does.
pub async fn status_with_leader(access: &KubeconfigFlags) -> Result<pb::ClusterStatusResponse> {
    let status = fetch_status(access).await?;
    if status.leader != 0 {
        return Ok(status);
    }
    let mut access = access.clone();
    access
        .extra_masters
        .extend(status.members.iter().filter_map(|member| Some(member.member.as_ref()?.api_address.clone())));
    let best = all_statuses(&access).await?.into_iter().map(|(_, other)| other).next();
    Ok(best.filter(|other| other.leader != 0 && other.epoch >= status.epoch).unwrap_or(status))
}

/// Returns the name of the leader in a cluster status, if there is one.
pub fn leader_name(status: &pb::ClusterStatusResponse) -> Option<String> {
    let info = status.members.iter().filter_map(|member| member.member.as_ref());
    info.into_iter().find(|info| status.leader != 0 && info.id == status.leader).map(|info| info.name.clone())
}

/// Revokes the join token with this ID.
pub async fn revoke_token(access: &KubeconfigFlags, id: &str) -> Result<()> {
    let mut client = connect(access).await?;
    client.revoke_token(with_timeout(pb::RevokeTokenRequest { id: id.to_owned() })).await.map_err(rpc_error)?;
    Ok(())
}

/// Returns the request for a join token with the given roles and the default limits. `why` is its description.
pub fn token_request(master: bool, node: bool, why: &str) -> pb::CreateTokenRequest {
    let hours = if master { MASTER_TOKEN_HOURS } else { NODE_TOKEN_HOURS };
    pb::CreateTokenRequest {
        master,
        node,
        ttl_seconds: hours * 3600,
        description: why.to_owned(),
        masters_max: TOKEN_MASTERS,
        nodes_max: TOKEN_NODES,
        node_name: String::new(),
    }
}

/// Creates a join token for one machine with the given roles, which expires after `ttl`. `why` is its description.
pub async fn create_token(
    access: &KubeconfigFlags,
    master: bool,
    node: bool,
    ttl: Duration,
    why: &str,
) -> Result<String> {
    let ttl_seconds = ttl.as_secs();
    let request =
        pb::CreateTokenRequest { ttl_seconds, masters_max: 1, nodes_max: 1, ..token_request(master, node, why) };
    request_token(access, request).await
}

/// Creates the join token that `request` describes.
pub async fn request_token(access: &KubeconfigFlags, request: pb::CreateTokenRequest) -> Result<String> {
    let created = connect(access).await?.create_token(with_timeout(request)).await.map_err(rpc_error)?.into_inner();
    Ok(created.token)
}
