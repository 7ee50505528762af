//! Static pods, whose manifests are files in a directory on the node. They run independently of the masters, which show
//! a mirror pod for each.
//!
//! **Invariants:** a static pod's UID is derived from its manifest. When the manifest changes, the new pod starts after
//! the old one is gone. A file that is invalid, or that another user can change, changes nothing.

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use objects::kinds::annotations::MIRROR;
use objects::kinds::builtin;
use objects::meta;
use objects::typed::TypedJson as _;
use rpc::{pb, trusted_path};
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio::time::Instant;

use crate::client::events::EventRecorder;
use crate::client::outbox::Outbox;
use crate::config::Config;
use crate::store::Store;
use crate::store::checkpoint::{CachedObject, STATIC_PODS};
use crate::util::blocking;
use crate::util::json_text::JsonText;

const MIRROR_PODS_RESOURCE: &str = "mirrorpods";
/// The annotation that names a pod's file.
const FILE_ANNOTATION: &str = "hactl.io/static-pod-file";
const UID_SUFFIX: &str = "-static";
const FILE_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Delay before a mirror pod update is sent again if it had no effect.
const MIRROR_RETRY_INTERVAL: Duration = Duration::from_secs(20);
const MAX_MANIFEST_BYTES: u64 = 1 << 20;

/// Returns the UIDs of static pods whose manifest was removed or changed and that are still terminating.
fn terminating_uids(store: &Store) -> Vec<String> {
    let current = store.objects_of(STATIC_PODS);
    let is_leaving = |uid: &&String| uid.ends_with(UID_SUFFIX) && current.iter().all(|pod| pod.uid != **uid);
    store.read_checkpoint(|checkpoint| checkpoint.pods.keys().filter(is_leaving).cloned().collect())
}

/// Watches the manifest directory, publishes the pods that should run on `static_pods`, and keeps their mirror pods in
/// sync. Never returns.
pub async fn run(
    store: Arc<Store>,
    outbox: Arc<Outbox>,
    recorder: Arc<EventRecorder>,
    static_pods: watch::Sender<Vec<CachedObject>>,
    config: Config,
) {
    let mut files = None;
    let mut desired = store.objects_of(STATIC_PODS);
    let mut mirrors = MirrorPodReconciler::default();
    loop {
        let found = match config.static_pods.clone() {
            Some(directory) => blocking::call(move || read(directory)).await.ok(),
            None => Some(Ok(ManifestFiles::new())),
        };
        if let Some(found) = found.filter(|found| files.as_ref() != Some(found)) {
            files = Some(found.clone());
            let parse = {
                let before = desired.clone();
                let config = config.clone();
                move || pods(&found, before, &config)
            };
            let errors = match blocking::call(parse).await {
                Ok((pods, errors)) => {
                    desired = pods;
                    errors
                }
                Err(panic) => vec![format!("failed to parse the static pod manifests: {panic}")],
            };
            for error in errors {
                tracing::warn!("{error}");
                recorder.record_node_event(&config.node_uid, "Warning", "InvalidStaticPod", &error);
            }
        }
        let current = store.objects_of(STATIC_PODS);
        let staying: Vec<CachedObject> =
            current.iter().filter(|old| desired.iter().any(|new| new.uid == old.uid)).cloned().collect();
        if staying.len() < current.len() {
            static_pods.send_replace(staying);
        } else if staying.len() < desired.len() && terminating_uids(&store).is_empty() {
            static_pods.send_replace(desired.clone());
        }
        mirrors.reconcile(&store, &outbox, &current);
        tokio::time::sleep(if config.static_pods.is_some() { FILE_CHECK_INTERVAL } else { MIRROR_RETRY_INTERVAL })
            .await;
    }
}

