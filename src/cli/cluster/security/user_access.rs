//! `hactl cluster kubeconfig --user`: issues a short-lived kubeconfig with one role, through the Kubernetes API.
//!
//! A certificate cannot be revoked, and a binding does not expire. The role is therefore bound not to the user's name
//! but to a random group that only this certificate has.
//!
//! **Invariant:** a binding grants nothing once its certificate has expired, and a certificate never regains access
//! once its binding is gone. A user has at most one such binding.

use std::io::Write;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use base::fs::Replacement;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use daemon::installation::Installation;
use daemon::settings::units;
use http::Method;
use objects::{meta, names};
use rpc::pki::kubeconfig::{self, KubeconfigServer};
use rpc::pki::{self, CaBundles, CertifiedKeyPem};
use serde_json::{Value, json};

use crate::cli::client::credentials::KubeconfigFlags;
use crate::cli::client::{admin, api};
use crate::cli::output::{note, print_warning};
use crate::cli::workload::client::{is_code, user_error};

const DEFAULT_TTL: Duration = Duration::from_secs(8 * 3600);
/// The shortest lifetime that a CertificateSigningRequest may ask for.
const MIN_TTL: Duration = Duration::from_secs(600);
const MAX_TTL: Duration = Duration::from_secs(7 * 24 * 3600);
/// Maximum length of a user name, which is that of a certificate's common name.
const MAX_USER_BYTES: usize = 64;
/// Timeout for the cluster to sign an approved request.
const SIGNING_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

const RBAC_GROUP: &str = "rbac.authorization.k8s.io";
const RBAC: &str = "/apis/rbac.authorization.k8s.io/v1";
const SIGNING_REQUESTS: &str = "/apis/certificates.k8s.io/v1/certificatesigningrequests";
/// The prefix of the names of the bindings; the user's name follows.
const BINDING_PREFIX: &str = "hactl:user:";
/// The annotation of a binding that holds the expiry of its certificate.
const EXPIRES_ANNOTATION: &str = "hactl.io/expires";

/// The flags that ask for a colleague's kubeconfig.
#[derive(Debug, clap::Args)]
pub struct UserAccessFlags {
    /// Write a short-lived kubeconfig for this user, which replaces any that the user was given before
    #[arg(long, value_name = "NAME", requires = "role")]
    pub user: Option<String>,
    /// The user's role: view, edit, admin, cluster-admin, another ClusterRole, or a Role of --namespace
    #[arg(long, value_name = "ROLE", requires = "user")]
    role: Option<String>,
    /// Grant the role only in this namespace [default: in the whole cluster]
    #[arg(short, long, value_name = "NAMESPACE", requires = "user")]
    namespace: Option<String>,
    /// Lifetime of the user's certificate, from 10m to 7d [default: 8h]
    #[arg(long, value_name = "DURATION", value_parser = units::duration, requires = "user")]
    ttl: Option<Duration>,
}

/// The validated request for a user's access.
struct UserAccess<'a> {
    user: &'a str,
    role: &'a str,
    namespace: Option<&'a str>,
    ttl: Duration,
}

