//! The trace of a simulation in virtual time: one line per event, and a digest that also covers every message. The same
//! seed must give the same bytes.

use std::fmt::{Display, Write as _};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// Records the events and messages of a simulation, to show that it is deterministic and to debug it.
pub struct SimulationTrace {
    began: Instant,
    inner: Mutex<SimTraceBuffer>,
}

struct SimTraceBuffer {
    keep: bool,
    text: String,
    /// FNV-1a of all lines and messages so far.
    digest: u64,
    messages: u64,
}

impl SimTraceBuffer {
    fn mix(&mut self, bytes: &[u8]) {
        for byte in bytes {
            self.digest = (self.digest ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3);
        }
    }
}

impl SimulationTrace {
    /// Starts a trace. With `keep` it stores the lines, and otherwise only their digest.
    pub fn new(keep: bool) -> Self {
        let inner = SimTraceBuffer { keep, text: String::new(), digest: 0xcbf2_9ce4_8422_2325, messages: 0 };
        Self { began: Instant::now(), inner: Mutex::new(inner) }
    }

    /// Returns the virtual time since the simulation started.
    pub fn now(&self) -> Duration {
        self.began.elapsed()
    }

    /// Adds a line to the trace, with the current virtual time.
    pub fn log(&self, what: impl Display) {
        let line = format!("{:>9.3} {what}\n", self.now().as_secs_f64());
        let mut inner = self.inner.lock();
        inner.mix(line.as_bytes());
        if inner.keep {
            inner.text.push_str(&line);
        }
    }

    /// Adds a sent message to the digest.
    pub fn message(&self, from: u64, to: u64, kind: &str, bytes: usize) {
        let now = self.now().as_micros() as u64;
        let mut inner = self.inner.lock();
        inner.messages += 1;
        for number in [now, from, to, bytes as u64] {
            inner.mix(&number.to_le_bytes());
        }
        inner.mix(kind.as_bytes());
    }

    /// Finishes the trace and returns its text, its digest and the number of messages.
    pub fn end(&self) -> (String, u64, u64) {
        let mut inner = self.inner.lock();
        let last = format!("{} messages, digest {:016x}\n", inner.messages, inner.digest);
        let mut text = std::mem::take(&mut inner.text);
        let _ = text.write_str(&last);
        (text, inner.digest, inner.messages)
    }
}