/// The reason why a manifest gives no static pod. Errors are compared, so that each is reported once.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
enum ManifestError {
    /// The directory cannot be listed.
    #[error("pod-manifest-path {path}: {reason}")]
    Directory { path: PathBuf, reason: String },
    /// The file cannot be read.
    #[error("{0}")]
    Unreadable(String),
    /// The manifest has another kind.
    #[error("it must have apiVersion v1 and kind Pod")]
    NotAPod,
    /// The manifest has fields that a Pod does not have.
    #[error("unknown fields: {}", .0.join(", "))]
    UnknownFields(Vec<String>),
    /// The manifest cannot be parsed, or is not a valid Pod.
    #[error("{0}")]
    Invalid(String),
}

fn invalid(reason: impl ToString) -> ManifestError {
    ManifestError::Invalid(reason.to_string())
}

/// The contents or the read error of each static pod manifest, by file name.
type ManifestFiles = BTreeMap<String, Result<String, ManifestError>>;

fn read(directory: PathBuf) -> Result<ManifestFiles, ManifestError> {
    let text = |name| trusted_path::read_to_string(&directory.join(name), MAX_MANIFEST_BYTES);
    let entries = trusted_path::resolve(&directory)
        .and_then(|resolved| Ok(std::fs::read_dir(resolved)?.collect::<io::Result<Vec<_>>>()?));
    let entries =
        entries.map_err(|error| ManifestError::Directory { path: directory.clone(), reason: error.to_string() })?;
    let names = entries.into_iter().filter_map(|entry| entry.file_name().into_string().ok());
    // Skip hidden files and editor backups.
    let names =
        names.filter(|name| !name.starts_with('.') && [".yaml", ".yml", ".json"].iter().any(|end| name.ends_with(end)));
    Ok(names
        .map(|name| (name.clone(), text(name).map_err(|error| ManifestError::Unreadable(error.to_string()))))
        .collect())
}

/// Returns the static pods that should run, and an error message for each invalid manifest.
fn pods(
    files: &Result<ManifestFiles, ManifestError>,
    before: Vec<CachedObject>,
    config: &Config,
) -> (Vec<CachedObject>, Vec<String>) {
    let files = match files {
        Ok(files) => files,
        Err(reason) => return (before, vec![reason.to_string()]),
    };
    let mut pods = Vec::<CachedObject>::new();
    let mut errors = Vec::new();
    for (file, text) in files {
        let pod = text.clone().and_then(|text| pod(file, &text, config)).map(Some).unwrap_or_else(|reason| {
            errors.push(format!("static pod {file}: {reason}"));
            before.iter().find(|old| meta::annotation(&parse(old), FILE_ANNOTATION) == file).cloned()
        });
        match pod {
            Some(pod) if pods.iter().any(|other| name(other) == name(&pod)) => {
                errors.push(format!("static pod {file}: another file has a pod of this name"));
            }
            pod => pods.extend(pod),
        }
    }
    (pods, errors)
}

fn pod(file: &str, text: &str, config: &Config) -> Result<CachedObject, ManifestError> {
    let mut pod: Value = objects::yaml::from_str(text).map_err(invalid)?;
    let is_pod = !meta::text(&pod, &["apiVersion"]).contains('/') && meta::text(&pod, &["kind"]) == "Pod";
    let kind = is_pod.then(|| &*builtin::POD).ok_or(ManifestError::NotAPod)?;
    // Hash the manifest before defaulting, because an upgrade may change the defaults.
    let digest = ring::digest::digest(&ring::digest::SHA256, format!("{}/{file}/{pod}", config.node_uid).as_bytes());
    let uid = hex::encode(&digest.as_ref()[..16]) + UID_SUFFIX;
    let unknown = kind.decode(&mut pod).map_err(invalid)?;
    if !unknown.is_empty() {
        return Err(ManifestError::UnknownFields(unknown));
    }
    let name = format!("{}-{}", meta::name(&pod), config.node_name);
    meta::set(&mut pod, &["metadata", "name"], name.as_str().into());
    meta::set(&mut pod, &["metadata", "uid"], uid.as_str().into());
    meta::set_if_empty(&mut pod, &["metadata", "namespace"], "default".into());
    for (annotation, value) in
        [(MIRROR, uid.as_str()), ("kubernetes.io/config.source", "file"), (FILE_ANNOTATION, file)]
    {
        meta::set(&mut pod, &["metadata", "annotations", annotation], value.into());
    }
    meta::set(&mut pod, &["spec", "nodeName"], config.node_name.as_str().into());
    meta::set(&mut pod, &["spec", "tolerations"], json!([{"operator": "Exists", "effect": "NoExecute"}]));
    meta::remove(&mut pod, &["metadata", "deletionTimestamp"]);
    kind.default(&mut pod);
    kind.prepare_create(&mut pod);
    let errors = kind.validate(&pod, None);
    if !errors.is_empty() {
        return Err(invalid(objects::aggregate(&errors)));
    }
    let json = JsonText::from_slice(pod.to_string().as_bytes()).map_err(invalid)?;
    let namespace = meta::namespace(&pod).into();
    Ok(CachedObject {
        resource: STATIC_PODS.into(),
        namespace,
        name,
        uid,
        revision: 0,
        json,
        node_fit: None,
        proof: String::new(),
    })
}

