//! Tells the operator what a recovery from a damaged master loses, and where a newer copy is.

use std::fs::File;
use std::io::BufReader;
use std::path::{Path, PathBuf};

use daemon::installation::Installation;
use master::membership::copies;
use master::membership::epoch::StoppedMember;
use master::snapshot::content::read_header;
use master::snapshot::{SnapshotFileHeader, display_time};
use rpc::pb;

/// Describes the damage of a member and what it costs. Empty if there is none.
pub fn describe_loss(member: &StoppedMember) -> String {
    if member.damage.is_empty() && member.lost == 0 {
        return String::new();
    }

    let mut text = String::from("This member's data is DAMAGED:\n");
    for cause in &member.damage {
        text.push_str(&format!("  {cause}\n"));
    }
    text.push_str(&match member.lost {
        0 => "  Every log entry that it is known to have synced can be read. Later ones may be lost.\n".to_owned(),
        1 => "  LOST: at least 1 log entry that it had synced, with the writes in it.\n".to_owned(),
        lost => format!("  LOST: at least {lost} log entries that it had synced, with the writes in them.\n"),
    });
    if member.changed_at_ms > 0 {
        let time = display_time(member.changed_at_ms / 1000);
        text.push_str(&format!("  The newest change that is known to survive is from {time}.\n"));
        text.push_str("  Changes after that time may be lost, and must then be applied again.\n");
    } else {
        text.push_str("  The latest changes may be lost, and must then be applied again.\n");
    }
    text + "  The damaged files are kept.\n"
}

/// Returns a warning if one of the `others`, by name, holds more than `own`. Empty otherwise.
pub fn describe_better_copy<'a>(
    own: &pb::StoredCopy,
    others: impl Iterator<Item = (&'a str, &'a pb::StoredCopy)>,
) -> String {
    match copies::best(others) {
        Some((name, best)) if copies::rank(best) > copies::rank(own) => format!(
            "WARNING: {name} has a better copy, up to log entry {}. To lose less, run this there instead:\n  {}\n",
            best.index,
            copies::recover_command(best)
        ),
        _ => String::new(),
    }
}

/// Returns a warning if a snapshot of this cluster in `dir` is newer than `revision` of this epoch. Empty otherwise.
/// Blocks.
pub fn describe_newer_snapshot(dir: &Path, data_dir: &Path, installation: &Installation, revision: u64) -> String {
    let snapshots = snapshots(dir).filter(|(_, header)| header.cluster_id == installation.cluster_id);
    match snapshots.max_by_key(|(_, header)| (header.epoch, header.revision)) {
        Some((file, header)) if (header.epoch, header.revision) > (installation.epoch, revision) => format!(
            "WARNING: the automatic snapshot from {} is newer, with {} objects at revision {}. To lose less, restore \
             it instead:\n  hactl cluster snapshot restore {} --data-dir {}\n",
            display_time(header.created),
            header.objects,
            header.revision,
            file.display(),
            data_dir.display()
        ),
        _ => String::new(),
    }
}

/// Returns the files in `dir` that begin like a snapshot. One that cannot be read is no alternative, and is skipped.
fn snapshots(dir: &Path) -> impl Iterator<Item = (PathBuf, SnapshotFileHeader)> {
    let entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
    let files = entries.map(|entry| entry.path()).filter(|path| path.extension().is_some_and(|end| end == "snapshot"));
    files.filter_map(|path| {
        let header = read_header(&mut BufReader::new(File::open(&path).ok()?)).ok()?;
        Some((path, header))
    })
}
