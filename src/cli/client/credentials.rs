//! Selects the kubeconfig for a command and builds clients from it. Credentials are read here and never printed.
//!
//! Search order: `--kubeconfig`, the kubeconfig in `--data-dir`, `$KUBECONFIG`, this machine's own (`<data
//! dir>/admin.kubeconfig`), a local cluster's in `~/.hactl/local`, `~/.kube/config`.
//!
//! **Invariant:** flags take precedence over environment variables.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use daemon::advertise;
use daemon::installation::{ADMIN_KUBECONFIG, DEFAULT_DATA_DIR, Installation};
use kube::config::{Cluster, KubeConfigOptions, Kubeconfig};
use rpc::http_proxy::{FallbackTransport, HttpProxyConnector, HttpProxyRules};
use rpc::transport::ByteStreamTransport;

use super::api::{self, client};
use crate::cli::local_dir;

/// Timeout for reading about the masters from a disk that may hang.
pub(crate) const DISK_TIMEOUT: Duration = Duration::from_secs(1);

/// Flags that select the cluster and the credentials for a command.
#[derive(Clone, Debug, Default, clap::Args)]
pub struct KubeconfigFlags {
    /// The kubeconfig to use [default: $KUBECONFIG, then this machine's own]
    #[arg(long, value_name = "FILE", help_heading = "Cluster access")]
    pub kubeconfig: Option<PathBuf>,
    /// The kubeconfig context to use [default: the current context]
    #[arg(long, value_name = "NAME", help_heading = "Cluster access")]
    pub context: Option<String>,
    /// The data dir whose admin.kubeconfig is used, rather than $KUBECONFIG [default: /var/lib/hactl, after
    /// $KUBECONFIG]
    #[arg(long = "data-dir", value_name = "DIR", help_heading = "Cluster access")]
    pub given_data_dir: Option<PathBuf>,
    /// Addresses (`host:port`) of masters to try in addition to those in the kubeconfig
    #[arg(skip)]
    pub extra_masters: Vec<String>,
    /// Whether hactl chose `kubeconfig` itself, rather than the user
    #[arg(skip)]
    pub is_internal: bool,
}

impl KubeconfigFlags {
    /// Selects a kubeconfig file that hactl chose itself, rather than the user.
    pub fn from_path(kubeconfig: impl Into<PathBuf>) -> Self {
        Self { kubeconfig: Some(kubeconfig.into()), is_internal: true, ..Self::default() }
    }

    /// If the kubeconfig is the one in a master's data directory, also tries that master at its local address. The
    /// master is then reachable even if its advertised address does not work.
    pub fn with_local_master(mut self) -> Self {
        // Any other kubeconfig has no installation beside it.
        let local = || {
            let path = self.path().ok()?;
            let data_dir = path.parent()?;
            let installation = Installation::load(data_dir).ok()?;
            let settings = installation.resolve_settings(data_dir).ok()?;
            installation.master.and(advertise::local_api(&settings))
        };
        let local = local();
        self.extra_masters.extend(local);
        self
    }

    /// Returns the data directory from `--data-dir`, `$HACTL_DATA_DIR` or the default, in that order.
    pub fn data_dir(&self) -> PathBuf {
        let variable = || std::env::var_os("HACTL_DATA_DIR").filter(|value| !value.is_empty()).map(PathBuf::from);
        self.given_data_dir.clone().or_else(variable).unwrap_or_else(|| PathBuf::from(DEFAULT_DATA_DIR))
    }

    /// Returns the path of the kubeconfig to use. If `$KUBECONFIG` lists several files, returns the one that holds the
    /// context's user.
    ///
    /// # Errors
    /// Fails if no kubeconfig is found; the message lists the searched paths.
    pub fn path(&self) -> Result<PathBuf> {
        match self.paths()?.as_slice() {
            [only] => Ok(only.clone()),
            several => Ok(merge(several, self.context.as_deref())?.1),
        }
    }

