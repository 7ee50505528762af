//! `hactl cluster token create|list|revoke`.

use std::time::Duration;

use anyhow::{Result, ensure};
use daemon::settings::units;
use rpc::pb;
use serde_json::json;

use crate::cli::client::admin;
use crate::cli::client::credentials::KubeconfigFlags;
use crate::cli::output::{note, table};

/// Shown as the validity of a token that is unusable because the certificate authorities were rotated.
const OUTDATED: &str = "nothing: other issuers";

/// The subcommands of `hactl cluster token`.
#[derive(Debug, clap::Subcommand)]
pub enum JoinTokenCommand {
    /// Create a join token and print the command that uses it
    Create(CreateArgs),
    /// List the join tokens, without their secrets
    List(ListArgs),
    /// Revoke a join token
    Revoke(RevokeArgs),
}

/// Create a join token
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  # Create a token for three nodes
  sudo hactl cluster token create --node --max-nodes 3

  # Create a token for a master that also runs pods, valid for ten minutes
  sudo hactl cluster token create --master --node --max-masters 1 --max-nodes 1 --ttl 10m")]
pub struct CreateArgs {
    /// Allow masters to join with the token
    #[arg(long)]
    master: bool,
    /// Allow nodes to join with the token (the default without --master)
    #[arg(long)]
    node: bool,
    /// Lifetime of the token [default: 2h with --master, otherwise 24h]
    #[arg(long, value_name = "DURATION", value_parser = units::duration)]
    ttl: Option<Duration>,
    /// Maximum number of masters that the token may add; one that replaces a dead master does not count [default: 2]
    #[arg(long, value_name = "MASTERS")]
    #[arg(value_parser = clap::value_parser!(u32).range(1..))]
    max_masters: Option<u32>,
    /// Maximum number of nodes that may join with the token [default: 10]
    #[arg(long, value_name = "NODES")]
    #[arg(value_parser = clap::value_parser!(u32).range(1..))]
    max_nodes: Option<u32>,
    /// Description of the token's purpose
    #[arg(long, value_name = "TEXT", default_value = "")]
    description: String,
    /// Output format: `json`
    #[arg(short, long, value_parser = ["json"])]
    output: Option<String>,
    #[command(flatten)]
    access: KubeconfigFlags,
}

/// List the join tokens
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  # List the tokens and their IDs
  sudo hactl cluster token list")]
pub struct ListArgs {
    /// Output format: `json`
    #[arg(short, long, value_parser = ["json"])]
    output: Option<String>,
    #[command(flatten)]
    access: KubeconfigFlags,
}

/// Revoke a join token
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  # Revoke a token by the ID that `hactl cluster token list` shows
  sudo hactl cluster token revoke ID")]
pub struct RevokeArgs {
    /// ID of the token, as shown by `list`
    id: String,
    #[command(flatten)]
    access: KubeconfigFlags,
}

impl JoinTokenCommand {
    /// Runs the selected `hactl cluster token` subcommand.
    pub async fn run(self) -> Result<()> {
        match self {
            JoinTokenCommand::Create(command) => command.run().await,
            JoinTokenCommand::List(command) => command.run().await,
            JoinTokenCommand::Revoke(command) => command.run().await,
        }
    }
}

impl CreateArgs {
    async fn run(self) -> Result<()> {
        let node = self.node || !self.master;
        ensure!(node || self.max_nodes.is_none(), "--max-nodes needs --node; for masters, use --max-masters");
        ensure!(self.master || self.max_masters.is_none(), "--max-masters needs --master");

        let default = admin::token_request(self.master, node, &self.description);
        let ttl_seconds = self.ttl.map_or(default.ttl_seconds, |ttl| ttl.as_secs());
        ensure!(ttl_seconds > 0, "--ttl must be at least 1s");
        let masters_max = self.max_masters.unwrap_or(default.masters_max);
        let nodes_max = self.max_nodes.unwrap_or(default.nodes_max);
        let request = pb::CreateTokenRequest { ttl_seconds, masters_max, nodes_max, ..default };
        let token = admin::request_token(&self.access, request).await?;
        if self.output.is_some() {
            println!("{}", json!({ "token": token, "master": self.master, "node": node, "ttlSeconds": ttl_seconds }));
            return Ok(());
        }
        let masters = self.access.masters().await?;
        let address = masters.addresses.first().map_or("<address of a master>:6443", String::as_str);
        let roles = match (self.master, node) {
            (true, true) => "--master --node",
            (true, false) => "--master",
            _ => "--node",
        };
        println!("hactl cluster join {} {roles} --token {token}", master::shell_word(address));

        let id = rpc::token::JoinToken::parse(&token)?.id;
        let machines = format_roles(&pb::TokenInfo {
            master: self.master,
            node,
            masters_left: Some(masters_max),
            nodes_left: Some(nodes_max),
            ..Default::default()
        });
        let lifetime = format_lifetime(i64::try_from(ttl_seconds)?);
        note(format!("The token admits {machines} for {lifetime}. `hactl cluster token revoke {id}` revokes it."));
        Ok(())
    }
}

