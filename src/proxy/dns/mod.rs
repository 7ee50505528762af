//! The name server of this node's pods. The wire format is hickory's.
//!
//! **Invariant:** a name of the cluster is answered from the view at once, whatever masters and other name servers do.

mod forwarder;
#[cfg(test)]
mod forwarder_tests;
mod resolv_conf;
#[cfg(test)]
mod tests;
mod upstream;
mod zone;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures::{SinkExt as _, StreamExt as _};
use hickory_proto::op::{Edns, Header, Message, MessageType, Metadata, OpCode, ResponseCode};
use hickory_proto::rr::{DNSClass, Name, RData, Record, RecordType};
use hickory_proto::serialize::binary::BinDecodable as _;
use rand::seq::SliceRandom as _;
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio_util::codec::LengthDelimitedCodec;

use crate::run::Shared;
use crate::view::View;
use upstream::Upstream;
use zone::{Found, TTL_S};

/// Passes every tunnel in one piece.
const DATAGRAM_MAX: u16 = 1232;
/// A compressed name, the type, the class, the TTL and the length.
const MIN_RECORD_BYTES: usize = 12;
const FORWARDED_MAX: usize = 1000;
const CONNECTIONS_MAX: usize = 512;
const IDLE_MAX: Duration = Duration::from_secs(10);
/// ExternalNames may name each other in a circle.
const ALIASES_MAX: usize = 8;

/// The name server's counts since they were last reported to `hactl run`, which exports them as metrics.
#[derive(Default)]
pub struct DnsCounters {
    pub queries: AtomicU64,
    pub upstream_failures: AtomicU64,
}

/// An answer, as far as the view has it.
struct Draft {
    message: Message,
    /// What others must be asked.
    open: Option<(Name, RecordType)>,
    datagram_max: u16,
}

impl Draft {
    /// `None` for what is no question.
    fn of(view: &View, bytes: &[u8]) -> Option<Self> {
        let asked = Header::from_bytes(bytes)
            .ok()
            .filter(|header| header.metadata.message_type == MessageType::Query)?
            .metadata;
        let mut draft = Self { message: Message::response(asked.id, asked.op_code), open: None, datagram_max: 512 };
        draft.message.metadata = Metadata::response_from_request(&asked);
        draft.message.metadata.recursion_available = true;
        draft.message.metadata.response_code = match Message::from_vec(bytes) {
            Ok(_) if asked.op_code != OpCode::Query => ResponseCode::NotImp,
            Ok(question) if question.queries.len() == 1 => draft.fill(view, question),
            _ => ResponseCode::FormErr,
        };
        Some(draft)
    }

    fn fill(&mut self, view: &View, question: Message) -> ResponseCode {
        if question.edns.is_some() {
            self.datagram_max = question.max_payload().min(DATAGRAM_MAX);
            self.message.edns.insert(Edns::new()).set_max_payload(DATAGRAM_MAX);
        }
        self.message.queries = question.queries;
        let query = &self.message.queries[0];
        let (mut name, kind) = (query.name().clone(), query.query_type());
        if query.query_class() != DNSClass::IN || matches!(kind, RecordType::AXFR | RecordType::IXFR) {
            return ResponseCode::Refused;
        }
        for _ in 0..ALIASES_MAX {
            let (mut records, code) = match zone::find(view, &name, kind) {
                Found::Records(records) => (records, ResponseCode::NoError),
                Found::NoSuchName => (Vec::new(), ResponseCode::NXDomain),
                Found::Elsewhere => {
                    self.open = Some((name, kind));
                    return ResponseCode::ServFail;
                }
            };
            records.shuffle(&mut rand::rng());
            self.message.metadata.authoritative = true;
            self.message.authorities.extend(records.is_empty().then(zone::authority).flatten());
            self.message
                .answers
                .extend(records.iter().map(|data| Record::from_rdata(name.clone(), TTL_S, data.clone())));
            match records.pop() {
                Some(RData::CNAME(alias)) if kind != RecordType::CNAME => name = alias.0,
                _ => return code,
            }
        }
        ResponseCode::ServFail
    }

