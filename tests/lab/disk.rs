//! Disk faults that work on the files of hactl's data directory.

use std::fs::File;
use std::io::ErrorKind;

use anyhow::Result;

use crate::Machine;

/// The file in the data directory that takes up the free space.
const FILLER: &str = "filler";

impl Machine {
    /// Grows the filler until at most `left_kib` KiB are free.
    pub(crate) fn fill_disk(&self, left_kib: u64) -> Result<()> {
        let filler = File::options().create(true).append(true).open(self.data_dir().join(FILLER))?;
        let length = filler.metadata()?.len();

        let disk = nix::sys::statvfs::fstatvfs(&filler)?;
        let excess = (disk.blocks_available() * disk.fragment_size()).saturating_sub(left_kib << 10);
        if excess > 0 {
            nix::fcntl::posix_fallocate(&filler, length.try_into()?, excess.try_into()?)?;
        }
        Ok(())
    }

    pub(crate) fn remove_filler(&self) -> Result<()> {
        match std::fs::remove_file(self.data_dir().join(FILLER)) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
            removed => Ok(removed?),
        }
    }
}
