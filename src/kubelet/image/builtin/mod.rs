//! The images built into the hactl binary, and the default image pull policy.
//!
//! **Invariant:** a built-in image is identified by its content, is loaded on demand and is never pulled, so that a
//! cluster needs no registry to start.

use bytes::Bytes;

use crate::runtime::{ContainerRuntime, Error, Result};

const PAUSE: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/pause"));
const SAMPLE_1: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/sample-1"));
const SAMPLE_2: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/sample-2"));

/// The `imagePullPolicy` of a container.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ImagePullPolicy {
    /// Contact the registry before every container start.
    Always,
    /// Pull the image only if the node does not have it.
    IfNotPresent,
    /// Never pull the image; fail if the node does not have it.
    Never,
}

/// Returns the specified pull policy, or Kubernetes' default: `Always` for the tag `latest` or no tag, otherwise
/// `IfNotPresent`.
pub fn policy(specified: Option<&str>, image: &str) -> ImagePullPolicy {
    match specified {
        Some("Always") => ImagePullPolicy::Always,
        Some("Never") => ImagePullPolicy::Never,
        Some("IfNotPresent") => ImagePullPolicy::IfNotPresent,
        _ => {
            let last = image.rsplit('/').next().unwrap_or(image);
            if image.contains('@') || last.split_once(':').is_some_and(|(_, tag)| tag != "latest") {
                ImagePullPolicy::IfNotPresent
            } else {
                ImagePullPolicy::Always
            }
        }
    }
}

fn digest(bytes: &[u8]) -> String {
    hex::encode(ring::digest::digest(&ring::digest::SHA256, bytes))
}

/// Returns the name of the sandbox (pause) image: `hactl.local/sandbox:<hash of the program>`.
pub fn sandbox() -> String {
    format!("hactl.local/sandbox:{}", &digest(PAUSE)[..12])
}

/// Returns the file name and contents of a built-in image's program, and whether it serves HTTP. Returns `None` for
/// other images.
fn program(image: &str) -> Option<(&'static str, &'static [u8], bool)> {
    match image {
        "hactl.local/sample:1" => Some(("sample", SAMPLE_1, true)),
        "hactl.local/sample:2" => Some(("sample", SAMPLE_2, true)),
        name if name == sandbox() => Some(("pause", PAUSE, false)),
        _ => None,
    }
}

/// Returns whether the image is built into the hactl binary.
pub fn is_builtin(image: &str) -> bool {
    program(image).is_some()
}

/// Loads a built-in image into the container runtime unless it is already there, and returns its ID.
///
/// # Errors
/// Fails if the image is not built in, or if the runtime cannot load it.
pub async fn load(runtime: &dyn ContainerRuntime, image: &str) -> Result<String> {
    let Some((name, bytes, serves)) = program(image) else {
        return Err(Error::NotFound(format!("no image {image} in this binary")));
    };
    let ImageArchive { tar, id, layer } =
        archive(image, name, bytes, serves).map_err(|e| Error::Rejected(format!("packing {image}: {e}")))?;
    // The containerd image store identifies an image by a manifest that it generates itself.
    if let Some(current) = runtime.image(image).await?.filter(|current| current.id == id || current.layers == [layer]) {
        return Ok(current.id);
    }
    runtime.load(tar).await?;
    let loaded = runtime.image(image).await?.map(|loaded| loaded.id);
    loaded.ok_or_else(|| Error::NotFound(format!("image {image} was removed after it was loaded")))
}

/// An image in the format of `docker save`.
struct ImageArchive {
    tar: Bytes,
    /// The digest of the image's configuration.
    id: String,
    /// The digest of the image's only layer.
    layer: String,
}

/// Builds an image of one layer with one file.
fn archive(image: &str, name: &str, bytes: &[u8], serves: bool) -> std::io::Result<ImageArchive> {
    let layer = tar_of(&[(name, bytes, 0o755)])?;
    let mut config = serde_json::json!({
        "Entrypoint": [format!("/{name}")],
        "Env": ["PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"],
        "WorkingDir": "/",
    });
    if serves {
        config["ExposedPorts"] = serde_json::json!({ "8080/tcp": {} });
    }
    let architecture = if cfg!(target_arch = "aarch64") { "arm64" } else { "amd64" };
    let config = serde_json::json!({
        "architecture": architecture,
        "os": "linux",
        "created": "1970-01-01T00:00:00Z",
        "config": config,
        "rootfs": { "type": "layers", "diff_ids": [format!("sha256:{}", digest(&layer))] },
        "history": [{ "created": "1970-01-01T00:00:00Z", "created_by": "hactl" }],
    })
    .to_string();
    let id = digest(config.as_bytes());
    let config_name = format!("{id}.json");
    let manifest =
        serde_json::json!([{ "Config": config_name, "RepoTags": [image], "Layers": ["layer.tar"] }]).to_string();
    let whole = tar_of(&[
        (config_name.as_str(), config.as_bytes(), 0o644),
        ("layer.tar", &layer, 0o644),
        ("manifest.json", manifest.as_bytes(), 0o644),
    ])?;
    Ok(ImageArchive {
        tar: Bytes::from(whole),
        id: format!("sha256:{id}"),
        layer: format!("sha256:{}", digest(&layer)),
    })
}

fn tar_of(files: &[(&str, &[u8], u32)]) -> std::io::Result<Vec<u8>> {
    let mut tar = tar::Builder::new(Vec::new());
    for (name, bytes, mode) in files {
        let mut header = tar::Header::new_gnu();
        header.set_size(bytes.len() as u64);
        header.set_mode(*mode);
        header.set_mtime(0);
        tar.append_data(&mut header, name, *bytes)?;
    }
    tar.into_inner()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pull_policy_follows_the_tag() {
        for (specified, image, expect) in [
            (None, "nginx", ImagePullPolicy::Always),
            (None, "nginx:latest", ImagePullPolicy::Always),
            (None, "nginx:1.29", ImagePullPolicy::IfNotPresent),
            (None, "localhost:5000/nginx", ImagePullPolicy::Always),
            (None, "localhost:5000/nginx:1", ImagePullPolicy::IfNotPresent),
            (None, "nginx@sha256:00", ImagePullPolicy::IfNotPresent),
            (Some("Never"), "nginx", ImagePullPolicy::Never),
            (Some("Always"), "nginx:1", ImagePullPolicy::Always),
        ] {
            assert_eq!(policy(specified, image), expect, "{specified:?} {image}");
        }
    }

    #[test]
    fn programs_are_small_and_versions_differ() {
        assert!(PAUSE.len() < 16 * 1024 && SAMPLE_1.len() < 32 * 1024);
        assert_ne!(SAMPLE_1, SAMPLE_2);
        assert!(is_builtin("hactl.local/sample:2") && is_builtin(&sandbox()) && !is_builtin("hactl.local/sample:3"));
    }
}
