//! Kills a node together with its pods, and later restarts it without them.

use anyhow::Result;
use async_trait::async_trait;

use crate::run::context::NemesisContext;
use crate::run::nemeses::{InjectedFaultDescription, Nemesis};

/// Nemesis that kills one node together with its containers.
#[derive(Default)]
pub struct NodeKillNemesis {
    victim: Option<String>,
}

#[async_trait]
impl Nemesis for NodeKillNemesis {
    async fn inject(&mut self, context: &mut NemesisContext) -> Result<Option<InjectedFaultDescription>> {
        let Some(victim) = context.reserve_node() else { return Ok(None) };
        self.victim = Some(victim.clone());
        context.target.kill_node(&victim).await?;
        Ok(Some(InjectedFaultDescription::new(format!("{victim} dies with its pods"), false)))
    }

    async fn heal(&mut self, context: &mut NemesisContext) -> Result<()> {
        if let Some(victim) = &self.victim {
            context.target.start(victim).await?;
            context.release(victim);
        }
        self.victim = None;
        Ok(())
    }
}
