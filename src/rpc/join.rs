//! The joiner's half of trust on first use: fetch the issuers over an unverified connection, compare them with the
//! token's pin, and only then connect again, verified by them. The secret travels on the second connection alone.

use std::sync::Arc;
use std::time::Duration;

use tokio_util::sync::CancellationToken;
use tonic::transport::Channel;

use crate::channel::Target;
use crate::http_proxy::{Connector, ProxyFirst, ProxyRules};
use crate::pb::cluster_client::ClusterClient;
use crate::pb::{IssuersRequest, IssuersResponse};
use crate::pki::Bundles;
use crate::tls;
use crate::token::Token;
use crate::transport::{Tcp, Transport};

const CONNECT_LIMIT: Duration = Duration::from_secs(10);
const KEEP_ALIVE: Duration = Duration::from_secs(10);

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error(
        "cannot reach a master at {address}: {cause}; check the address (host:port of the API, 6443 unless changed) and firewalls between"
    )]
    Unreachable { address: String, cause: String },
    #[error(
        "{address} is not a master of the cluster this token was made for (its issuers differ from the token's pin); the secret was \
         not sent. Check the address, and take a token of that cluster from `hactl cluster token create`"
    )]
    WrongCluster { address: String },
    #[error(
        "the cluster at {address} has other issuers than when this token was made (`hactl cluster certs rotate-issuers`), so the token \
         proves it no longer; the secret was not sent. Make a new one with `hactl cluster token create` and revoke this one"
    )]
    OtherIssuers { address: String },
    #[error(transparent)]
    Pki(#[from] crate::pki::Error),
}

/// A verified channel to the master at `address`, and the issuers that the token pins.
///
/// # Errors
/// [`Error::WrongCluster`] or [`Error::OtherIssuers`] before anything secret is sent. Which of the two rests on the word of
/// whoever answers there.
pub async fn connect(address: &str, token: &Token) -> Result<(Channel, Bundles), Error> {
    let (bundles, shown) =
        unverified(Arc::new(Tcp), address, IssuersRequest { token_id: token.id.clone(), pin: token.pin.clone() })
            .await?;
    if bundles.pin().ok().as_deref() != Some(token.pin.as_str()) {
        let address = address.to_owned();
        return Err(if shown.token_known { Error::OtherIssuers { address } } else { Error::WrongCluster { address } });
    }
    Ok((dial(Arc::new(Tcp), address, tls::api_client(&bundles.client, None)?).await?, bundles))
}

async fn dial(transport: Arc<dyn Transport>, address: &str, tls: Arc<rustls::ClientConfig>) -> Result<Channel, Error> {
    let target = Target {
        transport,
        tls: tls.into(),
        address: address.to_owned(),
        name: tls::API_NAME.to_owned(),
        connect_limit: CONNECT_LIMIT,
        keep_alive: KEEP_ALIVE,
        bulk: false,
        severed: CancellationToken::new(),
    };
    target.connect().await.map_err(|cause| Error::Unreachable { address: address.to_owned(), cause: cause.to_string() })
}

async fn unverified(
    transport: Arc<dyn Transport>,
    address: &str,
    request: IssuersRequest,
) -> Result<(Bundles, IssuersResponse), Error> {
    let shown = ClusterClient::new(dial(transport, address, tls::unverified_client()?).await?).issuers(request).await;
    let shown = shown
        .map_err(|status| Error::Unreachable { address: address.to_owned(), cause: status.message().to_owned() })?
        .into_inner();
    let [peer, node, client] =
        [&shown.peer_issuer_pem, &shown.node_issuer_pem, &shown.client_issuer_pem].map(String::clone);
    Ok((Bundles { peer, node, client }, shown))
}

/// In the data dir of a first master that a cloud has started: what [`to_founder`] gave.
pub const FOUNDER_FILE: &str = "founder";

/// The certificate of whoever had the cluster made, sealed together with the issuers by the secret that they sent along. Anybody may
/// see it: their key has never left them.
///
/// # Errors
/// When the issuers are damaged.
pub fn to_founder(secret: &str, certificate_pem: &str, bundles: &Bundles) -> Result<String, Error> {
    Ok(format!("{}\n{certificate_pem}", crate::token::seal(secret, &format!("{} {certificate_pem}", bundles.pin()?))))
}

/// Fetches that certificate, and the issuers.
///
/// # Errors
/// [`Error::WrongCluster`] when whoever answers has not the secret.
pub async fn as_founder(address: &str, secret: &str) -> Result<(String, Bundles), Error> {
    // The founder is a workstation, which may reach the cloud only through a proxy.
    let transport = Arc::new(ProxyFirst(Connector::new(ProxyRules::from_env())));
    let (bundles, shown) = unverified(transport, address, IssuersRequest::default()).await?;
    let (_, certificate) = shown.founder.split_once('\n').unwrap_or_default();
    if to_founder(secret, certificate, &bundles)? != shown.founder {
        return Err(Error::WrongCluster { address: address.to_owned() });
    }
    Ok((certificate.to_owned(), bundles))
}
