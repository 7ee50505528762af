//! Runs the kubelet's credential provider plugins and caches their responses, like `pkg/credentialprovider/plugin`.
//!
//! **Invariant:** no error contains a plugin's standard output.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use base::command::Command;
use parking_lot::Mutex;
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::time::Instant;

use crate::runtime::RegistryCredentials;
use crate::runtime::images::registry;

/// Timeout for one run of a plugin, and for the wait for its earlier runs.
const TIMEOUT: Duration = Duration::from_secs(60);
const MAX_CONFIG_BYTES: u64 = 1 << 20;
const MAX_CACHED_RESPONSES: usize = 1024;
const VERSIONS: [&str; 3] = ["v1", "v1beta1", "v1alpha1"];

/// The reason why a plugin, or the configuration of all, is unusable.
#[derive(Debug, thiserror::Error)]
#[error("credential provider {}: {reason}", .path.display())]
pub struct Error {
    path: PathBuf,
    reason: String,
}

fn failed(path: &Path, reason: impl std::fmt::Display) -> Error {
    Error { path: path.to_owned(), reason: reason.to_string() }
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct CredentialProviderConfig {
    api_version: String,
    kind: String,
    providers: Vec<Provider>,
}

/// The configuration of one plugin.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct Provider {
    name: String,
    api_version: String,
    match_images: Vec<String>,
    default_cache_duration: String,
    args: Option<Vec<String>>,
    env: Option<Vec<Variable>>,
    #[serde(skip)]
    program: PathBuf,
}

#[derive(Deserialize)]
struct Variable {
    name: String,
    value: String,
}

fn is_version_of(group: &str, api_version: &str) -> bool {
    api_version.split_once('/').is_some_and(|(own, version)| own == group && VERSIONS.contains(&version))
}

fn duration(text: &str) -> Option<Duration> {
    u64::try_from(objects::crd::formats::parse_duration(text)?).ok().map(Duration::from_nanos)
}

/// Returns the plugins for `repository`. `config` is a file, or a directory of them. Blocks.
///
/// # Errors
/// Fails if the configuration is invalid, or if it or a matching plugin is missing or writable by another user.
pub fn load(config: &Path, bin_dir: &Path, repository: &str) -> Result<Vec<Provider>, Error> {
    let mut matching = Vec::new();
    for file in config_files(config).map_err(|error| failed(config, error))? {
        let text = rpc::trusted_path::read_to_string(&file, MAX_CONFIG_BYTES).map_err(|error| failed(&file, error))?;
        let parsed: CredentialProviderConfig = objects::yaml::from_str(&text).map_err(|error| failed(&file, error))?;
        if parsed.kind != "CredentialProviderConfig" || !is_version_of("kubelet.config.k8s.io", &parsed.api_version) {
            return Err(failed(&file, "it is not a CredentialProviderConfig of kubelet.config.k8s.io/v1"));
        }

        for provider in parsed.providers {
            if provider.name.contains('/') || !is_version_of("credentialprovider.kubelet.k8s.io", &provider.api_version)
            {
                return Err(failed(&file, format!("{} has an invalid name or apiVersion", provider.name)));
            }
            if provider.match_images.iter().any(|pattern| registry::covers(pattern, repository)) {
                let program = bin_dir.join(&provider.name);
                rpc::trusted_path::resolve(&program).map_err(|error| failed(&program, error))?;
                matching.push(Provider { program, ..provider });
            }
        }
    }
    Ok(matching)
}

fn config_files(config: &Path) -> std::io::Result<Vec<PathBuf>> {
    if !config.is_dir() {
        return Ok(vec![config.to_owned()]);
    }
    let mut files = Vec::new();
    for entry in std::fs::read_dir(config)? {
        files.push(entry?.path());
    }
    files.retain(|file| file.extension().is_some_and(|end| end == "json" || end == "yaml" || end == "yml"));
    files.sort();
    Ok(files)
}

impl Provider {
    /// Runs the plugin, and returns its CredentialProviderResponse.
    async fn run(&self, repository: &str) -> Result<Value, Error> {
        let request = json!({"apiVersion": self.api_version, "kind": "CredentialProviderRequest", "image": repository});
        let command = Command::new(&self.program, TIMEOUT).args(self.args.iter().flatten()).configure(|process| {
            process.envs(self.env.iter().flatten().map(|variable| (&variable.name, &variable.value)));
        });
        let output = command.input(format!("{request}\n")).run().await;
        let output = output.map_err(|error| failed(&self.program, error.kind))?;

        let response: Value = serde_json::from_str(&output).map_err(|_syntax| self.invalid("JSON"))?;
        if response["kind"] != "CredentialProviderResponse" || response["apiVersion"] != self.api_version.as_str() {
            return Err(self.invalid("kind or apiVersion"));
        }
        Ok(response)
    }

