//! Partitions a node from all masters. Its pods keep running while they are replaced elsewhere.

use anyhow::Result;
use async_trait::async_trait;

use super::partition::{UndoScripts, between, block_links, run_undo_scripts};
use crate::run::context::NemesisContext;
use crate::run::nemeses::{InjectedFaultDescription, Nemesis};

/// Nemesis that partitions a node from all masters.
#[derive(Default)]
pub struct NodePartitionNemesis {
    victim: Option<String>,
    undo: UndoScripts,
}

#[async_trait]
impl Nemesis for NodePartitionNemesis {
    async fn inject(&mut self, context: &mut NemesisContext) -> Result<Option<InjectedFaultDescription>> {
        let Some(victim) = context.reserve_node() else { return Ok(None) };
        self.victim = Some(victim.clone());
        let masters: Vec<String> = context.masters().into_iter().map(|master| master.name).collect();
        let table = format!("hactl_chaos_node_{:x}", context.random.next_u64() & 0xFFFF);
        block_links(&*context.target, &table, &between(std::slice::from_ref(&victim), &masters), &mut self.undo)
            .await?;
        Ok(Some(InjectedFaultDescription::new(format!("{victim} is cut off from all masters"), false)))
    }

    async fn heal(&mut self, context: &mut NemesisContext) -> Result<()> {
        run_undo_scripts(&*context.target, &mut self.undo).await?;
        if let Some(victim) = self.victim.take() {
            context.release(&victim);
        }
        Ok(())
    }
}
