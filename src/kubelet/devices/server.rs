//! Serves `Register` on `<root-dir>/device-plugins/kubelet.sock`.
//!
//! **Invariant:** the directory is left alone while another process, such as another node, listens on that socket.

use std::fs;
use std::io;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Component, Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::{BufMut, BytesMut};
use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use hyper::server::conn::http2;
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::service::TowerToHyperService;
use rpc::device_plugin::registration_server::{Registration, RegistrationServer};
use rpc::device_plugin::{Empty, RegisterRequest};
use tokio::io::AsyncReadExt;
use tokio::net::{UnixListener, UnixStream};
use tokio_util::codec::LengthDelimitedCodec;
use tokio_util::io::StreamReader;
use tonic::{Request, Response, Status};

use super::registry::Registry;
use crate::util::blocking;

const DIRECTORY: &str = "device-plugins";
const SOCKET: &str = "kubelet.sock";
/// Interval at which a socket that is missing or belongs to another process is checked.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(60);
const MAX_CONNECTIONS: usize = 64;

// The framing of HTTP/2, from RFC 9113.
const PREFACE_BYTES: usize = 24;
const FRAME_HEADER_BYTES: isize = 9;
const MAX_FRAME_BYTES: usize = 16_384;
const HEADERS: u8 = 1;
const CONTINUATION: u8 = 9;
const END_STREAM: u8 = 1;
const END_HEADERS: u8 = 4;
/// `:method`, `:scheme`, `:path`, `:authority` and `content-type` in HPACK (RFC 7541), without the dynamic table.
const REGISTER_HEADERS: &[u8] =
    b"\x83\x86\x04\x1e/v1beta1.Registration/Register\x01\x09localhost\x0f\x10\x10application/grpc";

#[derive(Clone)]
struct Registrar {
    registry: Arc<Registry>,
    directory: PathBuf,
}

#[async_trait]
impl Registration for Registrar {
    async fn register(&self, request: Request<RegisterRequest>) -> Result<Response<Empty>, Status> {
        let RegisterRequest { version, endpoint, resource_name } = request.into_inner();
        let endpoint = Path::new(endpoint.trim_start_matches('/'));
        if endpoint.file_name().is_none() || endpoint.components().any(|part| part == Component::ParentDir) {
            return Err(Status::invalid_argument("endpoint: must be a socket in the directory of kubelet.sock"));
        }

        if let Err(error) = self.registry.add(resource_name, &[version], self.directory.join(endpoint)) {
            tracing::warn!(%error, "failed to register a device plugin");
            return Err(Status::invalid_argument(error.to_string()));
        }
        Ok(Response::new(Empty {}))
    }
}

/// Serves the socket, unless its path is too long. A node without the socket still runs all pods that need no device.
pub async fn serve(registry: Arc<Registry>, root_dir: PathBuf) {
    let registrar = Registrar { registry, directory: root_dir.join(DIRECTORY) };
    if let Err(error) = std::os::unix::net::SocketAddr::from_pathname(registrar.directory.join(SOCKET)) {
        tracing::info!(%error, "device plugins are disabled because root-dir is too long");
        return;
    }

    let mut last_error = None;
    loop {
        let Err(error) = listen(&registrar).await else { continue };
        if last_error.replace(error.kind()) != Some(error.kind()) {
            tracing::warn!(directory = %registrar.directory.display(), %error, "failed to listen for device plugins");
        }
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}

/// Creates the socket, and serves it until it is deleted or replaced.
async fn listen(registrar: &Registrar) -> io::Result<()> {
    let socket = registrar.directory.join(SOCKET);
    let directory = registrar.directory.clone();
    let listener = blocking::call(move || bind(&directory)).await.map_err(io::Error::other)??;
    let listener = UnixListener::from_std(listener)?;
    let inode = tokio::fs::metadata(&socket).await?.ino();

    let mut connections = FuturesUnordered::new();
    loop {
        tokio::select! {
            accepted = listener.accept(), if connections.len() < MAX_CONNECTIONS => {
                let connection = serve_connection(accepted?.0, registrar.clone());
                connections.push(tokio::time::timeout(CONNECTION_TIMEOUT, connection));
            }
            Some(result) = connections.next() => tracing::debug!(?result, "a connection to kubelet.sock has ended"),
            () = tokio::time::sleep(CHECK_INTERVAL) => {
                if !tokio::fs::metadata(&socket).await.is_ok_and(|current| current.ino() == inode) {
                    return Ok(());
                }
            }
        }
    }
}

/// Removes all sockets and creates the kubelet's. Plugins register again when they notice either. Blocks.
fn bind(directory: &Path) -> io::Result<std::os::unix::net::UnixListener> {
    if std::os::unix::net::UnixStream::connect(directory.join(SOCKET)).is_ok() {
        return Err(io::ErrorKind::AddrInUse.into());
    }

    base::fs::create_dirs(directory, 0o750)?;
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        if entry.file_type()?.is_socket()
            && let Err(error) = fs::remove_file(entry.path())
        {
            tracing::warn!(socket = %entry.path().display(), %error, "failed to remove a device plugin's socket");
        }
    }

    let listener = std::os::unix::net::UnixListener::bind(directory.join(SOCKET))?;
    listener.set_nonblocking(true)?;
    Ok(listener)
}

async fn serve_connection(mut stream: UnixStream, registrar: Registrar) -> io::Result<()> {
    let mut preface = [0_u8; PREFACE_BYTES];
    stream.read_exact(&mut preface).await?;
    serve_frames(&preface, stream, registrar).await.map_err(io::Error::other)
}

fn serve_frames(preface: &[u8], stream: UnixStream, registrar: Registrar) -> BoxFuture<'static, hyper::Result<()>> {
    let (reader, writer) = stream.into_split();
    let frames = LengthDelimitedCodec::builder()
        .length_field_length(3)
        .length_adjustment(FRAME_HEADER_BYTES)
        .num_skip(0)
        .max_frame_length(MAX_FRAME_BYTES)
        .new_read(reader);
    let frames = frames.map(|frame: io::Result<BytesMut>| frame.map(replace_headers));
    let input = futures::stream::iter([io::Result::Ok(BytesMut::from(preface))]).chain(frames);

    let connection = TokioIo::new(tokio::io::join(StreamReader::new(input), writer));
    let service = TowerToHyperService::new(RegistrationServer::new(registrar));
    Box::pin(http2::Builder::new(TokioExecutor::new()).serve_connection(connection, service))
}

/// Replaces the headers of a request with those of `Register`, which is the socket's only method.
///
/// Many gRPC clients send the socket's path as `:authority`, for which the `h2` crate resets the stream.
fn replace_headers(frame: BytesMut) -> BytesMut {
    let mut replaced = BytesMut::new();
    // The codec yields whole frames: 3 bytes of length, the type, the flags, 4 bytes of stream ID and the payload.
    match frame[3] {
        HEADERS => {
            replaced.put_uint(REGISTER_HEADERS.len() as u64, 3);
            replaced.put_slice(&[HEADERS, END_HEADERS | (frame[4] & END_STREAM)]);
            replaced.put_slice(&frame[5..9]);
            replaced.put_slice(REGISTER_HEADERS);
            replaced
        }
        CONTINUATION => replaced,
        _ => frame,
    }
}
