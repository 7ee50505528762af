//! Static pods: those whose manifests lie in a folder of the node. They run whatever becomes of the masters, who are shown a
//! mirror pod of each.
//!
//! **Invariant:** a static pod's uid follows from what its file says; when that changes, the new pod begins once the old one is
//! gone. A file that cannot be used changes nothing.

use std::collections::BTreeMap;
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1 as core;
use objects::kinds::annotations::MIRROR;
use objects::{Kinds, meta};
use rpc::pb;
use serde_json::{Value, json};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::saved::Object;
use crate::shared::Shared;
use crate::{Config, blocking};

/// What they are among the objects of a node, and what masters call their mirrors.
pub const RESOURCE: &str = "staticpods";
const MIRRORS: &str = "mirrorpods";
/// The annotation that names a pod's file.
const FILE: &str = "hactl.io/static-pod-file";
const UID_END: &str = "-static";
const EVERY: Duration = Duration::from_secs(1);
/// A mirror that did not come about is asked for again after this.
const ASK_AGAIN: Duration = Duration::from_secs(20);
const FILE_BYTES_MAX: u64 = 1 << 20;

pub fn is_static(pod: &core::Pod) -> bool {
    pod.metadata.annotations.as_ref().is_some_and(|all| all.contains_key(MIRROR))
}

/// The uids of static pods that are wanted no more and not gone yet.
pub fn leaving(shared: &Shared) -> Vec<String> {
    let present = shared.objects_of(RESOURCE);
    let is_leaving = |uid: &&String| uid.ends_with(UID_END) && present.iter().all(|pod| pod.uid != **uid);
    shared.saved(|saved| saved.pods.keys().filter(is_leaving).cloned().collect())
}

/// Until shutdown.
pub async fn run(shared: Arc<Shared>, config: Config, shutdown: CancellationToken) {
    let (mut files, mut wanted) = (None, shared.objects_of(RESOURCE));
    let mut mirrors = Mirrors::default();
    loop {
        let found = match config.static_pods.clone() {
            Some(folder) => blocking::call(move || read(folder)).await.ok(),
            None => Some(Ok(Files::new())),
        };
        if let Some(found) = found.filter(|found| files.as_ref() != Some(found)) {
            let complaints;
            (wanted, complaints) = pods(files.insert(found), wanted, &config);
            for complaint in complaints {
                tracing::warn!("{complaint}");
                shared.recorder.node(&config.node_uid, "Warning", "InvalidStaticPod", &complaint);
            }
        }
        let present = shared.objects_of(RESOURCE);
        let staying: Vec<Object> =
            present.iter().filter(|old| wanted.iter().any(|new| new.uid == old.uid)).cloned().collect();
        if staying.len() < present.len() {
            shared.static_pods.send_replace(staying);
        } else if staying.len() < wanted.len() && leaving(&shared).is_empty() {
            shared.static_pods.send_replace(wanted.clone());
        }
        mirrors.follow(&shared, &present);
        tokio::select! {
            () = shutdown.cancelled() => return,
            () = tokio::time::sleep(if config.static_pods.is_some() { EVERY } else { ASK_AGAIN }) => {}
        }
    }
}

/// By name: the text, or why it cannot be read.
type Files = BTreeMap<String, Result<String, String>>;

fn read(folder: PathBuf) -> Result<Files, String> {
    let text = |path: &Path| match std::fs::metadata(path)? {
        meta if meta.is_file() && meta.len() <= FILE_BYTES_MAX => {
            io::read_to_string(std::fs::File::open(path)?.take(FILE_BYTES_MAX))
        }
        _ => Err(io::Error::other("it is no file of at most 1 MiB")),
    };
    let entries = std::fs::read_dir(&folder).and_then(Iterator::collect::<io::Result<Vec<_>>>);
    let entries = entries.map_err(|error| format!("static-pods: cannot read {}: {error}", folder.display()))?;
    let names = entries.into_iter().filter_map(|entry| entry.file_name().into_string().ok());
    // Not what editors leave behind.
    let names =
        names.filter(|name| !name.starts_with('.') && [".yaml", ".yml", ".json"].iter().any(|end| name.ends_with(end)));
    Ok(names.map(|name| (name.clone(), text(&folder.join(name)).map_err(|error| error.to_string()))).collect())
}

