//! Selects the master that serves the console, and replaces it when it dies, hangs or is not ready.
//!
//! All requests and streams use one master, whose `/readyz` is polled while a browser is connected. Only such probes
//! reveal a machine that was powered off, because its connections stay open.
//!
//! **Invariant:** a server other than the kubeconfig's own is used only if the kubeconfig's certificate authority has
//! issued it a master's certificate. Probes carry no token.

use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use base::dial::first_success;
use futures::FutureExt;
use futures::future::BoxFuture;
use http::{Request, Response, StatusCode, Uri};
use http_body_util::BodyExt;
use hyper_util::rt::TokioExecutor;
use kube::client::middleware::AuthLayer;
use kube::client::{Body, ConfigExt};
use parking_lot::{Mutex, MutexGuard};
use rpc::http_proxy::HttpProxyConnector;
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tower::{BoxError, ServiceBuilder};

use crate::cli::client::api;
use crate::cli::client::credentials::{url_host_port, wrong_cluster_hint};
use crate::cli::output::{note, print_warning, printable};

const PROBE_INTERVAL: Duration = Duration::from_millis(250);
/// Least time between two probes, however many requests fail.
const MIN_PROBE_INTERVAL: Duration = Duration::from_millis(20);
/// Time for which the selected master's probe runs alone. After it, the first master that responds is selected.
const HEAD_START: Duration = Duration::from_millis(750);
/// Timeout of a probe, including its connection.
const PROBE_TIMEOUT: Duration = Duration::from_secs(4);
/// Time that a master which is not ready gets to recover, so that an election does not interrupt its streams.
const UNREADY_GRACE: Duration = Duration::from_millis(300);
/// Delay of the probe of an address that is not a master's own, so that those are preferred.
const INDIRECT_DELAY: Duration = Duration::from_millis(250);
/// Interval at which the masters' addresses are read again.
const DISCOVERY_INTERVAL: Duration = Duration::from_secs(5);
/// Maximum number of addresses that are taken from a master.
const MAX_LEARNED_ADDRESSES: usize = 16;

/// Sends a request without a token, and returns the status of the response.
type AnonymousSender = Box<dyn Fn(Request<Body>) -> BoxFuture<'static, Result<StatusCode>> + Send + Sync>;

/// The clients for the servers that are verified by one name. They take absolute URLs and share their connections.
struct MasterClients {
    authenticated: kube::Client,
    /// Probes must neither wait for a credential plugin nor run it again and again.
    anonymous: AnonymousSender,
}

impl MasterClients {
    fn new(config: &kube::Config, connector: HttpProxyConnector, auth: Option<&AuthLayer>) -> Result<Self> {
        let connector = config.rustls_https_connector_with_connector(connector).context(api::TLS_FAILED)?;
        let http = hyper_util::client::legacy::Client::builder(TokioExecutor::new()).build::<_, Body>(connector);
        let service = ServiceBuilder::new()
            .option_layer(auth)
            .layer(config.extra_headers_layer()?)
            .map_err(BoxError::from)
            .service(http.clone());
        let anonymous = move |request: Request<Body>| -> BoxFuture<'static, Result<StatusCode>> {
            let response = http.request(request);
            async move {
                let (parts, mut body) = response.await?.into_parts();
                // Reading the body lets the next probe use the same connection.
                while let Some(frame) = body.frame().await {
                    frame?;
                }
                Ok::<_, anyhow::Error>(parts.status)
            }
            .boxed()
        };
        Ok(Self { authenticated: kube::Client::new(service, "default"), anonymous: Box::new(anonymous) })
    }
}

/// The master that currently serves the console.
#[derive(Clone)]
pub struct SelectedMaster {
    /// Its `host:port`.
    pub address: String,
    /// Cancelled when another master is selected.
    pub replaced: CancellationToken,
}

struct MasterSelection {
    selected: SelectedMaster,
    /// The masters' own addresses, as a master last reported them.
    learned: Vec<String>,
}

/// Knows the masters of one cluster, and keeps one that works selected.
pub struct MasterSelector {
    /// The URL of the context's server, without a final slash.
    server_url: String,
    /// The `host:port` of the context's server, followed by the other addresses in the kubeconfig.
    configured: Vec<String>,
    server_clients: MasterClients,
    /// The clients for all other addresses. `None` if the kubeconfig gives no means to verify them.
    other_clients: Option<MasterClients>,
    selection: Mutex<MasterSelection>,
    suspected: Notify,
    /// Notified after each check of the selected master.
    checked: Notify,
}

