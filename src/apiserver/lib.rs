//! The Kubernetes HTTP API on top of a replica: routing, content negotiation, discovery, OpenAPI, verbs and watch.
//!
//! [`service`] returns a router that behaves like the API server of Kubernetes v1.36. The caller terminates TLS and
//! passes the user of the client certificate as the request extension [`control::auth::authorizer::UserIdentity`].
//! Without that extension, the request is authenticated by its bearer token. The web console is in [`console`].
//!
//! This crate does not depend on Raft, Docker or kubelet sessions: the store is a [`replica::Replica`],
//! streams to nodes go through [`StreamOpener`], and resource usage comes from a [`ResourceUsageSource`].
//!
//! ```text
//! request ─ route ─ authn ─ authorize ─┬─ path: health, discovery, OpenAPI, the cluster API
//!                                      ├─ aggregation: proxy to the server of an APIService
//!                                      ├─ reviews: access reviews and token reviews
//!                                      └─ verbs ─┬─ get, list, watch: copy the stored bytes
//!                                                ├─ exec, attach, portforward: upgrade the connection (streams)
//!                                                └─ decode, default, mutate, default, validate, propose (write.rs)
//! ```
//!
//! **Invariant:** verbs are generic over the kind registry; there is no handler per kind.

#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "tests need no supervision or durability"))]

mod aggregation;
mod cluster_api;
pub mod codec;
mod config;
mod connection;
pub mod console;
mod context;
mod discovery;
pub mod filters;
#[cfg(any(test, feature = "fuzz"))]
pub mod fuzz;
mod health;
mod metrics_api;
mod request;
mod response;
mod reviews;
mod server;
mod streams;
mod verbs;
mod workers;

use std::sync::Arc;

pub use aggregation::transport::{AggregatedApiTransport, ProxiedClientRequest, get_aggregated, read_response};
pub use cluster_api::backend::{ClusterApiBackend, ClusterDocumentStream, SubjectFilter, WhatIfError};
pub use config::{
    AuditBackend, Config, Current, HealthCheckResult, HealthChecker, OidcAuthenticator, OidcLoginError,
    OidcLoginRequest, OidcTokens, PodLogOptions, PodLogStream, PodRef, StreamOpener, TokenSigner,
};
pub use connection::{ClientConnectionHandle, FiniteResponse};
pub use discovery::master_addresses::MASTERS_HEADER;
pub use filters::authn::TokenAuthenticatedCallback;
pub use filters::limits::{ApiServerLimits, ConcurrencyLimitError, PermitPool, hold_until_sent, user_limit_key};
pub use health::exposition::kubelet_metrics;
pub use health::object_metrics::{OBJECT_METRICS, ObjectMetrics};
pub use metrics_api::usage::{
    CpuMemoryUsage, NodeUsageSample, PodUsageSample, ResourceUsageQuery, ResourceUsageSource,
};
pub use streams::pod_stream::{
    PodInputSink, PodOutputStream, PodStream, PodStreamInput, PodStreamOutput, PodStreamRequest,
    ProxyRequestAttributes, RemoteCommandStdio, StreamError,
};
pub use streams::pod_stream_io;

/// Builds the router that serves the whole API. A request with neither the `UserIdentity` extension nor a bearer token
/// is anonymous.
pub fn service(config: Config) -> axum::Router {
    let server = Arc::new(context::ApiServer::new(config));
    axum::Router::new().fallback(move |request: axum::extract::Request| {
        let server = server.clone();
        async move { server.handle(request).await }
    })
}
