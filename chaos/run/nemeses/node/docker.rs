//! Kills the Docker daemon of a node. Only daemons that the target started itself are killed.

use std::time::Duration;

use anyhow::Result;
use async_trait::async_trait;

use crate::run::context::NemesisContext;
use crate::run::nemeses::{InjectedFaultDescription, Nemesis};

/// Nemesis that kills the Docker daemon of one node and later restarts it.
#[derive(Default)]
pub struct DockerKillNemesis {
    victim: Option<String>,
}

#[async_trait]
impl Nemesis for DockerKillNemesis {
    async fn inject(&mut self, context: &mut NemesisContext) -> Result<Option<InjectedFaultDescription>> {
        let Some(victim) = context.reserve_node() else { return Ok(None) };
        self.victim = Some(victim.clone());
        context.target.set_docker_running(&victim, false).await?;
        Ok(Some(InjectedFaultDescription::new(format!("the Docker engine of {victim} is killed"), false)))
    }

    async fn heal(&mut self, context: &mut NemesisContext) -> Result<()> {
        if let Some(victim) = &self.victim {
            context.target.set_docker_running(victim, true).await?;
            context.release(victim);
        }
        self.victim = None;
        Ok(())
    }

    /// After a kill, Docker 20.10 can spend 30 s on each stale sandbox before it responds.
    fn heal_timeout(&self) -> Duration {
        Duration::from_secs(600)
    }
}
