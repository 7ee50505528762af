//! A container image with a shell, for pods in which tests run commands.

use std::fs::File;
use std::path::Path;
use std::process::{Command, Stdio};

use super::run;

/// Name of the test image. It holds a shell and the tools that `kubectl cp` needs, copied from the host.
pub const IMAGE: &str = "hactl.test/tools:1";

/// A guard that keeps the test image loaded in Docker until it is dropped. Among all test programs, the first user
/// loads the image and the last removes it.
pub struct TestToolsImage {
    /// Each user holds a shared lock on this file.
    users: File,
}

impl TestToolsImage {
    pub fn load() -> Self {
        let _turn = wait_for_turn();
        let users = lock_file("tools-image-users");
        if users.try_lock().is_ok() {
            users.unlock().expect("unlocked");
            run("sh", &[concat!(env!("CARGO_MANIFEST_DIR"), "/tests/support/load-tools-image")]);
        }
        users.lock_shared().expect("locked");
        Self { users }
    }
}

impl Drop for TestToolsImage {
    fn drop(&mut self) {
        let _turn = wait_for_turn();
        self.users.unlock().expect("unlocked");
        if self.users.try_lock().is_ok() {
            self.users.unlock().expect("unlocked");
            let _ =
                Command::new("docker").args(["rmi", "-f", IMAGE]).stdout(Stdio::null()).stderr(Stdio::null()).status();
        }
    }
}

/// Keeps other users from coming and going until the returned file is closed.
fn wait_for_turn() -> File {
    let turn = lock_file("tools-image-turn");
    turn.lock().expect("locked");
    turn
}

fn lock_file(name: &str) -> File {
    File::create(Path::new(env!("CARGO_TARGET_TMPDIR")).join(name)).expect("a lock file")
}
