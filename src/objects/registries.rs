//! The cluster setting `registries`: mirrors and certificate authorities, in the format of k3s's `registries.yaml`.
//!
//! [`import`] splits a user's file into the setting and the logins, which belong in the Secret [`SECRET`].
//! **Invariant:** a text that [`Registries::parse`] accepts has no password and names no file.

use std::collections::BTreeMap;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use regex::Regex;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use x509_parser::pem::Pem;

/// The name of the Secret in `kube-system` with the logins that all nodes use.
pub const SECRET: &str = "hactl-registries";
/// The key of the Docker configuration in [`SECRET`].
pub const SECRET_KEY: &str = ".dockerconfigjson";
/// A Docker configuration without logins.
pub const NO_LOGINS: &str = r#"{"auths":{}}"#;
/// Maximum size of the setting, in bytes.
pub const MAX_BYTES: usize = 256 << 10;
/// Maximum number of endpoints, and of rewrite rules, for one registry.
const MAX_RULES: usize = 16;
/// The key of the mirrors for all registries that have no entry.
const ANY_REGISTRY: &str = "*";

/// What must be corrected in the configuration.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct Error(String);

/// The validated setting.
#[derive(Default, Deserialize, Serialize)]
#[serde(default, deny_unknown_fields)]
pub struct Registries {
    mirrors: BTreeMap<String, Mirror>,
    configs: BTreeMap<String, Config>,
}

#[derive(Default, Deserialize, Serialize)]
#[serde(default, deny_unknown_fields)]
struct Mirror {
    endpoint: Vec<String>,
    /// Replacements for the path of a repository, by regular expression.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    rewrite: BTreeMap<String, String>,
}

#[derive(Default, Deserialize, Serialize)]
#[serde(default, deny_unknown_fields)]
struct Config {
    #[serde(skip_serializing_if = "Option::is_none")]
    auth: Option<Auth>,
    #[serde(skip_serializing_if = "Option::is_none")]
    tls: Option<Tls>,
}

/// A login. An empty one stands for the login in the Secret.
#[derive(Default, PartialEq, Deserialize, Serialize)]
#[serde(default, deny_unknown_fields)]
struct Auth {
    #[serde(skip_serializing_if = "String::is_empty")]
    username: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    password: String,
    /// `username:password` in base64.
    #[serde(skip_serializing_if = "String::is_empty")]
    auth: String,
}

#[derive(Default, Deserialize, Serialize)]
#[serde(default, deny_unknown_fields)]
struct Tls {
    #[serde(skip_serializing_if = "String::is_empty")]
    ca: String,
    #[serde(skip_serializing)]
    ca_file: String,
    #[serde(skip_serializing)]
    insecure_skip_verify: bool,
}

/// A user's file in the form in which the cluster stores it.
pub struct Imported {
    /// The value of the setting.
    pub setting: String,
    /// The logins as a Docker configuration in JSON, or `None` if the file refers to those in the Secret.
    pub logins: Option<String>,
}

/// Converts the text of a `registries.yaml`. `read` returns the contents of a `ca_file`.
///
/// # Errors
/// Fails if a key is unsupported, a value is invalid, or a file cannot be read.
pub fn import<E: std::fmt::Display>(text: &str, read: impl Fn(&str) -> Result<String, E>) -> Result<Imported, Error> {
    let mut registries = Registries::decode(text)?;
    let mut auths = BTreeMap::new();
    let mut keeps_secret = false;
    for (host, config) in &mut registries.configs {
        if let Some(tls) = config.tls.as_mut().filter(|tls| !tls.ca_file.is_empty()) {
            require(tls.ca.is_empty(), host, "give either ca or ca_file")?;
            tls.ca = read(&tls.ca_file).map_err(|error| Error(format!("{}: {error}", tls.ca_file)))?;
            require(!tls.ca.is_empty(), host, "ca_file is empty")?;
        }
        match config.auth.as_mut().map(std::mem::take) {
            Some(auth) if auth == Auth::default() => keeps_secret = true,
            Some(auth) => {
                require(auth.is_complete(), host, "auth needs a username and a password, or both in base64")?;
                auths.insert(canonical_host(host).to_owned(), auth);
            }
            None => {}
        }
    }
    require(!keeps_secret || auths.is_empty(), "auth", "give all logins, or leave all empty to keep the stored ones")?;

    let setting = serde_yaml::to_string(&registries).map_err(|error| Error(error.to_string()))?;
    Registries::parse(&setting)?;
    Ok(Imported { setting, logins: (!keeps_secret).then(|| json!({"auths": auths}).to_string()) })
}

