//! Normalizes image names and selects registry credentials from a pod's `imagePullSecrets`. Does no IO.
//!
//! Matching follows `pkg/credentialprovider`: an entry for `host/path` applies to images below that path, `*` and `?`
//! are wildcards in a host name, and the most specific entries are tried first. **Invariant:** no message contains data
//! from a Secret.

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig};
use k8s_openapi::api::core::v1 as core;
use serde::de::{IgnoredAny, MapAccess};

use crate::runtime::RegistryCredentials;
use crate::util::go_json::{GoJson, GoStruct};
use crate::util::redact::Redactor;

const DEFAULT_HOST: &str = "docker.io";
/// The key for Docker Hub in Docker configuration files.
const DEFAULT_HOST_KEY: &str = "index.docker.io";

/// Some tools write base64 without its padding, and Go ignores the unused bits of the last character.
const BASE64: GeneralPurpose = GeneralPurpose::new(
    &base64::alphabet::STANDARD,
    GeneralPurposeConfig::new()
        .with_decode_padding_mode(DecodePaddingMode::Indifferent)
        .with_decode_allow_trailing_bits(true),
);

/// Returns an image's fully qualified repository, without tag and digest. For `nginx:1` it is
/// `docker.io/library/nginx`.
pub fn repository(image: &str) -> String {
    let name = image.split_once('@').map_or(image, |(name, _)| name);
    let name = match name.rsplit_once(':') {
        // A colon before a slash belongs to the port.
        Some((before, tag)) if !tag.contains('/') => before,
        _ => name,
    };
    match name.split_once('/') {
        Some((DEFAULT_HOST | DEFAULT_HOST_KEY, path)) if path.contains('/') => format!("{DEFAULT_HOST}/{path}"),
        Some((DEFAULT_HOST | DEFAULT_HOST_KEY, path)) => format!("{DEFAULT_HOST}/library/{path}"),
        Some((host, _)) if host.contains(['.', ':']) || host == "localhost" => name.to_owned(),
        Some(_) => format!("{DEFAULT_HOST}/{name}"),
        None => format!("{DEFAULT_HOST}/library/{name}"),
    }
}

/// Returns the host of an image's registry, with its port if it has one.
pub fn host(image: &str) -> String {
    repository(image).split('/').next().unwrap_or_default().to_owned()
}

/// Returns the digest in an image reference, such as `sha256:…`.
pub fn digest(image: &str) -> Option<&str> {
    image.split_once('@').map(|(_, digest)| digest)
}

/// Returns the tag of an image reference that has no digest.
pub fn tag(image: &str) -> &str {
    image.rsplit_once(':').filter(|(_, tag)| !tag.contains('/')).map_or("latest", |(_, tag)| tag)
}

/// Returns the reference of the image's digest, or else of its tag, in another repository.
pub fn with_repository(image: &str, repository: &str) -> String {
    match digest(image) {
        Some(digest) => format!("{repository}@{digest}"),
        None => format!("{repository}:{}", tag(image)),
    }
}

/// The error for a pull Secret that cannot be parsed. It holds the Secret's name.
#[derive(Debug, thiserror::Error)]
#[error("the imagePullSecret {0:?} holds no valid Docker configuration")]
pub struct InvalidPullSecret(String);

/// The credentials of a Secret, by server.
type DockerConfig = BTreeMap<String, GoJson<DockerConfigEntry>>;

#[derive(Default)]
struct DockerConfigJson {
    auths: DockerConfig,
}

impl GoStruct for DockerConfigJson {
    fn read_field<'de, A: MapAccess<'de>>(&mut self, name: &str, map: &mut A) -> Result<(), A::Error> {
        if name != "AUTHS" {
            return map.next_value::<IgnoredAny>().map(drop);
        }
        match map.next_value::<Option<DockerConfig>>()? {
            Some(auths) => self.auths.extend(auths),
            None => self.auths.clear(),
        }
        Ok(())
    }
}

#[derive(Default)]
struct DockerConfigEntry {
    username: String,
    password: String,
    /// `username:password` in base64. It takes precedence over the two separate fields.
    auth: String,
}