/// The pods that are to run, and what is wrong.
fn pods(files: &Result<Files, String>, before: Vec<Object>, config: &Config) -> (Vec<Object>, Vec<String>) {
    let files = match files {
        Ok(files) => files,
        Err(why) => return (before, vec![why.clone()]),
    };
    let (mut pods, mut complaints) = (Vec::<Object>::new(), Vec::new());
    for (file, text) in files {
        let pod = text.clone().and_then(|text| pod(file, &text, config)).map(Some).unwrap_or_else(|why| {
            complaints.push(format!("static pod {file}: {why}"));
            before.iter().find(|old| meta::annotation(&parse(old), FILE) == file).cloned()
        });
        match pod {
            Some(pod) if pods.iter().any(|other| name(other) == name(&pod)) => {
                complaints.push(format!("static pod {file}: another file has a pod of this name"));
            }
            pod => pods.extend(pod),
        }
    }
    (pods, complaints)
}

fn pod(file: &str, text: &str, config: &Config) -> Result<Object, String> {
    let mut pod: Value = serde_yaml::from_str(text).map_err(|error| error.to_string())?;
    let kind = Kinds::builtin().by_api_version(meta::text(&pod, &["apiVersion"]), meta::text(&pod, &["kind"]));
    let kind = kind.filter(|kind| kind.kind == "Pod").ok_or("it must have apiVersion v1 and kind Pod")?;
    // Before defaults, which an upgrade may change.
    let digest = ring::digest::digest(&ring::digest::SHA256, format!("{}/{file}/{pod}", config.node_uid).as_bytes());
    let uid = hex::encode(&digest.as_ref()[..16]) + UID_END;
    let unknown = kind.decode(&mut pod).map_err(|error| error.to_string())?;
    if !unknown.is_empty() {
        return Err(format!("unknown fields: {}", unknown.join(", ")));
    }
    let name = format!("{}-{}", meta::name(&pod), config.node_name);
    meta::set(&mut pod, &["metadata", "name"], name.as_str().into());
    meta::set(&mut pod, &["metadata", "uid"], uid.as_str().into());
    meta::set_empty(&mut pod, &["metadata", "namespace"], "default".into());
    for (annotation, value) in [(MIRROR, uid.as_str()), ("kubernetes.io/config.source", "file"), (FILE, file)] {
        meta::set(&mut pod, &["metadata", "annotations", annotation], value.into());
    }
    meta::set(&mut pod, &["spec", "nodeName"], config.node_name.as_str().into());
    meta::set(&mut pod, &["spec", "tolerations"], json!([{"operator": "Exists", "effect": "NoExecute"}]));
    meta::remove(&mut pod, &["metadata", "deletionTimestamp"]);
    kind.default(&mut pod);
    kind.prepare_create(&mut pod);
    let errors = kind.validate(&pod, None);
    if !errors.is_empty() {
        return Err(objects::aggregate(&errors));
    }
    let json = serde_json::value::to_raw_value(&pod).map_err(|error| error.to_string())?.into();
    let namespace = meta::namespace(&pod).into();
    Ok(Object { resource: RESOURCE.into(), namespace, name, uid, revision: 0, json, node_fit: None })
}

fn parse(object: &Object) -> Value {
    serde_json::from_str(object.json.get()).unwrap_or_default()
}

fn name(object: &Object) -> (&str, &str) {
    (&object.namespace, &object.name)
}

/// What the masters were last told about: uids of static pods, each with the revision of its mirror, and when.
#[derive(Default)]
struct Mirrors(BTreeMap<(Option<String>, Option<u64>), Instant>);

impl Mirrors {
    /// Has the masters show these pods and no others. What they show already, they do not write again.
    fn follow(&mut self, shared: &Shared, pods: &[Object]) {
        self.0.retain(|_, told| told.elapsed() < ASK_AGAIN);
        let mirrors = shared.objects_of(MIRRORS);
        for named in pods.iter().chain(&mirrors) {
            let [pod, mirror] = [pods, &mirrors].map(|all| all.iter().find(|one| name(one) == name(named)));
            let seen = (pod.map(|pod| pod.uid.clone()), mirror.map(|mirror| mirror.revision));
            if self.0.contains_key(&seen) {
                continue;
            }
            self.0.retain(|(uid, _), _| uid.is_none() || *uid != seen.0);
            self.0.insert(seen, Instant::now());
            let (namespace, name) = (named.namespace.clone(), named.name.clone());
            let pod_json = pod.map(|pod| pod.json.get().to_owned()).unwrap_or_default().into();
            shared.outbox.mirror(pb::Mirror { namespace: namespace.clone(), name: name.clone(), pod_json });
            // What its worker said may have come before the mirror.
            if let Some(pod) = pod.filter(|_| mirror.is_some())
                && let Some(status) = shared.record(&pod.uid).status
            {
                let status_json = json!(status).to_string().into();
                shared.outbox.status(pb::PodStatus { namespace, name, uid: pod.uid.clone(), status_json });
            }
        }
    }
}