/// Returns the Secret [`SECRET`] in JSON form, with this Docker configuration.
pub fn secret(logins: &str) -> Value {
    json!({
        "apiVersion": "v1",
        "kind": "Secret",
        "metadata": {"name": SECRET},
        "type": "kubernetes.io/dockerconfigjson",
        "data": {SECRET_KEY: BASE64_STANDARD.encode(logins)},
    })
}

impl Auth {
    fn is_complete(&self) -> bool {
        if self.auth.is_empty() {
            return !self.username.is_empty() && !self.password.is_empty();
        }
        BASE64_STANDARD.decode(self.auth.trim()).is_ok_and(|both| both.contains(&b':'))
    }
}

impl Registries {
    /// Parses the value of the setting. An empty text configures nothing.
    ///
    /// # Errors
    /// Fails if a key is unsupported or a value is invalid, or if the text has a login or names a file.
    pub fn parse(text: &str) -> Result<Self, Error> {
        let registries = Self::decode(text)?;
        for (host, config) in &registries.configs {
            let rule = "a login belongs in a Secret; `hactl settings set registries=FILE` moves it there";
            require(config.auth.as_ref().is_none_or(|auth| *auth == Auth::default()), host, rule)?;

            let Some(tls) = &config.tls else { continue };
            require(tls.ca_file.is_empty(), host, "replace ca_file with ca, the contents of that file")?;
            require(tls.ca.is_empty() || is_bundle(&tls.ca), host, "the CA must consist of certificates in PEM")?;
        }
        Ok(registries)
    }

    /// Parses a file or the setting, and checks the rules that apply to both.
    fn decode(text: &str) -> Result<Self, Error> {
        require(text.len() <= MAX_BYTES, "the configuration", &format!("it exceeds the limit of {MAX_BYTES} bytes"))?;
        if text.is_empty() {
            return Ok(Self::default());
        }

        let registries: Self = crate::yaml::from_str(text).map_err(|error| Error(error.to_string()))?;
        for (host, mirror) in &registries.mirrors {
            if host != ANY_REGISTRY {
                check_host(host)?;
            }
            let rule = format!("the limit is {MAX_RULES} endpoints and {MAX_RULES} rewrite rules");
            require(mirror.endpoint.len().max(mirror.rewrite.len()) <= MAX_RULES, host, &rule)?;
            for endpoint in &mirror.endpoint {
                endpoint_prefix(endpoint)?;
            }
            for pattern in mirror.rewrite.keys() {
                compile(pattern)?;
            }
        }
        for (host, config) in &registries.configs {
            check_host(host)?;
            let rule = "insecure_skip_verify is not supported; give its certificate as ca_file";
            require(config.tls.as_ref().is_none_or(|tls| !tls.insecure_skip_verify), host, rule)?;
        }
        Ok(registries)
    }

    /// Returns the CA certificates in PEM, by `host[:port]`. Each key is safe as the name of a file.
    pub fn certificate_authorities(&self) -> BTreeMap<String, String> {
        let all = self.configs.iter().filter_map(|(host, config)| Some((host, &config.tls.as_ref()?.ca)));
        all.filter(|(_, ca)| !ca.is_empty()).map(|(host, ca)| (host.clone(), ca.clone())).collect()
    }

