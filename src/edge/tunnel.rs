//! Copies bytes in both directions, for a WebSocket or TLS passthrough. A quiet tunnel stays open.

use std::io;
use std::sync::Arc;

use bytes::BytesMut;
use hyper::upgrade::{OnUpgrade, Upgraded};
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, split};

use crate::exchange::{Direction, Exchange, Sender};
use crate::watchdog::Activity;

const BUFFER_BYTES: usize = 8 << 10;

/// Starts a tunnel after an `Upgrade`. `connection` keeps it in the watchdog.
pub fn spawn(client: OnUpgrade, pod: Upgraded, exchange: Arc<Exchange>, connection: Arc<Activity>) {
    base::task::spawn("edge-tunnel", async move {
        let upgraded = async {
            let client = client.await.map_err(io::Error::other)?;
            run(TokioIo::new(client), TokioIo::new(pod), &exchange).await
        };
        tokio::select! {
            // A reset is an ordinary end of a tunnel.
            _ = upgraded => {}
            _ = exchange.failed() => {}
        }
        drop(connection);
    });
}

/// Copies until both directions have ended, or one has failed.
pub async fn run(
    client: impl AsyncRead + AsyncWrite,
    pod: impl AsyncRead + AsyncWrite,
    exchange: &Exchange,
) -> io::Result<()> {
    let (from_client, to_client) = split(client);
    let (from_pod, to_pod) = split(pod);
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