    fn invalid(&self, part: &str) -> Error {
        failed(&self.program, format!("invalid {part} in its response"))
    }
}

/// One plugin's logins as Docker configurations, each with its expiry, by repository, host or the empty key.
type Responses = BTreeMap<String, (String, Instant)>;

/// The responses of the plugins, by name. Each plugin runs once at a time, so that concurrent pulls share a response.
#[derive(Default)]
pub struct Cache(Mutex<BTreeMap<String, Arc<tokio::sync::Mutex<Responses>>>>);

impl Cache {
    /// Returns a plugin's credentials for `repository`, and runs it unless a response is still valid.
    ///
    /// # Errors
    /// Fails if the plugin fails or times out, or its response is invalid.
    pub async fn get(&self, provider: &Provider, repository: &str) -> Result<Vec<RegistryCredentials>, Error> {
        let shared = self.0.lock().entry(provider.name.clone()).or_default().clone();
        let locked = tokio::time::timeout(TIMEOUT, shared.lock()).await;
        let mut responses = locked.map_err(|error| failed(&provider.program, error))?;
        responses.retain(|_, (_, expiry)| Instant::now() < *expiry);

        let host = repository.split('/').next().unwrap_or(repository);
        let select =
            |logins: &str| registry::config_credentials(logins, repository).ok_or_else(|| provider.invalid("auth"));
        if let Some((logins, _)) = [repository, host, ""].into_iter().find_map(|key| responses.get(key)) {
            return select(logins);
        }

        let response = provider.run(repository).await?;
        let key = match response["cacheKeyType"].as_str() {
            Some("Image") => repository,
            Some("Registry") => host,
            Some("Global") => "",
            _ => return Err(provider.invalid("cacheKeyType")),
        };
        let ttl = duration(response["cacheDuration"].as_str().unwrap_or(&provider.default_cache_duration));
        let ttl = ttl.ok_or_else(|| failed(&provider.program, "invalid cacheDuration or defaultCacheDuration"))?;
        let logins = json!({"auths": response["auth"]}).to_string();
        let credentials = select(&logins)?;
        if responses.len() < MAX_CACHED_RESPONSES {
            responses.insert(key.to_owned(), (logins, Instant::now() + ttl));
        }
        Ok(credentials)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const VERSION: &str = "credentialprovider.kubelet.k8s.io/v1";

    /// Returns a plugin that responds with a new password each time.
    fn plugin(key_type: &str, ttl: Option<&str>) -> Provider {
        let response = json!({
            "apiVersion": VERSION,
            "kind": "CredentialProviderResponse",
            "cacheKeyType": key_type,
            "cacheDuration": ttl,
            "auth": {"*.example": {"username": "u", "password": "hunter%s"}},
        });
        let provider = json!({
            "name": "sh",
            "apiVersion": VERSION,
            "matchImages": ["*.example"],
            "defaultCacheDuration": "1h",
            "args": ["-c", "grep -q CredentialProviderRequest && printf \"$RESPONSE\" $$"],
            "env": [{"name": "RESPONSE", "value": response.to_string()}],
        });
        Provider { program: "/bin/sh".into(), ..serde_json::from_value(provider).expect("a provider") }
    }

    #[tokio::test]
    async fn a_response_is_cached_as_it_asks() {
        for (key_type, ttl, runs) in
            [("Global", None, 1), ("Registry", None, 2), ("Image", Some("5m0s"), 3), ("Global", Some("0s"), 4)]
        {
            let cache = Cache::default();
            let mut logins = std::collections::BTreeSet::new();
            for repository in ["a.example/one", "a.example/one", "a.example/two", "b.example/one"] {
                logins.extend(cache.get(&plugin(key_type, ttl), repository).await.expect("a login"));
            }
            assert_eq!(logins.len(), runs, "{key_type} {ttl:?}");
        }
    }

    #[tokio::test]
    async fn an_invalid_response_is_not_quoted() {
        let error = Cache::default().get(&plugin("hunter2", None), "a.example/one").await.expect_err("invalid");
        assert_eq!(error.to_string(), "credential provider /bin/sh: invalid cacheKeyType in its response");
    }
}