    /// Returns the value of `$KUBECONFIG`, unless a flag overrides it.
    fn kubeconfig_env(&self) -> Option<std::ffi::OsString> {
        let is_overridden = self.kubeconfig.is_some() || self.given_data_dir.is_some();
        std::env::var_os("KUBECONFIG").filter(|value| !value.is_empty() && !is_overridden)
    }

    /// Whether `$KUBECONFIG` applies but names no file that exists.
    pub fn kubeconfig_env_is_dangling(&self) -> bool {
        self.kubeconfig_env().is_some_and(|list| !std::env::split_paths(&list).any(|path| path.exists()))
    }

    /// Returns the kubeconfig files to merge, at least one. As in kubectl, missing files in `$KUBECONFIG` are skipped.
    fn paths(&self) -> Result<Vec<PathBuf>> {
        if let Some(path) =
            self.kubeconfig.clone().or_else(|| Some(self.given_data_dir.as_ref()?.join(ADMIN_KUBECONFIG)))
        {
            return Ok(vec![path]);
        }
        let Some(list) = self.kubeconfig_env() else { return Ok(vec![self.default_path()?]) };
        if self.kubeconfig_env_is_dangling() {
            // Falling back would let a mistyped path change another cluster.
            bail!("$KUBECONFIG names {}, which does not exist; unset it or give --kubeconfig", list.to_string_lossy());
        }
        Ok(std::env::split_paths(&list).filter(|path| path.exists()).collect())
    }

    /// Returns the kubeconfig to use when neither a flag nor `$KUBECONFIG` selects one.
    ///
    /// # Errors
    /// Fails if no kubeconfig is found; the message lists the searched paths.
    pub fn default_path(&self) -> Result<PathBuf> {
        let own = self.data_dir().join(ADMIN_KUBECONFIG);
        let local = local_dir::default_dir().join(ADMIN_KUBECONFIG);
        let kubectl_config = std::env::home_dir().map(|home| home.join(".kube/config")).filter(|path| path.exists());
        for path in [&own, &local] {
            match std::fs::metadata(path) {
                Ok(_) => return Ok(path.clone()),
                Err(error) if error.kind() == std::io::ErrorKind::PermissionDenied => {
                    return kubectl_config.with_context(|| {
                        format!(
                            "{} is only readable by root; use sudo, or copy it and give --kubeconfig",
                            path.display()
                        )
                    });
                }
                Err(_) => {}
            }
        }
        kubectl_config.with_context(|| {
            if Installation::load(&self.data_dir()).is_ok_and(|installation| installation.master.is_none()) {
                return "no credentials found: this machine is a node, and only masters have an administrator's \
                        kubeconfig. \
                        Run this on a master, or pass --kubeconfig (`hactl cluster kubeconfig -o FILE` on a master \
                        writes one)"
                    .to_owned();
            }
            format!(
                "no credentials found: give --kubeconfig, set $KUBECONFIG, or run this on a master (looked for {}, {} \
                 and ~/.kube/config); `hactl cluster init` or `hactl cluster join` sets up a server, and \
                 `hactl local up` a cluster for trying hactl",
                own.display(),
                local.display()
            )
        })
    }

    /// Returns the HTTP proxy rules from the environment. No proxy is used when a master finds the kubeconfig at `path`
    /// in its own data directory, because it then talks to its own cluster.
    fn environment_proxies(&self, path: &Path) -> HttpProxyRules {
        let is_users_choice = !self.is_internal && (self.kubeconfig.is_some() || self.kubeconfig_env().is_some());
        if !is_users_choice && path.parent().is_some_and(Installation::exists) {
            return HttpProxyRules::default();
        }
        HttpProxyRules::from_env()
    }

    /// Returns the transport that gRPC clients use to connect to the masters.
    pub fn transport(&self) -> Result<Arc<dyn ByteStreamTransport>> {
        let (kubeconfig, path) = self.read()?;
        Ok(match api::configured_proxy(&kubeconfig, self.context.as_deref())? {
            Some(proxy) => Arc::new(HttpProxyConnector::new(HttpProxyRules::always(proxy))),
            None => Arc::new(FallbackTransport(HttpProxyConnector::new(self.environment_proxies(&path)))),
        })
    }

