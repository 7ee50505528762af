//! Bootstraps a cluster's first master, and joins a machine as master, node or both. The files (`pki/`, `master.json`
//! and the administrator's kubeconfig) are written only after every other step that can fail has succeeded.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use futures::future::BoxFuture;
use rpc::pb;
use rpc::pki::{
    ApiServerSubject, CaBundles, CertificateAuthorities, CertificateLifetimes, CertifiedKeyPem, DataEncryptionKeys,
    NodeSubject, PeerSubject, PkiDir, files, kubeconfig, signing_request, unix_now,
};
use rpc::token::JoinToken;
use rpc::transport::{ByteStreamTransport, TcpTransport};

use crate::Error;
use crate::config::{BootstrapFile, api_hosts, shared_ips};
use crate::peers::port_probe;
use crate::pki::trust::CaKeySet;
use crate::pki::{key_files, local_certificates};

/// The epoch of a cluster that was never restored.
const FIRST_EPOCH: u64 = 1;
/// Raft member ID of the master that bootstraps the cluster.
pub(crate) const FIRST_MEMBER: u64 = 1;

/// Total time for which a join request that gets no response is retried.
const JOIN_TIMEOUT: Duration = Duration::from_secs(30);
const JOIN_RETRY_DELAY: Duration = Duration::from_millis(500);

/// Options for bootstrapping the first master of a new cluster.
#[derive(Clone, Debug)]
pub struct CreateClusterOptions {
    /// Data directory of the first master.
    pub data_dir: PathBuf,
    /// Path at which the administrator's kubeconfig is written.
    pub kubeconfig: PathBuf,
    /// Address (`host:port`) at which users and nodes reach the first master.
    pub advertise_api: String,
    /// Additional DNS names and IP addresses for the API serving certificate.
    pub api_names: Vec<String>,
    /// Name of the Node on this machine, if the machine also runs pods.
    pub node: Option<String>,
    /// Cluster settings, which determine the shared IP addresses in the API serving certificate.
    pub settings: control::Settings,
    /// Validity periods of the new CAs and certificates.
    pub lifetimes: CertificateLifetimes,
}

/// The identity of a newly bootstrapped cluster and of its first master.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CreateClusterResult {
    /// Randomly generated unique ID of the new cluster.
    pub cluster_id: String,
    /// The new cluster's epoch, which is always 1.
    pub epoch: u64,
    /// Raft member ID of the first master.
    pub member_id: u64,
    /// UID of the Node on this machine, if the machine also runs pods.
    pub node_uid: Option<String>,
    /// Hash of the cluster's CA certificates, which join tokens pin.
    pub pin: String,
}

/// Prepares the first master: generates IDs, CAs, certificates and a kubeconfig. Raft is initialized by the first
/// [`crate::run()`].
///
/// # Errors
/// Fails if a key cannot be generated or a file cannot be written.
pub fn create(options: &CreateClusterOptions) -> Result<CreateClusterResult, Error> {
    let now = unix_now();
    let cluster_id = uuid::Uuid::new_v4().to_string();
    // The CAs must outlast the correction of a clock that is decades behind.
    let ca_time = now.max(rpc::clock::EARLIEST_PLAUSIBLE_TIME);
    let issuers = CertificateAuthorities::create(&cluster_id, &options.lifetimes, ca_time)?;
    let dir = PkiDir::new(&options.data_dir);
    let peer = local_certificates::issue_peer(
        &issuers,
        &peer_name(&cluster_id, FIRST_EPOCH, FIRST_MEMBER),
        &options.lifetimes,
        now,
    )?;
    let api = local_certificates::issue_api(
        &issuers,
        &ApiServerSubject {
            member: FIRST_MEMBER,
            hosts: api_hosts(&options.advertise_api, &options.api_names),
            shared_ips: shared_ips(&options.settings),
        },
        &options.lifetimes,
        now,
    )?;
    let node_uid = options.node.as_ref().map(|_| uuid::Uuid::new_v4().to_string());
    let node = match (&options.node, &node_uid) {
        (Some(name), Some(uid)) => {
            let name = NodeSubject { cluster_id: cluster_id.clone(), name: name.clone(), uid: uid.clone() };
            Some(local_certificates::issue_node(&issuers, &name, &options.lifetimes, now)?)
        }
        _ => None,
    };
    dir.write_authorities(&issuers)?;
    dir.write_data_keys(&DataEncryptionKeys::generate()?)?;
    dir.write_credential(files::PEER, &peer)?;
    dir.write_credential(files::API, &api)?;
    if let Some(node) = node {
        dir.write_credential(files::NODE, &node)?;
    }
    let file =
        BootstrapFile { cluster_id: cluster_id.clone(), member_id: FIRST_MEMBER, members: Vec::new(), started: false };
    file.save(&options.data_dir)?;
    write_kubeconfig(
        &options.data_dir,
        &options.kubeconfig,
        &[server("hactl", &options.advertise_api)],
        &options.lifetimes,
    )?;
    let pin = issuers.bundles().pin()?;
    Ok(CreateClusterResult { cluster_id, epoch: FIRST_EPOCH, member_id: FIRST_MEMBER, node_uid, pin })
}

