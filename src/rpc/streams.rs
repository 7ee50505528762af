//! The limits and channel numbers of the `StreamFrame` messages of exec, attach and port forwarding. The numbers match
//! Kubernetes' remote command protocol.

/// Maximum size of the data in one frame, in bytes.
pub const MAX_FRAME_BYTES: usize = 32 * 1024;

/// Stream channel for standard input, or forwarded bytes, sent to the node.
pub const STDIN: u32 = 0;
/// Stream channel for terminal size changes, sent to the node.
pub const RESIZE: u32 = 4;
/// Stream channel for standard output, or forwarded bytes, sent by the node.
pub const DATA: u32 = 1;
/// Stream channel for standard error, sent by the node.
pub const STDERR: u32 = 2;
/// Stream channel for the final status of the command, sent by the node.
pub const STATUS: u32 = 3;
