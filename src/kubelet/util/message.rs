//! Limits the length of error messages.

/// Maximum length of a message in a status or an Event, in bytes. Messages quote text from pods, images and registries.
const MAX_MESSAGE_BYTES: usize = 12 << 10;

/// Truncates a message to `MAX_MESSAGE_BYTES`.
pub fn truncated(message: &str) -> String {
    problem::truncate(message.to_owned(), MAX_MESSAGE_BYTES)
}
