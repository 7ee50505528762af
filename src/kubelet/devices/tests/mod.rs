//! Tests the device manager with a plugin on a real socket.

mod plugin;

use std::time::Duration;

use plugin::{FakePlugin, RESOURCE};
use prost::Message;
use rpc::device_plugin as api;
use serde_json::{Value, json};
use tokio::io::AsyncWriteExt;
use tokio::net::UnixStream;
use tokio_util::task::AbortOnDropHandle;

use super::allocator::{Allocator, DeviceIds};
use super::edits::ContainerEdits;
use super::*;
use crate::runtime::hollow::HollowRuntime;
use crate::runtime::{RuntimeContainer, RuntimeContainerState};
use crate::store::checkpoint::PodCheckpoint;

const TIMEOUT: Duration = Duration::from_secs(30);

struct Node {
    manager: Arc<DeviceManager>,
    tasks: Vec<AbortOnDropHandle<()>>,
    dir: tempfile::TempDir,
}

fn container(name: &str, count: usize) -> Value {
    json!({"name": name, "resources": {"limits": {RESOURCE: count.to_string()}}})
}

fn pod(uid: &str, init: Value, count: usize) -> core::Pod {
    let spec = json!({"initContainers": init, "containers": [container("main", count)]});
    serde_json::from_value(json!({"metadata": {"uid": uid}, "spec": spec})).expect("a pod")
}

#[track_caller]
fn assert_contains(text: String, part: &str) {
    assert!(text.contains(part), "{text}");
}

impl Node {
    fn new() -> Self {
        let dir = tempfile::tempdir().expect("a directory");
        let store = Arc::new(Store::new(Default::default(), "n", Default::default(), 10));
        let manager = Arc::new(DeviceManager::load(dir.path(), Arc::new(HollowRuntime::new("c", "n")), store));
        let mut node = Self { manager, tasks: Vec::new(), dir };
        node.run_manager();
        node
    }

    fn spawn(&mut self, task: impl Future<Output = ()> + Send + 'static) {
        self.tasks.push(AbortOnDropHandle::new(tokio::spawn(task)));
    }

    fn run_manager(&mut self) {
        let recorder = Arc::new(EventRecorder::new("n", Arc::default()));
        self.spawn(self.manager.clone().run(self.dir.path().to_owned(), recorder, "n".into()));
    }

    async fn run_plugin(&mut self, devices: &str, has_options: bool) -> Arc<FakePlugin> {
        let plugin = FakePlugin::new(devices, has_options);
        self.spawn(plugin.clone().run(self.dir.path().to_owned()));
        let count = devices.split(' ').count();
        self.wait_for(count, count).await;
        plugin
    }

    /// Stops the plugin and restarts the manager.
    async fn restart(&mut self) {
        for task in std::mem::take(&mut self.tasks) {
            task.abort();
            assert!(task.await.expect_err("aborted").is_cancelled());
        }
        let manager = DeviceManager::load(self.dir.path(), self.manager.runtime.clone(), self.manager.store.clone());
        self.manager = Arc::new(manager);
        self.run_manager();
    }

    async fn wait_for(&self, capacity: usize, allocatable: usize) {
        let expected = DeviceCount { capacity, allocatable };
        let mut plugins = self.manager.subscribe();
        let reported = plugins.wait_for(|plugins| counts(plugins).get(RESOURCE) == Some(&expected));
        assert!(tokio::time::timeout(TIMEOUT, reported).await.is_ok(), "{expected:?}");
    }

    /// Returns the IDs of a container's devices, or the error.
    async fn configure(&self, pod: &core::Pod, name: &str, sandbox: &str) -> String {
        self.manager.store.set_pod_checkpoint(podspec::uid(pod), PodCheckpoint::default());
        let container = podspec::find_container(pod, name).expect("a container");
        match self.manager.allocate(pod, &container, sandbox).await {
            Ok(devices) => devices.variables().remove("DEVICES").unwrap_or_default(),
            Err(error) => error.to_string(),
        }
    }