impl MasterSelector {
    /// Creates a selector that begins with the server of `config`, and also knows `addresses` (`host:port`). It runs
    /// the kubeconfig's credential plugin, if there is one.
    ///
    /// # Errors
    /// Fails if the credentials cannot be used.
    pub fn new(mut config: kube::Config, addresses: Vec<String>) -> Result<Self> {
        let server_url = config.cluster_url.to_string().trim_end_matches('/').to_owned();
        let address = url_host_port(&server_url)?;
        let connector = api::take_proxy_connector(&mut config)?.unwrap_or_default();
        let auth = config.auth_layer().context("cannot get the kubeconfig's credentials")?;
        let server_clients = MasterClients::new(&config, connector.clone(), auth.as_ref())?;
        let can_verify =
            config.root_cert.is_some() && !config.accept_invalid_certs && server_url.starts_with("https://");
        // Every master's certificate has this name, whatever its address.
        config.tls_server_name = Some(rpc::tls::API_NAME.to_owned());
        let other_clients = can_verify.then(|| MasterClients::new(&config, connector, auth.as_ref())).transpose()?;
        let mut configured = vec![address.clone()];
        configured.extend(addresses.into_iter().filter(|other| can_verify && *other != address));
        let selected = SelectedMaster { address, replaced: CancellationToken::new() };
        let selection = Mutex::new(MasterSelection { selected, learned: Vec::new() });
        let suspected = Notify::new();
        let checked = Notify::new();
        Ok(Self { server_url, configured, server_clients, other_clients, selection, suspected, checked })
    }

    /// Selects the first master, and learns the addresses of the others from it.
    ///
    /// # Errors
    /// Fails if no master responds, or if it rejects the credentials.
    pub async fn connect(&self) -> Result<()> {
        let (address, _) = self.first_to_respond(&self.candidates(), false).await.map_err(|error| {
            let default_hint = "no master responds; check `hactl cluster status` or `hactl local status`";
            let remedy = wrong_cluster_hint(&base::error::chain(error.as_ref())).unwrap_or(default_hint);
            error.context(remedy)
        })?;
        self.select(address);
        if self.other_clients.is_none() {
            print_warning("the kubeconfig verifies no certificate authority, so the console uses only its server");
        }
        self.discover().await
    }

    /// Returns the master to which requests go now.
    pub fn selected(&self) -> SelectedMaster {
        self.lock().selected.clone()
    }

    /// Has the selected master checked at once, because a request to it failed, and waits for the result.
    pub async fn recheck(&self) {
        // The first check to end may have begun before the failure.
        for _ in 0..2 {
            let checked = self.checked.notified();
            self.suspected.notify_one();
            checked.await;
        }
    }

    /// Sends a request, whose URI is a path with a query, to the master at `address` with the user's credentials.
    ///
    /// # Errors
    /// Fails if the credentials cannot be refreshed, or the master sends no response.
    pub async fn send(&self, address: &str, mut request: Request<Body>) -> Result<Response<Body>> {
        let (clients, uri) = self.resolve(address, &request.uri().to_string())?;
        *request.uri_mut() = uri;
        Ok(clients.authenticated.send(request).await?)
    }

    /// Keeps a working master selected whenever `is_in_use` returns true. It never returns.
    pub async fn monitor(&self, is_in_use: &(dyn Fn() -> bool + Sync)) {
        let probe = async {
            loop {
                if is_in_use() {
                    self.replace_if_failed().await;
                }
                self.checked.notify_waiters();
                sleep(MIN_PROBE_INTERVAL).await;
                tokio::select! {
                    () = sleep(PROBE_INTERVAL - MIN_PROBE_INTERVAL) => {}
                    () = self.suspected.notified() => {}
                }
            }
        };
        let discover = async {
            loop {
                sleep(DISCOVERY_INTERVAL).await;
                // The known addresses stay, and the page shows the same failure for its own requests.
                if is_in_use()
                    && let Err(error) = self.discover().await
                {
                    tracing::debug!(%error, "failed to read the masters' addresses");
                }
            }
        };
        tokio::select! {
            () = probe => {}
            () = discover => {}
        }
    }

    async fn replace_if_failed(&self) {
        // If no master is better, the selected one stays: even without a leader it can report the cluster's status.
        for must_be_ready in [false, true] {
            let candidates = self.candidates();
            let Ok((address, is_ready)) = self.first_to_respond(&candidates, must_be_ready).await else { return };
            if address != candidates[0] {
                note(printable(&format!("{} is not available; continuing with {address}", candidates[0])));
                self.select(address);
            }
            if is_ready || must_be_ready {
                return;
            }
            sleep(UNREADY_GRACE).await;
        }
    }

