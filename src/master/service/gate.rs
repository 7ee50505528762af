//! Authorizes each gRPC call on the API port by its method and certificate, before any of its body is read.
//!
//! tonic reads and decodes a whole message before it calls a handler, so the handlers' own checks come too late to
//! bound memory. They remain, and decide whatever depends on the message.
//!
//! **Invariant:** a method that [`Access::of`] does not name is for administrators only.

use std::sync::Arc;
use std::time::Duration;

use apiserver::Pool;
use axum::body::Body;
use axum::extract::Request;
use axum::middleware::{self, Next};
use axum::response::Response;
use http_body_util::BodyExt;
use rpc::Identity;
use tonic::Status;

use super::node::NodeService;
use super::{Shared, admin, caller};
use crate::connections::Registration;

/// The request of a unary method, unless an administrator calls it. A Join with an instance identity is the largest.
const UNARY_BYTES_MAX: usize = 32 << 10;
/// The time in which such a request must arrive.
const UNARY_BODY_TIMEOUT: Duration = Duration::from_secs(15);
/// Concurrent calls of public methods on one anonymous connection, or by one user.
const PUBLIC_CALLS_MAX: usize = 2;
/// Concurrent unary calls of one node.
const NODE_CALLS_MAX: usize = 64;
/// Concurrent sessions and network feeds of one node. It needs one of each; broken ones linger until a ping fails.
const NODE_SESSIONS_MAX: usize = 16;

/// The callers and the kind of a method.
#[derive(Clone, Copy)]
enum Access {
    /// Anyone, because a joining machine has no certificate yet.
    Public,
    /// A node, even if its certificate has expired recently.
    Renewal,
    /// A node or an administrator.
    Leave,
    NodeUnary,
    NodeSession,
    /// A stream that the master has asked the node to open, and so has counted already.
    NodeStream,
    Administrator,
}

impl Access {
    fn of(path: &str) -> Self {
        match path.strip_prefix("/hactl.v1.").unwrap_or_default() {
            "Cluster/Issuers" | "Cluster/Join" | "Cluster/CheckPeerPort" => Self::Public,
            "Cluster/Leave" => Self::Leave,
            "NodeSession/RenewCertificate" => Self::Renewal,
            "NodeSession/Session" | "Network/Follow" => Self::NodeSession,
            "NodeSession/Stream" => Self::NodeStream,
            "Network/Check" => Self::NodeUnary,
            _ => Self::Administrator,
        }
    }
}

struct Gate {
    nodes: NodeService,
    public_calls: Pool,
    node_calls: Pool,
    node_sessions: Pool,
}

/// Puts the gate in front of all methods of `router`.
pub fn gated(router: axum::Router, shared: Arc<Shared>) -> axum::Router {
    let per_caller = |max| Pool::new(("", usize::MAX), ("", max));
    let gate = Arc::new(Gate {
        nodes: NodeService(shared),
        public_calls: per_caller(PUBLIC_CALLS_MAX),
        node_calls: per_caller(NODE_CALLS_MAX),
        node_sessions: per_caller(NODE_SESSIONS_MAX),
    });
    router.layer(middleware::from_fn(move |request: Request, next: Next| {
        let gate = gate.clone();
        async move { gate.call(request, next).await.unwrap_or_else(Status::into_http) }
    }))
}

impl Gate {
    async fn call(&self, request: Request, next: Next) -> Result<Response, Status> {
        let mut head = tonic::Request::new(());
        head.extensions_mut().insert(request.extensions().get::<Identity>().cloned().unwrap_or(Identity::Anonymous));
        let access = Access::of(request.uri().path());
        let Some(pool) = self.authorize(access, &head)? else { return Ok(next.run(request).await) };
        let key = request.extensions().get::<Arc<Registration>>().map(|connection| connection.caller_key());
        let seat = pool
            .take(&key.unwrap_or_default())
            .map_err(|_| Status::unavailable("too many concurrent calls of this client; try again later"))?;
        if matches!(access, Access::NodeSession) {
            return Ok(apiserver::until_sent(next.run(request).await, seat));
        }
        let (parts, body) = request.into_parts();
        let message = tokio::time::timeout(UNARY_BODY_TIMEOUT, read_unary(body)).await.map_err(|_| {
            Status::deadline_exceeded(format!("the request did not arrive within {UNARY_BODY_TIMEOUT:?}"))
        })??;
        Ok(next.run(Request::from_parts(parts, Body::from(message))).await)
    }

    /// Returns the pool that limits the caller's concurrent calls, or `None` if the call is not limited here.
    fn authorize(&self, access: Access, head: &tonic::Request<()>) -> Result<Option<&Pool>, Status> {
        let identity = caller(head);
        match access {
            Access::Public => Ok(Some(&self.public_calls).filter(|_| !identity.is_admin())),
            Access::Leave if matches!(identity, Identity::Node { .. }) => Ok(Some(&self.node_calls)),
            Access::Leave | Access::Administrator => admin(head).map(|()| None),
            Access::Renewal => self.nodes.renewing(head).map(|_| Some(&self.node_calls)),
            Access::NodeUnary => self.nodes.node(head).map(|_| Some(&self.node_calls)),
            Access::NodeSession => self.nodes.node(head).map(|_| Some(&self.node_sessions)),
            Access::NodeStream => self.nodes.node(head).map(|_| None),
        }
    }
}

/// Copies the frames, because each of them may keep a much larger read buffer alive.
async fn read_unary(mut body: Body) -> Result<Vec<u8>, Status> {
    let mut message = Vec::new();
    while let Some(frame) = body.frame().await {
        let frame = frame.map_err(|error| Status::cancelled(format!("failed to read the request: {error}")))?;
        let Some(data) = frame.data_ref() else { continue };
        if message.len() + data.len() > UNARY_BYTES_MAX {
            return Err(Status::out_of_range(format!("the request is larger than {UNARY_BYTES_MAX} bytes")));
        }
        message.extend_from_slice(data);
    }
    Ok(message)
}