impl ListArgs {
    async fn run(self) -> Result<()> {
        let mut client = admin::connect(&self.access).await?;
        let response =
            client.list_tokens(admin::with_timeout(pb::ListTokensRequest {})).await.map_err(admin::rpc_error)?;
        let tokens = response.into_inner().tokens;
        if self.output.is_some() {
            let rows: Vec<_> = tokens
                .iter()
                .map(|token| {
                    json!({
                        "id": token.id, "master": token.master, "node": token.node, "expires": token.expires,
                        "description": token.description, "outdated": token.outdated,
                        "mastersLeft": token.masters_left, "nodesLeft": token.nodes_left,
                    })
                })
                .collect();
            println!("{}", serde_json::to_string_pretty(&rows)?);
            return Ok(());
        }
        if tokens.is_empty() {
            note("No tokens; `hactl cluster token create` creates one.");
            return Ok(());
        }
        let now = rpc::pki::unix_now();
        let mut rows = vec![["ID", "FOR", "VALID FOR", "DESCRIPTION"].map(str::to_owned).to_vec()];
        for token in tokens {
            let roles = format_roles(&token);
            let left = if token.outdated { OUTDATED.to_owned() } else { format_lifetime(token.expires - now) };
            rows.push(vec![token.id, roles, left, token.description]);
        }
        print!("{}", table(&rows));
        Ok(())
    }
}

/// Formats the machines that may still join with a token: `1 master, 10 nodes`, or `nodes` without a limit.
fn format_roles(token: &pb::TokenInfo) -> String {
    let mut parts = Vec::new();
    for (role, is_admitted, left) in
        [("master", token.master, token.masters_left), ("node", token.node, token.nodes_left)]
    {
        if is_admitted {
            parts.push(match left {
                None => format!("{role}s"),
                Some(1) => format!("1 {role}"),
                Some(count) => format!("{count} {role}s"),
            });
        }
    }
    parts.join(", ")
}

/// Formats a remaining lifetime in its two largest units: `24h`, `23h59m`, `9m30s`.
fn format_lifetime(seconds: i64) -> String {
    if seconds <= 0 {
        return "expired".to_owned();
    }
    let parts = [(seconds / 86_400, "d"), (seconds / 3600 % 24, "h"), (seconds / 60 % 60, "m"), (seconds % 60, "s")];
    // Up to two days are shown in hours, because that is how users specify them.
    let parts = if seconds <= 2 * 86_400 { [(0, "d"), (seconds / 3600, "h"), parts[2], parts[3]] } else { parts };
    let begin = parts.iter().position(|(count, _)| *count > 0).unwrap_or(3);
    let shown = parts[begin..].iter().take(2).filter(|(count, _)| *count > 0);
    shown.map(|(count, unit)| format!("{count}{unit}")).collect()
}

impl RevokeArgs {
    async fn run(self) -> Result<()> {
        admin::revoke_token(&self.access, &self.id).await?;
        println!("token {} revoked", self.id);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn lifetimes_are_formatted_in_two_units() {
        for (seconds, text) in [
            (86_400, "24h"),
            (86_399, "23h59m"),
            (3600, "1h"),
            (570, "9m30s"),
            (59, "59s"),
            (0, "expired"),
            (-5, "expired"),
            (30 * 86_400 + 7200, "30d2h"),
        ] {
            assert_eq!(super::format_lifetime(seconds), text);
        }
    }
}