impl GoStruct for DockerConfigEntry {
    fn read_field<'de, A: MapAccess<'de>>(&mut self, name: &str, map: &mut A) -> Result<(), A::Error> {
        let field = match name {
            "USERNAME" => &mut self.username,
            "PASSWORD" => &mut self.password,
            "AUTH" => &mut self.auth,
            _ => return map.next_value::<IgnoredAny>().map(drop),
        };
        if let Some(value) = map.next_value()? {
            *field = value;
        }
        Ok(())
    }
}

impl DockerConfigEntry {
    fn credentials(self, server: &str, source: &str) -> Option<RegistryCredentials> {
        let (username, password) = if self.auth.is_empty() {
            (self.username, self.password)
        } else {
            let both = BASE64.decode(self.auth.trim().replace(['\r', '\n'], "")).ok()?;
            let both = String::from_utf8_lossy(&both);
            let (username, password) = both.split_once(':')?;
            (username.to_owned(), password.to_owned())
        };
        Some(RegistryCredentials { username, password, server: server.to_owned(), source: source.to_owned() })
    }
}

/// Returns the credentials in `secrets` that match the image's registry, the most specific first.
///
/// # Errors
/// Fails if a Secret cannot be parsed, as a kubelet does. Pulling without it would only hide the mistake.
pub fn credentials(secrets: &[core::Secret], image: &str) -> Result<Vec<RegistryCredentials>, InvalidPullSecret> {
    let mut entries = Vec::new();
    for secret in secrets {
        let name = secret.metadata.name.as_deref().unwrap_or_default();
        let uid = secret.metadata.uid.as_deref().unwrap_or_default();
        let unreadable = || InvalidPullSecret(name.to_owned());
        for (server, GoJson(entry)) in read(secret).ok_or_else(unreadable)? {
            let place = normalize_server(&server);
            entries.push((place, entry.credentials(&server, uid).ok_or_else(unreadable)?));
        }
    }
    Ok(select(entries, image))
}

/// Like [`credentials`], for the text of a Docker `config.json`. Returns `None` if it is invalid.
pub fn config_credentials(text: &str, image: &str) -> Option<Vec<RegistryCredentials>> {
    let GoJson(DockerConfigJson { auths }) = serde_json::from_str(text).ok()?;
    let mut entries = Vec::new();
    for (server, GoJson(entry)) in auths {
        entries.push((normalize_server(&server), entry.credentials(&server, "")?));
    }
    // `docker login` leaves an empty entry if a credential helper has the password.
    entries.retain(|(_, credentials)| !credentials.password.is_empty());
    Some(select(entries, image))
}

/// Returns those of the credentials, each with its normalized server key, that match the image.
fn select(mut entries: Vec<(String, RegistryCredentials)>, image: &str) -> Vec<RegistryCredentials> {
    // Reverse order puts an entry before any entry that is a prefix of it.
    entries.sort_by(|(a, _), (b, _)| b.cmp(a));
    let repository = repository(image);
    let of = |matches: &dyn Fn(&str) -> bool| -> Vec<RegistryCredentials> {
        entries.iter().filter(|(place, _)| matches(place)).map(|(_, credentials)| credentials.clone()).collect()
    };
    let found = of(&|place| covers(place, &repository));
    if found.is_empty() && repository.starts_with("docker.io/") {
        return of(&|place| place == DEFAULT_HOST_KEY);
    }
    found
}

/// Returns the redactor for the errors of a registry, which may repeat a password or its `Authorization` header.
pub fn redactor(credentials: &[RegistryCredentials]) -> Redactor {
    let header = |one: &RegistryCredentials| BASE64.encode(format!("{}:{}", one.username, one.password));
    credentials.iter().flat_map(|one| [one.password.clone(), header(one)]).collect()
}

/// Parses the entries of a registry Secret. Other Secret types have no entries. Returns `None` if the data is invalid.
fn read(secret: &core::Secret) -> Option<DockerConfig> {
    let text = |key: &str| Some(String::from_utf8_lossy(&secret.data.as_ref()?.get(key)?.0));
    match secret.type_.as_deref() {
        Some("kubernetes.io/dockerconfigjson") => {
            let GoJson(DockerConfigJson { auths }) = serde_json::from_str(&text(".dockerconfigjson")?).ok()?;
            Some(auths)
        }
        Some("kubernetes.io/dockercfg") => {
            let auths: Option<DockerConfig> = serde_json::from_str(&text(".dockercfg")?).ok()?;
            Some(auths.unwrap_or_default())
        }
        _ => Some(BTreeMap::new()),
    }
}

