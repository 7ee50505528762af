//! The calls with which a machine that is being repaired asks the cluster's masters.

use std::path::Path;
use std::time::Duration;

use futures::future::BoxFuture;
use master::snapshot::{DecryptedSnapshot, MasterKey};
use rpc::client::FailoverClient;
use rpc::pb;
use rpc::pb::cluster_client::ClusterClient;
use rpc::pki::{self, CertificateAuthorities};

use super::aside;
use crate::error::{ErrorContextExt, Result};
use crate::installation::Installation;

/// Timeout of one call, and for each part of a snapshot.
const CALL_TIMEOUT: Duration = Duration::from_secs(15);
const TOKEN_TTL: Duration = Duration::from_secs(600);

/// What one master says about the cluster.
#[derive(Clone, Debug, Default)]
pub struct Answer {
    /// The `host:port` at which it was asked.
    pub address: String,
    /// Its status.
    pub status: pb::ClusterStatusResponse,
}

impl Answer {
    /// Returns the name of the leader that this master follows, if it has one.
    pub fn leader(&self) -> Option<&str> {
        let mut members = self.status.members.iter().filter_map(|member| member.member.as_ref());
        members.find(|info| self.status.leader != 0 && info.id == self.status.leader).map(|info| info.name.as_str())
    }
}

/// Returns the API address of every master that this machine has recorded, including those from before an interrupted
/// restore or recovery. Blocks.
pub fn known_addresses(data_dir: &Path, current: &Installation) -> Vec<String> {
    let mut all = Vec::from_iter(master::successor(data_dir));
    if data_dir.join("kubelet").exists() {
        all.extend(kubelet::checkpointed_masters(data_dir));
    }
    all.extend(current.node.iter().flat_map(|node| node.masters.clone()));
    for dir in [data_dir, &aside::path(data_dir, current)].into_iter().filter(|dir| dir.exists()) {
        all.extend(master::last_known_masters(dir));
        all.extend(master::membership::epoch::masters_before_recovery(dir));
    }
    all.sort();
    all.dedup();
    all
}

/// Returns a client with a new administrator's certificate of these CAs.
pub(super) fn admin_client(issuers: &CertificateAuthorities, addresses: Vec<String>) -> Result<FailoverClient> {
    let tls = || {
        let credential = pki::kubeconfig::admin_credential(issuers, &Default::default(), pki::unix_now())?;
        let certificate = rpc::tls::ReloadableCertificate::new(&credential, "the administrator's certificate")?;
        rpc::tls::api_client(&issuers.bundles().client, Some(&certificate))
    };
    Ok(FailoverClient::new(addresses, tls().context("cannot issue a certificate")?))
}

/// Asks each master, and returns the answers of those that respond. The most authoritative comes first: the latest
/// epoch, then one that reports a leader. A single master may be partitioned from a healthy majority.
pub fn ask_all(masters: &FailoverClient) -> BoxFuture<'_, Vec<Answer>> {
    Box::pin(async move {
        let addresses = masters.addresses();
        let calls = addresses.iter().map(|address| async move {
            let mut client = ClusterClient::new(masters.connect_to(address).await.ok()?);
            let status = client.status(with_timeout(pb::ClusterStatusRequest {})).await.ok()?.into_inner();
            Some(Answer { address: address.clone(), status })
        });
        let mut answers = Vec::from_iter(futures::future::join_all(calls).await.into_iter().flatten());
        answers.sort_by_key(|answer| std::cmp::Reverse((answer.status.epoch, answer.status.leader != 0)));
        answers
    })
}

/// Returns the addresses at which a master completes a TLS handshake with a machine that trusts `client_issuer_pem`.
pub(super) async fn reachable(client_issuer_pem: &str, addresses: Vec<String>) -> Result<Vec<String>> {
    let tls = rpc::tls::api_client(client_issuer_pem, None).context("cannot use the issuers")?;
    let client = &FailoverClient::new(addresses.clone(), tls);
    let probes =
        addresses.into_iter().map(|address| async move { client.connect_to(&address).await.ok().map(|_| address) });
    Ok(futures::future::join_all(probes).await.into_iter().flatten().collect())
}

/// Creates a join token for one master on the master at `address`.
///
/// # Errors
/// Fails if that master does not respond, or has no leader.
pub fn create_token<'a>(masters: &'a FailoverClient, address: &'a str) -> BoxFuture<'a, Result<String>> {
    Box::pin(async move {
        const FAILED: &str = "cannot create a token";
        let mut client = ClusterClient::new(masters.connect_to(address).await.context(FAILED)?);
        let request = pb::CreateTokenRequest {
            master: true,
            ttl_seconds: TOKEN_TTL.as_secs(),
            masters_max: 1,
            description: "for a master that rejoins".into(),
            ..Default::default()
        };
        Ok(client.create_token(with_timeout(request)).await.map_err(message).context(FAILED)?.into_inner().token)
    })
}

/// Reads the current state from the master at `address`, as a snapshot that `key` opens.
pub(super) async fn fetch_state(masters: &FailoverClient, address: &str, key: MasterKey) -> Result<DecryptedSnapshot> {
    const FAILED: &str = "cannot read the cluster's current state";
    let mut client = ClusterClient::new(masters.connect_to(address).await.context(FAILED)?);
    let response = tokio::time::timeout(CALL_TIMEOUT, client.save_snapshot(pb::SaveSnapshotRequest {})).await;
    let mut parts = response.context(FAILED)?.map_err(message).context(FAILED)?.into_inner();

    let mut file = Vec::new();
    while let Some(part) =
        tokio::time::timeout(CALL_TIMEOUT, parts.message()).await.context(FAILED)?.map_err(message).context(FAILED)?
    {
        file.extend_from_slice(&part.data);
    }
    let opened = base::task::blocking(move || master::snapshot::open_on_master(&mut file.as_slice(), &key)).await;
    opened.context(FAILED)?.ok_or("that master has other keys, or an older hactl").context(FAILED)
}

fn message(status: tonic::Status) -> String {
    status.message().to_owned()
}

fn with_timeout<T>(message: T) -> tonic::Request<T> {
    let mut request = tonic::Request::new(message);
    request.set_timeout(CALL_TIMEOUT);
    request
}
