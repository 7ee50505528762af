//! Tests of when a kept folder returns, and when it is erased.

use std::sync::atomic::AtomicUsize;

use serde_json::json;

use super::*;
use crate::host::HostSystemIdentifiers;
use crate::store::checkpoint::CachedObject;

const NAMES: [&str; 2] = ["older", "newer"];

/// A disk that is full while more than a number of folders exist.
struct Disk(AtomicUsize);

impl Host for Disk {
    fn stats(&self, root: &Path) -> HostStats {
        let is_full = survey(root).expect("listed").len() > self.0.load(Ordering::Relaxed);
        HostStats {
            disk_bytes: 100 << 30,
            disk_free_bytes: if is_full { 9 << 30 } else { 11 << 30 },
            ..Default::default()
        }
    }

    fn identity(&self) -> HostSystemIdentifiers {
        HostSystemIdentifiers::default()
    }
}

/// A node that has deleted the volumes [`NAMES`], 5 s apart, with a retention of a minute.
struct Node {
    dir: tempfile::TempDir,
    store: Arc<Store>,
    disk: Arc<Disk>,
    seconds: i64,
}

impl Node {
    async fn new() -> Self {
        let store = Arc::new(Store::new(Default::default(), "n", Default::default(), 1));
        let mut node =
            Self { dir: tempfile::tempdir().expect("a directory"), store, disk: Arc::new(Disk(2.into())), seconds: 0 };
        let policy = NodePolicy { deleted_volume_retention: Duration::from_secs(60), ..NodePolicy::default() };
        let policy = watch::channel(policy).1;
        let keeper =
            Keeper { root: node.dir.path().to_owned(), store: node.store.clone(), host: node.disk.clone(), policy };
        base::task::spawn("test", keeper.run());

        for name in NAMES {
            let folder = node.folder(name);
            fs::create_dir_all(folder.path().join("data")).expect("created");
            fs::write(folder.owner_file(), "shop/data").expect("written");
            folder.set_aside().expect("moved");
            node.store.objects_changed.send_replace(());
            node.pass(5, true).await;
        }
        node
    }

    fn folder(&self, name: &str) -> Folder {
        Folder::new(self.dir.path(), name)
    }

    async fn pass(&mut self, seconds: i64, has_master: bool) {
        for _ in 0..seconds {
            self.seconds += 1;
            if has_master {
                self.store.master_clock.record(self.seconds * 1000);
            }
            sleep(Duration::from_secs(1)).await;
        }
    }

    fn assign(&self, resource: &str, name: &str, uid: &str) {
        let json = json!({"metadata": {"name": name}, "spec": {"csi": {"driver": LOCAL_DRIVER, "volumeHandle": name}}});
        let resource = resource.into();
        let name = name.into();
        let uid = uid.into();
        let namespace = String::new();
        let object = CachedObject {
            resource,
            namespace,
            name,
            uid,
            revision: 1,
            json: (&json).into(),
            node_fit: None,
            proof: String::new(),
        };
        self.store.update_checkpoint(|_, objects| objects.insert(crate::store::key(&object), object));
    }

    fn has_data(&self) -> [bool; 2] {
        NAMES.map(|name| self.folder(name).has_data().expect("readable"))
    }
}

#[tokio::test(start_paused = true)]
async fn a_folder_expires_and_leaves_nothing() {
    let mut node = Node::new().await;
    node.pass(53, true).await;
    assert_eq!(node.has_data(), [false, true]);

    node.pass(7, true).await;
    assert_eq!(fs::read_dir(node.dir.path()).expect("listed").count(), 0);
    assert!(!node.store.has_kept_volumes.load(Ordering::Relaxed));
}

#[tokio::test(start_paused = true)]
async fn a_volume_that_has_returned_while_the_node_was_away_gets_its_folder() {
    let mut node = Node::new().await;
    node.pass(3600, false).await;
    node.pass(2, true).await;
    node.assign("persistentvolumes", "older", "another");
    node.pass(15, true).await;

    assert!(node.folder("older").path().join("data").exists());
    assert_eq!(node.has_data(), [true, false]);
}

#[tokio::test(start_paused = true)]
async fn the_oldest_folder_goes_before_the_disk_is_short() {
    let mut node = Node::new().await;
    node.disk.0.store(1, Ordering::Relaxed);
    node.pass(3, false).await;
    assert_eq!(node.has_data(), [false, true]);
}

#[tokio::test(start_paused = true)]
async fn an_order_erases_only_the_deletion_that_it_names() {
    let mut node = Node::new().await;
    let deleted_at = node.folder("newer").deleted_at().expect("recorded").to_string();
    for name in NAMES {
        node.assign(markers::ERASED_VOLUME, name, &deleted_at);
    }
    node.pass(2, true).await;
    assert_eq!(node.has_data(), [true, false]);
}