    fn read(&self) -> Result<(Kubeconfig, PathBuf)> {
        let (kubeconfig, path) = merge(&self.paths()?, self.context.as_deref())?;
        // Other problems with the kubeconfig are reported where it is used.
        if let Ok(found) = ConnectionInfo::from_kubeconfig(&kubeconfig, self.context.as_deref()) {
            check_certificate_expiry(&found.certificate_pem, &path)?;
        }
        Ok((kubeconfig, path))
    }

    fn options(&self) -> KubeConfigOptions {
        KubeConfigOptions { context: self.context.clone(), ..KubeConfigOptions::default() }
    }

    /// Loads the client configuration for the selected context.
    ///
    /// # Errors
    /// Fails if the kubeconfig is missing or invalid, or its client certificate has expired.
    pub async fn config(&self) -> Result<kube::Config> {
        let (kubeconfig, path) = self.read()?;
        let mut config = api::config(kubeconfig, &self.options(), self.environment_proxies(&path))
            .await
            .with_context(|| format!("cannot use {}", path.display()))?;
        config.connect_timeout = Some(Duration::from_secs(5));
        Ok(config)
    }

    /// Creates a Kubernetes API client for the selected context.
    pub async fn kube_client(&self) -> Result<kube::Client> {
        client(self.config().await?)
    }

    /// Returns the credentials for hactl's gRPC calls, and the address of each known master of the selected cluster.
    pub async fn masters(&self) -> Result<ConnectionInfo> {
        let (kubeconfig, path) = self.read()?;
        let mut masters = ConnectionInfo::from_kubeconfig(&kubeconfig, self.context.as_deref())
            .with_context(|| format!("cannot use {}", path.display()))?;
        self.add_unlisted_masters(&path, &mut masters.addresses).await;
        Ok(masters)
    }

    /// Returns the name of the selected context, and the `host:port` of each known master of its cluster. Unlike
    /// [`Self::masters`], it needs no client certificate.
    ///
    /// # Errors
    /// Fails if the kubeconfig is missing, or lacks the context or its cluster.
    pub async fn context_and_addresses(&self) -> Result<(String, Vec<String>)> {
        let (kubeconfig, path) = self.read()?;
        let selected = || {
            let name = self.context.as_ref().or(kubeconfig.current_context.as_ref())?;
            let context = kubeconfig.contexts.iter().find(|known| known.name == *name)?.context.as_ref()?;
            Some((name, kubeconfig.clusters.iter().find(|known| known.name == context.cluster)?.cluster.as_ref()?))
        };
        let (name, cluster) = selected().with_context(|| format!("{} selects no cluster", path.display()))?;
        let mut addresses = cluster_addresses(&kubeconfig, cluster)?;
        self.add_unlisted_masters(&path, &mut addresses).await;
        Ok((name.clone(), addresses))
    }

    /// Appends the extra masters to `addresses`. If `kubeconfig` is in a master's data directory, also appends the
    /// masters that are recorded there, because the kubeconfig lacks those that joined later.
    async fn add_unlisted_masters(&self, kubeconfig: &Path, addresses: &mut Vec<String>) {
        let kubeconfig = kubeconfig.to_owned();
        let read = base::task::blocking(move || {
            let data_dir = kubeconfig.parent().filter(|dir| Installation::exists(dir));
            data_dir.map(master::last_known_masters).unwrap_or_default()
        });
        let recorded = tokio::time::timeout(DISK_TIMEOUT, read).await.unwrap_or_default();
        for address in self.extra_masters.iter().chain(&recorded) {
            if !addresses.contains(address) {
                addresses.push(address.clone());
            }
        }
    }
}