    /// Returns the repositories that mirror `repository`, in order. All have the form `host[:port]/path`.
    ///
    /// # Errors
    /// Fails only if the value does not come from [`Self::parse`].
    pub fn mirrors(&self, repository: &str) -> Result<Vec<String>, Error> {
        let (host, path) = repository.split_once('/').unwrap_or((repository, ""));
        let own = self.mirrors.iter().find(|(name, _)| canonical_host(name) == host).map(|(_, mirror)| mirror);
        let Some(mirror) = own.or_else(|| self.mirrors.get(ANY_REGISTRY)) else { return Ok(Vec::new()) };

        let path = mirror.rewritten(path)?;
        let mut repositories = Vec::new();
        for endpoint in &mirror.endpoint {
            let prefix = endpoint_prefix(endpoint)?;
            // The registry itself is asked last in any case.
            if prefix != host {
                repositories.push(format!("{prefix}/{path}"));
            }
        }
        Ok(repositories)
    }
}

impl Mirror {
    fn rewritten(&self, path: &str) -> Result<String, Error> {
        for (pattern, replacement) in &self.rewrite {
            let pattern = compile(pattern)?;
            if pattern.is_match(path) {
                return Ok(pattern.replace_all(path, replacement.as_str()).into_owned());
            }
        }
        Ok(path.to_owned())
    }
}

fn require(holds: bool, subject: &str, rule: &str) -> Result<(), Error> {
    if holds { Ok(()) } else { Err(Error(format!("{subject}: {rule}"))) }
}

fn compile(pattern: &str) -> Result<Regex, Error> {
    Regex::new(pattern).map_err(|error| Error(format!("rewrite: {error}")))
}

fn canonical_host(host: &str) -> &str {
    if matches!(host, "index.docker.io" | "registry-1.docker.io") { "docker.io" } else { host }
}

/// Checks a `host[:port]`. Without a dot or a port, a runtime would take it for an account at Docker Hub.
fn check_host(host: &str) -> Result<(), Error> {
    require(!host.contains('/'), host, "write only the host, without a scheme or a path")?;
    let is_valid = host.starts_with(|first: char| first.is_ascii_alphanumeric() || first == '[')
        && host.bytes().all(|byte| byte.is_ascii_alphanumeric() || b".-:[]".contains(&byte))
        && (host.contains(['.', ':']) || host == "localhost");
    require(is_valid, host, "write a host with a dot or a port, such as registry.example.com or registry:5000")
}

/// Returns the start of the image names at an endpoint: `https://host/v2/team` becomes `host/team`.
fn endpoint_prefix(endpoint: &str) -> Result<String, Error> {
    require(!endpoint.contains('@'), "endpoint", "a login belongs in configs")?;
    let plain = endpoint.strip_prefix("https://").or_else(|| endpoint.strip_prefix("http://")).unwrap_or(endpoint);
    let plain = plain.trim_end_matches('/');
    let (host, path) = plain.split_once('/').unwrap_or((plain, "v2"));
    check_host(host)?;
    require(path == "v2" || path.starts_with("v2/"), endpoint, "a path must start with /v2")?;
    Ok(format!("{}{}", canonical_host(host), path.trim_start_matches("v2")))
}

fn is_bundle(text: &str) -> bool {
    let mut blocks = Pem::iter_from_buffer(text.as_bytes()).peekable();
    blocks.peek().is_some() && blocks.all(|block| block.is_ok_and(|block| block.parse_x509().is_ok()))
}

#[cfg(test)]
mod tests {
    use super::*;

    const CA: &str = "-----BEGIN CERTIFICATE-----
MIIBLjCB4aADAgECAhQKbQPr+e6wydocsLUASTKZYp+qYjAFBgMrZXAwDTELMAkG
A1UEAwwCY2EwHhcNMjcwMTAyMTkzMjQ2WhcNMjcwMjAxMTkzMjQ2WjANMQswCQYD
VQQDDAJjYTAqMAUGAytlcAMhAAFLHXwwmQWS8cA6jYOCqOVrTdMj1j94k/UsCIJ7
Jpybo1MwUTAdBgNVHQ4EFgQUL4vwlYvnlV6MDPSkf3IqjYifZIUwHwYDVR0jBBgw
FoAUL4vwlYvnlV6MDPSkf3IqjYifZIUwDwYDVR0TAQH/BAUwAwEB/zAFBgMrZXAD
QQC4WUcEhp+qQ4E4cUjCok78YuPY9vyMKLACVZoD4nEYwXTFqmYYnxcyWdcmgmSe
jKEhZE+MI10Ybm1nMqL45asL
-----END CERTIFICATE-----
";