/// Options for joining this machine to an existing cluster as master, node or both.
#[derive(Clone, Debug)]
pub struct ClusterJoinOptions {
    /// Data directory into which the certificates and `master.json` are written.
    pub data_dir: PathBuf,
    /// API address (`host:port`) of any master of the cluster.
    pub address: String,
    /// The join token, as printed by `hactl cluster token create`.
    pub token: String,
    /// The new master's name and addresses, if the machine joins as a master.
    pub master: Option<MasterJoinOptions>,
    /// The Node name, if the machine joins as a node.
    pub node: Option<String>,
    /// The hactl version of the joining machine.
    pub version: String,
    /// A random value that stays the same across retries, by which the masters recognize a repeated join.
    pub nonce: String,
    /// Name or member ID of the dead master that this machine replaces, if any.
    pub replaces: Option<String>,
    /// The highest cluster epoch that this machine knows; 0 if it knows none.
    pub epoch: u64,
}

/// The name and addresses of a machine that joins as a master.
#[derive(Clone, Debug)]
pub struct MasterJoinOptions {
    /// Name of the joining master.
    pub name: String,
    /// Address (`host:port`) at which users and nodes reach the joining master.
    pub advertise_api: String,
    /// Address (`host:port`) at which other masters reach the joining master.
    pub advertise_peer: String,
    /// Path at which the administrator's kubeconfig is written.
    pub kubeconfig: PathBuf,
}

/// The identity and cluster settings that a machine receives when it joins.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClusterJoinResult {
    /// Unique ID of the cluster that the machine joined.
    pub cluster_id: String,
    /// Current epoch of the cluster.
    pub epoch: u64,
    /// API addresses (`host:port`) of all masters.
    pub masters: Vec<String>,
    /// The allocated Raft member ID, if the machine joined as a master.
    pub member_id: Option<u64>,
    /// The UID of the new Node, if the machine joined as a node.
    pub node_uid: Option<String>,
    /// The cluster-wide settings, keyed by name (`docs/reference/settings.md`).
    pub settings: std::collections::BTreeMap<String, String>,
}

/// Joins a cluster: verifies it against the token's CA pin, obtains signed certificates and writes them. A new master
/// becomes a learner and then a voter when it first runs.
///
/// # Errors
/// The error names the cause and the remedy. Nothing is written if the request fails. `Error::ResponseLost` means that
/// the cluster may have registered the machine anyway.
pub fn join(options: &ClusterJoinOptions) -> BoxFuture<'_, Result<ClusterJoinResult, Error>> {
    join_instance(options, None)
}