/// Fails with a helpful message if the client certificate is not valid now. A master would only close the connection.
fn check_certificate_expiry(certificate_pem: &str, path: &Path) -> Result<()> {
    let Ok(end) = rpc::pki::expiry(certificate_pem, "the certificate") else { return Ok(()) };
    let now = rpc::pki::unix_now();
    if !end.is_valid_at(now) {
        let (problem, second) = match end.is_expired(now) {
            true => ("expired on", end.not_after),
            false => ("is not valid before", end.not_before),
        };
        let when = jiff::Timestamp::from_second(second).map(|time| time.to_string()).unwrap_or_default();
        let local = path.parent().filter(|dir| local_dir::has_cluster(dir));
        let remedy = match local {
            Some(dir) => format!("`hactl local up --dir {}` writes a new one", dir.display()),
            None => {
                "create a new one with `hactl cluster kubeconfig -o FILE` on a master, which need not run, or ask an \
                 administrator for one"
                    .to_owned()
            }
        };
        bail!("the certificate in {} {problem} {when}; if this machine's clock is right, {remedy}", path.display());
    }
    Ok(())
}

/// Merges the files as kubectl does: the first one that sets something wins. Also returns the file that holds the user
/// of `context` (by default the current one), or else the first file.
fn merge(paths: &[PathBuf], context: Option<&str>) -> Result<(Kubeconfig, PathBuf)> {
    let mut merged = Kubeconfig::default();
    let mut user_files = std::collections::BTreeMap::new();
    for path in paths {
        std::fs::File::open(path).with_context(|| format!("cannot read the kubeconfig {}", path.display()))?;
        let unusable = || format!("cannot use {}", path.display());
        let mut file = Kubeconfig::read_from(path).with_context(unusable)?;
        file.current_context.take_if(|name| name.is_empty());
        for user in &file.auth_infos {
            user_files.entry(user.name.clone()).or_insert(path);
        }
        merged = merged.merge(file).with_context(unusable)?;
    }
    let name = context.or(merged.current_context.as_deref());
    let chosen = merged.contexts.iter().find(|known| Some(known.name.as_str()) == name);
    let user_file = chosen.and_then(|chosen| user_files.get(chosen.context.as_ref()?.user.as_ref()?).copied());
    let path = user_file.or(paths.first()).context("no kubeconfig is given")?.clone();
    Ok((merged, path))
}

/// Returns a hint for a connection error that is, or may be, caused by credentials of another cluster.
pub fn wrong_cluster_hint(reason: &str) -> Option<&'static str> {
    let has = |words: &[&str]| words.iter().any(|word| reason.contains(word));
    if has(&["UnknownIssuer", "UnknownCA", "UnknownCa"]) {
        return Some(
            "these credentials are for another cluster, or older than its certificate authorities: unset KUBECONFIG, \
             or use the kubeconfig that `hactl cluster kubeconfig` names without it on a master of this cluster",
        );
    }
    // A master that does not trust the client closes the connection right after the handshake, and so does a master
    // that is shutting down.
    has(&["operation was canceled", "transport error"]).then_some(
        "the master closed the connection: unless it just stopped, these credentials are for another cluster (unset \
         KUBECONFIG, or take the kubeconfig that `hactl cluster kubeconfig` names without it on a master of this one)",
    )
}

/// Master addresses and TLS credentials from a kubeconfig, for the gRPC client.
pub struct ConnectionInfo {
    /// The `host:port` of each master.
    pub addresses: Vec<String>,
    /// The cluster's certificate authorities, as PEM.
    pub ca_pem: String,
    /// The client certificate, as PEM.
    pub certificate_pem: String,
    /// The private key of the client certificate, as PEM.
    pub key_pem: String,
}

impl ConnectionInfo {
    /// Returns the master addresses and the TLS client configuration for them.
    pub fn into_tls_config(self) -> Result<(Vec<String>, Arc<rustls::ClientConfig>)> {
        let credential = rpc::pki::CertifiedKeyPem { certificate_pem: self.certificate_pem, key_pem: self.key_pem };
        let certificate = rpc::tls::ReloadableCertificate::new(&credential, "admin's")?;
        Ok((self.addresses, rpc::tls::api_client(&self.ca_pem, Some(&certificate))?))
    }

