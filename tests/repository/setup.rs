//! Checks the part of `deploy/setup` that a machine with Rust never runs.

use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::Path;
use std::process::Command;

use crate::source::root;

/// Stands for the download of rustup's installer. The installer creates a `cargo` and a `rustc`.
const CURL: &str = r#"#!/bin/sh
cat <<'END'
mkdir -p ~/.cargo/bin
printf '#!/bin/sh\necho rustc 1.999.0\n' | tee ~/.cargo/bin/cargo >~/.cargo/bin/rustc
chmod +x ~/.cargo/bin/*
END
"#;

/// Fills `bin` with the machine's programs, except Rust's and those that would download something.
fn link_programs(bin: &Path) {
    const HIDDEN: &[&str] = &["cargo", "rustc", "rustup", "curl", "apt-get"];
    for entry in std::fs::read_dir("/usr/bin").expect("a folder") {
        let entry = entry.expect("a folder entry");
        if !HIDDEN.iter().any(|name| entry.file_name() == *name) {
            symlink(entry.path(), bin.join(entry.file_name())).expect("a link");
        }
    }
}

#[test]
fn setup_installs_rust_on_a_machine_without_it() {
    let temporary = tempfile::tempdir().expect("a folder");
    let home = temporary.path();
    for folder in ["bin", "checkout/deploy", "checkout/.cargo"] {
        std::fs::create_dir_all(home.join(folder)).expect("a folder");
    }
    for file in ["deploy/setup", "deploy/build-rocksdb", "Cargo.lock"] {
        std::fs::copy(root().join(file), home.join("checkout").join(file)).expect("a copy");
    }

    let bin = home.join("bin");
    link_programs(&bin);
    std::fs::write(bin.join("curl"), CURL).expect("a script");
    std::fs::set_permissions(bin.join("curl"), PermissionsExt::from_mode(0o755)).expect("a mode");

    let mut setup = Command::new("/bin/sh");
    setup.args(["checkout/deploy/setup", "compiler"]).current_dir(home).env("HOME", home).env("PATH", &bin);
    let output = setup.output().expect("a shell");
    assert!(output.status.success(), "{output:?}");
    assert!(home.join(".cargo/bin/cargo").exists(), "{output:?}");
}
