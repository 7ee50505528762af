//! Computes the files of `configMap`, `secret`, `downwardAPI` and `projected` volumes. Does no IO; the parent module
//! writes the files to disk.

use std::collections::BTreeMap;
use std::path::{Component, Path};

use k8s_openapi::api::core::v1 as core;

use crate::spec::env::{self, DownwardApiValues, ObjectSource};
use crate::spec::token::ProjectedTokenSpec;
use crate::spec::{podspec, security};
use crate::volumes::error::{SizeLimit, VolumeError};

const FILE_MODE: u32 = 0o644;
/// A file or directory takes whole pages, and at least one.
const PAGE_BYTES: u64 = 4096;
/// Maximum total size of the ConfigMaps and Secrets that a pod's volumes read, in bytes, counted once per reference.
const MAX_SOURCE_BYTES: u64 = 256 << 20;

/// Returns the bytes that a file of this length counts as.
pub fn allocated_bytes(length: u64) -> u64 {
    length.max(1).next_multiple_of(PAGE_BYTES)
}

/// Limits the files of a pod's volumes while they are built: one key may be projected to any number of paths.
#[derive(Default)]
pub struct ProjectedFileBudget {
    bytes_left: u64,
    source_bytes: u64,
    /// The limits that are reported for exceeding `bytes_left`.
    exceeded: SizeLimit,
}

impl ProjectedFileBudget {
    /// Limits the next volume to `bytes` of files in total, counted by `allocated_bytes`. `exceeded` names the
    /// limits in the error beyond that.
    pub fn allow(&mut self, bytes: u64, exceeded: SizeLimit) {
        (self.bytes_left, self.exceeded) = (bytes, exceeded);
    }

    /// Returns the bytes that are not used yet.
    pub fn bytes_left(&self) -> u64 {
        self.bytes_left
    }

    fn add(&mut self, files: &mut ProjectedFiles, path: &str, file: ProjectedFile) -> Result<(), VolumeError> {
        validate_relative_path(Path::new(path))?;
        // Names that start with `..` are reserved for the kubelet's versioned directories.
        let first = Path::new(path).components().find(|part| *part != Component::CurDir);
        if first.is_none_or(|name| name.as_os_str().as_encoded_bytes().starts_with(b"..")) {
            return Err(VolumeError::ReservedPath(path.to_owned()));
        }
        let directories = path.matches('/').count() as u64;
        let bytes = allocated_bytes(file.bytes.len() as u64) + directories * PAGE_BYTES;
        self.bytes_left = self.bytes_left.checked_sub(bytes).ok_or(VolumeError::FilesTooLarge(self.exceeded))?;
        files.insert(path.to_owned(), file);
        Ok(())
    }

    fn read(&mut self, contents: &BTreeMap<String, Vec<u8>>) -> Result<(), VolumeError> {
        self.source_bytes += contents.iter().map(|(key, value)| (key.len() + value.len()) as u64).sum::<u64>();
        if self.source_bytes > MAX_SOURCE_BYTES {
            return Err(VolumeError::SourcesTooLarge { limit_mib: MAX_SOURCE_BYTES >> 20 });
        }
        Ok(())
    }
}

/// The files of a projected volume, by their path relative to the volume's root.
pub type ProjectedFiles = BTreeMap<String, ProjectedFile>;

/// A file that the kubelet writes into a ConfigMap, Secret, downward API or projected volume.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ProjectedFile {
    /// Contents of the file.
    pub bytes: Vec<u8>,
    /// Permission bits of the file.
    pub mode: u32,
    /// UID of the file's owner, or `None` for root.
    pub owner: Option<u32>,
}

impl ProjectedFile {
    /// Creates a file that is owned by root.
    pub fn new(bytes: Vec<u8>, mode: u32) -> Self {
        Self { bytes, mode, owner: None }
    }
}

fn mode(own: Option<i32>, default_mode: Option<i32>) -> u32 {
    own.or(default_mode).and_then(|mode| u32::try_from(mode).ok()).unwrap_or(FILE_MODE) & 0o777
}

