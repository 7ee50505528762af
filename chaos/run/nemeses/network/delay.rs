//! Delays the packets that masters get from the other machines. Those of the clients are not delayed.

use anyhow::Result;
use async_trait::async_trait;
use lab::Fault;

use crate::run::context::NemesisContext;
use crate::run::nemeses::{InjectedFaultDescription, Nemesis};

/// Range of the one-way delay, in milliseconds.
const DELAY_MS: (u64, u64) = (2, 60);

/// Nemesis that adds latency to all traffic between masters.
#[derive(Default)]
pub struct NetworkDelayNemesis {
    victims: Vec<(String, Fault)>,
}

#[async_trait]
impl Nemesis for NetworkDelayNemesis {
    async fn inject(&mut self, context: &mut NemesisContext) -> Result<Option<InjectedFaultDescription>> {
        let ms = context.random.between(DELAY_MS.0, DELAY_MS.1);
        let fault = Fault::Delay(ms);
        for master in context.masters() {
            context.target.inject(&master.name, fault).await?;
            self.victims.push((master.name, fault));
        }

        let description = format!("traffic between masters is delayed by {ms} ms each way");
        Ok(Some(InjectedFaultDescription::new(description, false)))
    }

    async fn heal(&mut self, context: &mut NemesisContext) -> Result<()> {
        while let Some((master, fault)) = self.victims.last() {
            context.target.heal(master, *fault).await?;
            self.victims.pop();
        }
        Ok(())
    }
}
