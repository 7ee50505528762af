//! Truncates or corrupts a file of a stopped master. The master must then either repair itself and serve, or quarantine
//! itself. A quarantined master is replaced with the command that it prints.

use std::time::{Duration, Instant};

use anyhow::Result;
use async_trait::async_trait;

use crate::run::context::{NemesisContext, NemesisVictimPreference};
use crate::run::nemeses::{InjectedFaultDescription, Nemesis};
use crate::run::targets::{ProcessSignal, shell_quote};

/// Timeout for a corrupted master to serve again or to quarantine itself.
const DETECTION_TIMEOUT: Duration = Duration::from_secs(60);
const READYZ_TIMEOUT: Duration = Duration::from_secs(1);
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(60);

/// Nemesis that truncates or corrupts a database file of one master.
#[derive(Default)]
pub struct FileCorruptionNemesis {
    victim: Option<String>,
}

/// Returns a script that truncates or corrupts the largest data file of the log or the state, and the name of that
/// part. `dice` selects among the four cases.
fn script(data_dir: &str, dice: u64) -> (String, &'static str) {
    let (dir, part) = if dice.is_multiple_of(2) { ("log", "its log") } else { ("state", "its state") };
    let dir = shell_quote(&format!("{data_dir}/{dir}"));
    let pick = format!(
        "file=$(find {dir} -type f \\( -name '*.log' -o -name '*.sst' \\) -size +0 -printf '%s %p\\n' | sort -n | tail -n 1 | cut -d' ' -f2-); [ -n \"$file\" ]"
    );
    let size = "size=$(stat -c %s \"$file\")";
    let act = if dice % 4 < 2 {
        "truncate -s $((size / 2)) \"$file\"".to_owned()
    } else {
        "printf '\\377\\000\\377\\000' | dd of=\"$file\" bs=1 seek=$((size / 2)) conv=notrunc status=none".to_owned()
    };
    (format!("{pick} && {size} && {act}"), part)
}

#[async_trait]
impl Nemesis for FileCorruptionNemesis {
    async fn inject(&mut self, context: &mut NemesisContext) -> Result<Option<InjectedFaultDescription>> {
        // Replacing the victim needs a quorum of the other masters.
        context.wait_until_healthy(RECOVERY_TIMEOUT).await?;
        let leader = context.leader();
        let Some(victim) = context.reserve_master(NemesisVictimPreference::Any) else { return Ok(None) };
        self.victim = Some(victim.clone());
        context.target.signal(&victim, ProcessSignal::Kill).await?;
        let dice = context.random.between(0, 4);
        let (script, part) = script(&context.target.data_dir(&victim), dice);
        let how = if dice % 4 < 2 { "truncated" } else { "corrupted" };
        let leads = leader.as_ref() == Some(&victim);
        let damaged = context.target.shell(&victim, &script).await.is_ok();
        let what = if damaged { format!("a file of {part} {how}") } else { format!("{part} holds no file yet") };
        context.damaged.insert(victim.clone());
        context.target.start(&victim).await?;
        Ok(Some(InjectedFaultDescription {
            description: format!("{victim} killed, {what}"),
            leader: leads,
            effective: damaged,
        }))
    }

    async fn heal(&mut self, context: &mut NemesisContext) -> Result<()> {
        let Some(victim) = self.victim.clone() else { return Ok(()) };
        let serves = wait_serving_or_quarantined(context, &victim).await;
        if let Err(error) = &serves {
            // Record the violation, and replace the master anyway.
            context.history.record_violation(format!(
                "{victim}, whose files were damaged, neither serves nor is quarantined: {error:#}"
            ));
        }
        if !serves.unwrap_or(false) {
            replace(context, &victim).await?;
        }
        context.release(&victim);
        self.victim = None;
        Ok(())
    }
}

/// Waits until a corrupted master serves or has quarantined itself. Returns whether it serves.
async fn wait_serving_or_quarantined(context: &NemesisContext, victim: &str) -> Result<bool> {
    let since = Instant::now();
    loop {
        let served = context.wait_until_ready(&[victim.to_owned()], READYZ_TIMEOUT).await;
        match served {
            Ok(()) => return Ok(true),
            Err(_) if is_quarantined(context, victim).await => return Ok(false),
            Err(error) if since.elapsed() > DETECTION_TIMEOUT => return Err(error),
            Err(_) => {}
        }
    }
}

/// Returns whether the master's data directory has a quarantine marker.
pub async fn is_quarantined(context: &NemesisContext, master: &str) -> bool {
    let mark = shell_quote(&format!("{}/quarantine", context.target.data_dir(master)));
    context.target.shell(master, &format!("test -e {mark}")).await.is_ok()
}

/// Replaces a master with a new member, using `hactl cluster replace` as the quarantine message advises.
pub async fn replace(context: &mut NemesisContext, victim: &str) -> Result<()> {
    context.target.signal(victim, ProcessSignal::Kill).await?;
    let program = shell_quote(&context.target.program(victim));
    let dir = shell_quote(&context.target.data_dir(victim));
    context.target.shell(victim, &format!("{program} cluster replace --no-start --data-dir {dir}")).await?;
    context.damaged.remove(victim);
    context.target.start(victim).await?;
    context.wait_until_ready(&[victim.to_owned()], RECOVERY_TIMEOUT).await?;
    // Delete the old data that was moved aside, because the disks are small.
    let aside = format!("rm -rf {dir}/replaced-*");
    context.target.shell(victim, &aside).await.map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scripts_damage_one_file() {
        let dir = tempfile::tempdir().expect("dir");
        for part in ["log", "state"] {
            std::fs::create_dir(dir.path().join(part)).expect("dir");
        }
        let path = dir.path().join("log/000004.log");
        for (dice, part) in [(0, "log"), (2, "log")] {
            std::fs::write(&path, "0123456789".repeat(10)).expect("write");
            std::fs::write(dir.path().join("log/small.log"), "x").expect("write");
            let (script, _) = script(&dir.path().display().to_string(), dice);
            let status = std::process::Command::new("sh").args(["-c", &script]).status().expect("sh");
            assert!(status.success(), "{script}");
            let left = std::fs::read(&path).expect("read");
            assert!(
                if dice == 0 { left.len() == 50 } else { left.len() == 100 && left[50] == 0xFF },
                "{part}: {left:?}"
            );
            assert_eq!(std::fs::read(dir.path().join("log/small.log")).expect("read"), b"x");
        }
        let (script, _) = script(&dir.path().display().to_string(), 1);
        assert!(
            !std::process::Command::new("sh").args(["-c", &script]).status().expect("sh").success(),
            "no file there"
        );
    }
}
