//! The clients of the workload `database`. None of them retries, so every failure shows.

use std::io::{ErrorKind, Write as _};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result};
use futures::{Stream, StreamExt as _, stream};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::TcpStream;
use tokio::time::MissedTickBehavior;

use super::record::{Attempt, RequestFailure, RequestKind, now};

/// An attempt fails if it takes longer. A restarting hactl may drain requests for 10 s before its successor starts.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(20);
/// Maximum number of attempts in flight per client; enough for all of them to run into the timeout.
const MAX_CONCURRENT_ATTEMPTS: usize = 256;
const DATABASE_SERVICE: &str = "pg:5432";
const API_NAME: &str = "kubernetes.default";
const MAX_RESPONSE_BYTES: u64 = 64 * 1024;

type ProbeAttemptResult<T = ()> = Result<T, RequestFailure>;

/// Arguments of `chaos probe`, which runs the database workload's clients in a pod on every machine.
#[derive(Debug, clap::Args)]
pub struct ProbeArgs {
    /// The machine that the pod runs on
    #[arg(long, env = "NODE_NAME")]
    machine: String,
    /// The file to which each attempt is appended as a line of JSON
    #[arg(long)]
    log: PathBuf,
}

impl ProbeArgs {
    /// Runs until the process is killed.
    ///
    /// # Errors
    /// When the log cannot be written.
    pub async fn run(self) -> Result<()> {
        let log = std::fs::File::options().create(true).append(true).open(&self.log);
        let mut log = log.with_context(|| format!("cannot open {}", self.log.display()))?;
        let mut attempts = stream::select_all([
            session(&self.machine).boxed(),
            repeat(&self.machine, RequestKind::Database, || async {
                PostgresSession::connect().await?.query_and_close().await
            })
            .boxed(),
            repeat(&self.machine, RequestKind::Api, request_api).boxed(),
        ]);
        while let Some(attempt) = attempts.next().await {
            let line = serde_json::to_string(&attempt)? + "\n";
            tokio::task::block_in_place(|| log.write_all(line.as_bytes()))?;
        }
        Ok(())
    }
}

/// Returns an endless stream of requests to the Ingress at `address`.
pub fn ingress(machine: &str, address: SocketAddr) -> impl Stream<Item = Attempt> {
    repeat(machine, RequestKind::Ingress, move || request_ingress(address))
}

fn interval(kind: RequestKind) -> tokio::time::Interval {
    let mut interval = tokio::time::interval(kind.period());
    interval.set_missed_tick_behavior(MissedTickBehavior::Skip);
    interval
}

/// Starts attempts at the kind's rate, however long each takes, and yields them in the order in which they began.
fn repeat<F: Future<Output = ProbeAttemptResult>>(
    machine: &str,
    kind: RequestKind,
    action: impl Fn() -> F,
) -> impl Stream<Item = Attempt> {
    let mut interval = interval(kind);
    let ticks = stream::poll_fn(move |context| interval.poll_tick(context).map(Some));
    ticks.map(move |_| attempt(machine, kind, action())).buffered(MAX_CONCURRENT_ATTEMPTS)
}

async fn attempt(machine: &str, kind: RequestKind, action: impl Future<Output = ProbeAttemptResult>) -> Attempt {
    let begun = now();
    let failure = match tokio::time::timeout(ATTEMPT_TIMEOUT, action).await {
        Ok(outcome) => outcome.err(),
        Err(_) => Some(RequestFailure::Unavailable(format!("no response within {ATTEMPT_TIMEOUT:?}"))),
    };
    Attempt { machine: machine.to_owned(), kind, begun, ended: now(), failure }
}

/// Returns a stream of queries in one PostgreSQL session. A new session is opened only after a failure.
fn session(machine: &str) -> impl Stream<Item = Attempt> {
    stream::unfold((interval(RequestKind::Session), None), move |(mut interval, mut open)| async move {
        interval.tick().await;
        let query = async {
            let mut session = match open.take() {
                Some(session) => session,
                None => PostgresSession::connect().await?,
            };
            session.query().await?;
            open = Some(session);
            Ok(())
        };
        let attempt = attempt(machine, RequestKind::Session, query).await;
        Some((attempt, (interval, open)))
    })
}

/// Resolves through the C library, as applications do. The pod's `dnsConfig` allows one try.
async fn lookup(name: &str) -> ProbeAttemptResult<SocketAddr> {
    let mut addresses =
        tokio::net::lookup_host(name).await.map_err(|error| RequestFailure::Lookup(error.to_string()))?;
    addresses.next().ok_or_else(|| RequestFailure::Lookup(format!("{name} has no address")))
}

