//! Passes the dataplane's log lines to the supervisor's log. The dataplane cannot keep the supervisor's standard error
//! open, because a reader of that pipe would never see its end.

use std::collections::VecDeque;
use std::fmt::{Debug, Write as _};
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;
use tracing::level_filters::LevelFilter;
use tracing::subscriber::Interest;
use tracing::{Event, Level, Metadata, field::Field, span};

use super::protocol::DataplaneLogLine;

/// While no supervisor collects them, older lines are dropped.
const MAX_LINES: usize = 256;
const MAX_LINE_BYTES: usize = 2048;

/// A `tracing` subscriber that keeps the most recent events until the supervisor collects them.
#[derive(Default)]
pub struct DataplaneLogBuffer {
    lines: Mutex<VecDeque<DataplaneLogLine>>,
    debug: AtomicBool,
}

impl DataplaneLogBuffer {
    /// Removes and returns the buffered lines. `debug` says whether to keep debug events from now on.
    pub fn take(&self, debug: bool) -> Vec<DataplaneLogLine> {
        self.debug.store(debug, Ordering::Relaxed);
        std::mem::take(&mut *self.lines.lock()).into()
    }
}

impl tracing::Subscriber for DataplaneLogBuffer {
    fn register_callsite(&self, _: &'static Metadata<'static>) -> Interest {
        Interest::sometimes()
    }

    fn max_level_hint(&self) -> Option<LevelFilter> {
        Some(LevelFilter::DEBUG)
    }

    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        let wanted = *metadata.level() <= Level::INFO
            || (self.debug.load(Ordering::Relaxed) && metadata.target().starts_with("proxy"));
        // Problems are reported separately, and the supervisor logs them.
        wanted && metadata.is_event() && metadata.target() != "proxy::problems"
    }

    fn event(&self, event: &Event<'_>) {
        let mut text = String::new();
        event.record(&mut |field: &Field, value: &dyn Debug| {
            // Writing to a string cannot fail.
            let _ = match field.name() {
                "message" => write!(text, "{value:?}"),
                name => write!(text, " {name}={value:?}"),
            };
        });
        let text = problem::truncate(text, MAX_LINE_BYTES);
        let mut lines = self.lines.lock();
        if lines.len() == MAX_LINES {
            lines.pop_front();
        }
        lines.push_back(DataplaneLogLine { level: event.metadata().level().to_string(), text });
    }

    fn new_span(&self, _: &span::Attributes<'_>) -> span::Id {
        span::Id::from_u64(1)
    }

    fn record(&self, _: &span::Id, _: &span::Record<'_>) {}

    fn record_follows_from(&self, _: &span::Id, _: &span::Id) {}

    fn enter(&self, _: &span::Id) {}

    fn exit(&self, _: &span::Id) {}
}

/// Writes a line of the server to this process's log.
pub fn emit(DataplaneLogLine { level, text }: &DataplaneLogLine) {
    match level.parse().unwrap_or(Level::INFO) {
        Level::ERROR => tracing::error!(target: "proxy::dataplane", "{text}"),
        Level::WARN => tracing::warn!(target: "proxy::dataplane", "{text}"),
        Level::INFO => tracing::info!(target: "proxy::dataplane", "{text}"),
        _ => tracing::debug!(target: "proxy::dataplane", "{text}"),
    }
}
