//! Remembers the pods of an OrderedReady StatefulSet that planned work has ended, between the deletion of such a pod
//! and the creation of the next. The status has no field for their ordinals, so they are in a condition's message.

use std::collections::BTreeSet;
use std::fmt;

/// The type of the condition.
pub const RECREATING: &str = "hactl.io/RecreatingPods";
/// Maximum number of ordinals in the message. The lowest come first.
pub const MAX_RECREATED_PODS: usize = 64;

/// The message of the [`RECREATING`] condition.
#[derive(Debug, PartialEq, Eq)]
pub struct RecreationMessage {
    /// The ordinals of the pods that are being recreated.
    pub ordinals: BTreeSet<usize>,
}

impl RecreationMessage {
    /// Reads the ordinals in a stored message, and ignores its other words.
    pub fn parse(text: &str) -> Self {
        Self { ordinals: text.split(' ').filter_map(|word| word.parse().ok()).collect() }
    }
}

impl fmt::Display for RecreationMessage {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str("Recreating the pods with the ordinals")?;
        for ordinal in self.ordinals.iter().take(MAX_RECREATED_PODS) {
            write!(out, " {ordinal}")?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_message_is_parsed_as_it_was_printed() {
        let message = RecreationMessage { ordinals: [10, 2].into() };
        assert_eq!(message.to_string(), "Recreating the pods with the ordinals 2 10");
        assert_eq!(RecreationMessage::parse(&message.to_string()), message);
    }

    #[test]
    fn only_the_lowest_ordinals_are_stored() {
        let message = RecreationMessage { ordinals: (0..=MAX_RECREATED_PODS).collect() };
        let stored = RecreationMessage::parse(&message.to_string());
        assert_eq!(stored.ordinals, BTreeSet::from_iter(0..MAX_RECREATED_PODS));
    }
}
