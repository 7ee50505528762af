//! Wraps a container runtime, and records its calls in `kubelet_runtime_operations_*` with Kubernetes' operation names.

use std::collections::BTreeMap;
use std::fs::File;
use std::net::Ipv6Addr;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures::stream::BoxStream;
use jiff::Timestamp;

use super::metrics::ContainerMetrics;
use super::*;
use crate::telemetry::operations;

struct Instrumented<T: ?Sized>(Arc<T>);

/// Returns the same services, with the calls for containers and images recorded.
pub fn instrument(services: ContainerRuntimeServices) -> ContainerRuntimeServices {
    let runtime = Arc::new(Instrumented(services.runtime));
    let images = Arc::new(Instrumented(services.images));
    ContainerRuntimeServices { runtime, images, network: services.network, volumes: services.volumes }
}

/// Implements a service by forwarding. A method with `=> "name"` is recorded under that name, and `{ .. }` holds
/// further items.
macro_rules! forward {
    (@call $call:expr) => { $call.await };
    (@call $call:expr, $operation:literal) => { operations::runtime($operation, $call).await };
    (
        $service:ident { $($item:tt)* }
        $($method:ident($($name:ident: $type:ty),*) -> $result:ty $(=> $operation:literal)?;)*
    ) => {
        // A method with a default would otherwise not reach the runtime.
        #[deny(clippy::missing_trait_methods)]
        #[async_trait]
        impl $service for Instrumented<dyn $service> {
            $($item)*
            $(async fn $method(&self, $($name: $type),*) -> $result {
                let call = self.0.$method($($name),*);
                forward!(@call call $(, $operation)?)
            })*
        }
    };
}

forward! {
    RuntimeService {
        fn profile(&self) -> &'static ContainerRuntimeConventions {
            self.0.profile()
        }

        async fn write_log_files(&self, directories: &PodLogDirectories) {
            self.0.write_log_files(directories).await;
        }
    }
    version() -> Result<ContainerRuntimeInfo> => "version";
    status() -> Result<()> => "status";
    check_components() -> Result<()>;
    run_test_container() -> Result<()>;
    cgroup_driver() -> Result<Option<CgroupDriver>>;
    run_pod_sandbox(config: &PodSandboxConfig, hook: Option<SandboxStartHook<'_>>)
        -> std::result::Result<String, RunSandboxError> => "run_podsandbox";
    has_ipv6_address(sandbox_id: &str, address: Ipv6Addr) -> Result<bool>;
    stop_pod_sandbox(id: &str) -> Result<()> => "stop_podsandbox";
    remove_pod_sandbox(id: &str) -> Result<()> => "remove_podsandbox";
    list_containers(pod_uid: Option<&str>) -> Result<Vec<RuntimeContainer>> => "list_containers";
    create_container(spec: &ContainerConfig) -> Result<String> => "create_container";
    start_container(id: &str) -> Result<()> => "start_container";
    container_user(id: &str) -> Result<Option<ContainerUser>>;
    update_container_resources(id: &str, resources: CgroupResources) -> Result<()> => "update_container";
    signal_container(id: &str, signal: &str) -> Result<()> => "stop_container";
    remove_container(id: &str) -> Result<()> => "remove_container";
    find_remains(pod_uid: &str) -> Result<PodRemains>;
    kill_processes(ids: &[String]) -> Result<()>;
    list_container_stats(ids: &[String]) -> Result<BTreeMap<String, ContainerStats>> => "list_container_stats";
    list_container_metrics(containers: &[RuntimeContainer])
        -> Result<BTreeMap<String, ContainerMetrics>> => "list_podsandbox_metrics";
    container_storage(id: &str) -> Result<ContainerStoragePaths>;
    writable_layer_size(id: &str) -> Result<Option<u64>>;
    container_logs(id: &str, query: &ContainerLogQuery) -> Result<BoxStream<'static, Result<Bytes>>>;
    get_container_events() -> Result<BoxStream<'static, ContainerRuntimeEvent>>;
    last_exit(id: &str) -> Result<Option<(i32, Timestamp)>>;
    exec_sync(id: &str, command: &[String], timeout: Duration) -> Result<ExecResult> => "exec_sync";
    exec(id: &str, command: &[String], stdio: ExecStdioSelection) -> Result<String> => "exec";
    start_exec(exec: &str, stdio: ExecStdioSelection) -> Result<AttachedStreams>;
    wait_exec(exec: &str) -> Result<i32>;
    kill_exec(id: &str, exec: &str) -> Result<()>;
    attach(id: &str, stdio: ExecStdioSelection) -> Result<AttachedStreams> => "attach";
    resize_terminal(terminal: TerminalResizeTarget<'_>, width: u16, height: u16) -> Result<()>;
    port_forward(sandbox: &RuntimeContainer, address: Option<&str>, port: u16)
        -> Result<Box<dyn PodPortConnection>> => "port_forward";
}

forward! {
    ImageService {}
    image_status(name: &str) -> Result<Option<RuntimeImage>> => "image_status";
    list_images() -> Result<Vec<RuntimeImage>> => "list_images";
    pull_image(name: &str, credentials: Option<RegistryCredentials>, progress: PullProgressCallback<'_>)
        -> Result<()> => "pull_image";
    resolve_image(name: &str, credentials: Option<RegistryCredentials>) -> Result<String>;
    load_image(tar: BoxStream<'static, std::io::Result<Bytes>>, timeout: Duration) -> Result<Vec<String>>;
    tag_image(source: &str, name: &str) -> Result<()>;
    set_registry_cas(cas: BTreeMap<String, String>) -> Result<()>;
    remove_image(name: &str) -> Result<()> => "remove_image";
    export_image_path(request: &ExportRequest, spool: File) -> Result<File>;
    sandbox_image(name: &str) -> Result<Option<String>>;
}