    /// Reads the masters' own addresses, and moves to one of them if possible. Behind a load balancer, a probe could
    /// reach a healthy master while a stream waits for one that hangs.
    async fn discover(&self) -> Result<()> {
        let address = self.selected().address;
        let request = self.send(&address, Request::get("/api").body(Body::empty())?);
        let response =
            timeout(PROBE_TIMEOUT, request).await.with_context(|| format!("{address} does not respond"))??;
        ensure!(response.status() != StatusCode::UNAUTHORIZED, "{address} rejects the kubeconfig's credentials");
        let list = response.headers().get(apiserver::MASTERS_HEADER).and_then(|list| list.to_str().ok());
        let addresses = list.unwrap_or_default().split(',').filter(|item| item.parse::<std::net::SocketAddr>().is_ok());
        let learned: Vec<String> = addresses.take(MAX_LEARNED_ADDRESSES).map(str::to_owned).collect();
        // Reading the body lets the next request use the same connection.
        timeout(PROBE_TIMEOUT, response.into_body().collect_bytes()).await??;
        if self.other_clients.is_none() || learned.is_empty() || self.lock().learned == learned {
            return Ok(());
        }
        self.lock().learned.clone_from(&learned);
        // Behind NAT or a firewall, only the kubeconfig's address works.
        if !learned.contains(&address)
            && let Ok(Ok((direct, _))) = timeout(2 * HEAD_START, self.first_to_respond(&learned, true)).await
        {
            self.select(direct);
        }
        Ok(())
    }

    /// Returns every known address once, beginning with the selected one.
    fn candidates(&self) -> Vec<String> {
        let selection = self.lock();
        let mut candidates = vec![selection.selected.address.clone()];
        for address in selection.learned.iter().chain(&self.configured) {
            if !candidates.contains(address) {
                candidates.push(address.clone());
            }
        }
        candidates
    }

    /// Returns the first of `addresses` that responds, and whether it is ready. The first address has a head start.
    async fn first_to_respond(&self, addresses: &[String], must_be_ready: bool) -> Result<(String, bool)> {
        let learned = self.lock().learned.clone();
        let mut attempts = Vec::new();
        for (index, address) in addresses.iter().enumerate() {
            let is_indirect = index > 0 && !learned.is_empty() && !learned.contains(address);
            attempts.push(async move {
                if is_indirect {
                    sleep(INDIRECT_DELAY).await;
                }
                let probe = timeout(PROBE_TIMEOUT, self.is_ready(address));
                let is_ready = probe.await.unwrap_or_else(|_| Err(anyhow!("no response in {PROBE_TIMEOUT:?}")));
                let is_ready = is_ready.with_context(|| format!("cannot reach {address}"))?;
                if must_be_ready && !is_ready { Err(anyhow!("{address} is not ready")) } else { Ok(is_ready) }
            });
        }
        match first_success(attempts, |index| if index == 1 { HEAD_START } else { Duration::ZERO }).await {
            Ok((index, is_ready)) => Ok((addresses[index].clone(), is_ready)),
            Err(errors) => Err(errors.into_iter().next().unwrap_or_else(|| anyhow!("no master is known"))),
        }
    }

    async fn is_ready(&self, address: &str) -> Result<bool> {
        let (clients, uri) = self.resolve(address, "/readyz")?;
        let request = Request::get(uri).body(Body::empty())?;
        // A master that refuses anonymous probes counts as ready.
        Ok(!(clients.anonymous)(request).await?.is_server_error())
    }

    /// Returns the clients for the master at `address`, and the URL of `path` on it.
    fn resolve(&self, address: &str, path: &str) -> Result<(&MasterClients, Uri)> {
        Ok(match &self.other_clients {
            Some(clients) if address != self.configured[0] => (clients, format!("https://{address}{path}").parse()?),
            _ => (&self.server_clients, format!("{}{path}", self.server_url).parse()?),
        })
    }

    fn select(&self, address: String) {
        let mut selection = self.lock();
        if selection.selected.address != address {
            let selected = SelectedMaster { address, replaced: CancellationToken::new() };
            std::mem::replace(&mut selection.selected, selected).replaced.cancel();
        }
    }

    fn lock(&self) -> MutexGuard<'_, MasterSelection> {
        self.selection.lock()
    }
}