/// Reduces a server key to its host and its path below the API version: `https://host/v1/path/` becomes `host/path/`.
fn normalize_server(server: &str) -> String {
    let plain = server.strip_prefix("https://").or_else(|| server.strip_prefix("http://")).unwrap_or(server);
    let (host, path) = plain.split_once('/').unwrap_or((plain, ""));
    let host = host.rsplit_once('@').map_or(host, |(_user, host)| host);
    let path = path.split_once(['?', '#']).map_or(path, |(path, _)| path);
    let path = path.strip_prefix("v1/").or_else(|| path.strip_prefix("v2/")).unwrap_or(path);
    if path.is_empty() { host.to_owned() } else { format!("{host}/{path}") }
}

/// Returns whether a normalized server key matches the repository.
pub fn covers(server_pattern: &str, repository: &str) -> bool {
    let split = |text: &str| -> (String, String, String) {
        let (host, path) = text.split_once('/').unwrap_or((text, ""));
        let (name, port) = host.rsplit_once(':').unwrap_or((host, ""));
        (name.to_owned(), port.to_owned(), path.to_owned())
    };
    let (name, port, path) = split(server_pattern);
    let (own_name, own_port, own_path) = split(repository);
    let parts = name.split('.').collect::<Vec<_>>();
    let own_parts = own_name.split('.').collect::<Vec<_>>();
    port == own_port
        && own_path.starts_with(&path)
        && parts.len() == own_parts.len()
        && parts.iter().zip(own_parts).all(|(pattern, part)| matches(pattern.as_bytes(), part.as_bytes()))
}

