//! The one rule among Docker's own: what our table has admitted passes its FORWARD DROP and the isolation of its bridges. An
//! accept in one table does not bind another, so it has to stand there.

use tokio::process::Command;

use crate::Error;
use crate::tables::ADMITTED;

/// The second for when a reload of the firewall has taken Docker's chains and left its policy.
const CHAINS: [&str; 2] = ["DOCKER-USER", "FORWARD"];

async fn iptables(arguments: &[&str]) -> Result<String, Error> {
    let output = Command::new("iptables").args(["-w", "10"]).args(arguments).kill_on_drop(true).output().await;
    let output = output.map_err(Error::of("iptables"))?;
    match output.status.success() {
        true => Ok(String::from_utf8_lossy(&output.stdout).into_owned()),
        false => {
            Err(Error(format!("iptables {}: {}", arguments.join(" "), String::from_utf8_lossy(&output.stderr).trim())))
        }
    }
}

async fn rule(operation: &str, chain: &str, table: &str) -> Result<String, Error> {
    let mark = format!("{ADMITTED}/{ADMITTED}");
    iptables(&[
        operation,
        chain,
        "-m",
        "connmark",
        "--mark",
        &mark,
        "-m",
        "comment",
        "--comment",
        table,
        "-j",
        "ACCEPT",
    ])
    .await
}

/// Does nothing where it is so already.
pub async fn open(table: &str) -> Result<(), Error> {
    for chain in CHAINS {
        // Without iptables, or without the chain, nothing is dropped there.
        if iptables(&["-S", chain])
            .await
            .is_ok_and(|rules| !rules.contains(table) && rules.trim() != "-P FORWARD ACCEPT")
        {
            rule("-I", chain, table).await?;
        }
    }
    Ok(())
}

pub async fn close(table: &str) {
    for chain in CHAINS {
        while rule("-D", chain, table).await.is_ok() {}
    }
}
