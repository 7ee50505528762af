//! The joining machine's side of the trust bootstrap, like kubeadm's token discovery. It fetches the CA certificates
//! over an unverified connection, compares them with the token's pin, and then reconnects with verification. The secret
//! is sent only on the second connection.

use std::sync::Arc;
use std::time::Duration;

use tokio_util::sync::CancellationToken;
use tonic::transport::Channel;

use crate::channel::{GrpcChannelConfig, PING_INTERVAL};
use crate::http_proxy::{FallbackTransport, HttpProxyConnector, HttpProxyRules};
use crate::pb::cluster_client::ClusterClient;
use crate::pb::{IssuersRequest, IssuersResponse};
use crate::pki::CaBundles;
use crate::tls;
use crate::token::JoinToken;
use crate::transport::{ByteStreamTransport, TcpTransport};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
const KEEP_ALIVE: Duration = Duration::from_secs(10);

/// A failure to open a verified connection to the cluster that a machine wants to join.
#[derive(Debug, thiserror::Error)]
pub enum JoinConnectError {
    #[error(
        "cannot reach a master at {address}: {cause}; check the address (host:port of the API, 6443 unless changed) and firewalls between"
    )]
    /// No master responded at the address.
    Unreachable {
        /// The API address (`host:port`) that was contacted.
        address: String,
        /// The reason why the connection failed.
        cause: String,
    },
    #[error(
        "{address} is not a master of the cluster this token was made for, or the token is older than that cluster's \
         last `hactl cluster rotate-credentials` (its CAs differ from the token's pin); the secret was not sent. Check \
         the address, and create a new token with `hactl cluster token create`"
    )]
    /// The server's CA certificates do not match the token's pin, and it does not know the token. A rotation of all
    /// credentials also deletes the tokens, so its cluster cannot be told from another.
    WrongCluster {
        /// The API address (`host:port`) that was contacted.
        address: String,
    },
    #[error(
        "the cluster at {address} has rotated its CAs since this token was created (`hactl cluster certs rotate-issuers`), so the token \
         is outdated; the secret was not sent. Create a new one with `hactl cluster token create` and revoke this one"
    )]
    /// The server knows the token, but its CAs have been rotated since the token was created.
    AuthoritiesRotated {
        /// The API address (`host:port`) that was contacted.
        address: String,
    },
    /// The master and this build have no wire protocol version in common.
    #[error("{0}. Nothing was changed; see docs/guides/upgrades.md#oldest-supported-build")]
    Incompatible(crate::version::VersionMismatch),
    /// A CA certificate is malformed, or TLS cannot be set up.
    #[error(transparent)]
    Pki(#[from] crate::pki::PkiError),
}

/// Returns a verified channel to the master at `address`, and the CA certificates that the token pins.
///
/// # Errors
/// Returns `WrongCluster`, `AuthoritiesRotated` or `Incompatible` before anything secret is sent. The choice between
/// them relies on the unverified server's response.
pub async fn connect(address: &str, token: &JoinToken) -> Result<(Channel, CaBundles), JoinConnectError> {
    let (bundles, response) = fetch_ca_bundles(
        Arc::new(TcpTransport),
        address,
        IssuersRequest { token_id: token.id.clone(), pin: token.pin.clone() },
    )
    .await?;
    if bundles.pin().ok().as_deref() != Some(token.pin.as_str()) {
        let address = address.to_owned();
        return Err(if response.token_known {
            JoinConnectError::AuthoritiesRotated { address }
        } else {
            JoinConnectError::WrongCluster { address }
        });
    }
    crate::version::check(&format!("the master at {address}"), response.wire_version, response.wire_needs)
        .map_err(JoinConnectError::Incompatible)?;
    Ok((dial(Arc::new(TcpTransport), address, tls::api_client(&bundles.client, None)?).await?, bundles))
}

/// Returns the time of the master at `address` in Unix milliseconds. The server is not verified, so the result is only
/// fit for diagnosis.
///
/// # Errors
/// Fails if no master responds at the address.
pub async fn unverified_time_ms(address: &str) -> Result<i64, JoinConnectError> {
    let (_, response) = fetch_ca_bundles(Arc::new(TcpTransport), address, IssuersRequest::default()).await?;
    Ok(response.unix_ms)
}

async fn dial(
    transport: Arc<dyn ByteStreamTransport>,
    address: &str,
    tls: Arc<rustls::ClientConfig>,
) -> Result<Channel, JoinConnectError> {
    let target = GrpcChannelConfig {
        transport,
        tls: tls.into(),
        address: address.to_owned(),
        name: tls::API_NAME.to_owned(),
        connect_timeout: CONNECT_TIMEOUT,
        ping_interval: PING_INTERVAL,
        keep_alive: KEEP_ALIVE,
        bulk: false,
        cancel: CancellationToken::new(),
    };
    target
        .connect()
        .await
        .map_err(|cause| JoinConnectError::Unreachable { address: address.to_owned(), cause: cause.to_string() })
}

async fn fetch_ca_bundles(
    transport: Arc<dyn ByteStreamTransport>,
    address: &str,
    request: IssuersRequest,
) -> Result<(CaBundles, IssuersResponse), JoinConnectError> {
    let response =
        ClusterClient::new(dial(transport, address, tls::unverified_client()?).await?).issuers(request).await;
    let response = response
        .map_err(|status| JoinConnectError::Unreachable {
            address: address.to_owned(),
            cause: status.message().to_owned(),
        })?
        .into_inner();
    let [peer, node, client] =
        [&response.peer_issuer_pem, &response.node_issuer_pem, &response.client_issuer_pem].map(String::clone);
    Ok((CaBundles { peer, node, client }, response))
}

/// Name of the file that holds the result of [`sign_founder_certificate`], in the data directory of a first master that
/// was started in a cloud.
pub const FOUNDER_FILE: &str = "founder";

/// Returns the certificate of the user who created the cluster, preceded by an HMAC over it and the CA pin, keyed with
/// that user's `secret`. The result may be public, because the private key never left the user.
///
/// # Errors
/// Fails if a CA bundle is malformed.
pub fn sign_founder_certificate(
    secret: &str,
    certificate_pem: &str,
    bundles: &CaBundles,
) -> Result<String, JoinConnectError> {
    Ok(format!(
        "{}\n{certificate_pem}",
        crate::token::hmac_hex(secret, &format!("{} {certificate_pem}", bundles.pin()?))
    ))
}

/// Fetches the cluster creator's certificate and the CA certificates from a new cluster, and verifies them with
/// `secret`.
///
/// # Errors
/// Returns `WrongCluster` if the server does not know the secret.
pub async fn fetch_founder_certificate(address: &str, secret: &str) -> Result<(String, CaBundles), JoinConnectError> {
    // The cluster is created from a workstation, which may reach the cloud only through a proxy.
    let transport = Arc::new(FallbackTransport(HttpProxyConnector::new(HttpProxyRules::from_env())));
    let (bundles, response) = fetch_ca_bundles(transport, address, IssuersRequest::default()).await?;
    let (_, certificate) = response.founder.split_once('\n').unwrap_or_default();
    if sign_founder_certificate(secret, certificate, &bundles)? != response.founder {
        return Err(JoinConnectError::WrongCluster { address: address.to_owned() });
    }
    Ok((certificate.to_owned(), bundles))
}