/// Joins a cluster like [`join`]. With `cloud`, the request carries a proof of this machine's instance identity in that
/// cloud.
///
/// # Errors
/// Fails like [`join`], or with [`Error::Invalid`] if the metadata server provides no proof.
pub fn join_instance<'a>(
    options: &'a ClusterJoinOptions,
    cloud: Option<&'a control::CloudSettings>,
) -> BoxFuture<'a, Result<ClusterJoinResult, Error>> {
    Box::pin(async move {
        let token = JoinToken::parse(&options.token).map_err(|cause| Error::Invalid(cause.to_string()))?;
        let instance_identity = match cloud {
            Some(settings) => cloud::identity::prove(settings, &cloud::identity::challenge(&token.pin, &options.nonce))
                .await
                .map_err(|problem| Error::Invalid(format!("cannot get this machine's instance identity: {problem}")))?,
            None => String::new(),
        };
        let (peer_key, peer_csr) = signing_request()?;
        let (api_key, api_csr) = signing_request()?;
        let (node_key, node_csr) = signing_request()?;
        let master = options.master.as_ref();
        let request = pb::JoinRequest {
            token_id: token.id.clone(),
            token_secret: token.secret.clone(),
            master: master.is_some(),
            node: options.node.is_some(),
            name: options.node.clone().or_else(|| master.map(|m| m.name.clone())).unwrap_or_default(),
            member_name: master.map(|m| m.name.clone()).unwrap_or_default(),
            peer_address: master.map(|m| m.advertise_peer.clone()).unwrap_or_default(),
            api_address: master.map(|m| m.advertise_api.clone()).unwrap_or_default(),
            peer_csr_pem: if master.is_some() { peer_csr } else { String::new() },
            api_csr_pem: if master.is_some() { api_csr } else { String::new() },
            node_csr_pem: if options.node.is_some() { node_csr } else { String::new() },
            version: options.version.clone(),
            nonce: options.nonce.clone(),
            replaces: options.replaces.clone().unwrap_or_default(),
            epoch: options.epoch,
            tunnel_probe_address: String::new(),
            master_outer_address: String::new(),
            instance_identity,
            wire_version: rpc::version::WIRE,
            wire_needs: rpc::version::OLDEST,
        };
        let call = |mut client: JoinGrpcClient| {
            let request = request.clone();
            async move { client.join(request).await }
        };
        let response = call_with_retries(options, &token, call).await?;
        if response.epoch < options.epoch {
            return Err(Error::Rejected(stale_epoch_message(response.epoch, options.epoch)));
        }
        // These CAs came over the verified connection and may be newer than those that the token pins.
        let bundles = CaBundles {
            peer: response.peer_issuer_pem.clone(),
            node: response.node_issuer_pem.clone(),
            client: response.client_issuer_pem.clone(),
        };
        let dir = PkiDir::new(&options.data_dir);
        if let Some(master) = master {
            let parse = |json: &[u8]| {
                serde_json::from_slice::<[String; 3]>(json)
                    .map_err(|cause| Error::Rejected(format!("the master's response is invalid: {cause}")))
            };
            let previous =
                if response.previous_secrets.is_empty() { None } else { Some(parse(&response.previous_secrets)?) };
            let cas = CaKeySet { bundles, keys: parse(&response.master_secrets)?, next: None, previous };
            key_files::write(&dir, &cas, &DataEncryptionKeys::from_json(&response.data_keys)?)?;
            dir.write_credential(files::PEER, &credential(&response.peer_certificate_pem, peer_key))?;
            dir.write_credential(files::API, &credential(&response.api_certificate_pem, api_key))?;
            let file = BootstrapFile {
                cluster_id: response.cluster_id.clone(),
                member_id: response.member_id,
                members: response.members.into_iter().map(Into::into).collect(),
                started: false,
            };
            file.save(&options.data_dir)?;
            super::fence::remove_damaged_marker(&options.data_dir)?;
            let mut servers = vec![server("hactl", &master.advertise_api)];
            servers.extend(response.api_addresses.iter().map(|address| server(&format!("hactl-{address}"), address)));
            write_kubeconfig(&options.data_dir, &master.kubeconfig, &servers, &CertificateLifetimes::default())?;
        } else if options.epoch == 0 {
            // Otherwise this is a master that adds a node, and its bundles must keep matching its keys.
            dir.write_bundles(&bundles)?;
        }
        if options.node.is_some() {
            dir.write_credential(files::NODE, &credential(&response.node_certificate_pem, node_key))?;
        }
        let settings = response.settings.into_iter().collect();
        Ok(ClusterJoinResult {
            cluster_id: response.cluster_id,
            epoch: response.epoch,
            masters: response.api_addresses,
            member_id: master.map(|_| response.member_id),
            node_uid: options.node.as_ref().map(|_| response.node_uid),
            settings,
        })
    })
}

