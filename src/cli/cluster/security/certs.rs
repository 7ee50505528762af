//! `hactl cluster certs`: lists certificates with their expiry, renews them, and rotates the certificate authorities.

use std::path::PathBuf;

use anyhow::{Context, Result, bail};
use daemon::installation::{ADMIN_KUBECONFIG, Installation};
use daemon::{config, lock};
use rpc::pb;
use rpc::pb::rotate_request::What;
use rpc::pki::{CertificateValidity, CertifiedKeyPem, kubeconfig, signing_request, summarize, unix_now};
use serde_json::json;

use super::secrets::run_rotation;
use crate::cli::client::admin::{connect, fetch_status, rpc_error, with_timeout};
use crate::cli::client::credentials::KubeconfigFlags;
use crate::cli::cluster::status::format_time_left;
use crate::cli::output::{ProgressLine, note, table};

/// The subcommands of `hactl cluster certs`.
#[derive(Debug, clap::Subcommand)]
pub enum CertsCommand {
    /// List the certificates of the masters, the nodes, this kubeconfig and the certificate authorities
    Show(CertsShowArgs),
    /// Renew certificates now. Running masters and nodes also renew theirs automatically before they expire
    Renew(CertsRenewArgs),
    /// Create new certificate authorities; the previous ones stay trusted until --finish
    RotateIssuers(RotateCaArgs),
}

/// List the certificates of the masters, the nodes, this kubeconfig and the certificate authorities
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  # Show when each certificate expires
  sudo hactl cluster certs show")]
pub struct CertsShowArgs {
    /// Output format: `json`
    #[arg(short, long, value_parser = ["json"])]
    output: Option<String>,
    #[command(flatten)]
    access: KubeconfigFlags,
}

/// Renew certificates now
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  # Renew the certificates of all machines and of this kubeconfig
  sudo hactl cluster certs renew

  # On a stopped master whose certificates have expired
  sudo hactl cluster certs renew --offline")]
pub struct CertsRenewArgs {
    /// Renew a stopped master's certificates and kubeconfig with the CA keys in its data dir, for example after they
    /// expired
    #[arg(long)]
    offline: bool,
    /// With --offline: the kubeconfig to renew or write [default: admin.kubeconfig in the data dir]
    #[arg(short, long, value_name = "FILE", requires = "offline")]
    output: Option<PathBuf>,
    #[command(flatten)]
    access: KubeconfigFlags,
}

/// Create new certificate authorities; the previous ones stay trusted until --finish
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  # Sign with new certificate authorities
  sudo hactl cluster certs rotate-issuers

  # Once every user has a new kubeconfig, stop trusting the previous ones
  sudo hactl cluster certs rotate-issuers --finish")]
pub struct RotateCaArgs {
    /// Stop trusting the previous certificate authorities and every certificate that they signed
    #[arg(long)]
    finish: bool,
    #[command(flatten)]
    access: KubeconfigFlags,
}

impl CertsCommand {
    /// Runs the selected `hactl cluster certs` subcommand.
    pub async fn run(self) -> Result<()> {
        match self {
            CertsCommand::Show(command) => command.run().await,
            CertsCommand::Renew(command) if command.offline => command.offline().await,
            CertsCommand::Renew(command) => command.online().await,
            CertsCommand::RotateIssuers(command) => command.run().await,
        }
    }
}

impl CertsShowArgs {
    async fn run(self) -> Result<()> {
        let status = fetch_status(&self.access).await?;
        let mut all = cluster_certificates(&status);
        all.extend(kubeconfig_certificate(&self.access)?);
        if self.output.is_some() {
            println!("{}", serde_json::to_string_pretty(&to_json(&all, unix_now()))?);
        } else {
            print!("{}", render(&all, unix_now()));
        }
        for member in status.members.iter().filter(|member| !member.reachable) {
            note(format!("master {} does not respond", member.member.clone().unwrap_or_default().name));
        }
        for node in status.nodes.iter().filter(|node| node.certificate.is_none()) {
            note(format!("node {} has not reported its certificate", node.name));
        }
        Ok(())
    }
}

/// Returns the certificates of all masters and nodes. The CA certificates, which all masters share, are listed once and
/// first.
fn cluster_certificates(status: &pb::ClusterStatusResponse) -> Vec<pb::CertificateInfo> {
    let mut all: Vec<pb::CertificateInfo> = Vec::new();
    for info in status.members.iter().filter_map(|member| member.status.as_ref()).flat_map(|own| &own.certificates) {
        let known = |other: &pb::CertificateInfo| {
            info.holder == "cluster" && (&other.holder, &other.serial) == (&info.holder, &info.serial)
        };
        if !all.iter().any(known) {
            all.push(info.clone());
        }
    }
    all.extend(status.nodes.iter().filter_map(|node| node.certificate.clone()));
    all.sort_by_key(|info| info.holder != "cluster");
    all
}

