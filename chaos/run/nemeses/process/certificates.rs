//! Keeps a master down until its certificate has expired, and then restarts it. Certificates are short-lived for the
//! whole run, so the other masters renew theirs under load.

use std::time::Duration;

use anyhow::Result;
use async_trait::async_trait;

use crate::run::context::{NemesisContext, NemesisVictimPreference};
use crate::run::nemeses::{InjectedFaultDescription, Nemesis};
use crate::run::targets::ProcessSignal;

/// Lifetime of certificates in a run with the `certificates` nemesis.
pub const LIFE: Duration = Duration::from_secs(15);

/// Nemesis that keeps a master down until its certificate has expired.
#[derive(Default)]
pub struct CertificateExpiryNemesis {
    victim: Option<(String, tokio::time::Instant)>,
}

#[async_trait]
impl Nemesis for CertificateExpiryNemesis {
    async fn inject(&mut self, context: &mut NemesisContext) -> Result<Option<InjectedFaultDescription>> {
        let Some(life) = context.certificate_ttl else { return Ok(None) };
        let leader = context.leader();
        let Some(victim) = context.reserve_master(NemesisVictimPreference::Follower) else { return Ok(None) };
        context.target.signal(&victim, ProcessSignal::Kill).await?;
        let leads = leader.as_ref() == Some(&victim);
        let what = format!("{victim} is down for longer than its certificate's lifetime ({} s)", life.as_secs());
        self.victim = Some((victim, tokio::time::Instant::now() + life));
        Ok(Some(InjectedFaultDescription::new(what, leads)))
    }

    async fn heal(&mut self, context: &mut NemesisContext) -> Result<()> {
        if let Some((victim, ended)) = &self.victim {
            tokio::time::sleep_until(*ended).await;
            context.target.start(victim).await?;
            context.release(victim);
        }
        self.victim = None;
        Ok(())
    }
}