/// Checks, before a master joins, that it and the other masters can reach each other's peer port. Listens on
/// `listen_peer` (`host:port`) meanwhile. Changes nothing, here or in the cluster.
///
/// # Errors
/// `Error::Rejected` names the closed port and the direction. Other errors are those of [`join`].
pub fn check_peer_ports<'a>(options: &'a ClusterJoinOptions, listen_peer: &'a str) -> BoxFuture<'a, Result<(), Error>> {
    Box::pin(async move {
        let UnreachablePeerPorts { incoming, outgoing } = closed_peer_ports(options, listen_peer).await?;
        let closed = Vec::from_iter(incoming.into_iter().chain(outgoing));
        if closed.is_empty() {
            Ok(())
        } else {
            Err(Error::Rejected(format!("{}. Nothing was changed", closed.join("; "))))
        }
    })
}

/// The peer ports that a joining master found to be unreachable, each as a message with cause and remedy.
#[derive(Debug, Default)]
pub struct UnreachablePeerPorts {
    /// Set if the cluster cannot reach the joining master's peer port.
    pub incoming: Option<String>,
    /// One message for each member whose peer port the joining master cannot reach.
    pub outgoing: Vec<String>,
}

/// Asks a master to verify the token, probe the addresses that are set in `probes` and describe the cluster. Changes
/// nothing.
///
/// # Errors
/// Fails like [`join`].
pub fn probe(
    options: &ClusterJoinOptions,
    probes: pb::JoinRequest,
) -> BoxFuture<'_, Result<pb::CheckPeerPortResponse, Error>> {
    Box::pin(async move {
        let token = JoinToken::parse(&options.token).map_err(|cause| Error::Invalid(cause.to_string()))?;
        let request = pb::JoinRequest {
            token_id: token.id.clone(),
            token_secret: token.secret.clone(),
            master: options.master.is_some(),
            node: options.node.is_some(),
            name: options.node.clone().unwrap_or_default(),
            member_name: options.master.as_ref().map(|master| master.name.clone()).unwrap_or_default(),
            wire_version: rpc::version::WIRE,
            wire_needs: rpc::version::OLDEST,
            ..probes
        };
        let call = |mut client: JoinGrpcClient| {
            let request = request.clone();
            async move { client.check_peer_port(request).await }
        };
        call_with_retries(options, &token, call).await
    })
}

/// Probes the peer ports like [`check_peer_ports`], and returns the closed ones instead of an error.
///
/// # Errors
/// Fails like [`join`], or with [`Error::Port`] if `listen_peer` is in use.
pub fn closed_peer_ports<'a>(
    options: &'a ClusterJoinOptions,
    listen_peer: &'a str,
) -> BoxFuture<'a, Result<UnreachablePeerPorts, Error>> {
    Box::pin(async move {
        // Port 0 is chosen only when the master starts.
        let Some(master) = options.master.as_ref().filter(|master| !master.advertise_peer.ends_with(":0")) else {
            return Ok(UnreachablePeerPorts::default());
        };
        let _listener = TcpTransport.listen(listen_peer).await.map_err(|source| Error::Port {
            what: "peer",
            setting: "listen-peer",
            address: listen_peer.to_owned(),
            source,
        })?;
        let probes = pb::JoinRequest { peer_address: master.advertise_peer.clone(), ..Default::default() };
        let response = probe(options, probes).await?;
        let mut incoming = None;
        if !response.error.is_empty() {
            incoming = Some(format!(
                "the master at {} cannot connect to this machine's peer port {} ({}): allow incoming TCP port {} here, or correct \
                 --advertise",
                options.address,
                master.advertise_peer,
                response.error,
                port_probe::port(&master.advertise_peer)
            ));
        }
        let probes = response.reachable_members.iter().map(|pb::MemberInfo { name, peer_address, .. }| async move {
            let reason = port_probe::connect(peer_address).await.err()?;
            let port = port_probe::port(peer_address);
            Some(format!(
                "this machine cannot connect to the peer port {peer_address} of master {name} ({reason}): allow TCP port {port} from \
                 here to there"
            ))
        });
        Ok(UnreachablePeerPorts {
            incoming,
            outgoing: futures::future::join_all(probes).await.into_iter().flatten().collect(),
        })
    })
}

