//! A container image with a shell, for pods in which tests run commands.

use std::process::{Command, Stdio};
use std::sync::{Mutex, PoisonError};

use super::run;

/// Name of the test image. It holds a shell and the tools that `kubectl cp` needs, copied from the host.
pub const IMAGE: &str = "hactl.test/tools:1";
const PROGRAMS: &[&str] = &["sh", "cat", "grep", "perl", "sleep", "tar", "test", "tr"];

/// Number of running tests that use the image. The first loads it, and the last removes it.
static USERS: Mutex<usize> = Mutex::new(0);

/// A guard that keeps the test image loaded in Docker until it is dropped.
pub struct TestToolsImage;

impl TestToolsImage {
    pub fn load() -> Self {
        let mut users = USERS.lock().unwrap_or_else(PoisonError::into_inner);
        *users += 1;
        if *users > 1 {
            return Self;
        }
        let root = tempfile::tempdir().expect("a directory");
        let script = "set -e; cd \"$0\"; mkdir bin tmp; \
            for program in \"$@\"; do \
                file=/usr/bin/$program; [ -e $file ] || file=/bin/$program; cp -L $file bin/$program; \
                ldd $file | grep -o '/[^ ]*' | while read -r library; do \
                    mkdir -p .${library%/*}; cp -L $library .$library; done; done; \
            tar -c . | docker import - hactl.test/tools:1";
        let dir = root.path().display().to_string();
        run("sh", &[&["-c", script, &dir], PROGRAMS].concat());
        Self
    }
}

impl Drop for TestToolsImage {
    fn drop(&mut self) {
        let mut users = USERS.lock().unwrap_or_else(PoisonError::into_inner);
        *users -= 1;
        if *users > 0 {
            return;
        }
        let _ = Command::new("docker").args(["rmi", "-f", IMAGE]).stdout(Stdio::null()).stderr(Stdio::null()).status();
    }
}
