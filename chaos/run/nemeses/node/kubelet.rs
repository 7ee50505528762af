//! Kills or pauses a node's process (kubelet and proxy) while Docker and the containers keep running.

use anyhow::Result;
use async_trait::async_trait;

use crate::run::context::NemesisContext;
use crate::run::nemeses::{InjectedFaultDescription, Nemesis};
use crate::run::targets::ProcessSignal;

/// Nemesis that kills or pauses the kubelet of one node, leaving its containers running.
#[derive(Default)]
pub struct KubeletOutageNemesis {
    victim: Option<(String, ProcessSignal)>,
}

#[async_trait]
impl Nemesis for KubeletOutageNemesis {
    async fn inject(&mut self, context: &mut NemesisContext) -> Result<Option<InjectedFaultDescription>> {
        let Some(victim) = context.reserve_node() else { return Ok(None) };
        let signal = if context.random.between(0, 2) == 0 { ProcessSignal::Kill } else { ProcessSignal::Stop };
        self.victim = Some((victim.clone(), signal));
        context.target.signal(&victim, signal).await?;
        let done = if signal == ProcessSignal::Kill { "killed" } else { "stopped" };
        Ok(Some(InjectedFaultDescription::new(
            format!("the kubelet of {victim} is {done}, its containers run on"),
            false,
        )))
    }

    async fn heal(&mut self, context: &mut NemesisContext) -> Result<()> {
        if let Some((victim, signal)) = &self.victim {
            match signal {
                ProcessSignal::Stop => context.target.signal(victim, ProcessSignal::Continue).await?,
                _ => context.target.start(victim).await?,
            }
            context.release(victim);
        }
        self.victim = None;
        Ok(())
    }
}
