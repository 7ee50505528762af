//! The unmodified client-go, through the program in `tests/clients/go`.

use crate::support::{LocalTestCluster, run};

const SOURCE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/clients/go");
const PROGRAM: &str = concat!(env!("CARGO_TARGET_TMPDIR"), "/goclient");
/// An object of every built-in kind.
const SCENE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/src/objects/extreme/scene.json");

#[test]
#[ignore = "run by `make test-long SUITE=peers`"]
fn client_go_decodes_the_same_values_from_protobuf_as_from_json() {
    run(&format!("{SOURCE}/build"), &[env!("CARGO_TARGET_TMPDIR"), PROGRAM]);
    // The program fills the history, to see a watch expire.
    let environment = vec![("HACTL_HISTORY_BYTES".to_owned(), "16MiB".to_owned())];
    let cluster = LocalTestCluster::up_with_environment(LocalTestCluster::fresh(), 1, 0, &[], environment);
    let kubeconfig = format!("-kubeconfig={}", cluster.kubeconfig().display());

    println!("{}", run(PROGRAM, &["verify", &kubeconfig, SCENE, &format!("{SOURCE}/samples.yaml")]));
    // This fails if an informer misses a pod or falls back from a streaming list, or if a watcher misses an event.
    run(PROGRAM, &["bench", &kubeconfig, "-pods=600", "-informers=2", "-watchers=20", "-writes=5"]);
}
