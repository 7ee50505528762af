//! Forwards a TLS connection to a pod without decrypting it. It is charged, watched, counted and logged like one
//! request, with the status that a request would get. A client that cannot be served only sees the connection close.

use std::sync::Arc;

use base::tcp::KeepaliveTcpStream;
use http::StatusCode;
use routing::Filter;
use tokio::io::AsyncWriteExt as _;
use tokio::net::TcpStream;

use crate::budget::REQUEST_BYTES;
use crate::counter::AccessEntry;
use crate::exchange::{Direction, Exchange, Failure};
use crate::handler::Handler;
use crate::reply::LocalReply;
use crate::table::Rule;
use crate::tunnel;
use crate::worker::Shared;

/// Serves a connection until it ends. `hello` has all bytes that have been read from `client`.
pub async fn serve(handler: Handler, rule: Option<Arc<Rule>>, client: TcpStream, hello: Vec<u8>) -> Option<()> {
    let shared = &handler.worker.shared;
    let exchange = handler.begin(&handler.peer, REQUEST_BYTES + hello.len(), 0)?;
    if shared.table.load().settings.access_log {
        let server_name = handler.server_name.as_ref()?;
        exchange.record().entry = Some(AccessEntry::passthrough(server_name, handler.peer.address));
    }

    let mut pod = match connect(shared, rule, &exchange).await {
        Ok(pod) => pod,
        Err(reply) => {
            exchange.record().set_reply(&reply);
            return None;
        }
    };
    exchange.record().set_status(StatusCode::OK.as_u16());

    let forward = async {
        exchange.enqueue(Direction::Upload, hello.len()).ok()?;
        pod.write_all(&hello).await.ok()?;
        exchange.dequeue(Direction::Upload, hello.len());
        // A reset is an ordinary end of a tunnel.
        tunnel::run(client, pod, &exchange).await.ok()
    };
    tokio::select! {
        outcome = forward => outcome,
        _ = exchange.failed() => None,
    }
}

async fn connect(
    shared: &Shared,
    rule: Option<Arc<Rule>>,
    exchange: &Exchange,
) -> Result<KeepaliveTcpStream, LocalReply> {
    let rule = rule.ok_or_else(|| LocalReply::new(StatusCode::NOT_FOUND, "no route has this server name"))?;
    exchange.set_rule(&rule).map_err(Failure::reply)?;
    check_filters(&rule.route.model.filters)?;
    let (index, backend) = rule.route.next_backend()?;
    check_filters(&backend.filters)?;
    exchange.record().backend = index;
    exchange.record().is_forwarded = true;

    let endpoints = shared.table.load().backend(&rule, index)?.clone();
    let (stream, endpoint) = shared.upstream.open(&endpoints).await?;
    exchange.record().endpoint = Some(endpoint);
    Ok(stream)
}

/// No filter can be applied to encrypted traffic, so any closes the route.
fn check_filters(filters: &[Filter]) -> Result<(), LocalReply> {
    match filters {
        [] => Ok(()),
        [Filter::Invalid { reason } | Filter::Closed { reason }, ..] => Err(LocalReply::invalid(reason)),
        _ => Err(LocalReply::unsupported()),
    }
}