    async fn start(&self, uid: &str, sandbox: &str) -> String {
        self.configure(&pod(uid, json!([]), 1), "main", sandbox).await
    }
}

#[tokio::test]
async fn a_resource_without_a_plugin_has_no_devices_and_no_checkpoint() {
    let node = Node::new();
    assert_eq!(node.start("p", "s").await, "");
    assert!(!node.dir.path().join(checkpoint::FILE).exists());
}

#[tokio::test]
async fn a_healthy_device_belongs_to_one_pod_until_that_has_finished() {
    let mut node = Node::new();
    let plugin = node.run_plugin("a b", false).await;
    let (first, second) = tokio::join!(node.start("p", "s"), node.start("q", "s"));
    assert_eq!([first, second], ["a", "b"]);
    assert_contains(node.start("r", "s").await, "Requested: 1, Available: 0");
    node.manager.store.set_pod_checkpoint("p", PodCheckpoint { finished: true, ..Default::default() });
    assert_eq!(node.start("r", "s").await, "a");

    plugin.devices.send_replace("!a b b !c d".into());
    node.wait_for(4, 2).await;
    assert_eq!(node.start("r", "s").await, "d");
}

#[tokio::test]
async fn a_pod_that_ends_during_a_start_keeps_its_device_until_that_is_over() {
    let mut node = Node::new();
    node.run_plugin("a", false).await;
    let pod = pod("p", json!([]), 1);
    let container = podspec::find_container(&pod, "main").expect("a container");
    let devices = node.manager.allocate(&pod, &container, "s").await.expect("allocated");

    node.manager.store.set_pod_checkpoint("p", PodCheckpoint { finished: true, ..Default::default() });
    assert_contains(node.start("q", "s").await, "Requested: 1, Available: 0");
    drop(devices);
    assert_eq!(node.start("q", "s").await, "a");
}

#[tokio::test]
async fn allocations_survive_a_restart_and_a_new_sandbox_waits_for_the_plugin() {
    let mut node = Node::new();
    node.run_plugin("a b", false).await;
    assert_eq!(node.start("p", "s").await, "a");

    node.restart().await;
    assert_eq!(node.start("p", "s").await, "a");
    assert_contains(node.start("p", "rebooted").await, "waiting for the device plugin");
    let mut amounts = BTreeMap::from([(RESOURCE.to_owned(), 0)]);
    node.manager.adjust_admission(&mut amounts);
    assert!(amounts.is_empty(), "no pod is rejected meanwhile");

    let plugin = node.run_plugin("a b", false).await;
    assert_eq!(node.start("q", "s").await, "b");
    assert_eq!(node.start("p", "rebooted").await, "a");
    assert_eq!(*plugin.calls.borrow(), ["Allocate b", "Allocate a"]);
}

#[tokio::test]
async fn the_devices_of_init_containers_are_reused_and_those_of_sidecars_are_not() {
    let mut node = Node::new();
    node.run_plugin("a b c d", false).await;
    let mut sidecar = container("sidecar", 1);
    sidecar["restartPolicy"] = json!("Always");
    let pod = pod("p", json!([container("first", 2), sidecar, container("last", 1)]), 2);
    for sandbox in ["s", "rebooted"] {
        for (name, expected) in [("first", "a,b"), ("sidecar", "a"), ("last", "b"), ("main", "b,c")] {
            assert_eq!(node.configure(&pod, name, sandbox).await, expected, "{name}");
        }
    }
    assert_eq!(node.start("q", "s").await, "d");
}

#[tokio::test]
async fn an_init_container_does_not_keep_a_device_that_was_replaced() {
    let mut node = Node::new();
    let plugin = node.run_plugin("a b", false).await;
    let pod = pod("p", json!([container("init", 1)]), 1);
    assert_eq!(node.configure(&pod, "init", "s").await, "a");
    assert_eq!(node.configure(&pod, "main", "s").await, "a");

    plugin.devices.send_replace("!a b".into());
    node.wait_for(2, 1).await;
    assert_eq!(node.configure(&pod, "main", "s").await, "b");

    plugin.devices.send_replace("a b".into());
    node.wait_for(2, 2).await;
    assert_eq!(node.start("q", "s").await, "a");
    assert_eq!(node.configure(&pod, "init", "rebooted").await, "b");
}

