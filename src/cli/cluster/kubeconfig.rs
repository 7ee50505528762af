//! `hactl cluster kubeconfig`: the file that commands use, or a new one, made on a master, whose issuer keys sign the
//! admin's certificate.

use std::path::PathBuf;

use anyhow::{Context, Result};

use super::super::credentials::Access;
use super::super::installation::Installation;
use super::super::progress::note;
use super::super::run;
use super::super::settings::Flags;

/// Print the path of the kubeconfig that commands use, or write a new one
#[derive(Debug, clap::Args)]
pub struct Write {
    /// On a master: write a new one, with a new certificate, to this file (mode 0600)
    #[arg(short, long, value_name = "FILE")]
    output: Option<PathBuf>,
    /// The server it names [default: virtual-ip, or this master], such as a name with several addresses
    #[arg(long, value_name = "URL", requires = "output")]
    server: Option<String>,
    #[command(flatten)]
    access: Access,
}

impl Write {
    pub fn run(self) -> Result<()> {
        let Some(output) = &self.output else {
            // This command is how a user repairs a `$KUBECONFIG` that names a missing file.
            let used = if self.access.variable_is_dangling() {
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
        let master = installation.master.context("this machine is no master; run this on a master")?;
        let settings = Flags::default().resolve(&installation.settings)?;
        let address = run::virtual_api(&settings).map_or(master.advertise_api, |address| address.to_string());
        if let Some(url) = &self.server {
            check_server(url, data_dir, settings.hosts("tls-san"))?;
        }
        let url = self.server.unwrap_or_else(|| format!("https://{address}"));
        let server = rpc::pki::kubeconfig::Server {
            context: "hactl".to_owned(),
            url,
            // Every master's certificate carries this name, whatever address a user reaches it by.
            tls_name: Some(rpc::tls::API_NAME.to_owned()),
        };
        let lifetimes = run::lifetimes(&settings)?;
        master::write_kubeconfig(data_dir, output, &[server], &lifetimes)?;
        println!("{}", std::path::absolute(output)?.display());
        Ok(())
    }
}

/// Warns if the certificate of this master does not cover the host of `url`. `tls_sans` is the current value of `tls-san`.
fn check_server(url: &str, data_dir: &std::path::Path, tls_sans: Vec<String>) -> Result<()> {
    let uri: http::Uri = url.parse().with_context(|| format!("--server {url} is not a URL"))?;
    let host = uri.host().filter(|_| uri.scheme_str() == Some("https"));
    let host = host.with_context(|| format!("--server {url} must start with https://"))?;
    let certificate = rpc::pki::Dir::of(data_dir).credential(rpc::pki::files::API)?.certificate_pem;
    if !is_covered(host, &rpc::pki::inspect::server_names(&certificate, "the API's certificate")?) {
        eprintln!(
            "warning: the API's certificate does not cover {host}. This kubeconfig works in clients that honour \
             `tls-server-name`, as kubectl does. For others, set `{}` in {} on every master (create the file if it is \
             missing) and restart hactl. That list replaces the names given to `init` or `join`, so keep all of them",
            tls_san_line(tls_sans, host),
            super::super::settings::FILE
        );
    }
    Ok(())
}

/// Returns the line of the settings file that keeps `names` and adds the host of a URL.
fn tls_san_line(mut names: Vec<String>, host: &str) -> String {
    let host = host.trim_start_matches('[').trim_end_matches(']').to_ascii_lowercase();
    if !names.contains(&host) {
        names.push(host);
    }
    format!("tls-san: ['{}']", names.join("', '"))
}

/// Whether a certificate with these subject alternative names is valid for the host of a URL.
fn is_covered(host: &str, names: &[String]) -> bool {
    let host = host.trim_start_matches('[').trim_end_matches(']');
    let wildcard = host.split_once('.').map(|(_, domain)| format!("*.{domain}"));
    let matches = |host: &str| names.iter().any(|name| name.eq_ignore_ascii_case(host));
    matches(host) || wildcard.is_some_and(|wildcard| matches(&wildcard))
}