fn parse(object: &CachedObject) -> Value {
    object.parse().unwrap_or_default()
}

fn name(object: &CachedObject) -> (&str, &str) {
    (&object.namespace, &object.name)
}

/// Remembers when each mirror pod update was sent, by static pod UID and mirror pod revision.
#[derive(Default)]
struct MirrorPodReconciler(BTreeMap<(Option<String>, Option<u64>), Instant>);

impl MirrorPodReconciler {
    /// Asks the masters to have mirror pods for exactly these static pods. The masters skip writes that change nothing.
    fn reconcile(&mut self, store: &Store, outbox: &Outbox, pods: &[CachedObject]) {
        self.0.retain(|_, sent_at| sent_at.elapsed() < MIRROR_RETRY_INTERVAL);
        let mirrors = store.objects_of(MIRROR_PODS_RESOURCE);
        for named in pods.iter().chain(&mirrors) {
            let [pod, mirror] = [pods, &mirrors].map(|all| all.iter().find(|one| name(one) == name(named)));
            let seen = (pod.map(|pod| pod.uid.clone()), mirror.map(|mirror| mirror.revision));
            if self.0.contains_key(&seen) {
                continue;
            }
            self.0.retain(|(uid, _), _| uid.is_none() || *uid != seen.0);
            self.0.insert(seen, Instant::now());
            let namespace = named.namespace.clone();
            let name = named.name.clone();
            let pod_json = pod.map(|pod| pod.json.get().to_owned()).unwrap_or_default().into();
            outbox.push_mirror_pod(pb::Mirror { namespace: namespace.clone(), name: name.clone(), pod_json });
            // Resend the status, because the worker may have reported it before the mirror pod existed.
            if let Some(pod) = pod.filter(|_| mirror.is_some())
                && let Some(status) = store.pod_checkpoint(&pod.uid).status
            {
                let status_json = status.to_json().to_string().into();
                outbox.push_pod_status(pb::PodStatus { namespace, name, uid: pod.uid.clone(), status_json });
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    /// They must be errors and not absent, because the pod of an absent file is stopped.
    #[test]
    fn files_and_folders_that_others_can_change_are_errors() {
        let dir = tempfile::tempdir().expect("dir");
        let chmod = |name, mode| fs::set_permissions(dir.path().join(name), PermissionsExt::from_mode(mode));
        for (name, mode) in [("own.yaml", 0o644), ("shared.yaml", 0o666)] {
            fs::write(dir.path().join(name), "text").expect("write");
            chmod(name, mode).expect("chmod");
        }

        chmod("", 0o755).expect("chmod");
        let files = read(dir.path().to_owned()).expect("listed");
        assert_eq!(files["own.yaml"], Ok("text".to_owned()));
        assert!(files["shared.yaml"].is_err());

        chmod("", 0o777).expect("chmod");
        assert!(read(dir.path().to_owned()).is_err());
    }
}
