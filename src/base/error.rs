//! Formats errors for people.

use std::error::Error;

/// An error of any type that can be sent between threads.
pub type BoxError = Box<dyn Error + Send + Sync>;

/// Returns `error` and its sources, joined by `: `. Omits a source that the text before it already ends with.
pub fn chain(error: &dyn Error) -> String {
    let mut text = error.to_string();
    let mut source = error.source();

    while let Some(cause) = source {
        let message = cause.to_string();
        if !text.ends_with(&message) {
            text.push_str(": ");
            text.push_str(&message);
        }
        source = cause.source();
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, thiserror::Error)]
    #[error("{0}")]
    struct Context(&'static str, #[source] BoxError);

    #[test]
    fn each_cause_appears_once() {
        let write = Context("cannot write: disk full", "disk full".into());
        let start = Context("cannot start", write.into());
        assert_eq!(chain(&start), "cannot start: cannot write: disk full");
    }
}
