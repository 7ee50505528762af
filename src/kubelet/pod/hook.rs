//! Runs the lifecycle hooks that are stored in a container's labels.
//!
//! `plan` decides when a hook runs. As in Kubernetes, delivery is at least once: a hook may run again if the kubelet
//! restarts meanwhile.

use std::time::Duration;

use k8s_openapi::api::core::v1 as core;
use tokio::time::Instant;

use crate::pod::probe::resolve_port;
use crate::probe::error::ProbeError;
use crate::probe::http_get::{self, HttpProbeRequest};
use crate::runtime::{RuntimeContainer, RuntimeService, label};

/// The type of a container lifecycle hook.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LifecycleHookKind {
    /// The hook that runs right after the container has started.
    PostStart,
    /// The hook that runs before the container gets its stop signal.
    PreStop,
}

impl LifecycleHookKind {
    /// Returns the key of the container label that stores this hook.
    pub fn label(self) -> &'static str {
        match self {
            LifecycleHookKind::PostStart => label::POST_START,
            LifecycleHookKind::PreStop => label::PRE_STOP,
        }
    }
}

/// The reason why a lifecycle hook failed. `subject` names its container and pod.
#[derive(Debug, thiserror::Error)]
pub enum LifecycleHookError {
    /// The command failed or could not be run.
    #[error("Exec lifecycle hook ([{command}]) for {subject} failed - error: {reason}, message: {output:?}")]
    Exec { command: String, subject: String, reason: String, output: String },
    /// The request got no response.
    #[error("HTTP lifecycle hook ({path}) for {subject} failed - error: {cause}")]
    Http { path: String, subject: String, cause: Box<ProbeError> },
    /// The container's label does not hold a hook.
    #[error("Cannot run handler: {0}")]
    InvalidLabel(serde_json::Error),
    /// The handler is `tcpSocket`, which Kubernetes accepts but never runs.
    #[error("Cannot run handler: invalid handler: tcpSocket is not supported for lifecycle hooks")]
    TcpSocket,
    /// The kubelet panicked while it ran the hook.
    #[error(transparent)]
    Panicked(#[from] base::task::Panic),
}

/// Runs a lifecycle hook of a running container, with `timeout` as its time limit.
///
/// # Errors
/// Fails if the handler is invalid, its command fails, or its request gets no response.
pub async fn run(
    runtime: &dyn RuntimeService,
    kind: LifecycleHookKind,
    container: &RuntimeContainer,
    pod_ip: &str,
    timeout: Duration,
) -> Result<(), LifecycleHookError> {
    let text = |name: &str| container.label(name).to_owned();
    let subject = format!(
        "Container {:?} in Pod \"{}_{}({})\"",
        text(label::CONTAINER),
        text(label::POD_NAME),
        text(label::POD_NAMESPACE),
        text(label::POD_UID)
    );
    let hook: core::LifecycleHandler =
        serde_json::from_str(container.label(kind.label())).map_err(LifecycleHookError::InvalidLabel)?;
    if let Some(exec) = hook.exec {
        let command = exec.command.unwrap_or_default();
        let words = command.join(" ");
        let (reason, output) = match runtime.exec_sync(&container.id, &command, timeout).await {
            Ok(exec) if exec.code == 0 => return Ok(()),
            Ok(exec) => (format!("command '{words}' exited with {}: ", exec.code), exec.output),
            Err(error) => (error.to_string(), String::new()),
        };
        return Err(LifecycleHookError::Exec { command: words, subject, reason, output });
    }
    if let Some(get) = hook.http_get {
        let result = run_http(&get, pod_ip, timeout).await;
        let path = get.path.unwrap_or_default();
        return result.map_err(|cause| LifecycleHookError::Http { path, subject, cause: Box::new(cause) });
    }
    if let Some(sleep) = hook.sleep {
        let desired = Duration::from_secs(u64::try_from(sleep.seconds).unwrap_or(0));
        tokio::time::sleep(desired.min(timeout)).await;
        return Ok(());
    }
    Err(LifecycleHookError::TcpSocket)
}

/// Sends the request of a hook. Any response is a success, whatever its status code. Upstream: `runHTTPHandler`.
async fn run_http(action: &core::HTTPGetAction, pod_ip: &str, timeout: Duration) -> Result<(), ProbeError> {
    let started = Instant::now();
    let port = resolve_port(&core::Container::default(), &action.port)?;
    let request = HttpProbeRequest::from_action(action, port, pod_ip);
    let send = async {
        match request.send(http_get::HOOK_USER_AGENT).await {
            // Kubernetes once ignored the scheme of hooks, and still allows for manifests that rely on it.
            Err(ProbeError::Get { cause, .. }) if matches!(*cause, ProbeError::SchemeMismatch) => {
                request.without_tls().send(http_get::HOOK_USER_AGENT).await
            }
            result => result,
        }
    };
    let response = tokio::time::timeout(timeout, send).await.map_err(|_| ProbeError::DeadlineExceeded)??;

    // A handler may still work while it sends the body, but an incomplete body does not fail the hook.
    let _ = tokio::time::timeout(timeout.saturating_sub(started.elapsed()), response.body).await;
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use serde_json::json;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::*;
    use crate::runtime::ContainerConfig;
    use crate::runtime::hollow::HollowRuntime;
    use crate::runtime::images::builtin;
    use crate::spec::container::hook_labels;

    #[tokio::test]
    async fn an_https_hook_falls_back_to_http_without_its_credentials() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let port = listener.local_addr().expect("an address").port();
        let server = tokio::spawn(async move {
            let mut request = Vec::with_capacity(4096);
            for _ in 0..2 {
                let (mut client, _) = listener.accept().await.expect("a client");
                request.clear();
                client.read_buf(&mut request).await.expect("a request");
                client.write_all(b"HTTP/1.1 400 No\nContent-Length: 9\n\n").await.expect("a response");
            }
            String::from_utf8(request).expect("plain text")
        });
        let headers = json!([{"name": "authorization", "value": "hidden"}]);
        let action = json!({"scheme": "HTTPS", "port": port, "httpHeaders": headers});
        let action = serde_json::from_value(action).expect("an action");
        run_http(&action, "127.0.0.1", Duration::from_secs(60)).await.expect("a response");
        let request = server.await.expect("a request");
        assert!(request.starts_with("GET / ") && !request.contains("hidden"), "{request}");
    }