    async fn complete(&mut self, upstream: &Upstream) {
        if let Some((name, kind)) = self.open.take() {
            self.message.metadata.response_code = upstream.ask(name, kind, &mut self.message).await;
        }
    }

    /// With as many records as fit: some resolvers never come back by TCP.
    fn datagram(mut self) -> Vec<u8> {
        let (bytes, limit) = (self.message.to_vec().unwrap_or_default(), usize::from(self.datagram_max));
        if bytes.len() <= limit {
            return bytes;
        }
        self.message.metadata.truncation = true;
        let answers = std::mem::take(&mut self.message.answers);
        let mut encode = |count: usize| {
            self.message.answers = answers[..count].to_vec();
            self.message.to_vec().unwrap_or_default()
        };
        // Sizes are not proportional to the count, because only the first names are compressed.
        let counts = Vec::from_iter(1..answers.len().min(limit / MIN_RECORD_BYTES));
        let fitting = counts.partition_point(|count| encode(*count).len() <= limit);
        encode(fitting)
    }
}

/// Serves until `shared.shutdown`. Queries that were already received are still answered.
pub async fn run(shared: Arc<Shared>, udp: UdpSocket, tcp: TcpListener) {
    let upstream = Arc::new(Upstream::new(shared.clone()));
    let streams = crate::sockets::serve(tcp, CONNECTIONS_MAX, |stream| {
        shared.draining.track_future(over_tcp(shared.clone(), upstream.clone(), stream))
    });
    tokio::join!(shared.shutdown.run_until_cancelled(streams), over_udp(&shared, &upstream, Arc::new(udp)));
}

/// A client whose answer is lost asks again.
async fn over_udp(shared: &Shared, upstream: &Arc<Upstream>, socket: Arc<UdpSocket>) {
    let (seats, mut stopped) = (crate::sockets::Seats::new(FORWARDED_MAX), std::pin::pin!(shared.shutdown.cancelled()));
    let mut bytes = [0; DATAGRAM_MAX as usize];
    loop {
        let received = tokio::select! {
            biased;
            () = &mut stopped => return,
            received = socket.recv_from(&mut bytes) => received,
        };
        let Ok((length, client)) = received else { continue };
        let Some(mut draft) = Draft::of(&shared.view.borrow(), &bytes[..length]) else { continue };
        shared.dns.queries.fetch_add(1, Ordering::Relaxed);
        if draft.open.is_some()
            && let Some(seat) = seats.take(client.ip())
        {
            let (upstream, socket) = (upstream.clone(), socket.clone());
            shared.draining.spawn(async move {
                draft.complete(&upstream).await;
                let _ = socket.send_to(&draft.datagram(), client).await;
                drop(seat);
            });
        } else {
            let _ = socket.send_to(&draft.datagram(), client).await;
        }
    }
}

async fn over_tcp(shared: Arc<Shared>, upstream: Arc<Upstream>, stream: TcpStream) -> Option<()> {
    let mut frames = LengthDelimitedCodec::builder().length_field_length(2).new_framed(stream);
    loop {
        let question = tokio::time::timeout(IDLE_MAX, frames.next()).await.ok()??.ok()?;
        let mut draft = Draft::of(&shared.view.borrow(), &question)?;
        shared.dns.queries.fetch_add(1, Ordering::Relaxed);
        draft.complete(&upstream).await;
        tokio::time::timeout(IDLE_MAX, frames.send(bytes::Bytes::from(draft.message.to_vec().ok()?)))
            .await
            .ok()?
            .ok()?;
        // The view of a replaced server no longer changes, so the client must reconnect to its successor.
        if shared.shutdown.is_cancelled() {
            return Some(());
        }
    }
}
