//! Truncates or corrupts a file of a stopped master. Beside a sound majority, the master must repair itself.

use std::time::Duration;

use anyhow::Result;
use async_trait::async_trait;

use crate::run::context::{NemesisContext, NemesisVictimPreference};
use crate::run::nemeses::admin::replacement::replace;
use crate::run::nemeses::{InjectedFaultDescription, Nemesis};
use crate::run::targets::{ProcessSignal, shell_quote};

const RECOVERY_TIMEOUT: Duration = Duration::from_secs(60);
/// Prints the largest data file of a database.
const LARGEST_FILE: &str = r"find . -type f \( -name '*.log' -o -name '*.sst' \) -size +0 -printf '%s %p\n' |
    sort -n | tail -n 1 | cut -d' ' -f2-";
/// Prints the write-ahead log with a database's latest writes.
const NEWEST_FILE: &str = "find . -type f -name '*.log' -size +0 | sort | tail -n 1";

/// Where a database is damaged.
#[derive(Clone, Copy, Debug)]
pub enum Place {
    /// In the middle of its largest file.
    Middle,
    /// This many bytes before the end of its latest writes, or in the middle of a shorter file.
    Tail(u64),
}

/// What happens at a [`Place`].
#[derive(Clone, Copy, Debug)]
pub enum Damage {
    Truncated,
    /// All bits of one byte are inverted.
    Flipped,
}

impl Damage {
    /// Chooses one by the seed.
    pub fn random(context: &mut NemesisContext) -> Self {
        if context.random.between(0, 2) == 0 { Self::Truncated } else { Self::Flipped }
    }

    /// Returns a script that damages the database in `dir`. It fails if there is no such file.
    pub fn script(self, dir: &str, place: Place) -> String {
        let (find, offset) = match place {
            Place::Middle => (LARGEST_FILE, "size / 2".to_owned()),
            Place::Tail(bytes) => (NEWEST_FILE, format!("size > {bytes} * 2 ? size - {bytes} : size / 2")),
        };
        let act = match self {
            Self::Truncated => r#"truncate -s $offset "$file""#,
            Self::Flipped => {
                r#"byte=$(od -An -tu1 -j $offset -N 1 "$file")
                printf "\\$(printf %o $((255 - $byte)))" | dd of="$file" bs=1 seek=$offset conv=notrunc status=none"#
            }
        };
        let dir = shell_quote(dir);
        format!(r#"set -e; cd {dir}; file=$({find}); size=$(stat -c %s "$file"); offset=$(({offset})); {act}"#)
    }
}

/// Nemesis that truncates or corrupts a database file of one master.
#[derive(Default)]
pub struct FileCorruptionNemesis {
    victim: Option<String>,
}

#[async_trait]
impl Nemesis for FileCorruptionNemesis {
    async fn inject(&mut self, context: &mut NemesisContext) -> Result<Option<InjectedFaultDescription>> {
        // The repair needs a quorum of the other masters.
        context.wait_until_healthy(RECOVERY_TIMEOUT).await?;
        let leader = context.leader();
        let Some(victim) = context.reserve_master(NemesisVictimPreference::Any) else { return Ok(None) };
        self.victim = Some(victim.clone());
        context.target.signal(&victim, ProcessSignal::Kill).await?;

        let part = if context.random.between(0, 2) == 0 { "log" } else { "state" };
        let damage = Damage::random(context);
        let script = damage.script(&format!("{}/{part}", context.target.data_dir(&victim)), Place::Middle);
        let effective = context.target.shell(&victim, &script).await.is_ok();
        context.damaged.insert(victim.clone());
        context.target.start(&victim).await?;

        let description = if effective {
            format!("{victim} killed, a file of its {part} damaged ({damage:?})")
        } else {
            format!("{victim} killed, its {part} holds no file yet")
        };
        Ok(Some(InjectedFaultDescription { description, leader: leader == Some(victim), effective }))
    }

    async fn heal(&mut self, context: &mut NemesisContext) -> Result<()> {
        let Some(victim) = self.victim.clone() else { return Ok(()) };
        if let Err(error) = context.wait_until_ready(std::slice::from_ref(&victim), RECOVERY_TIMEOUT).await {
            context.history.record_violation(format!("a damaged master has not repaired itself: {error:#}"));
            // The run continues with a new member.
            context.target.signal(&victim, ProcessSignal::Kill).await?;
            replace(context, &victim).await?;
        }
        context.release(&victim);
        self.victim = None;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scripts_damage_one_file() {
        let dir = tempfile::tempdir().expect("dir");
        let run = |damage: Damage, place| {
            let script = damage.script(&dir.path().display().to_string(), place);
            std::process::Command::new("sh").args(["-c", &script]).output().expect("sh").status.success()
        };
        assert!(!run(Damage::Truncated, Place::Middle), "there is no file");

        let flipped = |length: usize, offset: usize| {
            let mut bytes = vec![1_u8; length];
            bytes[offset] = 254;
            bytes
        };
        let files = [dir.path().join("000004.sst"), dir.path().join("000007.log")];
        for (damage, place, expected) in [
            (Damage::Truncated, Place::Middle, [vec![1; 50], vec![1; 40]]),
            (Damage::Flipped, Place::Middle, [flipped(100, 50), vec![1; 40]]),
            (Damage::Truncated, Place::Tail(5), [vec![1; 100], vec![1; 35]]),
            (Damage::Flipped, Place::Tail(5), [vec![1; 100], flipped(40, 35)]),
            (Damage::Truncated, Place::Tail(500), [vec![1; 100], vec![1; 20]]),
        ] {
            std::fs::write(&files[0], [1_u8; 100]).expect("write");
            std::fs::write(&files[1], [1_u8; 40]).expect("write");
            assert!(run(damage, place), "{damage:?} {place:?}");
            assert_eq!(files.each_ref().map(|file| std::fs::read(file).expect("read")), expected);
        }
    }
}