    fn imported(text: &str) -> Result<Imported, Error> {
        import(text, |path| if path == "ca.pem" { Ok(CA.to_owned()) } else { Err("no such file") })
    }

    #[test]
    fn the_setting_has_the_ca_and_the_secret_has_the_password() {
        let login = "registry-1.docker.io: {auth: {username: u, password: hunter2}}";
        let ca = "r.example: {tls: {ca_file: ca.pem}}";
        let first = imported(&format!("configs: {{{login}, {ca}}}")).expect("valid");
        let logins: Value = serde_json::from_str(&first.logins.expect("logins")).expect("JSON");
        assert_eq!(logins, json!({"auths": {"docker.io": {"username": "u", "password": "hunter2"}}}));
        assert!(!first.setting.contains("hunter2"));
        assert_eq!(Registries::parse(&first.setting).expect("valid").certificate_authorities()["r.example"], CA);

        let again = imported(&first.setting).expect("valid");
        assert_eq!(again.setting, first.setting);
        assert_eq!(again.logins, None);
        assert_eq!(imported("mirrors: {}").expect("valid").logins.as_deref(), Some(NO_LOGINS));
        for entry in [login, ca] {
            assert!(Registries::parse(&format!("configs: {{{entry}}}")).is_err(), "{entry}");
        }
    }

    #[test]
    fn unsupported_and_invalid_entries_are_rejected() {
        for (text, expected) in [
            ("mirrros: {}", "unknown field"),
            ("mirrors: {a.io: {endpoint: [cache]}}", "a dot or a port"),
            ("mirrors: {a.io: {endpoint: ['https://m.io/hub']}}", "/v2"),
            ("mirrors: {a.io: {endpoint: ['https://u:p@m.io']}}", "belongs in configs"),
            ("mirrors: {a.io: {rewrite: {'(': a}}}", "rewrite"),
            ("configs: {'..': {}}", "a dot or a port"),
            ("configs: {a.io: {tls: {key_file: k}}}", "key_file"),
            ("configs: {a.io: {tls: {insecure_skip_verify: true}}}", "not supported"),
            ("configs: {a.io: {tls: {ca: text}}}", "PEM"),
            ("configs: {a.io: {tls: {ca_file: other}}}", "no such file"),
            ("configs: {a.io: {auth: {username: u}}}", "a password"),
            ("configs: {a.io: {auth: {}}, b.io: {auth: {auth: dTpw}}}", "give all logins"),
        ] {
            let error = imported(text).map(drop).expect_err(text).to_string();
            assert!(error.contains(expected), "{text}: {error}");
        }
    }

    #[test]
    fn mirrors_are_selected_as_in_k3s() {
        let text = json!({"mirrors": {
            "docker.io": {"endpoint": ["https://m.io/v2/hub/", "m:5000", "https://registry-1.docker.io"]},
            "a.io": {"endpoint": ["https://m.io/v2"], "rewrite": {"(.*)": "a/$1"}},
            "b.io": {},
            "*": {"endpoint": ["http://any.io/"]},
        }});
        let registries = Registries::parse(&text.to_string()).expect("valid");
        for (repository, expected) in [
            ("docker.io/library/web", "m.io/hub/library/web m:5000/library/web"),
            ("a.io/web", "m.io/a/web"),
            ("b.io/web", ""),
            ("c.io/web", "any.io/web"),
            ("any.io/web", ""),
        ] {
            assert_eq!(registries.mirrors(repository).expect("valid").join(" "), expected);
        }
    }
}
