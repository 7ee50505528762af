//! Build script that sets `HACTL_COMMIT` to the git commit, which `hactl version` prints.

use std::path::Path;
use std::process::Command;

fn main() {
    // Without git or outside of a checkout the commit is simply not known.
    let output = Command::new("git").args(["rev-parse", "--short=12", "HEAD"]).output();
    let commit = output.ok().filter(|output| output.status.success());
    let commit = commit.and_then(|output| String::from_utf8(output.stdout).ok());
    println!("cargo:rustc-env=HACTL_COMMIT={}", commit.as_deref().map_or("unknown", str::trim));
    // Cargo treats a missing path as changed, and would compile the program again at every call.
    for path in ["src/build.rs", ".git/HEAD", ".git/refs/heads"] {
        if Path::new(path).exists() {
            println!("cargo:rerun-if-changed={path}");
        }
    }
}