/// Returns the client certificate of the kubeconfig in use, if hactl generated that kubeconfig.
fn kubeconfig_certificate(access: &KubeconfigFlags) -> Result<Option<pb::CertificateInfo>> {
    let path = access.path()?;
    let text = std::fs::read_to_string(&path).with_context(|| format!("cannot read {}", path.display()))?;
    let Ok(pem) = kubeconfig::certificate(&text) else { return Ok(None) };
    let issuer = kubeconfig::ca_bundle(&text)?;
    let about = summarize(&pem, &issuer, "the kubeconfig's certificate")?;
    Ok(Some(pb::CertificateInfo {
        holder: kubeconfig::ADMIN_USER.to_owned(),
        name: "user".to_owned(),
        not_before: about.expiry.not_before,
        not_after: about.expiry.not_after,
        issuer: about.issuer,
        serial: about.serial,
        file: path.display().to_string(),
        trust: String::new(),
    }))
}

fn to_json(all: &[pb::CertificateInfo], now: i64) -> serde_json::Value {
    let time = |second: i64| jiff::Timestamp::from_second(second).map(|time| time.to_string()).unwrap_or_default();
    all.iter()
        .map(|info| {
            json!({
                "holder": info.holder, "purpose": info.name, "issuer": info.issuer, "serial": info.serial,
                "file": info.file,
                "notBefore": time(info.not_before), "notAfter": time(info.not_after),
                "expiresInSeconds": info.not_after - now,
            })
        })
        .collect()
}

fn render(all: &[pb::CertificateInfo], now: i64) -> String {
    let mut rows = vec![["HOLDER", "PURPOSE", "EXPIRES", "RENEWED", "ISSUER", "FILE"].map(str::to_owned).to_vec()];
    for info in all {
        let end = CertificateValidity { not_before: info.not_before, not_after: info.not_after };
        let renewal = match info.name.as_str() {
            "peer" | "api" | "node" if end.renew_at() > now => format!("in {}", format_seconds(end.renew_at() - now)),
            "peer" | "api" | "node" => "due".to_owned(),
            _ => "by command".to_owned(),
        };
        rows.push(vec![
            info.holder.clone(),
            info.name.clone(),
            format_time_left(info.not_after, now),
            renewal,
            info.issuer.clone(),
            info.file.clone(),
        ]);
    }
    table(&rows)
}

fn format_seconds(seconds: i64) -> String {
    match seconds {
        0..120 => format!("{seconds} s"),
        120..7200 => format!("{} min", seconds / 60),
        7200..172_800 => format!("{} h", seconds / 3600),
        _ => format!("{} d", seconds / 86_400),
    }
}

impl CertsRenewArgs {
    async fn online(self) -> Result<()> {
        let path = self.access.path()?;
        // Fail before anything is changed.
        let text = std::fs::read_to_string(&path).with_context(|| format!("cannot read {}", path.display()))?;
        kubeconfig::certificate(&text).with_context(|| format!("{} cannot be renewed", path.display()))?;
        let progress = ProgressLine::start("renewing certificates");
        let response = renew_by_masters(&self.access, false).await?;
        progress.done(if response.failed.is_empty() { "done" } else { "incomplete" });
        println!("masters  {} renewed", response.masters.join(", "));
        if !response.nodes.is_empty() {
            println!("nodes    {} told to renew", response.nodes.join(", "));
        }
        println!("user     {} written", path.display());
        if !response.failed.is_empty() {
            bail!("not renewed: {}", response.failed.join("; "));
        }
        Ok(())
    }

    async fn offline(self) -> Result<()> {
        let data_dir = std::path::absolute(self.access.data_dir())?;
        let installation = Installation::load(&data_dir)?;
        let role = installation.master.clone().context(
            "this machine is not a master: a node gets a new certificate from a running master, even after expiry",
        )?;
        let _lock = lock::lock_data_dir(&data_dir).context("a running master renews its certificates automatically")?;
        let settings = installation.resolve_settings(&data_dir)?;
        let config = config::master_config(&data_dir, &installation, &role, &settings)?;
        let node = installation.node.as_ref().map(|node| (node.name.clone(), node.uid.clone()));
        let path = self.output.unwrap_or_else(|| data_dir.join(ADMIN_KUBECONFIG));
        let offline = master::RenewalOptions { config, node };
        let written = path.clone();
        let all = base::task::blocking(move || master::renew_offline(&offline, &written)).await?;
        print!("{}", render(&all, unix_now()));
        println!("\nkubeconfig: {}", path.display());
        let is_expired = |info: &&pb::CertificateInfo| info.holder == "cluster" && info.not_after <= unix_now();
        if let Some(issuer) = all.iter().find(is_expired) {
            println!(
                "The {} itself has expired. Masters, nodes and hactl still accept it, kubectl and others do not: once \
                 the masters run, create new ones with `hactl cluster certs rotate-issuers` and then `hactl cluster \
                 certs rotate-issuers --finish`.",
                issuer.name
            );
        }
        println!("Now start this master, and run this on the other masters that do not start or are rejected.");
        println!(
            "Nodes renew their certificates automatically from a running master, within its certificate-grace-period."
        );
        Ok(())
    }
}