/// Returns the error message for a joining machine that knows a later epoch than the master that it contacted.
pub(crate) fn stale_epoch_message(epoch: u64, known: u64) -> String {
    format!(
        "the cluster moved to epoch {known}, as this machine knows, and the master that was asked is of epoch {epoch}: stop that one, and \
         ask a master of the later epoch"
    )
}

/// Removes the address from the cause of a connection error, whose message names it already.
fn without_repeated_address(error: rpc::join::JoinConnectError) -> rpc::join::JoinConnectError {
    match error {
        rpc::join::JoinConnectError::Unreachable { address, cause } => {
            let cause = cause.trim_start_matches(format!("{address}: ").as_str());
            let cause = cause.replace(format!("{address} did not answer").as_str(), "no response");
            rpc::join::JoinConnectError::Unreachable { address, cause }
        }
        other => other,
    }
}

type JoinGrpcClient = pb::cluster_client::ClusterClient<tonic::transport::Channel>;

/// Retries a join call until a response arrives or the timeout expires. Retries are safe, because the masters recognize
/// the machine's nonce.
async fn call_with_retries<T, F>(
    options: &ClusterJoinOptions,
    token: &JoinToken,
    call: impl Fn(JoinGrpcClient) -> F,
) -> Result<T, Error>
where
    F: Future<Output = Result<tonic::Response<T>, tonic::Status>>,
{
    let mut lost = None;
    let since = Instant::now();
    while since.elapsed() < JOIN_TIMEOUT {
        let channel = match (rpc::join::connect(&options.address, token).await, lost.take()) {
            (Ok((channel, _)), _) => channel,
            (Err(_), Some(lost)) => return Err(lost),
            (Err(error), None) => return Err(without_repeated_address(error).into()),
        };
        match call(JoinGrpcClient::new(channel)).await {
            Ok(response) => return Ok(response.into_inner()),
            Err(status) => match status.code() {
                tonic::Code::Unavailable
                | tonic::Code::DeadlineExceeded
                | tonic::Code::Cancelled
                | tonic::Code::Unknown
                | tonic::Code::Internal => lost = Some(Error::ResponseLost(status.message().to_owned())),
                _ => return Err(Error::Rejected(status.message().to_owned())),
            },
        }
        tokio::time::sleep(JOIN_RETRY_DELAY).await;
    }
    Err(lost.unwrap_or_else(|| Error::ResponseLost("no response".to_owned())))
}

/// Returns the API addresses (`host:port`) of the masters that a stopped or damaged master last knew, or an empty list
/// if that record is lost too. Blocks.
pub fn last_known_masters(data_dir: &Path) -> Vec<String> {
    consensus::recovery::members(data_dir).into_iter().map(|member| member.api_address).collect()
}

/// Issues a new administrator certificate with this master's client CA and writes a kubeconfig for `servers`.
///
/// # Errors
/// Fails if the data directory is not a master's, or the file cannot be written.
pub fn write_kubeconfig(
    data_dir: &Path,
    path: &Path,
    servers: &[kubeconfig::KubeconfigServer],
    lifetimes: &CertificateLifetimes,
) -> Result<(), Error> {
    let issuers = PkiDir::new(data_dir).authorities()?;
    let credential = kubeconfig::admin_credential(&issuers, lifetimes, unix_now())?;
    let bundles: CaBundles = issuers.bundles();
    Ok(kubeconfig::write(path, kubeconfig::ADMIN_USER, servers, &credential, &bundles)?)
}

fn server(context: &str, address: &str) -> kubeconfig::KubeconfigServer {
    kubeconfig::KubeconfigServer { context: context.to_owned(), url: format!("https://{address}"), tls_name: None }
}

fn credential(certificate_pem: &str, key_pem: String) -> CertifiedKeyPem {
    CertifiedKeyPem { certificate_pem: certificate_pem.to_owned(), key_pem }
}

fn peer_name(cluster_id: &str, epoch: u64, member: u64) -> PeerSubject {
    PeerSubject { cluster_id: cluster_id.to_owned(), epoch, member }
}