/// Matches a glob in which `*` stands for any text and `?` for one character. Patterns are user input, so the time is
/// limited to the product of both lengths.
fn matches(pattern: &[u8], text: &[u8]) -> bool {
    let mut at = 0;
    let mut read = 0;
    // Position of the last `*`, and the end of the text that it matches so far.
    let mut star = None;
    while let Some(byte) = text.get(read) {
        match (pattern.get(at), star) {
            (Some(b'*'), _) => {
                star = Some((at, read));
                at += 1;
            }
            (Some(desired), _) if *desired == b'?' || desired == byte => (at, read) = (at + 1, read + 1),
            (_, Some((place, end))) => {
                star = Some((place, end + 1));
                (at, read) = (place + 1, end + 1);
            }
            (_, None) => return false,
        }
    }
    pattern[at..].iter().all(|byte| *byte == b'*')
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn secret(name: &str, auths: serde_json::Value) -> core::Secret {
        let text = json!({"auths": auths}).to_string();
        core::Secret {
            metadata: k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta {
                name: Some(name.to_owned()),
                ..Default::default()
            },
            type_: Some("kubernetes.io/dockerconfigjson".to_owned()),
            data: Some(BTreeMap::from([(".dockerconfigjson".to_owned(), k8s_openapi::ByteString(text.into_bytes()))])),
            ..Default::default()
        }
    }

    #[test]
    fn image_names_are_fully_qualified() {
        for (image, expected) in [
            ("nginx", "docker.io/library/nginx"),
            ("nginx:1.29@sha256:00", "docker.io/library/nginx"),
            ("docker.io/nginx", "docker.io/library/nginx"),
            ("index.docker.io/me/app:2", "docker.io/me/app"),
            ("me/app", "docker.io/me/app"),
            ("localhost/app", "localhost/app"),
            ("localhost:5000/app", "localhost:5000/app"),
            ("registry.example.com:5000/a/b:latest", "registry.example.com:5000/a/b"),
        ] {
            assert_eq!(repository(image), expected, "{image}");
        }
    }

    #[test]
    fn glob_patterns_match_in_limited_time() {
        for (pattern, text, expected) in [
            ("*", "", true),
            ("a*c", "abbc", true),
            ("a*c", "abcd", false),
            ("*b?", "abbc", true),
            ("a?", "a", false),
            ("", "a", false),
        ] {
            assert_eq!(matches(pattern.as_bytes(), text.as_bytes()), expected, "{pattern} {text}");
        }
        assert!(!matches("*a".repeat(5000).as_bytes(), "a".repeat(4999).as_bytes()), "in good time");
    }

    #[test]
    fn the_most_specific_entry_comes_first() {
        let entry = |name: &str| json!({"username": name, "password": "p"});
        let secrets = [
            secret(
                "a",
                json!({
                    "r.example.com": entry("host"),
                    "r.example.com/team": entry("team"),
                    "*.example.com": entry("any"),
                    "r.example.com:5000": entry("port"),
                    "https://index.docker.io/v1/": {"auth": "aHViOnA6dw"},
                }),
            ),
            secret("b", json!({"https://r.example.com/v2/": {"auth": "dHdvOnA=", "username": "not this"}})),
            core::Secret { type_: Some("Opaque".to_owned()), ..Default::default() },
        ];
        for (image, expected) in [
            ("r.example.com/team/app:1", &["team", "host", "two", "any"][..]),
            ("r.example.com/other", &["host", "two", "any"]),
            ("s.example.com/team/app", &["any"]),
            ("s.t.example.com/app", &[]),
            ("r.example.com:5000/team/app", &["port"]),
            ("nginx", &["hub"]),
            ("me/app:2", &["hub"]),
            ("r.example.org/app", &[]),
        ] {
            let found = credentials(&secrets, image).expect("readable");
            assert_eq!(found.iter().map(|one| one.username.as_str()).collect::<Vec<_>>(), expected, "{image}");
        }
        assert_eq!(credentials(&secrets, "nginx").expect("readable")[0].password, "p:w");
    }

    /// Returns `username:password` for each entry of the Secret that matches `r.io/app`.
    fn logins(kind: &str, text: &[u8]) -> String {
        let data = json!({format!(".{kind}"): BASE64.encode(text)});
        let secret = json!({"type": format!("kubernetes.io/{kind}"), "data": data});
        let found = credentials(&[serde_json::from_value(secret).expect("a Secret")], "r.io/app").expect("readable");
        Vec::from_iter(found.iter().map(|one| format!("{}:{}", one.username, one.password))).join(" ")
    }

    #[test]
    fn secrets_are_decoded_as_in_go() {
        for (auths, expected) in [
            (&br#"{"r.io": {"UserName": "u", "PASSWORD": "p", "auth": null}}"#[..], "u:p"),
            (br#"{"r.io": {"username": "a", "Username": "u", "password": "p", "password": null}}"#, "u:p"),
            (br#"{"r.io": {"username": null, "Auth": "dT\r\npwdw=\n=\n"}}"#, "u:pw"),
            (br#"{"r.io": {"auth": "dTpwdx"}}"#, "u:pw"),
            (br#"{"r.io": {"auth": "dTpw"}, "r.io": {"username": "last"}}"#, "last:"),
            (br#"{"r.io": {"auth": "dTpw", "other": [1e999, "\ud800"]}, "a": null, "b": {"auth": "dTr/"}}"#, "u:p"),
            (b"{\"r.io\": {\"auth\": \"dTpw\", \"email\": \"\xe9\"}}", "u:p"),
            (br#"{"https://u@r.io/v2/?a": {"auth": "dTpw"}}"#, "u:p"),
            (b"null", ""),
        ] {
            let config = [br#"{"credsStore": "a", "auths": {}, "Auths": "#, auths, br#", "auths": {}}"#].concat();
            assert_eq!(logins("dockerconfigjson", &config), expected, "{}", auths.escape_ascii());
            assert_eq!(logins("dockercfg", auths), expected, "{}", auths.escape_ascii());
        }
        assert_eq!(logins("dockerconfigjson", b"null"), "");
    }

    #[test]
    fn invalid_secret_error_contains_its_name_but_no_data() {
        for auths in
            [json!("hunter2"), json!({"r.example.com": {"auth": "hunter2!"}}), json!({"r.example.com": "hunter2"})]
        {
            let refused = credentials(&[secret("regcred", auths)], "r.example.com/app").expect_err("unreadable");
            assert_eq!(refused.to_string(), "the imagePullSecret \"regcred\" holds no valid Docker configuration");
        }
    }
}