#[tokio::test]
async fn a_plugin_of_the_watcher_gets_its_optional_calls() {
    let mut node = Node::new();
    let plugin = FakePlugin::new("a b c", true);
    let directory = node.dir.path().join("registry");
    let _server = plugin.serve(&directory.join("fuse.sock"));
    node.spawn(crate::plugins::watcher::run(directory, vec![node.manager.handler()]));
    node.wait_for(3, 3).await;

    assert_eq!(node.start("p", "s").await, "c");
    assert_eq!(node.start("p", "s").await, "c");
    assert_eq!(*plugin.calls.borrow(), ["Prefer a,b,c", "Allocate c", "PreStart c", "Allocate c", "PreStart c"]);
    assert_eq!(node.start("q", "s").await, "a");
}

#[tokio::test]
async fn a_faulty_plugin_fails_only_the_containers_that_need_a_call() {
    let mut node = Node::new();
    let plugin = node.run_plugin("a empty hangs", false).await;
    assert_eq!(node.start("p", "s").await, "a");
    assert_contains(node.start("q", "s").await, "container_responses: must not be empty");

    let meanwhile = async {
        plugin.calls.subscribe().wait_for(|calls| calls.len() == 3).await.expect("called");
        assert_eq!(node.start("p", "s").await, "a");
        tokio::time::pause();
    };
    let (error, ()) = tokio::join!(node.start("r", "s"), meanwhile);
    tokio::time::resume();
    assert_contains(error, "Allocate failed");

    // This is one device with an empty ID.
    plugin.devices.send_replace(String::new());
    node.wait_for(0, 0).await;
    plugin.devices.send_replace("a".into());
    node.wait_for(1, 1).await;
}

#[tokio::test]
async fn the_newest_list_does_not_wait_behind_a_backlog() {
    let mut node = Node::new();
    let plugin = node.run_plugin("a", false).await;
    plugin.devices.send_replace("a b;".repeat(1000) + "!a");
    node.wait_for(1, 0).await;
}

#[tokio::test]
async fn a_plugin_that_never_lists_its_devices_fails() {
    let dir = tempfile::tempdir().expect("a directory");
    let socket = dir.path().join("fuse.sock");
    let plugin = FakePlugin::new("silent", false);
    let _server = plugin.serve(&socket);

    let meanwhile = async {
        plugin.calls.subscribe().wait_for(|calls| !calls.is_empty()).await.expect("called");
        // The response's headers must arrive before the clock jumps.
        tokio::time::sleep(Duration::from_millis(200)).await;
        tokio::time::pause();
    };
    let mut updates = client::watch(socket);
    let (update, ()) = tokio::join!(tokio::time::timeout(2 * TIMEOUT, updates.next()), meanwhile);
    let error = update.expect("an update in time").and_then(Result::err).expect("an error");
    assert_contains(error.to_string(), "ListAndWatch failed");
}

#[tokio::test]
async fn a_client_may_send_a_path_as_its_authority() {
    let mut node = Node::new();
    node.run_plugin("a", false).await;
    let directory = node.dir.path().join("device-plugins");
    let _server = FakePlugin::new("a b", false).serve(&directory.join("new.sock"));

    let frame = |kind: u8, flags: u8, stream: u8, payload: &[u8]| {
        [&[0, 0, payload.len() as u8, kind, flags, 0, 0, 0, stream][..], payload].concat()
    };
    let message = api::RegisterRequest { endpoint: "new.sock".into(), ..plugin::registration() }.encode_to_vec();
    let request = [
        b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec(),
        frame(4, 0, 0, b""),
        frame(1, 0, 1, b"\x83\x86\x04\x1e/v1beta1.Registration/Register"),
        frame(9, 4, 1, b"\x41\x0d/kubelet.sock"),
        frame(0, 1, 1, &[vec![0, 0, 0, 0, message.len() as u8], message].concat()),
    ];
    let mut stream = UnixStream::connect(directory.join("kubelet.sock")).await.expect("connected");
    stream.write_all(&request.concat()).await.expect("sent");
    node.wait_for(2, 2).await;
}

