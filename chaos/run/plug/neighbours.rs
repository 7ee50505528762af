//! Reads the router's neighbour table, which shows the machine that holds each floating address.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::process::Stdio;

use anyhow::{Context, Result, ensure};
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::process::Command;
use tokio_util::sync::CancellationToken;

/// Returns the hardware address to which the router sends the packets for each address that it knows.
pub async fn table() -> Result<BTreeMap<IpAddr, String>> {
    let output = Command::new("ip").args(["neighbour", "show"]).output().await?;
    ensure!(output.status.success(), "failed to list neighbours: {output:?}");
    Ok(String::from_utf8_lossy(&output.stdout).lines().filter_map(parse).collect())
}

/// Counts how often the router begins to send one of the addresses to another machine, until `stop`.
pub async fn count_moves(addresses: &[IpAddr], stop: &CancellationToken) -> Result<usize> {
    let mut monitor =
        Command::new("ip").args(["monitor", "neigh"]).stdout(Stdio::piped()).kill_on_drop(true).spawn()?;
    let mut lines = BufReader::new(monitor.stdout.take().context("`ip monitor` has no output")?).lines();
    let mut holders = table().await?;

    let mut moves = 0;
    while let Some(line) = stop.run_until_cancelled(lines.next_line()).await {
        let line = line?.context("`ip monitor` has exited")?;
        let Some((address, holder)) = parse(&line) else { continue };
        let previous = holders.insert(address, holder.clone());
        if addresses.contains(&address) && previous.is_some_and(|previous| previous != holder) {
            moves += 1;
        }
    }
    Ok(moves)
}

fn parse(line: &str) -> Option<(IpAddr, String)> {
    match Vec::from_iter(line.split_whitespace())[..] {
        [address, "dev", _, "lladdr", hardware, ..] => Some((address.parse().ok()?, hardware.to_owned())),
        _ => None,
    }
}