async fn connect(address: SocketAddr) -> ProbeAttemptResult<TcpStream> {
    TcpStream::connect(address).await.map_err(|error| RequestFailure::Unavailable(error.to_string()))
}

fn interrupted(error: std::io::Error) -> RequestFailure {
    RequestFailure::Interrupted(error.to_string())
}

/// Sends one request for `web.example` on a new connection, and expects the status 200.
pub async fn request_ingress(address: SocketAddr) -> ProbeAttemptResult {
    let mut stream = connect(address).await?;
    stream.write_all(b"GET / HTTP/1.1\r\nHost: web.example\r\nConnection: close\r\n\r\n").await.map_err(interrupted)?;
    let mut response = Vec::new();
    stream.take(MAX_RESPONSE_BYTES).read_to_end(&mut response).await.map_err(interrupted)?;
    match String::from_utf8_lossy(&response).lines().next() {
        Some(status) if status.starts_with("HTTP/1.1 200") => Ok(()),
        Some(status) => Err(RequestFailure::Unavailable(status.to_owned())),
        None => Err(interrupted(ErrorKind::UnexpectedEof.into())),
    }
}

/// Sends one request to the Kubernetes API. Any HTTP response is a success: a master without a quorum was reached even
/// if it returns 503.
async fn request_api() -> ProbeAttemptResult {
    let unavailable = |error: &dyn std::fmt::Display| RequestFailure::Unavailable(error.to_string());
    let address = lookup(&format!("{API_NAME}:443")).await?;
    let mut config = kube::Config::incluster().map_err(|error| unavailable(&error))?;
    config.cluster_url = format!("https://{address}").parse().map_err(|error| unavailable(&error))?;
    config.tls_server_name = Some(API_NAME.to_owned());
    config.default_retry = false;
    let client = kube::Client::try_from(config).map_err(|error| unavailable(&error))?;
    let request =
        http::Request::get("/livez").body(kube::client::Body::empty()).map_err(|error| unavailable(&error))?;
    let Err(error) = client.send(request).await else { return Ok(()) };
    let error = anyhow::Error::from(error);
    let never_connected = error.chain().filter_map(|cause| cause.downcast_ref::<std::io::Error>()).any(|cause| {
        use ErrorKind::{ConnectionRefused, HostUnreachable, NetworkUnreachable, TimedOut};
        matches!(cause.kind(), ConnectionRefused | HostUnreachable | NetworkUnreachable | TimedOut)
    });
    let message = error.root_cause().to_string();
    Err(if never_connected { RequestFailure::Unavailable(message) } else { RequestFailure::Interrupted(message) })
}

/// A session in version 3 of PostgreSQL's protocol, with `trust` authentication.
struct PostgresSession(BufReader<TcpStream>);

impl PostgresSession {
    async fn connect() -> ProbeAttemptResult<Self> {
        let mut session = Self(BufReader::new(connect(lookup(DATABASE_SERVICE).await?).await?));
        session.send(b"", b"\0\x03\0\0user\0postgres\0\0").await?;
        session.await_ready().await?;
        Ok(session)
    }

    async fn query(&mut self) -> ProbeAttemptResult {
        self.send(b"Q", b"select 1\0").await?;
        self.await_ready().await
    }

    async fn query_and_close(mut self) -> ProbeAttemptResult {
        self.query().await?;
        self.send(b"X", b"").await
    }

    async fn send(&mut self, tag: &[u8], body: &[u8]) -> ProbeAttemptResult {
        let length = (body.len() as u32 + 4).to_be_bytes();
        self.0.write_all(&[tag, &length, body].concat()).await.map_err(interrupted)
    }

    /// Reads messages up to ReadyForQuery.
    async fn await_ready(&mut self) -> ProbeAttemptResult {
        loop {
            let tag = self.0.read_u8().await.map_err(interrupted)?;
            let length = u64::from(self.0.read_u32().await.map_err(interrupted)?.saturating_sub(4));
            let mut body = Vec::new();
            (&mut self.0).take(length.min(MAX_RESPONSE_BYTES)).read_to_end(&mut body).await.map_err(interrupted)?;
            match tag {
                b'Z' => return Ok(()),
                b'E' => {
                    return Err(RequestFailure::Unavailable(String::from_utf8_lossy(&body).replace('\0', " ")));
                }
                _ => {}
            }
        }
    }
}
