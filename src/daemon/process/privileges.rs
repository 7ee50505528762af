//! Drops the capabilities that the dataplane, and a master without a node, do not use.
//!
//! A process does this itself, not its unit: upgrades and rollbacks leave the unit as it is, and a master may gain a
//! node. It stays root, so it can still write the machine's files.
//!
//! **Invariant:** capabilities belong to a thread, so they are dropped before the process starts its second one.

use std::io;

use rustix::thread::{CapabilitySet, capabilities, set_capabilities, set_no_new_privs};

/// A kind of process that needs only some capabilities.
#[derive(Clone, Copy, Debug)]
pub enum Profile {
    /// `hactl dataplane`.
    Dataplane,
    /// `hactl run` on a machine that has no node.
    Master,
}

impl Profile {
    fn capabilities(self) -> CapabilitySet {
        // The data directory may be inside another user's home.
        let files = CapabilitySet::DAC_OVERRIDE;
        // nftables, floating addresses, ICMP probes, and ports below 1024.
        let network = CapabilitySet::NET_ADMIN | CapabilitySet::NET_RAW | CapabilitySet::NET_BIND_SERVICE;
        // The threads of elections and probes have a raised priority.
        let common = files | network | CapabilitySet::SYS_NICE;

        match self {
            // The edge changes its user, and must then still be signalled.
            Self::Dataplane => common | CapabilitySet::SETUID | CapabilitySet::SETGID | CapabilitySet::KILL,
            // The data directory may have another owner. The identity of a boot includes the start time of process 1,
            // which `hidepid` can hide.
            Self::Master => common | CapabilitySet::FOWNER | CapabilitySet::SYS_PTRACE,
        }
    }

    /// Drops all other capabilities of the calling thread, and of the threads and programs that it starts later.
    ///
    /// # Errors
    /// Fails if a security module or a system call filter forbids it.
    pub fn enter(self) -> io::Result<()> {
        // Without this, root regains its capabilities by executing a program.
        set_no_new_privs(true)?;

        let mut sets = capabilities(None)?;
        sets.effective &= self.capabilities();
        sets.permitted &= self.capabilities();
        sets.inheritable &= self.capabilities();
        Ok(set_capabilities(None, sets)?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[ignore = "needs root"]
    fn a_program_regains_no_dropped_capability() {
        let held = capabilities(None).expect("the capabilities").permitted;
        assert!(held.contains(CapabilitySet::SYS_ADMIN), "this test needs root");

        for (profile, kept) in [(Profile::Dataplane, 0x80_34e2), (Profile::Master, 0x88_340a)] {
            let confined = std::thread::spawn(move || {
                profile.enter().expect("dropped");
                std::process::Command::new("cat").arg("/proc/self/status").output().expect("cat")
            });
            let status = String::from_utf8(confined.join().expect("no panic").stdout).expect("text");
            let expected = format!("CapPrm:\t{:016x}", held.bits() & kept);
            assert!(status.contains(&expected), "{profile:?}: {status}");
        }
    }
}
