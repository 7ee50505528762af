//! Adds latency between masters by redirecting their traffic through a delaying relay in each machine's network
//! namespace. Existing connections are reset so that they use the relay, and they break again when it is removed.

use std::time::Duration;

use anyhow::Result;
use async_trait::async_trait;

use crate::run::context::NemesisContext;
use crate::run::nemeses::{InjectedFaultDescription, Nemesis};
use crate::run::relay::MARK;
use crate::run::targets::{TargetMachine, shell_quote};

const TABLE: &str = "hactl_chaos_delay";
/// Range of the one-way delay, in milliseconds.
const DELAY_MS: (u64, u64) = (2, 60);
/// First port of the relays. Each machine runs one relay per other machine.
const FIRST_RELAY_PORT: u16 = 45_000;
/// Time after which a relay exits even if it was never stopped.
const MAX_RELAY_LIFETIME: Duration = Duration::from_secs(600);

/// Nemesis that adds latency to all traffic between masters.
#[derive(Default)]
pub struct NetworkDelayNemesis {
    victims: Vec<String>,
}

/// Returns the path of the flag file. A machine's relays run while it exists.
fn flag(data_dir: &str) -> String {
    shell_quote(&format!("{data_dir}/chaos-relay"))
}

/// Returns the script that starts a machine's relays to the other machines, and the script that removes them.
fn scripts(chaos: &str, data_dir: &str, others: &[TargetMachine], ms: u64) -> (String, String) {
    let flag = flag(data_dir);
    let mut act = format!("touch {flag}; ");
    let mut redirects = String::new();
    let mut breaks = String::new();
    for (number, other) in (FIRST_RELAY_PORT..).zip(others) {
        let Some((address, port)) = other.peer.rsplit_once(':') else { continue };
        act.push_str(&format!(
            "(setsid {} relay --listen 127.0.0.1:{number} --to {} --delay-ms {ms} --while {flag} --seconds {} \
             >/dev/null 2>&1 </dev/null &); ",
            shell_quote(chaos),
            other.peer,
            MAX_RELAY_LIFETIME.as_secs()
        ));
        // Redirected packets have a new address when they reach the second chain, so it resets only existing
        // connections.
        let what = format!("ip daddr {address} tcp dport {port} meta mark != {MARK}");
        redirects.push_str(&format!("{what} counter dnat ip to 127.0.0.1:{number}; "));
        breaks.push_str(&format!("{what} counter reject with tcp reset; "));
    }
    let rules = format!(
        "table inet {TABLE} {{ \
         chain nat {{ type nat hook output priority -100; {redirects} }}; \
         chain out {{ type filter hook output priority 0; {breaks} }}; }}"
    );
    act.push_str(&format!("nft {}", shell_quote(&rules)));
    (act, format!("rm -f {flag}; nft delete table inet {TABLE} 2>/dev/null || true"))
}

#[async_trait]
impl Nemesis for NetworkDelayNemesis {
    async fn inject(&mut self, context: &mut NemesisContext) -> Result<Option<InjectedFaultDescription>> {
        let ms = context.random.between(DELAY_MS.0, DELAY_MS.1);
        let chaos = std::env::current_exe()?.display().to_string();
        let masters = context.masters();
        for master in &masters {
            let others: Vec<TargetMachine> =
                masters.iter().filter(|other| other.name != master.name).cloned().collect();
            self.victims.push(master.name.clone());
            context
                .target
                .shell(&master.name, &scripts(&chaos, &context.target.data_dir(&master.name), &others, ms).0)
                .await?;
        }
        Ok(Some(InjectedFaultDescription::new(
            format!("traffic between masters is delayed by {ms} ms each way"),
            false,
        )))
    }

    async fn heal(&mut self, context: &mut NemesisContext) -> Result<()> {
        for master in &self.victims {
            context.target.shell(master, &scripts("", &context.target.data_dir(master), &[], 0).1).await?;
        }
        self.victims.clear();
        Ok(())
    }
}
