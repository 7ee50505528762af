//! Disk faults that work on the files of hactl's data directory.

use std::fs::File;
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context, Result, ensure};

use crate::{Backend, Disk, Lab, Machine};

/// The file in the data directory that takes up the free space.
const FILLER: &str = "filler";

impl Lab {
    /// Makes a command of the host exit with code 137 before its `step`-th sync, rename or removal of a file, from 1.
    ///
    /// # Errors
    /// When hactl is linked statically, or `shim.c` does not compile.
    pub fn kill_at_step(&self, command: &mut Command, step: usize) -> Result<()> {
        command.env("LD_PRELOAD", self.host.shim()?).env("LAB_KILL_AT_STEP", step.to_string());
        Ok(())
    }
}

impl Machine {
    /// Saves an image of the disk for one [`crate::Fault::RollBackDisk`]. Writes wait meanwhile, as for a VM snapshot.
    ///
    /// # Errors
    /// Without [`Disk::Loop`].
    pub fn save_disk(&self) -> Result<()> {
        self.host.call(&["save_disk", self.name()])
    }

    /// Starts to record hactl's syncs for [`Self::lose_unsynced_data`].
    ///
    /// # Errors
    /// Without [`crate::Spec::shim`], on a systemd machine, and the second time.
    pub fn record_syncs(&self) -> Result<()> {
        ensure!(self.spec.shim && self.host.backend != Backend::Systemd, "{} cannot record syncs", self.name());
        Ok(std::fs::create_dir(self.sync_records())?)
    }

    /// Truncates each append-only file to its length at its last recorded sync, as a power failure may. hactl must
    /// not run.
    ///
    /// # Errors
    /// When no sync was recorded.
    pub fn lose_unsynced_data(&self) -> Result<()> {
        let records = std::fs::read_dir(self.sync_records()).context("syncs are not recorded")?;
        let records = records.collect::<Result<Vec<_>, _>>()?;
        ensure!(!records.is_empty(), "{} has synced nothing", self.name());

        for record in records {
            let path = self.data_dir().join(record.file_name().to_string_lossy().replace(':', "/"));
            let synced: u64 = std::fs::read_to_string(record.path())?.parse()?;
            if path.exists() && path.metadata()?.len() > synced {
                File::options().write(true).open(path)?.set_len(synced)?;
            }
        }
        Ok(())
    }

    fn sync_records(&self) -> PathBuf {
        self.data_dir().with_extension("synced")
    }

    /// Grows the filler until at most `left_kib` KiB are free.
    pub(crate) fn fill_disk(&self, left_kib: u64) -> Result<()> {
        let filler = File::options().create(true).append(true).open(self.data_dir().join(FILLER))?;
        let length = filler.metadata()?.len();

        let disk = nix::sys::statvfs::fstatvfs(&filler)?;
        let excess = (disk.blocks_available() * disk.fragment_size()).saturating_sub(left_kib << 10);
        if excess == 0 {
            return Ok(());
        }
        match nix::fcntl::posix_fallocate(&filler, length.try_into()?, excess.try_into()?) {
            // ext4 needs some of the blocks for the file's extents, and keeps those that it has allocated.
            Err(nix::errno::Errno::ENOSPC) if self.spec.disk == Disk::Loop => Ok(()),
            allocated => Ok(allocated?),
        }
    }

    pub(crate) fn remove_filler(&self) -> Result<()> {
        let filler = self.data_dir().join(FILLER);
        if filler.exists() {
            // Removal alone frees nothing while a child that another thread has forked holds a copy of a descriptor.
            File::options().write(true).open(&filler)?.set_len(0)?;
            std::fs::remove_file(filler)?;
        }
        Ok(())
    }
}
