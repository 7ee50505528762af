//! Build script that sets `HACTL_COMMIT` to the git commit, which `hactl version` prints, and checks
//! `HACTL_RELEASE_URL`, the URL of the folder in which this build's release files will be published.

use std::path::{Path, PathBuf};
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
    let commit = git(&["rev-parse", "--short=12", "HEAD"]);
    println!("cargo:rustc-env=HACTL_COMMIT={}", commit.as_deref().unwrap_or("unknown"));
    for path in head_paths() {
        println!("cargo:rerun-if-changed={}", path.display());
    }
}

/// Returns the files and folders that change when `HEAD` moves. All of them exist: Cargo treats a missing path as
/// changed, and would compile the program again at every call.
fn head_paths() -> Vec<PathBuf> {
    let mut paths = Vec::from_iter(["HEAD", "reftable"].into_iter().filter_map(git_path));
    paths.retain(|path| path.exists());

    if let Some(branch) = git(&["symbolic-ref", "HEAD"])
        && let Some(file) = git_path(&branch)
    {
        // A packed branch has no file until its next commit, which then changes the folder.
        paths.extend(file.ancestors().find(|path| path.exists()).map(Path::to_path_buf));
    }
    paths
}

/// Returns the location of `.git/<name>`, which is elsewhere in a linked worktree.
fn git_path(name: &str) -> Option<PathBuf> {
    git(&["rev-parse", "--git-path", name]).map(PathBuf::from)
}

/// Returns the trimmed output of a git command, or `None` if it fails.
#[expect(clippy::disallowed_methods, reason = "a build script does not depend on `base`")]
fn git(arguments: &[&str]) -> Option<String> {
    let output = Command::new("git").args(arguments).output().ok()?;
    output.status.success().then(|| String::from_utf8_lossy(&output.stdout).trim().to_owned())
}
