//! The edge process: it starts the workers, hands them connections, and talks to the dataplane.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::io;
use std::net::SocketAddr;
use std::os::fd::{FromRawFd as _, RawFd};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use base::health::Registry;
use base::task::{self, Tasks, blocking};
use bytes::Bytes;
use futures::future::{BoxFuture, join_all};
use parking_lot::Mutex;
use tokio::net::unix::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, UnixStream};
use tokio::runtime::Handle;
use tokio::sync::{Notify, SetOnce};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use crate::budget::REQUEST_BYTES;
use crate::connection::{self, Socket};
use crate::protocol::{self, Setup, Update};
use crate::sandbox;
use crate::table::Builder;
use crate::worker::{Shared, Worker};

const MAX_WORKERS: usize = 8;
/// Delay after a failed `accept`, which usually means that the process is out of file descriptors.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);
/// How long requests may finish after the dataplane has exited. Nothing would enforce the memory limit later.
const ORPHAN_TIMEOUT: Duration = Duration::from_secs(2);
const DRAIN_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Runs the edge until it has drained, or the connection to the `dataplane` that started it ends.
///
/// # Errors
/// Fails if it cannot drop its privileges or start its threads, or if one of its tasks ends.
pub fn run(mut dataplane: UnixStream) -> BoxFuture<'static, io::Result<()>> {
    Box::pin(async move {
        nix::sys::prctl::set_name(c"hactl-edge")?;
        let setup: Setup = protocol::receive(&mut dataplane, u32::MAX).await?;
        let mut listeners = Vec::new();
        let mut gateways = Vec::new();
        for family in &setup.listeners {
            let http = inherit(family.http)?;
            gateways.push(http.local_addr()?.ip());
            listeners.push((http, Socket::Http));
            listeners.push((inherit(family.https)?, Socket::Https));
            listeners.push((inherit(family.gateway)?, Socket::Gateway));
        }
        let primary = *gateways.first().ok_or_else(|| io::Error::other("there is no listening socket"))?;
        let dns = SocketAddr::new(primary, setup.dns_port.try_into().map_err(io::Error::other)?);

        // The other half is for the routes, idle connections to pods, and buffers that exceed their estimate.
        let capacity = (setup.memory_limit / 2).min(sandbox::raise_file_limit()?.saturating_mul(REQUEST_BYTES as u64));
        let shared = Arc::new(Shared::new(capacity as usize, dns, gateways, start_thread("edge-handshakes")?)?);
        let count = std::thread::available_parallelism()?.get().min(MAX_WORKERS);
        let workers =
            (0..count).map(|_| Ok(Arc::new(Worker::new(shared.clone(), start_thread("edge-worker")?, count))));
        let workers = workers.collect::<io::Result<_>>()?;

        sandbox::enter().map_err(|error| io::Error::other(format!("failed to drop privileges: {error}")))?;
        serve(shared, workers, listeners, dataplane).await
    })
}

fn inherit(descriptor: RawFd) -> io::Result<TcpListener> {
    // SAFETY: the dataplane has left this descriptor open for this process, and names it once.
    TcpListener::from_std(unsafe { std::net::TcpListener::from_raw_fd(descriptor) })
}

/// Starts a thread with a runtime of its own, which runs until the process exits.
fn start_thread(name: &str) -> io::Result<Handle> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let handle = runtime.handle().clone();
    std::thread::Builder::new().name(name.into()).spawn(move || runtime.block_on(std::future::pending::<()>()))?;
    Ok(handle)
}

