//! Renders, reads and renews a user's kubeconfig. It has one cluster and context per server, and the first context is
//! the current one.

use std::path::Path;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};

use super::{CaBundles, CertificateAuthorities, CertificateLifetimes, CertifiedKeyPem, PkiError, signing_request};

/// The user name in the kubeconfig that `cluster init` writes.
pub const ADMIN_USER: &str = "admin";
/// The group of the administrator's certificate, which has all permissions.
pub const ADMIN_GROUP: &str = "system:masters";

/// One API server in a kubeconfig, which becomes a cluster and a context.
#[derive(Clone, Debug)]
pub struct KubeconfigServer {
    /// Name of the kubeconfig's context and cluster entries.
    pub context: String,
    /// The API server's `https` URL.
    pub url: String,
    /// The name by which the server's certificate is verified (`tls-server-name`), if it is not the URL's host.
    pub tls_name: Option<String>,
}

/// Issues a new key and client certificate for the cluster administrator.
///
/// # Errors
/// Fails if the key cannot be generated or the certificate cannot be signed.
pub fn admin_credential(
    issuers: &CertificateAuthorities,
    lifetimes: &CertificateLifetimes,
    now: i64,
) -> Result<CertifiedKeyPem, PkiError> {
    let (key_pem, csr_pem) = signing_request()?;
    let certificate_pem = issuers.issue_user(&csr_pem, ADMIN_USER, Some(ADMIN_GROUP), lifetimes.user, now)?;
    Ok(CertifiedKeyPem { certificate_pem, key_pem })
}

/// Returns the text of a kubeconfig, as JSON, which is also valid YAML.
pub fn render(user: &str, servers: &[KubeconfigServer], credential: &CertifiedKeyPem, bundles: &CaBundles) -> String {
    let clusters: Vec<_> = servers
        .iter()
        .map(|server| {
            let mut cluster = json!({
                "server": server.url,
                "certificate-authority-data": STANDARD.encode(&bundles.client),
            });
            if let Some(name) = &server.tls_name {
                cluster["tls-server-name"] = json!(name);
            }
            json!({ "name": server.context, "cluster": cluster })
        })
        .collect();
    let contexts: Vec<_> = servers
        .iter()
        .map(|server| json!({ "name": server.context, "context": { "cluster": server.context, "user": user } }))
        .collect();
    let config = json!({
        "apiVersion": "v1",
        "kind": "Config",
        "clusters": clusters,
        "contexts": contexts,
        "current-context": servers.first().map_or("", |server| server.context.as_str()),
        "users": [{
            "name": user,
            "user": {
                "client-certificate-data": STANDARD.encode(&credential.certificate_pem),
                "client-key-data": STANDARD.encode(&credential.key_pem),
            },
        }],
    });
    pretty(&config)
}

/// Returns the client certificate, in PEM, from a kubeconfig that [`render`] created.
///
/// # Errors
/// Fails if the kubeconfig has another form.
pub fn certificate(text: &str) -> Result<String, PkiError> {
    let config = parse(text)?;
    decoded(&config["users"][0]["user"]["client-certificate-data"])
}

/// Returns the trusted CA certificates, in PEM, from a kubeconfig that [`render`] created.
///
/// # Errors
/// Fails if the kubeconfig has another form.
pub fn ca_bundle(text: &str) -> Result<String, PkiError> {
    let config = parse(text)?;
    decoded(&config["clusters"][0]["cluster"]["certificate-authority-data"])
}

fn decoded(value: &Value) -> Result<String, PkiError> {
    let pem = STANDARD.decode(value.as_str().unwrap_or_default()).map_err(|cause| PkiError::malformed(WHAT, cause))?;
    String::from_utf8(pem).map_err(|cause| PkiError::malformed(WHAT, cause))
}

/// Returns the kubeconfig `text` with a new client certificate, key and CA bundle.
///
/// # Errors
/// Fails if [`render`] did not create the kubeconfig.
pub fn renewed(text: &str, credential: &CertifiedKeyPem, client_issuer_pem: &str) -> Result<String, PkiError> {
    let mut config = parse(text)?;
    config["users"][0]["user"]["client-certificate-data"] = STANDARD.encode(&credential.certificate_pem).into();
    config["users"][0]["user"]["client-key-data"] = STANDARD.encode(&credential.key_pem).into();
    for entry in config["clusters"].as_array_mut().into_iter().flatten() {
        entry["cluster"]["certificate-authority-data"] = STANDARD.encode(client_issuer_pem).into();
    }
    Ok(pretty(&config))
}

const WHAT: &str = "the kubeconfig";

/// Parses a kubeconfig of the form that [`render`] creates: JSON, with one user and embedded certificates.
fn parse(text: &str) -> Result<Value, PkiError> {
    let foreign = |cause: &str| PkiError::malformed(WHAT, cause);
    let config: Value = serde_json::from_str(text).map_err(|_| foreign("it was not made by hactl"))?;
    let has = |value: &Value, name: &str| value[name].is_string();
    let users = config["users"].as_array().ok_or_else(|| foreign("it has no users"))?;
    let clusters = config["clusters"].as_array().ok_or_else(|| foreign("it has no clusters"))?;
    let [user] = users.as_slice() else { return Err(foreign("it has several users")) };
    if !has(&user["user"], "client-certificate-data") || !has(&user["user"], "client-key-data") {
        return Err(foreign("its user has no embedded client certificate"));
    }
    if !clusters.iter().all(|entry| has(&entry["cluster"], "certificate-authority-data")) {
        return Err(foreign("one of its clusters has no embedded CA certificate"));
    }
    Ok(config)
}

fn pretty(config: &Value) -> String {
    // A tree of strings and lists always serializes.
    let mut text = serde_json::to_string_pretty(config).unwrap_or_default();
    text.push('\n');
    text
}

/// Renders a kubeconfig and writes it to `path` with mode 0600.
///
/// # Errors
/// Fails if the file cannot be written.
pub fn write(
    path: &Path,
    user: &str,
    servers: &[KubeconfigServer],
    credential: &CertifiedKeyPem,
    bundles: &CaBundles,
) -> Result<(), PkiError> {
    base::fs::replace_private(path, render(user, servers, credential, bundles))
        .map_err(|source| PkiError::File { path: path.to_owned(), source })
}