/// Returns the files of a ConfigMap volume.
///
/// # Errors
/// Fails if a required ConfigMap or key is missing, a path is invalid, or the budget is exceeded.
pub fn config_map(
    name: &str,
    items: Option<&[core::KeyToPath]>,
    mode: Option<i32>,
    optional: bool,
    source: &dyn ObjectSource,
    budget: &mut ProjectedFileBudget,
) -> Result<ProjectedFiles, VolumeError> {
    let contents = match source.config_map(name) {
        Some(found) => {
            let text = found.data.unwrap_or_default().into_iter().map(|(key, value)| (key, value.into_bytes()));
            text.chain(found.binary_data.unwrap_or_default().into_iter().map(|(key, value)| (key, value.0))).collect()
        }
        None if optional => BTreeMap::new(),
        None => return Err(VolumeError::NotFound { kind: "configmap", name: name.to_owned() }),
    };
    select(contents, items, mode, optional, budget)
}

/// Returns the files of a Secret volume.
///
/// # Errors
/// Fails if a required Secret or key is missing, a path is invalid, or the budget is exceeded.
pub fn secret(
    name: &str,
    items: Option<&[core::KeyToPath]>,
    mode: Option<i32>,
    optional: bool,
    source: &dyn ObjectSource,
    budget: &mut ProjectedFileBudget,
) -> Result<ProjectedFiles, VolumeError> {
    let contents = match source.secret(name) {
        Some(found) => found.data.unwrap_or_default().into_iter().map(|(key, value)| (key, value.0)).collect(),
        None if optional => BTreeMap::new(),
        None => return Err(VolumeError::NotFound { kind: "secret", name: name.to_owned() }),
    };
    select(contents, items, mode, optional, budget)
}

/// Returns the files of a downward API volume.
///
/// # Errors
/// Fails if a reference or path is invalid, or the budget is exceeded.
pub fn downward_api(
    pod: &core::Pod,
    items: Option<&[core::DownwardAPIVolumeFile]>,
    default_mode: Option<i32>,
    source: &dyn ObjectSource,
    budget: &mut ProjectedFileBudget,
) -> Result<ProjectedFiles, VolumeError> {
    let mut files = ProjectedFiles::new();
    for item in items.unwrap_or_default() {
        let path = item.field_ref.as_ref().map(|reference| reference.field_path.as_str()).unwrap_or_default();
        let text = match (path, &item.resource_field_ref) {
            (_, Some(reference)) => env::resolve_resource_ref(pod, None, reference, source.allocatable())?,
            ("metadata.labels", _) => format_map(pod.metadata.labels.as_ref()),
            ("metadata.annotations", _) => format_map(pod.metadata.annotations.as_ref()),
            (path, _) => env::resolve_field_ref(pod, path, &DownwardApiValues::default())?,
        };
        budget.add(&mut files, &item.path, ProjectedFile::new(text.into_bytes(), mode(item.mode, default_mode)))?;
    }
    Ok(files)
}

/// Formats labels or annotations as `key="value"` lines, quoted as Go does.
fn format_map(map: Option<&BTreeMap<String, String>>) -> String {
    let lines = map.into_iter().flatten().map(|(key, value)| format!("{key}={value:?}"));
    lines.collect::<Vec<_>>().join("\n")
}

/// Returns the files of a projected volume, which combines several sources in one directory.
///
/// # Errors
/// Fails if a source fails or a ServiceAccount token has not been issued yet.
pub fn projected(
    pod: &core::Pod,
    volume: &core::ProjectedVolumeSource,
    source: &dyn ObjectSource,
    budget: &mut ProjectedFileBudget,
) -> Result<ProjectedFiles, VolumeError> {
    let default_mode = volume.default_mode;
    let mut files = ProjectedFiles::new();
    for one in volume.sources.iter().flatten() {
        if let Some(map) = &one.config_map {
            let optional = map.optional == Some(true);
            files.extend(config_map(&map.name, map.items.as_deref(), default_mode, optional, source, budget)?);
        }
        if let Some(from) = &one.secret {
            files.extend(secret(
                &from.name,
                from.items.as_deref(),
                default_mode,
                from.optional == Some(true),
                source,
                budget,
            )?);
        }
        if let Some(of_pod) = &one.downward_api {
            files.extend(downward_api(pod, of_pod.items.as_deref(), default_mode, source, budget)?);
        }
        if let Some(desired) = &one.service_account_token {
            let token = source.token(podspec::uid(pod), &ProjectedTokenSpec::from_projection(desired));
            let token = token.ok_or(VolumeError::TokenPending)?;
            let owner = security::common_run_as_user(pod).and_then(|user| u32::try_from(user).ok());
            // If the token can be assigned to a user or group, nobody else needs to read it.
            let mode =
                if owner.is_some() || security::fs_group(pod).is_some() { 0o600 } else { mode(None, default_mode) };
            budget.add(
                &mut files,
                &desired.path,
                ProjectedFile { owner, ..ProjectedFile::new(token.into_bytes(), mode) },
            )?;
        }
    }
    Ok(files)
}

