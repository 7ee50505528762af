//! The images built into the hactl binary, and the default image pull policy.
//!
//! **Invariant:** a built-in image is identified by its content, is loaded on demand and is never pulled, so that a
//! cluster needs no registry to start.

use std::time::Duration;

use bytes::Bytes;

use crate::runtime::{Error, ImageService, Result};

const SAMPLE_1: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/sample-1"));
const SAMPLE_2: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/sample-2"));
/// Timeout for loading a built-in image.
const LOAD_TIMEOUT: Duration = Duration::from_secs(120);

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

/// Returns the SHA-256 digest of `bytes` in hexadecimal.
pub fn digest(bytes: &[u8]) -> String {
    hex::encode(ring::digest::digest(&ring::digest::SHA256, bytes))
}

/// An image that consists of one program, which is compiled into the hactl binary.
pub struct BuiltinImage {
    /// The image's reference.
    pub name: String,
    /// File name of the program in the image's root directory.
    pub program: &'static str,
    /// Contents of the program.
    pub bytes: &'static [u8],
    /// Whether the program serves HTTP on port 8080.
    pub serves_http: bool,
}

/// Returns the sample image with this reference, if there is one.
pub fn sample(image: &str) -> Option<BuiltinImage> {
    let bytes = match image {
        "hactl.local/sample:1" => SAMPLE_1,
        "hactl.local/sample:2" => SAMPLE_2,
        _ => return None,
    };
    Some(BuiltinImage { name: image.to_owned(), program: "sample", bytes, serves_http: true })
}

impl BuiltinImage {
    /// Loads the image into the container runtime unless it is already there, and returns its ID.
    ///
    /// # Errors
    /// Fails if the runtime cannot load it.
    pub async fn load(&self, images: &dyn ImageService) -> Result<String> {
        let image = &self.name;
        let ImageArchive { tar, id, layer } = archive(image, self.program, self.bytes, self.serves_http)
            .map_err(|error| Error::Rejected(format!("packing {image}: {error}")))?;
        // The containerd image store identifies an image by a manifest that it generates itself.
        let current = images.image_status(image).await?;
        if let Some(current) = current.filter(|current| current.id == id || current.layers == [layer]) {
            return Ok(current.id);
        }
        let chunk: std::io::Result<Bytes> = Ok(tar);
        let loading = images.load_image(Box::pin(futures::stream::iter([chunk])), LOAD_TIMEOUT);
        loading.await?;
        let loaded = images.image_status(image).await?.map(|loaded| loaded.id);
        loaded.ok_or_else(|| Error::NotFound(format!("image {image} was removed after it was loaded")))
    }
}

/// Loads the first sample image, and returns its reference.
#[cfg(test)]
pub async fn load_sample(images: &dyn ImageService) -> String {
    let image = sample("hactl.local/sample:1").expect("a sample");
    image.load(images).await.expect("loaded");
    image.name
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
    use std::process::Stdio;
    use std::time::Duration;

    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::{TcpSocket, TcpStream};

    use super::*;

    #[tokio::test]
    async fn silent_clients_do_not_stall_the_sample() {
        // A socket that does not listen reserves the port, and shares it with the sample.
        let reserved = TcpSocket::new_v4().expect("a socket");
        reserved.set_reuseaddr(true).expect("set");
        reserved.bind(([0, 0, 0, 0], 0).into()).expect("a port");
        let port = reserved.local_addr().expect("bound").port();
        let mut command = tokio::process::Command::new(concat!(env!("OUT_DIR"), "/sample-1"));
        command.env("PORT", port.to_string()).stdout(Stdio::piped()).kill_on_drop(true);
        let mut sample = command.spawn().expect("started");
        sample.stdout.as_mut().expect("piped").read_u8().await.expect("it listens");

        let mut clients = Vec::new();
        for request in [["", "GET /"].repeat(30), vec!["GET /healthz HTTP/1.1\r\n\r\n"]].concat() {
            let mut client = TcpStream::connect(("127.0.0.1", port)).await.expect("connected");
            client.write_all(request.as_bytes()).await.expect("sent");
            clients.push(client);
        }

        // One after the other, the silent clients would take two minutes.
        let mut response = String::new();
        let read = clients.last_mut().expect("a client").read_to_string(&mut response);
        tokio::time::timeout(Duration::from_secs(60), read).await.expect("in time").expect("read");
        assert!(response.ends_with("ok\n"), "{response}");
    }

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
        assert!(SAMPLE_1.len() < 32 * 1024);
        assert_ne!(SAMPLE_1, SAMPLE_2);
        assert!(sample("hactl.local/sample:2").is_some() && sample("hactl.local/sample:3").is_none());
    }
}
