//! Nemeses that disrupt the processes of masters: kills, pauses, restarts, clock jumps and expired certificates.

pub(crate) mod blackout;
pub(crate) mod certificates;
pub(crate) mod clock;
pub(crate) mod kill;
pub(crate) mod pause;
pub(crate) mod restart;
