//! Kills all masters at once, as in a power failure.

use anyhow::Result;
use async_trait::async_trait;

use crate::run::context::NemesisContext;
use crate::run::nemeses::{InjectedFaultDescription, Nemesis};
use crate::run::targets::ProcessSignal;

/// Nemesis that kills all masters at once and later restarts them.
#[derive(Default)]
pub struct BlackoutNemesis {
    victims: Vec<String>,
}

#[async_trait]
impl Nemesis for BlackoutNemesis {
    async fn inject(&mut self, context: &mut NemesisContext) -> Result<Option<InjectedFaultDescription>> {
        let Some(victims) = context.reserve_all_masters() else { return Ok(None) };
        self.victims = context.shuffled(victims);
        for victim in &self.victims {
            context.target.signal(victim, ProcessSignal::Kill).await?;
        }
        Ok(Some(InjectedFaultDescription::new(format!("kill -9 {}", self.victims.join(", ")), true)))
    }

    async fn heal(&mut self, context: &mut NemesisContext) -> Result<()> {
        for victim in &self.victims {
            context.target.start(victim).await?;
        }
        for victim in std::mem::take(&mut self.victims) {
            context.release(&victim);
        }
        Ok(())
    }
}
