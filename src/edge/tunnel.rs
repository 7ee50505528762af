//! Copies bytes in both directions after an `Upgrade`, as for a WebSocket. A quiet tunnel stays open.

use std::io;
use std::sync::Arc;

use bytes::BytesMut;
use hyper::upgrade::{OnUpgrade, Upgraded};
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, split};

use crate::exchange::{Direction, Exchange, Sender};
use crate::watchdog::Activity;

const BUFFER_BYTES: usize = 8 << 10;

/// Starts the tunnel. `connection` keeps it in the watchdog.
pub fn spawn(client: OnUpgrade, pod: Upgraded, exchange: Arc<Exchange>, connection: Arc<Activity>) {
    base::task::spawn("edge-tunnel", async move {
        tokio::select! {
            // A reset is an ordinary end of a tunnel.
            _ = run(client, pod, &exchange) => {}
            _ = exchange.failed() => {}
        }
        drop(connection);
    });
}

async fn run(client: OnUpgrade, pod: Upgraded, exchange: &Exchange) -> io::Result<()> {
    let (from_client, to_client) = split(TokioIo::new(client.await.map_err(io::Error::other)?));
    let (from_pod, to_pod) = split(TokioIo::new(pod));
    exchange.expect(Direction::Download, Sender::Streaming);

    let upload = copy(from_client, to_pod, exchange, Direction::Upload);
    let download = copy(from_pod, to_client, exchange, Direction::Download);
    tokio::try_join!(upload, download).map(drop)
}

async fn copy(
    mut from: impl AsyncRead + Unpin,
    mut to: impl AsyncWrite + Unpin,
    exchange: &Exchange,
    direction: Direction,
) -> io::Result<()> {
    let mut buffer = BytesMut::with_capacity(BUFFER_BYTES);
    while let bytes @ 1.. = from.read_buf(&mut buffer).await? {
        exchange.enqueue(direction, bytes).map_err(io::Error::other)?;
        to.write_all(&buffer).await?;
        to.flush().await?;
        exchange.dequeue(direction, bytes);
        buffer.clear();
    }

    // A tunnel that is half closed may no longer be quiet.
    exchange.expect(Direction::Upload, Sender::Sending);
    to.shutdown().await
}