impl UserAccessFlags {
    fn validate(&self) -> Result<UserAccess<'_>> {
        let (user, role) = self.user.as_deref().zip(self.role.as_deref()).context("give --user and --role")?;
        for (flag, name) in [("--user", user), ("--role", role)] {
            ensure!(!name.starts_with("system:"), "{flag} {name}: `system:` names are reserved for the cluster itself");
        }
        let is_name = |name: &str, others: &str| {
            name.starts_with(|letter: char| letter.is_ascii_alphanumeric())
                && name.chars().all(|letter| letter.is_ascii_alphanumeric() || others.contains(letter))
        };
        ensure!(
            is_name(user, "-_.@+") && user.len() <= MAX_USER_BYTES,
            "--user {user:?}: use at most {MAX_USER_BYTES} letters, digits and `-_.@+`, as in jane or jane@example.com"
        );
        ensure!(is_name(role, "-_.@+:"), "--role {role:?} is not the name of a role; try view, edit or admin");
        let namespace = self.namespace.as_deref();
        if let Some(namespace) = namespace {
            ensure!(names::subdomain(namespace).is_empty(), "--namespace {namespace:?} is not the name of a namespace");
        }
        let ttl = self.ttl.unwrap_or(DEFAULT_TTL);
        ensure!(
            (MIN_TTL..=MAX_TTL).contains(&ttl),
            "--ttl must be from 10m to 7d; run the command again when the certificate expires, or give a program a \
             ServiceAccount"
        );
        Ok(UserAccess { user, role, namespace, ttl })
    }

    /// Issues the certificate, replaces the user's binding and writes the kubeconfig. Returns the file's path.
    ///
    /// # Errors
    /// Fails without changing anyone's access if a flag is invalid, the role is unknown or the file cannot be written.
    pub async fn issue(&self, access: &KubeconfigFlags, output: Option<&Path>, url: Option<&str>) -> Result<PathBuf> {
        let wanted = self.validate()?;
        ensure!(output != Some(Path::new("-")), "--output must name a file, because a kubeconfig holds a private key");
        let output = std::path::absolute(output.unwrap_or(format!("{}.kubeconfig", wanted.user).as_ref()))?;
        let mut file = create_pending_file(&output, &access.path()?)?;
        let config = access.config().await?;
        let authorities = config.root_cert.as_ref().context("the kubeconfig in use names no certificate authority")?;
        let ca_pem: String = authorities.iter().map(|der| pki::certificate_to_pem(der)).collect();
        let own_url = config.cluster_url.clone();
        let client = JsonApiClient(api::client(config)?);
        let role_kind = wanted.find_role(&client).await?;
        let url = match url {
            Some(url) => url.to_owned(),
            None => server_url(access, &own_url).await?,
        };

        let group = format!("hactl:certificate:{:032x}", rand::random::<u128>());
        let (credential, cluster_time) = wanted.request_certificate(&client, &group).await?;
        let expires = pki::expiry(&credential.certificate_pem, "the new certificate")?.not_after;
        let expires = jiff::Timestamp::from_second(expires)?;
        let text = wanted.render(&url, &credential, ca_pem)?;
        let cannot_write = || format!("cannot write {}", output.display());
        file.write_all(text.as_bytes()).and_then(|()| file.file().sync_all()).with_context(cannot_write)?;
        wanted.replace_binding(&client, wanted.binding(role_kind, &group, expires), cluster_time).await?;
        file.commit().with_context(cannot_write)?;

        let user = wanted.user;
        let role = wanted.role;
        let (scope, revoke) = match wanted.namespace {
            Some(namespace) => (format!("namespace {namespace}"), format!("-n {namespace} rolebinding")),
            None => ("the whole cluster".to_owned(), "clusterrolebinding".to_owned()),
        };
        note(format!("{user} has the role {role} in {scope} until {expires}, at {url}."));
        note("The file holds a private key: send it over a secure channel. To revoke the access earlier:");
        note(format!("  kubectl delete {revoke} {BINDING_PREFIX}{user}"));
        Ok(output)
    }
}