/// Returns one file for each of `items`, or for every key if no items are given.
fn select(
    contents: BTreeMap<String, Vec<u8>>,
    items: Option<&[core::KeyToPath]>,
    default_mode: Option<i32>,
    optional: bool,
    budget: &mut ProjectedFileBudget,
) -> Result<ProjectedFiles, VolumeError> {
    budget.read(&contents)?;
    let mut files = ProjectedFiles::new();
    let Some(items) = items.filter(|items| !items.is_empty()) else {
        for (key, bytes) in contents {
            budget.add(&mut files, &key, ProjectedFile::new(bytes, mode(None, default_mode)))?;
        }
        return Ok(files);
    };
    for item in items {
        match contents.get(&item.key).cloned() {
            Some(bytes) => {
                budget.add(&mut files, &item.path, ProjectedFile::new(bytes, mode(item.mode, default_mode)))?
            }
            None if optional => {}
            None => return Err(VolumeError::KeyNotFound(item.key.clone())),
        }
    }
    Ok(files)
}

/// Checks that a relative path stays inside its volume.
///
/// # Errors
/// Fails if the path is absolute or contains `..`.
pub fn validate_relative_path(path: &Path) -> Result<(), VolumeError> {
    if path.components().all(|part| matches!(part, Component::Normal(_) | Component::CurDir)) {
        Ok(())
    } else {
        Err(VolumeError::PathEscapes(path.to_owned()))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    struct RootCaSource;

    impl ObjectSource for RootCaSource {
        fn config_map(&self, name: &str) -> Option<core::ConfigMap> {
            let data = BTreeMap::from([("ca.crt".to_owned(), "PEM".to_owned()), ("other".to_owned(), "x".to_owned())]);
            (name == "kube-root-ca.crt").then(|| core::ConfigMap { data: Some(data), ..Default::default() })
        }
        fn secret(&self, _: &str) -> Option<core::Secret> {
            None
        }
        fn services(&self) -> Vec<core::Service> {
            Vec::new()
        }
        fn token(&self, uid: &str, desired: &ProjectedTokenSpec) -> Option<String> {
            (uid == "u").then(|| format!("token for {}", desired.key()))
        }
    }

    fn budget() -> ProjectedFileBudget {
        ProjectedFileBudget { bytes_left: 1 << 20, source_bytes: 0, exceeded: SizeLimit::default() }
    }

    fn files(uid: &str, sources: serde_json::Value) -> Result<Vec<(String, String, u32)>, String> {
        let pod = serde_json::from_value(
            json!({"metadata": {"uid": uid, "namespace": "shop", "labels": {"b": "2", "a": "\"1\""}}}),
        );
        let volume = serde_json::from_value(json!({"defaultMode": 0o600, "sources": sources}));
        let files = projected(&pod.expect("a pod"), &volume.expect("a volume"), &RootCaSource, &mut budget())
            .map_err(|error| error.to_string())?;
        Ok(files
            .into_iter()
            .map(|(path, file)| (path, String::from_utf8_lossy(&file.bytes).into_owned(), file.mode))
            .collect())
    }

    #[test]
    fn projected_volume_combines_several_sources() {
        let field = |path: &str, field: &str| json!({"path": path, "mode": 0o444, "fieldRef": {"fieldPath": field}});
        let token = json!({"serviceAccountToken": {"path": "token", "expirationSeconds": 3607}});
        let ca = json!({"configMap": {"name": "kube-root-ca.crt", "items": [{"key": "ca.crt", "path": "ca.crt"}]}});
        let pod = json!({"downwardAPI": {"items": [field("namespace", "metadata.namespace"), field("labels", "metadata.labels")]}});
        let file = |path: &str, text: &str, mode: u32| (path.to_owned(), text.to_owned(), mode);
        assert_eq!(
            files("u", json!([token, ca, pod])),
            Ok(vec![
                file("ca.crt", "PEM", 0o600),
                file("labels", "a=\"\\\"1\\\"\"\nb=\"2\"", 0o444),
                file("namespace", "shop", 0o444),
                file("token", "token for 3607 ", 0o600),
            ])
        );
        assert!(files("other", json!([token])).is_err_and(|reason| reason.contains("has not come yet")));
        assert_eq!(files("u", json!([{"secret": {"name": "none"}}])), Err("secret \"none\" not found".to_owned()));
        assert_eq!(files("u", json!([{"secret": {"name": "none", "optional": true}}])), Ok(vec![]));
    }

    #[test]
    fn token_file_is_restricted_to_the_pod_user() {
        let token = |context: serde_json::Value, second: serde_json::Value| {
            let pod = json!({"metadata": {"uid": "u"}, "spec": {"securityContext": context, "containers": [
                {"name": "a"}, {"name": "b", "securityContext": second}]}});
            let volume = json!({"defaultMode": 0o644, "sources": [{"serviceAccountToken": {"path": "t"}}]});
            let pod = serde_json::from_value(pod);
            let volume = serde_json::from_value(volume);
            let files = projected(&pod.expect("a pod"), &volume.expect("a volume"), &RootCaSource, &mut budget())
                .expect("files");
            (files["t"].owner, files["t"].mode)
        };
        assert_eq!(token(json!({}), json!({})), (None, 0o644));
        assert_eq!(token(json!({"runAsUser": 5}), json!({})), (Some(5), 0o600));
        assert_eq!(token(json!({"runAsUser": 5}), json!({"runAsUser": 6})), (None, 0o644));
        assert_eq!(token(json!({"fsGroup": 7}), json!({})), (None, 0o600), "the group will be able to read it");
    }

    #[test]
    fn keys_cannot_exceed_the_budget_or_escape_the_volume() {
        let contents = |key: &str, bytes: usize| BTreeMap::from([(key.to_owned(), vec![0; bytes])]);
        let items: Vec<_> = (0..100_000)
            .map(|number| core::KeyToPath { key: "k".into(), path: number.to_string(), mode: None })
            .collect();
        for bytes in [0, 1 << 20] {
            let selected = select(contents("k", bytes), Some(&items), None, false, &mut budget());
            assert!(matches!(selected, Err(VolumeError::FilesTooLarge(_))));
        }
        for key in ["../x", "/x", "..data", "./..data/x", ".", ""] {
            assert!(select(contents(key, 1), None, None, false, &mut budget()).is_err(), "{key:?}");
        }
        let mut budget = budget();
        let large = contents("k", 1 << 20);
        assert!((0..1000).any(|_| budget.read(&large).is_err()));
    }

    #[test]
    fn items_select_keys_and_set_their_paths() {
        let select =
            |contents, items: Option<&[_]>, mode, optional| select(contents, items, mode, optional, &mut budget());
        let contents = BTreeMap::from([("k".to_owned(), b"v".to_vec()), ("l".to_owned(), b"w".to_vec())]);
        let item =
            |key: &str, path: &str| core::KeyToPath { key: key.to_owned(), path: path.to_owned(), mode: Some(0o400) };
        let picked = select(contents.clone(), Some(&[item("k", "x/y")]), None, false).expect("files");
        assert_eq!(picked, ProjectedFiles::from([("x/y".to_owned(), ProjectedFile::new(b"v".to_vec(), 0o400))]));
        let twice = select(contents.clone(), Some(&[item("k", "a"), item("k", "b")]), None, false);
        assert_eq!(twice.expect("selected").len(), 2, "one key may have several paths");
        assert!(select(contents.clone(), Some(&[item("none", "x")]), None, false).is_err());
        assert!(select(contents, Some(&[item("k", "../x")]), None, false).is_err());
    }
}
