//! `hactl ui`: serves the web console on loopback, and forwards its API requests with the kubeconfig's credentials.
//!
//! Whoever can use the port acts as the kubeconfig's user. [`peer`] keeps out the other users of this machine, and
//! [`guard`] the other sites in the browser. [`masters`] selects a master that works, and [`forward`] talks to it.

mod forward;
mod guard;
mod masters;
mod peer;
mod server;
#[cfg(test)]
mod tests;

use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::process::Stdio;

use anyhow::{Context, Result, ensure};
use serde_json::json;
use tokio::net::TcpListener;

use self::masters::MasterSelector;
use self::server::ConsoleProxy;
use super::client::credentials::KubeconfigFlags;
use super::output::{note, print_all};

/// Open the web console, with the credentials of your kubeconfig
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  # Open the console in a browser
  hactl ui

  # On a master; reach it from your workstation with `ssh -L 8643:127.0.0.1:8643 MASTER`
  sudo hactl ui --port 8643")]
pub struct UiArgs {
    /// The port to listen on, at 127.0.0.1 [default: a free one]
    #[arg(long, value_name = "PORT")]
    port: Option<u16>,
    /// Only print the address, and do not open a browser
    #[arg(long)]
    no_open: bool,
    /// Serve the console's files from this folder, to work on them without compiling
    #[arg(long, value_name = "DIR")]
    assets: Option<PathBuf>,
    #[command(flatten)]
    access: KubeconfigFlags,
}

impl UiArgs {
    /// Serves the console until the process is stopped.
    ///
    /// # Errors
    /// Fails if the port is taken, no master responds, or the credentials are rejected.
    pub async fn run(self) -> Result<()> {
        if let Some(dir) = &self.assets {
            ensure!(dir.join("index.html").is_file(), "--assets: {} has no index.html", dir.display());
        }
        let port = self.port.unwrap_or(0);
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port))
            .await
            .with_context(|| format!("cannot listen on 127.0.0.1:{port}; choose another --port"))?;
        let access = self.access.with_local_master();
        let config = access.config().await?;
        let (context, addresses) = access.context_and_addresses().await?;
        let page_config = json!({"mode": "proxy", "context": context, "namespace": config.default_namespace});
        let masters = MasterSelector::new(config, addresses)?;
        masters.connect().await?;

        let port = listener.local_addr()?.port();
        let url = format!("http://127.0.0.1:{port}/ui/");
        print_all(format!("{url}\n").as_bytes())?;
        note("The console is served until you press Ctrl-C.");
        if !self.no_open {
            base::task::spawn("open-browser", open_browser(url, port));
        }
        ConsoleProxy::new(masters, page_config.to_string(), self.assets).serve(listener).await
    }
}

/// Opens `url` in the desktop's browser, or else says how to reach it.
async fn open_browser(url: String, port: u16) {
    let is_set = |name: &str| std::env::var_os(name).is_some_and(|value| !value.is_empty());
    // Under sudo, a browser would run as root, and leave root's files in the user's profile.
    if !nix::unistd::geteuid().is_root() && (is_set("DISPLAY") || is_set("WAYLAND_DISPLAY")) {
        #[expect(clippy::disallowed_methods, reason = "xdg-open may run for as long as the browser does")]
        let mut command = tokio::process::Command::new("xdg-open");
        // In its own process group, the browser survives Ctrl-C.
        command.arg(&url).process_group(0).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
        if command.status().await.is_ok_and(|status| status.success()) {
            return;
        }
    }
    let user = std::env::var("SUDO_USER").or_else(|_| std::env::var("USER")).unwrap_or_else(|_| "USER".to_owned());
    // The third word is the address at which the SSH client reached this machine.
    let connection = std::env::var("SSH_CONNECTION").unwrap_or_default();
    let host = connection.split(' ').nth(2).unwrap_or("THIS-MACHINE");
    note(format!(
        "Open the address in a browser. If the browser is on another machine, first run there:\n  \
         ssh -N -L {port}:127.0.0.1:{port} {user}@{host}"
    ));
}
