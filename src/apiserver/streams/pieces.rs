//! What is otherwise the body of an answer, as messages of a WebSocket: watches and logs, for clients in browsers.
//!
//! Not here: what is sent (`watch`, `verbs::log`). What the client says is passed over.
//!
//! **Invariant:** a piece is one message; one that is missing shows, because then the connection breaks instead of closing.

use axum::extract::ws::{Message, WebSocket};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use futures::{SinkExt, Stream, StreamExt};

use super::websocket::{self, PONG_EVERY};

/// Binary messages, or text of them in base64.
pub const BYTES: &[&str] = &["binary.k8s.io", BASE64];
const BASE64: &str = "base64.binary.k8s.io";

/// Bytes as a client wants them that speaks this protocol.
pub fn bytes(protocol: &str, bytes: Bytes) -> Message {
    if protocol == BASE64 { Message::Text(STANDARD.encode(bytes).into()) } else { Message::Binary(bytes) }
}

/// Whole lines as one message each.
pub fn lines(chunk: &Bytes) -> Vec<Message> {
    let lines = chunk.split_inclusive(|byte| *byte == b'\n').map(|line| chunk.slice_ref(line));
    lines.filter_map(|line| line.try_into().ok().map(Message::Text)).collect()
}

/// Until there are no more pieces, one fails, or the client has gone.
pub async fn send<E>(socket: WebSocket, pieces: impl Stream<Item = Result<Message, E>>) {
    let (mut to, mut from) = socket.split();
    let gone = async { while let Some(Ok(_)) = from.next().await {} };
    let sending = async {
        let mut pieces = std::pin::pin!(pieces);
        let mut silence = tokio::time::interval(PONG_EVERY);
        loop {
            // The next piece is polled while a pong waits for the client: it may have been granted a worker of the
            // pool.
            let pongs = async {
                silence.tick().await;
                while to.send(Message::Pong(Bytes::new())).await.is_ok() {
                    silence.tick().await;
                }
            };
            let piece = tokio::select! {
                piece = pieces.next() => piece,
                () = pongs => return false,
            };
            let sent = match piece {
                Some(Ok(message)) => to.send(message).await.is_ok(),
                Some(Err(_)) => false,
                None => return true,
            };
            if !sent {
                return false;
            }
        }
    };
    let all = tokio::select! {
        () = gone => false,
        all = sending => all,
    };
    if all {
        websocket::close(to, from).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_a_message_is() {
        let two = lines(&Bytes::from_static(b"{\"a\":1}\n{\"b\":2}\n"));
        assert_eq!(two, [Message::Text("{\"a\":1}\n".into()), Message::Text("{\"b\":2}\n".into())]);
        let said = Bytes::from_static(b"\xffhi");
        assert_eq!(bytes("base64.binary.k8s.io", said.clone()), Message::Text("/2hp".into()));
        assert_eq!(bytes("", said.clone()), Message::Binary(said));
    }
}
