//! A container image with a shell, for pods in which tests run commands.

use std::process::{Command, Stdio};
use std::sync::{Mutex, PoisonError};

use super::run;

/// Name of the test image. It holds a shell and the tools that `kubectl cp` needs, copied from the host.
pub const IMAGE: &str = "hactl.test/tools:1";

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
        run("sh", &[concat!(env!("CARGO_MANIFEST_DIR"), "/tests/support/load-tools-image")]);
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