impl UserAccess<'_> {
    /// Returns the kind of the role: `Role` if the namespace has one of that name, or else `ClusterRole`.
    async fn find_role(&self, client: &JsonApiClient) -> Result<&'static str> {
        let role = self.role;
        if let Some(namespace) = self.namespace {
            ensure!(
                client.exists(&format!("/api/v1/namespaces/{namespace}")).await?,
                "--namespace {namespace}: there is no such namespace; `kubectl create namespace {namespace}` creates it"
            );
            if client.exists(&format!("{RBAC}/namespaces/{namespace}/roles/{role}")).await? {
                return Ok("Role");
            }
        }
        ensure!(
            client.exists(&format!("{RBAC}/clusterroles/{role}")).await?,
            "--role {role}: there is no such role. The usual ones are view, edit, admin and cluster-admin; `kubectl \
             get clusterroles` lists all"
        );
        Ok("ClusterRole")
    }

    /// Creates and approves a CertificateSigningRequest. Returns the credential, and the cluster's current time.
    async fn request_certificate(
        &self,
        client: &JsonApiClient,
        group: &str,
    ) -> Result<(CertifiedKeyPem, Option<jiff::Timestamp>)> {
        let (key_pem, request_pem) = pki::authority::user_signing_request(self.user, group)?;
        let request = json!({
            "metadata": { "generateName": "hactl-user-" },
            "spec": {
                "signerName": "kubernetes.io/kube-apiserver-client", "request": STANDARD.encode(request_pem),
                "usages": ["digital signature", "client auth"], "expirationSeconds": self.ttl.as_secs(),
            },
        });
        let mut request = client.send(Method::POST, SIGNING_REQUESTS, Some(&request)).await?;
        let path = format!("{SIGNING_REQUESTS}/{}", meta::name(&request));
        let approved = json!([{ "type": "Approved", "status": "True", "reason": "HactlClusterKubeconfig" }]);
        meta::set(&mut request, &["status", "conditions"], approved);
        client.send(Method::PUT, &format!("{path}/approval"), Some(&request)).await?;
        let started = Instant::now();
        loop {
            let request = client.send(Method::GET, &path, None).await?;
            let certificate = STANDARD.decode(meta::text(&request, &["status", "certificate"]))?;
            if !certificate.is_empty() {
                let credential = CertifiedKeyPem { certificate_pem: String::from_utf8(certificate)?, key_pem };
                return Ok((credential, meta::creation_timestamp(&request)));
            }
            if let Some(failed) = meta::list(&request, &["status", "conditions"]).iter().find(|c| c["type"] == "Failed")
            {
                bail!("the cluster did not sign the certificate: {}", meta::text(failed, &["message"]));
            }
            ensure!(
                started.elapsed() < SIGNING_TIMEOUT,
                "the cluster did not sign the certificate in time; check `hactl cluster status` and try again"
            );
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    fn render(&self, url: &str, credential: &CertifiedKeyPem, ca_pem: String) -> Result<String> {
        // Every master's certificate carries this name, whatever address a user reaches it by.
        let tls_name = Some(rpc::tls::API_NAME.to_owned());
        let server = KubeconfigServer { context: "hactl".to_owned(), url: url.to_owned(), tls_name };
        let bundles = CaBundles { client: ca_pem, peer: String::new(), node: String::new() };
        let mut config: Value = serde_json::from_str(&kubeconfig::render(self.user, &[server], credential, &bundles))?;
        if let Some(namespace) = self.namespace {
            config["contexts"][0]["context"]["namespace"] = namespace.into();
        }
        Ok(format!("{config:#}\n"))
    }

    fn binding(&self, role_kind: &str, group: &str, expires: jiff::Timestamp) -> Value {
        json!({
            "metadata": {
                "name": format!("{BINDING_PREFIX}{}", self.user),
                "annotations": { EXPIRES_ANNOTATION: expires.to_string() },
            },
            "roleRef": { "apiGroup": RBAC_GROUP, "kind": role_kind, "name": self.role },
            "subjects": [{ "apiGroup": RBAC_GROUP, "kind": "Group", "name": group }],
        })
    }

    /// Deletes the user's earlier binding and those that expired before `now`, and creates `binding`. Warns about other
    /// bindings that name the user.
    async fn replace_binding(
        &self,
        client: &JsonApiClient,
        binding: Value,
        now: Option<jiff::Timestamp>,
    ) -> Result<()> {
        let user = self.user;
        let mut existing = Vec::new();
        for resource in ["clusterrolebindings", "rolebindings"] {
            let list = client.send(Method::GET, &format!("{RBAC}/{resource}"), None).await?;
            existing.extend_from_slice(meta::list(&list, &["items"]));
        }
        for other in &existing {
            let name = meta::name(other);
            let role = meta::text(other, &["roleRef", "name"]);
            let namespace = Some(meta::namespace(other)).filter(|namespace| !namespace.is_empty());
            let scope = namespace.map_or("the whole cluster".to_owned(), |namespace| format!("namespace {namespace}"));
            let expires = meta::time(other, &["metadata", "annotations", EXPIRES_ANNOTATION]);
            // The name is checked because it becomes part of a URL.
            let holder = name.strip_prefix(BINDING_PREFIX).filter(|rest| !rest.contains(['?', '#', ' ']));
            let is_expired = expires.zip(now).is_some_and(|(expires, now)| expires < now);
            let names_user = |subject: &Value| subject["kind"] == "User" && subject["name"] == user;
            if holder == Some(user) || (holder.is_some() && is_expired) {
                client.delete(&format!("{}/{name}", bindings_path(namespace))).await?;
                if !is_expired {
                    note(format!("The earlier kubeconfig of {user} has lost the role {role} in {scope}."));
                }
            } else if meta::list(other, &["subjects"]).iter().any(names_user) {
                print_warning(format!("{user} also has the role {role} in {scope}, through the binding {name:?}"));
            }
        }
        let created = client.send(Method::POST, &bindings_path(self.namespace), Some(&binding)).await;
        created.map(drop).with_context(|| format!("cannot grant the role {} to {user}", self.role))
    }
}

fn bindings_path(namespace: Option<&str>) -> String {
    match namespace {
        Some(namespace) => format!("{RBAC}/namespaces/{namespace}/rolebindings"),
        None => format!("{RBAC}/clusterrolebindings"),
    }
}

/// Creates the file, with mode 0600, that will replace `output`. `in_use` is the administrator's own kubeconfig.
fn create_pending_file(output: &Path, in_use: &Path) -> Result<Replacement> {
    if let Ok(existing) = output.canonicalize() {
        let is_own = in_use.canonicalize().is_ok_and(|in_use| in_use == existing);
        ensure!(!is_own, "--output {} is the kubeconfig in use; name another file", output.display());
        let is_file = output.symlink_metadata().is_ok_and(|metadata| metadata.is_file());
        ensure!(is_file, "--output {} is not a regular file; name another file", output.display());
    }
    Replacement::create(output, 0o600).with_context(|| format!("cannot write {}", output.display()))
}

/// Returns a URL of the API that other machines can use: the virtual IP if this machine's installation has one, or else
/// `own_url` unless that is a loopback address, or else the advertised address of a master.
async fn server_url(access: &KubeconfigFlags, own_url: &http::Uri) -> Result<String> {
    if let Some(dir) = access.path()?.parent().filter(|dir| Installation::exists(dir)) {
        let settings = Installation::load(dir)?.resolve_settings(dir)?;
        if let Some(address) = daemon::config::virtual_api(&settings) {
            return Ok(format!("https://{address}"));
        }
    }
    let url = own_url.to_string().trim_end_matches('/').to_owned();
    if !is_local(own_url.authority().map_or("", |authority| authority.as_str())) {
        return Ok(url);
    }
    // Only the group `system:masters` may read the status. For other administrators, the warning below applies.
    let members = admin::fetch_status(access).await.map(|status| status.members).unwrap_or_default();
    let mut addresses = members.into_iter().filter(|member| member.reachable).filter_map(|member| member.member);
    Ok(match addresses.find(|member| !is_local(&member.api_address)) {
        Some(member) => format!("https://{}", member.api_address),
        None => {
            print_warning(format!("{url} works only on this machine; --server URL sets another address"));
            url
        }
    })
}

/// Returns whether `host:port` means the machine on which it is used.
fn is_local(address: &str) -> bool {
    let host = master::host(address);
    host == "localhost" || host.parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback() || ip.is_unspecified())
}

