//! Compiles proto/ without protoc.

use std::path::Path;

fn main() -> Result<(), Box<dyn std::error::Error>> {
    // Read the path at run time, because a build cache shared by several checkouts may hold a script compiled in
    // another one.
    let here = std::env::var("CARGO_MANIFEST_DIR")?;
    let root = Path::new(&here).join("../../proto");
    let files = [
        "hactl/v1/problem.proto",
        "hactl/v1/raft.proto",
        "hactl/v1/stream.proto",
        "hactl/v1/machine.proto",
        "hactl/v1/usage.proto",
        "hactl/v1/rotation.proto",
        "hactl/v1/upgrade.proto",
        "hactl/v1/node.proto",
        "hactl/v1/cluster.proto",
        "hactl/v1/network.proto",
        "hactl/v1/cloud.proto",
        "etcd/kv.proto",
        "csi/csi.proto",
        "deviceplugin/api.proto",
        "pluginregistration/api.proto",
    ];
    println!("cargo::rerun-if-changed={}", root.display());
    let descriptors = protox::compile(files, [&root])?;
    tonic_prost_build::configure()
        .bytes(".")
        .boxed(".hactl.v1.StreamFrame.machine")
        .boxed(".hactl.v1.StreamOpen.machine")
        .type_attribute(".hactl.v1.cloud", "#[derive(serde::Serialize, serde::Deserialize)]")
        .type_attribute(".hactl.v1.cloud", r#"#[serde(rename_all = "snake_case", deny_unknown_fields)]"#)
        .compile_fds(descriptors)?;
    Ok(())
}
