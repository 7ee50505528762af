//! Builds the Kubernetes API client, with the proxy that kubectl would use.
//!
//! kube's own proxy support is not used: it compares `NO_PROXY` with the proxy's URL instead of the server's, proxies
//! loopback, and rejects lists that Go accepts.

use anyhow::{Context, Result};
use hyper_util::rt::TokioExecutor;
use kube::api::{Api, ApiResource, DynamicObject};
use kube::client::retry::RetryPolicy;
use kube::client::{Body, ConfigExt};
use kube::config::{KubeConfigOptions, Kubeconfig};
use rpc::http_proxy::{HttpProxyConnector, HttpProxyRules, HttpProxyServer};
use tower::retry::RetryLayer;
use tower::{BoxError, ServiceBuilder};

const PROXY_URL: &str = "the kubeconfig's proxy-url";
/// The context of an error in a kubeconfig's certificates or keys.
pub const TLS_FAILED: &str = "cannot set up TLS with the kubeconfig's certificates";

/// Returns the `proxy-url` of the cluster of `context`, or of the current context. It wins over the environment.
///
/// # Errors
/// Fails if the proxy URL is malformed.
pub fn configured_proxy(kubeconfig: &Kubeconfig, context: Option<&str>) -> Result<Option<HttpProxyServer>> {
    let url = || {
        let name = context.or(kubeconfig.current_context.as_deref())?;
        let context = kubeconfig.contexts.iter().find(|known| known.name == name)?.context.as_ref()?;
        let cluster = kubeconfig.clusters.iter().find(|known| known.name == context.cluster)?.cluster.as_ref()?;
        cluster.proxy_url.as_deref().filter(|url| !url.is_empty())
    };
    Ok(url().map(|url| HttpProxyServer::parse(url, PROXY_URL)).transpose()?)
}

/// Loads a context. In the result, `proxy_url` is the proxy that the kubeconfig or else `environment` selects for its
/// server.
///
/// # Errors
/// Fails if the context is incomplete or the proxy URL is malformed.
pub async fn config(
    mut kubeconfig: Kubeconfig,
    options: &KubeConfigOptions,
    environment: HttpProxyRules,
) -> Result<kube::Config> {
    let rules = configured_proxy(&kubeconfig, options.context.as_deref())?.map_or(environment, HttpProxyRules::always);
    for cluster in kubeconfig.clusters.iter_mut().filter_map(|named| named.cluster.as_mut()) {
        // The placeholder keeps kube from parsing `HTTPS_PROXY` by itself.
        cluster.proxy_url = Some("http://placeholder".to_owned());
    }
    let mut config = kube::Config::from_custom_kubeconfig(kubeconfig, options).await?;
    config.proxy_url =
        rules.proxy_for(&config.cluster_url)?.map(|proxy| proxy.url_with_credentials().parse()).transpose()?;
    Ok(config)
}

/// Takes the proxy out of `config`, if it has one, and returns a connector that uses it.
///
/// # Errors
/// Fails if the proxy URL is malformed.
pub fn take_proxy_connector(config: &mut kube::Config) -> Result<Option<HttpProxyConnector>> {
    let Some(url) = config.proxy_url.take() else { return Ok(None) };
    let proxy = HttpProxyServer::parse(&url.to_string(), PROXY_URL)?;
    let environment = HttpProxyRules::from_env();
    // With the environment's rules, an error also suggests `NO_PROXY` as a fix.
    let is_from_environment = environment.proxy_for(&config.cluster_url) == Ok(Some(&proxy));
    let connector =
        HttpProxyConnector::new(if is_from_environment { environment } else { HttpProxyRules::always(proxy) });
    if let Some(authorization) = connector.request_authorization(&config.cluster_url) {
        config.headers.push((http::header::PROXY_AUTHORIZATION, authorization));
    }
    Ok(Some(connector))
}

/// Creates a client for `config`. Watches, logs, exec and port-forward use its proxy too.
///
/// # Errors
/// Fails if the credentials cannot be used.
pub fn client(mut config: kube::Config) -> Result<kube::Client> {
    let Some(connector) = take_proxy_connector(&mut config)? else {
        return kube::Client::try_from(config).context(TLS_FAILED);
    };
    let connector = config.rustls_https_connector_with_connector(connector).context(TLS_FAILED)?;
    let http = hyper_util::client::legacy::Client::builder(TokioExecutor::new()).build::<_, Body>(connector);
    let service = ServiceBuilder::new()
        .layer(config.base_uri_layer())
        .option_layer(config.default_retry.then(|| RetryLayer::new(RetryPolicy::server_retry())))
        .option_layer(config.auth_layer()?)
        .layer(config.extra_headers_layer()?)
        .map_err(BoxError::from)
        .service(http);
    Ok(kube::Client::new(service, config.default_namespace))
}

/// Returns an API for the cluster-scoped objects of kind `K` that keeps them as JSON. Commands that read a field or two
/// use it, because each typed `Api` compiles the deserializer of the whole kind once more.
pub fn untyped_api<K: kube::Resource<DynamicType = ()>>(client: kube::Client) -> Api<DynamicObject> {
    Api::all_with(client, &ApiResource::erase::<K>(&()))
}

/// Returns whether a Node's Ready condition is true.
pub fn is_node_ready(node: &DynamicObject) -> bool {
    objects::kinds::node_ready_status(&node.data) == "True"
}