    fn from_kubeconfig(kubeconfig: &Kubeconfig, context: Option<&str>) -> Result<Self> {
        let name = context.or(kubeconfig.current_context.as_deref()).context("it has no current context")?;
        let context = kubeconfig
            .contexts
            .iter()
            .find(|known| known.name == name)
            .and_then(|known| known.context.as_ref())
            .with_context(|| format!("it has no context `{name}`"))?;
        let cluster = |name: &str| kubeconfig.clusters.iter().find(|known| known.name == name)?.cluster.as_ref();
        let chosen = cluster(&context.cluster).with_context(|| format!("it has no cluster `{}`", context.cluster))?;
        let user = context.user.as_deref().unwrap_or_default();
        let user = kubeconfig
            .auth_infos
            .iter()
            .find(|known| known.name == user)
            .and_then(|known| known.auth_info.as_ref())
            .with_context(|| format!("it has no user `{user}`"))?;
        let addresses = cluster_addresses(kubeconfig, chosen)?;
        // Read the key from the serialized form, because the typed field hides it.
        let key = serde_json::to_value(user)?["client-key-data"].as_str().map(str::to_owned);
        Ok(Self {
            addresses,
            ca_pem: read_pem(
                &chosen.certificate_authority_data,
                &chosen.certificate_authority,
                "certificate-authority",
            )?,
            certificate_pem: read_pem(&user.client_certificate_data, &user.client_certificate, "client-certificate")?,
            key_pem: read_pem(&key, &user.client_key, "client-key")?,
        })
    }
}

/// Returns the `host:port` of the server of `chosen`, followed by those of the same cluster's other entries.
fn cluster_addresses(kubeconfig: &Kubeconfig, chosen: &Cluster) -> Result<Vec<String>> {
    // Other entries with the same certificate authority are further masters of the same cluster.
    let same = kubeconfig.clusters.iter().filter_map(|known| known.cluster.as_ref()).filter(|other| {
        other.certificate_authority_data == chosen.certificate_authority_data
            && other.certificate_authority == chosen.certificate_authority
    });
    let mut addresses = Vec::new();
    for server in std::iter::once(chosen).chain(same).filter_map(|cluster| cluster.server.as_deref()) {
        let address = url_host_port(server)?;
        if !addresses.contains(&address) {
            addresses.push(address);
        }
    }
    Ok(addresses)
}

/// Returns the `Authorization` header for the kubeconfig's bearer token (inline or in a file), if it has one.
///
/// # Errors
/// Fails if the token file cannot be read or the token is not a valid header value.
pub fn bearer_token_header(config: &kube::Config) -> Result<Option<http::HeaderValue>> {
    // Read the token from the serialized form, because the typed field hides it.
    let user = serde_json::to_value(&config.auth_info)?;
    let token = match (user["token"].as_str(), user["tokenFile"].as_str()) {
        (Some(token), _) => token.to_owned(),
        (None, Some(file)) => std::fs::read_to_string(file).with_context(|| format!("cannot read {file}"))?,
        (None, None) => return Ok(None),
    };
    let mut value = http::HeaderValue::from_str(&format!("Bearer {}", token.trim())).context("invalid token")?;
    value.set_sensitive(true);
    Ok(Some(value))
}

/// Returns the `host:port` of an HTTPS URL.
pub fn url_host_port(url: &str) -> Result<String> {
    let uri: http::Uri = url.parse().with_context(|| format!("`{url}` is not a valid URL"))?;
    let host = uri.host().with_context(|| format!("`{url}` names no host"))?;
    Ok(format!("{host}:{}", uri.port_u16().unwrap_or(443)))
}

/// Returns PEM text that the kubeconfig holds inline (base64) or refers to as a file.
fn read_pem(data: &Option<String>, file: &Option<String>, what: &str) -> Result<String> {
    use base64::Engine;
    if let Some(data) = data {
        let bytes = base64::engine::general_purpose::STANDARD
            .decode(data.trim())
            .with_context(|| format!("{what}-data is not base64"))?;
        return String::from_utf8(bytes).with_context(|| format!("{what}-data is not PEM"));
    }
    let Some(file) = file else { bail!("it has no {what}; `hactl` commands need a client certificate") };
    std::fs::read_to_string(file).with_context(|| format!("cannot read {file}"))
}