    #[tokio::test]
    async fn each_handler_type_runs_and_reports_failures() {
        let runtime = HollowRuntime::new("c", "n");
        let image = builtin::load_sample(&runtime).await;
        let closed = tokio::net::TcpSocket::new_v4().expect("a socket");
        closed.bind((std::net::Ipv4Addr::LOCALHOST, 0).into()).expect("a port");
        let refused = closed.local_addr().expect("an address").port();
        let mut number = 0;
        let mut ran = async |hook: serde_json::Value| {
            let desired = json!({"name": "web", "ports": [{"name": "http", "containerPort": refused}], "lifecycle": {"preStop": hook}});
            let desired: core::Container = serde_json::from_value(desired).expect("a container");
            let own =
                [(label::CONTAINER, "web"), (label::POD_NAME, "p"), (label::POD_NAMESPACE, "n"), (label::POD_UID, "u")];
            let own = own.into_iter().map(|(name, value)| (name.to_owned(), value.to_owned()));
            number += 1;
            let spec = ContainerConfig {
                name: number.to_string(),
                image: image.clone(),
                labels: own.chain(hook_labels(&desired)).collect::<BTreeMap<_, _>>(),

                ..ContainerConfig::default()
            };
            let id = runtime.create_container(&spec).await.expect("created");
            runtime.start_container(&id).await.expect("started");
            let all = runtime.list_containers(None).await.expect("a list");
            let container = all.iter().find(|container| container.id == id).expect("it is there");
            run(&runtime, LifecycleHookKind::PreStop, container, "127.0.0.1", Duration::from_secs(20))
                .await
                .err()
                .map(|error| error.to_string())
                .unwrap_or_default()
        };
        assert_eq!(ran(json!({"exec": {"command": ["true"]}})).await, "");
        assert_eq!(ran(json!({"sleep": {"seconds": 0}})).await, "");
        let context = "for Container \"web\" in Pod \"p_n(u)\" failed - error:";
        assert_eq!(
            ran(json!({"exec": {"command": ["false", "x"]}})).await,
            format!("Exec lifecycle hook ([false x]) {context} command 'false x' exited with 1: , message: \"\"")
        );
        let reason = format!("dial tcp 127.0.0.1:{refused}: connect: connection refused");
        assert_eq!(
            ran(json!({"httpGet": {"port": "http", "path": "/end"}})).await,
            format!("HTTP lifecycle hook (/end) {context} Get \"http://127.0.0.1:{refused}/end\": {reason}")
        );
        assert!(ran(json!({"tcpSocket": {"port": 1}})).await.starts_with("Cannot run handler: invalid handler"));
    }
}
