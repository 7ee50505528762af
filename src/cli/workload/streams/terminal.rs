//! Raw mode and resize handling for the local terminal during `exec` and `attach`.
//!
//! **Invariant:** the terminal's settings are restored however the command ends.

use std::io::{IsTerminal, Stdin};

use anyhow::{Context, Result};
use futures::SinkExt;
use futures::channel::mpsc;
use kube::api::TerminalSize;
use rustix::termios::{OptionalActions, Termios, tcgetattr, tcgetwinsize, tcsetattr};
use tokio::signal::unix::{SignalKind, signal};

/// Keeps the local terminal in raw mode, and restores its previous settings on drop.
pub struct RawModeGuard {
    stdin: Stdin,
    original: Termios,
}

impl RawModeGuard {
    /// Switches the terminal to raw mode. Returns `None` if stdin is not a terminal.
    pub fn enable() -> Result<Option<Self>> {
        let stdin = std::io::stdin();
        if !stdin.is_terminal() {
            return Ok(None);
        }
        let before = tcgetattr(&stdin).context("cannot read the terminal's settings")?;
        let mut raw = before.clone();
        raw.make_raw();
        tcsetattr(&stdin, OptionalActions::Now, &raw).context("cannot change the terminal's settings")?;
        Ok(Some(Self { stdin, original: before }))
    }
}

impl Drop for RawModeGuard {
    fn drop(&mut self) {
        // A terminal that is gone does not need to be restored.
        let _ = tcsetattr(&self.stdin, OptionalActions::Now, &self.original);
    }
}

/// Sends the terminal size now and after every resize, until the receiver is dropped.
pub async fn forward_resizes(mut to: mpsc::Sender<TerminalSize>) {
    let Ok(mut changes) = signal(SignalKind::window_change()) else { return };
    while let Ok(size) = tcgetwinsize(std::io::stdout()) {
        let size = TerminalSize { width: size.ws_col, height: size.ws_row };
        if to.send(size).await.is_err() || changes.recv().await.is_none() {
            return;
        }
    }
}
