//! Shares this master's crash log with the other masters.
//!
//! The log travels in both directions of every member status call, which a master makes when it starts and then
//! periodically. It is not replicated through Raft, because masters that crash may have no quorum. Each master shares
//! only its own crashes, so that none counts twice or outlives its machine's membership.

use jiff::Timestamp;
use objects::quarantine::{self, LEDGER, Witness};

/// Returns the crash log to send to another master.
pub(crate) fn local() -> String {
    LEDGER.lock().local_log()
}

/// Records the crash log of the member `sender`, and quarantines what two masters have crashed on.
pub(crate) fn record(own_id: u64, sender: u64, crash_log: &str) {
    // A master also calls itself, and must not be its own second witness.
    if sender == own_id {
        return;
    }
    let now = Timestamp::now().as_second();
    let mut ledger = LEDGER.lock();
    ledger.set_log(Witness::Master(sender), crash_log, now);
    quarantine::enforce(ledger.findings(now));
}