/// A client of the Kubernetes API that keeps objects as JSON.
struct JsonApiClient(kube::Client);

impl JsonApiClient {
    /// Sends a request. The inner result is the server's response or the client's error.
    async fn try_send(&self, method: Method, path: &str, body: Option<&Value>) -> Result<Result<Value, kube::Error>> {
        let request = http::Request::builder().method(method).uri(path).header("content-type", "application/json");
        let request = request.body(body.map(Value::to_string).unwrap_or_default().into_bytes())?;
        Ok(self.0.request::<Value>(request).await)
    }

    async fn send(&self, method: Method, path: &str, body: Option<&Value>) -> Result<Value> {
        self.try_send(method, path, body).await?.map_err(user_error)
    }

    async fn exists(&self, path: &str) -> Result<bool> {
        is_found(self.try_send(Method::GET, path, None).await?)
    }

    /// Deletes an object, unless it is already gone.
    async fn delete(&self, path: &str) -> Result<()> {
        is_found(self.try_send(Method::DELETE, path, None).await?).map(drop)
    }
}

/// Converts a 404 response to `false`, and a successful one to `true`.
fn is_found(response: Result<Value, kube::Error>) -> Result<bool> {
    match response {
        Ok(_) => Ok(true),
        Err(error) if is_code(&error, 404) => Ok(false),
        Err(error) => Err(user_error(error)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_flags_are_named() {
        for (user, role, namespace, minutes, expected) in [
            ("jane@example.com", "view", "team", 10, None),
            ("system:node:a", "view", "team", 60, Some("--user system:node:a")),
            ("../jane", "view", "team", 60, Some("--user")),
            ("", "view", "team", 60, Some("--user")),
            ("jane", "system:node", "team", 60, Some("--role system:node")),
            ("jane", "view?x", "team", 60, Some("--role")),
            ("jane", "view", "", 60, Some("--namespace")),
            ("jane", "view", "team", 9, Some("--ttl")),
            ("jane", "view", "team", 7 * 24 * 60 + 1, Some("--ttl")),
        ] {
            let ttl = Some(Duration::from_secs(minutes * 60));
            let namespace = Some(namespace.to_owned());
            let flags = UserAccessFlags { user: Some(user.to_owned()), role: Some(role.to_owned()), namespace, ttl };
            let error = flags.validate().err().map(|error| error.to_string());
            assert_eq!(error.is_some(), expected.is_some(), "{user} {role}: {error:?}");
            assert!(error.unwrap_or_default().starts_with(expected.unwrap_or_default()), "{user} {role}");
        }
        assert!(["127.0.0.1:6443", "localhost:1", "[::1]:6443", "0.0.0.0:6443"].into_iter().all(is_local));
        assert!(!is_local("192.0.2.1:6443") && !is_local("api.example.com"));
    }
}