/// Serves HTTP, HTTPS and Gateways on the `listeners`, beginning when the first update has been applied.
pub async fn serve(
    shared: Arc<Shared>,
    workers: Vec<Arc<Worker>>,
    listeners: Vec<(TcpListener, Socket)>,
    dataplane: UnixStream,
) -> io::Result<()> {
    let mut tasks = Tasks::new(&CancellationToken::new(), &Registry::<()>::default());
    for worker in &workers {
        tasks.on(&worker.runtime).essential("edge-sweep", worker.clone().run());
    }
    tasks.essential("edge-expiry", shared.clone().expire());

    let server = Server {
        shared,
        workers,
        pending: Mutex::default(),
        changed: Notify::new(),
        ready: SetOnce::new(),
        drain: CancellationToken::new(),
    };
    let (updates, reports) = dataplane.into_split();
    let supervised = async {
        // Either error means that the dataplane has exited, so there is nobody to tell.
        let _ = tokio::try_join!(server.receive(updates), server.report(reports));
        server.drain.cancel();
        sleep(ORPHAN_TIMEOUT).await;
    };
    tokio::select! {
        () = supervised => Ok(()),
        () = server.accept_and_drain(listeners) => Ok(()),
        Err(error) = server.compile() => Err(error),
        failure = tasks.failed() => Err(io::Error::other(failure)),
    }
}

struct Server {
    shared: Arc<Shared>,
    workers: Vec<Arc<Worker>>,
    /// The feed items that have changed since the table was last built.
    pending: Mutex<BTreeMap<String, Bytes>>,
    changed: Notify,
    ready: SetOnce<()>,
    drain: CancellationToken,
}

impl Server {
    async fn receive(&self, mut stream: OwnedReadHalf) -> io::Result<Infallible> {
        loop {
            let update: Update = protocol::receive(&mut stream, u32::MAX).await?;
            if update.drain {
                self.drain.cancel();
            }
            self.shared.upstream.set_last_choices(update.last_choices);
            self.shared.upstream.set_suspects(update.suspects.into_iter().collect());
            self.pending.lock().extend(update.entries.into_iter().map(|entry| (entry.key, entry.item)));
            self.changed.notify_one();
        }
    }

    async fn compile(&self) -> io::Result<Infallible> {
        let mut builder = Builder::new(self.shared.telemetry.clone(), self.shared.upstream.system_roots());
        loop {
            self.changed.notified().await;
            let changes = std::mem::take(&mut *self.pending.lock());
            let shared = self.shared.clone();
            let applied = blocking(move || {
                shared.table.store(Arc::new(builder.apply(changes)?));
                io::Result::Ok(builder)
            });
            builder = applied.await?;

            if self.ready.set(()).is_ok() {
                self.shared.telemetry.report_now();
            }
        }
    }

    async fn report(&self, mut stream: OwnedWriteHalf) -> io::Result<Infallible> {
        loop {
            self.shared.telemetry.report_due().await;
            let mut report = self.shared.telemetry.take();
            report.is_ready = self.ready.initialized();
            for worker in &self.workers {
                // Each worker hands over its own counts, so that the reports stop if one of them hangs.
                let counter = worker.counter.clone();
                worker.runtime.spawn(async move { counter.take() }).await?.add_to(&mut report);
            }
            protocol::send(&mut stream, &report).await?;
        }
    }

    async fn accept_and_drain(&self, listeners: Vec<(TcpListener, Socket)>) {
        let loops = Vec::from_iter(listeners.into_iter().map(|(listener, socket)| self.accept(listener, socket)));
        let accepting = async {
            self.ready.wait().await;
            join_all(loops).await
        };
        self.drain.run_until_cancelled(accepting).await;

        self.shared.is_draining.store(true, Ordering::Relaxed);
        while self.shared.budget.used() > 0 {
            sleep(DRAIN_POLL_INTERVAL).await;
        }
    }

    async fn accept(&self, listener: TcpListener, socket: Socket) {
        for worker in self.workers.iter().cycle() {
            let accepted = listener.accept().await.and_then(|(stream, peer)| Ok((stream.into_std()?, peer.ip())));
            let (stream, peer) = match accepted {
                Ok(accepted) => accepted,
                Err(error) => {
                    self.shared.telemetry.problem(
                        "",
                        "IngressFailed",
                        format!("failed to accept a connection: {error}"),
                    );
                    sleep(ACCEPT_RETRY_DELAY).await;
                    continue;
                }
            };
            if let Some(permit) = self.shared.admit_connection(peer) {
                let _context = worker.runtime.enter();
                task::spawn("edge-connection", connection::serve(worker.clone(), stream, permit, socket));
            }
        }
    }
}