#[test]
fn a_container_keeps_its_device_until_it_exits_without_any_checkpoint() {
    let dir = tempfile::tempdir().expect("a directory");
    base::fs::replace_private(&dir.path().join(checkpoint::FILE), "{damaged").expect("written");
    let mut allocator = Checkpoint::load(dir.path()).allocator;
    let labels = [(label::POD_UID, "p"), (label::CONTAINER, "main"), (label::DEVICES, r#"{"example.com/fuse":["a"]}"#)];
    let key = AllocationKey { pod_uid: "q".into(), container: "main".into(), resource: RESOURCE.into() };

    for state in [RuntimeContainerState::Created, RuntimeContainerState::Running, RuntimeContainerState::Exited] {
        let container = RuntimeContainer {
            id: "id".into(),
            name: "name".into(),
            labels: labels.map(|(name, value)| (name.to_owned(), value.to_owned())).into(),
            state,
            exit_code: 0,
            oom_killed: false,
            error: String::new(),
            created: Default::default(),
            started: None,
            finished: None,
            image: String::new(),
            image_id: String::new(),
            stop_signal: String::new(),
        };
        allocator.reconcile(BTreeSet::new(), &[container]);
        assert!(allocator.resources.contains(RESOURCE));
        let candidates = allocator.candidates(&core::Pod::default(), &key, 1, &DeviceIds::from(["a".to_owned()]));
        assert_eq!(candidates.is_ok(), state == RuntimeContainerState::Exited, "{state:?}");
    }
}

#[test]
fn the_checkpoint_keeps_its_format() {
    let golden = include_str!("../../../../tests/golden/devices.json").trim();
    let allocator: Allocator = serde_json::from_str(golden).expect("a checkpoint");
    assert_eq!(serde_json::to_string(&allocator).expect("JSON"), golden);
}

#[test]
fn invalid_registrations_are_rejected() {
    for (name, version) in [("cpu", "v1beta1"), ("kubernetes.io/a", "v1beta1"), ("a/b,c", "v1beta1"), (RESOURCE, "v2")]
    {
        assert!(Registry::default().add(name.into(), &[version.into()], PathBuf::new()).is_err(), "{name}");
    }
}

#[test]
fn responses_are_validated_and_merged_into_the_container() {
    let mount = api::Mount { container_path: "/lib".into(), host_path: "/opt".into(), read_only: true };
    let valid = api::ContainerAllocateResponse {
        envs: ["A", "B"].map(|name| (name.to_owned(), "plugin".to_owned())).into(),
        mounts: vec![mount.clone(), mount],
        devices: Vec::new(),
        annotations: [("cdi.k8s.io/x".to_owned(), "a.io/gpu=0,a.io/gpu=1".to_owned())].into(),
        cdi_devices: vec![api::CdiDevice { name: "a.io/gpu=0".into() }],
    };
    for invalid in [
        api::ContainerAllocateResponse { mounts: vec![Default::default()], ..valid.clone() },
        api::ContainerAllocateResponse { devices: vec![Default::default()], ..valid.clone() },
        api::ContainerAllocateResponse { cdi_devices: vec![Default::default()], ..valid.clone() },
        api::ContainerAllocateResponse { envs: [("A".to_owned(), "x".repeat(1 << 20))].into(), ..valid.clone() },
    ] {
        assert!(ContainerEdits::parse(invalid).is_err());
    }

    let edits = ContainerEdits::parse(valid).expect("valid");
    assert_eq!(Vec::from_iter(edits.env.keys()), ["A", "B"]);
    let mut config = ContainerConfig::default();
    edits.apply(&mut config);
    assert_eq!(config.mounts.len(), 1);
    assert_eq!(config.cdi_devices, ["a.io/gpu=0", "a.io/gpu=1"]);
    assert!(config.requires_cdi);
}
