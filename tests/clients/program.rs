//! Client programs that run in the background of a test and report to it line by line.

use std::io::{BufRead, BufReader};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;

use parking_lot::Mutex;

use crate::support::eventually;

/// The lines that a background client has printed so far. Clones share them.
#[derive(Clone, Default)]
pub struct CapturedProcessOutput(Arc<Mutex<Vec<String>>>);

impl CapturedProcessOutput {
    pub fn add(&self, line: String) {
        self.0.lock().push(line);
    }

    pub fn lines(&self) -> Vec<String> {
        self.0.lock().clone()
    }

    /// Waits until a line contains `words`.
    pub fn wait_for_line(&self, words: &str) {
        tokio::task::block_in_place(|| {
            eventually(&format!("{words:?} is printed"), || {
                let lines = self.lines();
                if lines.iter().any(|line| line.contains(words)) { Ok(()) } else { Err(format!("{lines:#?}")) }
            });
        });
    }
}

/// A client process that runs in the background and is killed on drop.
pub struct BackgroundClientProcess(Child);

impl BackgroundClientProcess {
    pub fn start(command: &mut Command, output: &CapturedProcessOutput) -> Self {
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("run it");
        let lines = BufReader::new(child.stdout.take().expect("stdout")).lines();
        let output = output.clone();
        std::thread::spawn(move || lines.map_while(Result::ok).for_each(|line| output.add(line)));
        Self(child)
    }
}

impl Drop for BackgroundClientProcess {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}
