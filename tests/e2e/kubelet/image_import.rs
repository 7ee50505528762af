//! Tests of `hactl image import` on a local cluster, whose nodes share the test's Docker.

use std::process::Command;

use crate::support::{LocalTestCluster, run, text};

/// Writes an image `$0` for the architecture `$2` to the compressed archive `$1`, and prints its layers.
const SAVE: &str = r#"set -e; cd "$(dirname "$1")"; head -c 3000000 /dev/urandom >data; tar -cf layer.tar data
    layer=sha256:$(sha256sum layer.tar | cut -c -64)
    printf '{"os": "linux", "architecture": "%s", "config": {}, "rootfs": {"type": "layers", "diff_ids": ["%s"]}}' \
        "$2" "$layer" >config.json
    printf '[{"Config": "config.json", "RepoTags": ["%s"], "Layers": ["layer.tar"]}]' "$0" >manifest.json
    tar -czf "$1" config.json layer.tar manifest.json; echo "[$layer]""#;

/// The name of an image that is removed from Docker on drop.
struct Image(String);

impl Drop for Image {
    fn drop(&mut self) {
        // After a failure, the image may not exist.
        let _ = Command::new("docker").args(["rmi", &self.0]).output();
    }
}

#[test]
fn images_and_archives_reach_the_nodes_or_the_result_says_why_not() {
    let local = LocalTestCluster::shared(1, 1, "image-import");
    let image = Image(format!("hactl.test/import-{}:latest", std::process::id()));
    let archive = local.work_dir().join("image.tar.gz").display().to_string();
    let failure = |source: &str, nodes: &str| {
        let output = local.hactl(&["image", "import", source, "--nodes", nodes]);
        assert_eq!(output.status.code(), Some(1), "{output:?}");
        format!("{}{}", text(&output.stdout), text(&output.stderr))
    };

    let layers = run("sh", &["-c", SAVE, &image.0, &archive, rpc::machine::local_architecture()]);
    let printed = local.ok(&["image", "import", &archive]);
    assert!(printed.contains("node-1") && printed.contains(&image.0), "{printed}");
    assert_eq!(run("docker", &["image", "inspect", "-f", "{{.RootFS.Layers}}", &image.0]), layers);

    let printed = failure(&image.0, "master-1,node-1");
    assert!(printed.lines().any(|row| row.starts_with("node-1") && row.contains("imported")), "{printed}");
    for expected in ["there is no such node", "`--nodes master-1`", "imagePullPolicy: IfNotPresent"] {
        assert!(printed.contains(expected), "{expected}: {printed}");
    }

    run("truncate", &["--size=1M", &archive]);
    assert!(failure(&archive, "node-1").contains("failed on 1 node"));
    assert!(failure("hactl.test/missing:1", "node-1").contains("from the local Docker"));

    let foreign = Image(image.0.replace(":latest", ":foreign"));
    run("sh", &["-c", SAVE, &foreign.0, &archive, "s390x"]);
    let printed = failure(&archive, "node-1");
    assert!(printed.contains("is for s390x"), "{printed}");
}
