//! `hactl local status`: shows which processes are running and which master is the leader.

use anyhow::Result;
use serde::Serialize;

use super::layout::{DirFlag, LocalClusterLayout};
use crate::cli::client::admin;
use crate::cli::client::credentials::KubeconfigFlags;
use crate::cli::cluster::status::render_problems;
use crate::cli::output::{colored_table, failure, pluralize};

/// Show the processes of the cluster
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  # Show which processes run and which master leads
  sudo hactl local status")]
pub struct StatusArgs {
    #[command(flatten)]
    dir: DirFlag,
    /// Output format: `json`
    #[arg(short, long, value_parser = ["json"])]
    output: Option<String>,
}

/// The output of `hactl local status -o json`. Scripts depend on its field names.
#[derive(Clone, Debug, Serialize)]
pub struct LocalClusterStatus {
    pub masters: Vec<LocalMasterStatus>,
    pub nodes: Vec<LocalNodeStatus>,
    /// The status of the cluster, if a master responds.
    #[serde(skip)]
    pub cluster: Option<rpc::pb::ClusterStatusResponse>,
}

/// The process ID, API URL and leadership of a master in a local cluster.
#[derive(Clone, Debug, Serialize)]
pub struct LocalMasterStatus {
    pub name: String,
    pub pid: Option<i32>,
    pub api: String,
    pub leader: bool,
}

/// The process ID of a node in a local cluster, if it is running.
#[derive(Clone, Debug, Serialize)]
pub struct LocalNodeStatus {
    pub name: String,
    pub pid: Option<i32>,
}

impl LocalClusterStatus {
    /// Returns the name of the running master that is the leader, if any.
    pub fn leader(&self) -> Option<&str> {
        self.masters.iter().find(|master| master.leader && master.pid.is_some()).map(|master| master.name.as_str())
    }
}

/// Collects the state of the cluster's processes, and the leader if a master responds.
pub async fn collect(layout: &LocalClusterLayout) -> LocalClusterStatus {
    let alive = |name: &str| layout.process(name).pid();
    let masters: Vec<LocalMasterStatus> = layout
        .spec
        .masters
        .iter()
        .map(|master| LocalMasterStatus {
            name: master.name.clone(),
            pid: alive(&master.name),
            api: master.url(),
            leader: false,
        })
        .collect();
    let nodes = layout
        .spec
        .nodes
        .iter()
        .map(|node| LocalNodeStatus { name: node.name.clone(), pid: alive(&node.name) })
        .collect();
    let mut status = LocalClusterStatus { masters, nodes, cluster: None };
    if status.masters.iter().any(|master| master.pid.is_some()) && layout.kubeconfig().exists() {
        // If no master responds, no leader is reported.
        if let Ok(response) = admin::fetch_status(&KubeconfigFlags::from_path(layout.kubeconfig())).await {
            let leader = admin::leader_name(&response);
            for master in &mut status.masters {
                master.leader = master.pid.is_some() && leader.as_deref() == Some(&master.name);
            }
            status.cluster = Some(response);
        }
    }
    status
}

impl StatusArgs {
    /// Prints the processes of the local cluster as a table or as JSON.
    pub async fn run(self) -> Result<()> {
        let layout = self.dir.load()?;
        let status = collect(&layout).await;
        if self.output.is_some() {
            println!("{}", serde_json::to_string_pretty(&status)?);
            return Ok(());
        }
        print!("{}", render(&status));
        println!("\nkubeconfig: {}", layout.kubeconfig().display());
        let all = status.masters.len();
        let living = status.masters.iter().filter(|one| one.pid.is_some()).count();
        let needed = all / 2 + 1;
        if living < needed && status.leader().is_none() {
            println!(
                "\nThere is no leader: {living} of {} {}, {needed} {} needed (`hactl local start NAME`).",
                pluralize(all, "master"),
                if living == 1 { "runs" } else { "run" },
                if needed == 1 { "is" } else { "are" }
            );
        } else if status.leader().is_none() {
            println!("\nThere is no leader, although enough masters run; `hactl cluster status` says why.");
        } else if let Some(cluster) = &status.cluster {
            print!("\n{}", render_problems(cluster, rpc::pki::unix_now()).trim_start());
        }
        Ok(())
    }
}

/// Formats the status of a local cluster as a table.
pub fn render(status: &LocalClusterStatus) -> String {
    let pid = |pid: Option<i32>| pid.map_or("dead".to_owned(), |pid| pid.to_string());
    let mut rows = vec![["NAME", "PID", "LEADS", "API"].map(str::to_owned).to_vec()];
    for master in &status.masters {
        let leads = if master.leader { "yes" } else { "" };
        rows.push(vec![master.name.clone(), pid(master.pid), leads.to_owned(), master.api.clone()]);
    }
    rows.extend(status.nodes.iter().map(|node| vec![node.name.clone(), pid(node.pid)]));
    colored_table(&rows, &|column, cell| if (column, cell) == (1, "dead") { failure(cell) } else { cell.to_owned() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_json_form_is_the_contract() {
        let status = LocalClusterStatus {
            masters: vec![LocalMasterStatus {
                name: "master-1".into(),
                pid: Some(7),
                api: "https://127.0.0.1:1".into(),
                leader: true,
            }],
            nodes: vec![LocalNodeStatus { name: "node-1".into(), pid: None }],
            cluster: None,
        };
        let expected = concat!(
            r#"{"masters":[{"name":"master-1","pid":7,"api":"https://127.0.0.1:1","leader":true}],"#,
            r#""nodes":[{"name":"node-1","pid":null}]}"#
        );
        assert_eq!(serde_json::to_string(&status).expect("json"), expected);
        assert!(render(&status).contains("node-1     dead\n"));
    }
}
