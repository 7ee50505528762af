//! Build script that sets `HACTL_COMMIT` to the git commit, which `hactl version` prints, and checks
//! `HACTL_RELEASE_URL`, the URL of the folder in which this build's release files will be published.

use std::path::Path;
use std::process::Command;

fn main() {
    println!("cargo:rerun-if-env-changed=HACTL_RELEASE_URL");
    let url = std::env::var_os("HACTL_RELEASE_URL").unwrap_or_default();
    let url = url.to_string_lossy();
    let is_url = (url.starts_with("https://") || url.starts_with("http://"))
        && url.chars().all(|letter| letter.is_ascii_alphanumeric() || "-._~:/%+@[]".contains(letter));
    if url.is_empty() || is_url {
        println!("cargo:rustc-env=HACTL_RELEASE_URL={}", url.trim_end_matches('/'));
    } else {
        println!("cargo::error=HACTL_RELEASE_URL must be the https:// or http:// URL of a folder, without a query");
    }

    // Without git or outside of a checkout the commit is simply not known.
    #[expect(clippy::disallowed_methods, reason = "a build script does not depend on `base`")]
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
