//! `hactl cluster kubeconfig`: prints the path of the kubeconfig in use, or writes a new one. An administrator's
//! is written on a master, whose CA keys sign the certificate; a colleague's is issued by [`super::user_access`].

use std::path::PathBuf;

use anyhow::{Context, Result};
use daemon::config;
use daemon::installation::Installation;

use super::user_access::UserAccessFlags;
use crate::cli::client::credentials::KubeconfigFlags;
use crate::cli::output::{note, print_warning};

/// Print the path of the kubeconfig that commands use, or write a new one for an administrator or a colleague
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  # Print the path of the kubeconfig in use
  hactl cluster kubeconfig

  # Let a colleague edit one namespace for eight hours
  hactl cluster kubeconfig --user jane --role edit --namespace team

  # On a master: write an administrator's kubeconfig for another machine
  hactl cluster kubeconfig --server https://api.example.com:6443 -o admin.kubeconfig")]
pub struct ClusterKubeconfigArgs {
    /// The file to write, with mode 0600 [default with --user: NAME.kubeconfig]. Without --user, run this on a master:
    /// the file gets a new administrator's certificate
    #[arg(short, long, value_name = "FILE")]
    output: Option<PathBuf>,
    /// Server URL for the new kubeconfig, such as a DNS name with several addresses [default: virtual-ip, or this
    /// master]
    #[arg(long, value_name = "URL")]
    server: Option<String>,
    #[command(flatten)]
    colleague: UserAccessFlags,
    #[command(flatten)]
    access: KubeconfigFlags,
}

impl ClusterKubeconfigArgs {
    /// Prints the path of the kubeconfig in use, or of the new one that it writes to `--output`.
    pub async fn run(self) -> Result<()> {
        if self.colleague.user.is_some() {
            self.server.as_deref().map(server_host).transpose()?;
            let written = self.colleague.issue(&self.access, self.output.as_deref(), self.server.as_deref()).await?;
            println!("{}", written.display());
            return Ok(());
        }
        let Some(output) = &self.output else {
            anyhow::ensure!(self.server.is_none(), "--server is for a new kubeconfig; add --output or --user");
            // This command is how a user repairs a `$KUBECONFIG` that names a missing file.
            let used = if self.access.kubeconfig_env_is_dangling() {
                note("$KUBECONFIG names no file that exists, and is ignored");
                self.access.default_path()?
            } else {
                self.access.path()?
            };
            std::fs::metadata(&used).with_context(|| format!("cannot use {}", used.display()))?;
            println!("{}", std::path::absolute(used)?.display());
            return Ok(());
        };
        let data_dir = &self.access.data_dir();
        let installation = Installation::load(data_dir)?;
        let master = installation.master.clone().context("this machine is not a master; run this on a master")?;
        let settings = installation.resolve_settings(data_dir)?;
        let address = config::virtual_api(&settings).map_or(master.advertise_api, |address| address.to_string());
        if let Some(url) = &self.server {
            check_server(url, data_dir, settings.tls_san.clone())?;
        }
        let url = self.server.unwrap_or_else(|| format!("https://{address}"));
        let server = rpc::pki::kubeconfig::KubeconfigServer {
            context: "hactl".to_owned(),
            url,
            // Every master's certificate carries this name, whatever address a user reaches it by.
            tls_name: Some(rpc::tls::API_NAME.to_owned()),
        };
        let lifetimes = config::lifetimes(&settings);
        master::write_kubeconfig(data_dir, output, &[server], &lifetimes)?;
        println!("{}", std::path::absolute(output)?.display());
        Ok(())
    }
}

/// Returns the host of the value of `--server`.
fn server_host(url: &str) -> Result<String> {
    let uri: http::Uri = url.parse().with_context(|| format!("--server {url} is not a URL"))?;
    let host = uri.host().filter(|_| uri.scheme_str() == Some("https"));
    Ok(host.with_context(|| format!("--server {url} must start with https://"))?.to_owned())
}

/// Warns if the certificate of this master does not cover the host of `url`. `tls_sans` is the current value of
/// `tls-san`.
fn check_server(url: &str, data_dir: &std::path::Path, tls_sans: Vec<String>) -> Result<()> {
    let host = &server_host(url)?;
    let certificate = rpc::pki::PkiDir::new(data_dir).credential(rpc::pki::files::API)?.certificate_pem;
    if !is_covered(host, &rpc::pki::inspect::server_names(&certificate, "the API's certificate")?) {
        print_warning(format!(
            "the API's certificate does not cover {host}. This kubeconfig works in clients that honour \
             `tls-server-name`, as kubectl does. For others, run `hactl settings set {}`",
            tls_san_argument(tls_sans, host)
        ));
    }
    Ok(())
}

/// Returns the quoted argument of `hactl settings set` that keeps `names` and adds the host of a URL.
fn tls_san_argument(mut names: Vec<String>, host: &str) -> String {
    let host = host.trim_start_matches('[').trim_end_matches(']').to_ascii_lowercase();
    if !names.contains(&host) {
        names.push(host);
    }
    format!("'tls-san={}'", names.join(","))
}

/// Whether a certificate with these subject alternative names is valid for the host of a URL.
fn is_covered(host: &str, names: &[String]) -> bool {
    let host = host.trim_start_matches('[').trim_end_matches(']');
    if let Ok(address) = host.parse::<std::net::IpAddr>() {
        return names.contains(&address.to_string());
    }
    let wildcard = host.split_once('.').map(|(_, domain)| format!("*.{domain}"));
    let matches = |host: &str| names.iter().any(|name| name.eq_ignore_ascii_case(host));
    matches(host) || wildcard.is_some_and(|wildcard| matches(&wildcard))
}