/// Asks the masters to renew the certificates of all masters and nodes (unless `only_user` is set), and updates the
/// kubeconfig in use with a new certificate and CA bundle.
async fn renew_by_masters(access: &KubeconfigFlags, only_user: bool) -> Result<pb::RenewCertificatesResponse> {
    let path = access.path()?;
    let (key_pem, csr_pem) = signing_request()?;
    let mut client = connect(access).await?;
    let request = with_timeout(pb::RenewCertificatesRequest { csr_pem, only_user });
    let response = client.renew_certificates(request).await.map_err(rpc_error)?.into_inner();
    let credential = CertifiedKeyPem { certificate_pem: response.certificate_pem.clone(), key_pem };
    let text = std::fs::read_to_string(&path).with_context(|| format!("cannot read {}", path.display()))?;
    let renewed = kubeconfig::renewed(&text, &credential, &response.client_issuer_pem)?;
    base::fs::replace(&path, renewed, 0o600).with_context(|| format!("cannot write {}", path.display()))?;
    Ok(response)
}

/// Checks that a rotation of the CAs can update the kubeconfig in use, and returns its path.
pub fn check_kubeconfig(access: &KubeconfigFlags) -> Result<PathBuf> {
    let path = access.path()?;
    let text = std::fs::read_to_string(&path).with_context(|| format!("cannot read {}", path.display()))?;
    kubeconfig::certificate(&text).with_context(|| {
        format!("{} would lock you out: use the kubeconfig of `hactl cluster kubeconfig`", path.display())
    })?;
    Ok(path)
}

/// Runs one step of a CA rotation, and updates the kubeconfig in use. Returns whether previous CAs are still trusted.
pub async fn run_ca_rotation(access: &KubeconfigFlags, step: What) -> Result<bool> {
    run_rotation(access, step).await?;
    let response = renew_by_masters(access, true).await?;
    let trusted = rpc::pki::inspect::certificates(&response.client_issuer_pem, "the client issuer")?;
    Ok(trusted.len() > 1)
}

impl RotateCaArgs {
    async fn run(self) -> Result<()> {
        let path = check_kubeconfig(&self.access)?;
        if self.finish {
            run_ca_rotation(&self.access, What::IssuersFinish).await?;
            println!("Only the new issuers are trusted. Existing join tokens no longer work: create new ones");
            return Ok(());
        }
        run_ca_rotation(&self.access, What::Issuers).await?;
        println!("The new issuers sign, and the previous ones are still trusted. {} was updated.", path.display());
        println!(
            "Give every other user a new kubeconfig (`hactl cluster kubeconfig -o FILE` on a master), then drop the \
             previous issuers:"
        );
        println!("  hactl cluster certs rotate-issuers --finish");
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ca_certificates_are_listed_once_and_first_with_expiry() {
        let info = |holder: &str, name: &str, serial: &str, not_after| pb::CertificateInfo {
            holder: holder.into(),
            name: name.into(),
            serial: serial.into(),
            not_before: not_after - 200,
            not_after,
            ..Default::default()
        };
        let member = |name: &str, certificates| pb::MemberStatus {
            member: Some(pb::MemberInfo { name: name.into(), ..Default::default() }),
            status: Some(pb::MemberStatusResponse { certificates, ..Default::default() }),
            ..Default::default()
        };
        let issuer = || info("cluster", "peer issuer", "1", 900_000);
        let status = pb::ClusterStatusResponse {
            members: vec![
                member("a", vec![info("a", "peer", "2", 100), issuer()]),
                member("b", vec![info("b", "peer", "3", -5), issuer()]),
            ],
            nodes: vec![pb::NodeSummary { certificate: Some(info("n", "node", "4", 30)), ..Default::default() }],
            ..Default::default()
        };
        let text = render(&cluster_certificates(&status), 0);
        let lines: Vec<Vec<&str>> = text.lines().map(|line| line.split_whitespace().collect()).collect();
        assert_eq!(lines.len(), 5, "{text}");
        assert_eq!(lines[1][..6], ["cluster", "peer", "issuer", "10", "d", "left"]);
        assert_eq!(lines[2], ["a", "peer", "100", "s", "left", "in", "66", "s"]);
        assert_eq!(lines[3], ["b", "peer", "expired", "due"]);
        assert_eq!(lines[4], ["n", "node", "30", "s", "left", "due"], "{text}");
        assert_eq!(to_json(&cluster_certificates(&status), 10)[1]["expiresInSeconds"], 90);
    }
}
