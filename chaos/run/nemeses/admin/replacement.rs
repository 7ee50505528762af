//! Deletes a master's databases, as after a disk failure, and replaces it with a new member.

use std::time::Duration;

use anyhow::Result;
use async_trait::async_trait;

use crate::run::context::{NemesisContext, NemesisVictimPreference};
use crate::run::nemeses::{InjectedFaultDescription, Nemesis};
use crate::run::targets::{ProcessSignal, shell_quote};

const RECOVERY_TIMEOUT: Duration = Duration::from_secs(60);

/// Nemesis that destroys the databases of one master and replaces it with a new member.
#[derive(Default)]
pub struct MemberReplacementNemesis {
    victim: Option<String>,
}

#[async_trait]
impl Nemesis for MemberReplacementNemesis {
    async fn inject(&mut self, context: &mut NemesisContext) -> Result<Option<InjectedFaultDescription>> {
        context.wait_until_healthy(RECOVERY_TIMEOUT).await?;
        let leader = context.leader();
        let Some(victim) = context.reserve_master(NemesisVictimPreference::Any) else { return Ok(None) };
        self.victim = Some(victim.clone());
        context.target.signal(&victim, ProcessSignal::Kill).await?;
        let dir = context.target.data_dir(&victim);
        let lost = shell_quote(&format!("{dir}/state"));
        context.target.shell(&victim, &format!("rm -rf {lost} {}", shell_quote(&format!("{dir}/log")))).await?;
        let leads = leader.as_ref() == Some(&victim);
        Ok(Some(InjectedFaultDescription::new(
            format!("{victim} killed, its databases lost; a new member takes its place"),
            leads,
        )))
    }

    async fn heal(&mut self, context: &mut NemesisContext) -> Result<()> {
        let Some(victim) = self.victim.clone() else { return Ok(()) };
        // An earlier attempt may have started it.
        context.target.signal(&victim, ProcessSignal::Kill).await?;
        replace(context, &victim).await?;
        context.release(&victim);
        self.victim = None;
        Ok(())
    }
}

/// Replaces a master by a new member on the same machine, with `hactl cluster replace`, and waits until that serves.
pub async fn replace(context: &NemesisContext, victim: &str) -> Result<()> {
    let program = shell_quote(&context.target.program(victim));
    let dir = shell_quote(&context.target.data_dir(victim));
    context.target.shell(victim, &format!("{program} cluster replace --no-start --data-dir {dir}")).await?;
    // The command stops a master that runs. This waits until its process is gone.
    context.target.signal(victim, ProcessSignal::Kill).await?;
    context.target.start(victim).await?;
    context.wait_until_ready(&[victim.to_owned()], RECOVERY_TIMEOUT).await?;
    // Delete the old data that was moved aside, because the disks are small.
    context.target.shell(victim, &format!("rm -rf {dir}/replaced-*")).await.map(drop)
}
