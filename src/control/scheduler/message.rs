//! Prints and parses the message of an unschedulable pod. As in Kubernetes, no field has its parts.

use std::fmt;

/// The reason in a message for a node that is cordoned.
pub(super) const CORDONED: &str = "node(s) were unschedulable";
/// What kube-scheduler writes between the result of its filters and that of preemption.
const SEPARATOR: &str = ". no new claims to deallocate, preemption: ";

/// The message of a false PodScheduled condition, and of a FailedScheduling Event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct UnschedulableMessage<'a> {
    /// Why no node fits, such as `0/1 nodes are available: 1 Insufficient cpu`.
    pub filters: &'a str,
    /// Why preemption does not help. It is `None` if the attempt has ended before preemption.
    pub preemption: Option<&'a str>,
}

impl<'a> UnschedulableMessage<'a> {
    /// Splits a message into its parts. Any other text, such as that of another scheduler, becomes `filters`.
    pub fn parse(text: &'a str) -> Self {
        match text.split_once(SEPARATOR) {
            Some((filters, preemption)) => Self { filters, preemption: Some(preemption) },
            None => Self { filters: text, preemption: None },
        }
    }

    /// Returns the first sentence, which names the obstacles.
    pub fn obstacles(self) -> &'a str {
        self.filters.split_once(". ").map_or(self.filters, |(first, _)| first)
    }

    /// Returns whether a cordon is among the obstacles.
    pub fn has_cordoned_node(self) -> bool {
        self.obstacles().contains(CORDONED)
    }

    /// Returns the message without the part about preemption, which is several times as long as the rest.
    pub fn without_preemption(self) -> String {
        match self.preemption {
            Some(_) => format!("{}.", self.filters),
            None => self.filters.to_owned(),
        }
    }
}

impl fmt::Display for UnschedulableMessage<'_> {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.preemption {
            Some(preemption) => write!(out, "{}{SEPARATOR}{preemption}", self.filters),
            None => out.write_str(self.filters),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_message_is_parsed_as_it_was_printed() {
        let filters = "0/1 nodes are available: 1 node(s) were unschedulable";
        let message = UnschedulableMessage { filters, preemption: Some("not eligible.") };
        let text = message.to_string();
        assert_eq!(text, format!("{filters}. no new claims to deallocate, preemption: not eligible."));
        assert_eq!(UnschedulableMessage::parse(&text), message);

        assert_eq!(message.obstacles(), filters);
        assert_eq!(message.without_preemption(), format!("{filters}."));
        assert!(message.has_cordoned_node());
    }

    #[test]
    fn another_text_stays_whole() {
        let text = "0/1 nodes are available: it belongs to another scheduler. not found";
        let message = UnschedulableMessage::parse(text);
        assert_eq!(message.to_string(), text);
        assert_eq!(message.without_preemption(), text);
        assert_eq!(message.obstacles(), "0/1 nodes are available: it belongs to another scheduler");
        assert!(!message.has_cordoned_node());
    }
}
