//! Counts and logs the requests of one worker, for the next [`Report`].

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use http::header::{HOST, USER_AGENT};
use http::request::Parts;
use http::{HeaderValue, StatusCode};
use parking_lot::Mutex;
use rpc::pb;
use serde_json::{Value, json};

use crate::protocol::{Report, Responses};
use crate::reply::LocalReply;
use crate::table::{Endpoint, Rule};
use crate::telemetry::Telemetry;

/// Maximum number of combinations of rule, pod and status that a worker counts for one report.
const MAX_SERIES: usize = 4096;
/// nginx's status for a request whose client has left.
const CLIENT_CLOSED: u16 = 499;

/// The request's part of a line of the access log. It has no query, because that often holds a token.
pub struct AccessEntry(Box<Value>);

impl AccessEntry {
    /// Describes a request, which may be malformed.
    pub fn new(head: &Parts, client: IpAddr) -> Self {
        let header = |name| String::from_utf8_lossy(head.headers.get(name).map_or(&[][..], HeaderValue::as_bytes));
        let host = head.uri.host().map_or_else(|| header(HOST), Cow::from);
        Self(Box::new(json!({
            "time": format!("{:.3}", jiff::Timestamp::now()),
            "client": client,
            "method": format!("{:.32}", head.method.as_str()),
            "host": format!("{host:.256}"),
            "path": format!("{:.1024}", head.uri.path()),
            "protocol": format!("{:?}", head.version),
            "userAgent": format!("{:.256}", header(USER_AGENT)),
        })))
    }

    /// Describes a TLS connection that is passed through.
    pub fn passthrough(server_name: &str, client: IpAddr) -> Self {
        let time = format!("{:.3}", jiff::Timestamp::now());
        Self(Box::new(json!({ "time": time, "client": client, "host": server_name, "protocol": "TLS" })))
    }
}

/// What is counted and logged about one request.
pub struct Record {
    /// The matching rule.
    pub rule: Option<Arc<Rule>>,
    /// The index of the chosen one among the route's weighted backends.
    pub backend: usize,
    /// The pod to which the request was last sent.
    pub endpoint: Option<Arc<Endpoint>>,
    /// Whether it has passed the filters, so that it counts as traffic of the Service.
    pub is_forwarded: bool,
    /// Whether it is the first of its connection.
    pub is_first: bool,
    /// The bytes of the request's body and of the response's.
    pub bytes: [u64; 2],
    /// Why it failed.
    pub error: Option<Cow<'static, str>>,
    /// The reason of an Event, if the route's owner must know of the error.
    pub reason: Option<&'static str>,
    /// Its line of the access log, if that is on.
    pub entry: Option<AccessEntry>,
    /// The tokens of the concurrency limits that it counts against.
    pub slots: Vec<Arc<()>>,
    started: Instant,
    /// The status, and the time until it was known.
    response: Option<(u16, Duration)>,
    /// The part of `bytes` that has been counted. `None` until the response has been.
    counted: Option<[u64; 2]>,
}

impl Record {
    /// Begins the record of a request that arrives now.
    pub fn new() -> Self {
        Self {
            rule: None,
            backend: 0,
            endpoint: None,
            is_forwarded: false,
            is_first: false,
            bytes: [0; 2],
            error: None,
            reason: None,
            entry: None,
            slots: Vec::new(),
            started: Instant::now(),
            response: None,
            counted: None,
        }
    }

    /// Records that the response begins, unless it has already. Returns its status.
    pub fn set_status(&mut self, status: u16) -> u16 {
        self.response.get_or_insert_with(|| (status, self.started.elapsed())).0
    }

    /// Records a response of the edge itself, and its cause if it is an error.
    pub fn set_reply(&mut self, reply: &LocalReply) {
        if self.set_status(reply.status.as_u16()) < 400 {
            return;
        }
        self.error = Some(reply.message.into());
        if let Some((reason, cause)) = &reply.cause {
            self.reason = Some(reason);
            self.error = Some(cause.clone().into());
        }
    }

    /// Returns whether the response has begun.
    pub fn has_response(&self) -> bool {
        self.response.is_some()
    }
}

/// Identifies a [`Series`]. Its rule and endpoint are given by their addresses, which it keeps allocated.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct SeriesKey {
    rule: Option<usize>,
    backend: usize,
    endpoint: Option<usize>,
    status: u16,
    is_forwarded: bool,
}

struct Series {
    rule: Option<Arc<Rule>>,
    endpoint: Option<Arc<Endpoint>>,
    flow: pb::Flow,
}

/// The counts of one worker.
#[derive(Default)]
pub struct Counts(BTreeMap<SeriesKey, Series>);

impl Counts {
    /// Adds the counts to a report.
    pub fn add_to(self, report: &mut Report) {
        for (key, Series { rule, endpoint, mut flow }) in self.0 {
            let mut responses = Responses {
                status: key.status.into(),
                count: flow.requests,
                latency_us: flow.latency_us,
                ..Default::default()
            };
            if let Some(rule) = &rule {
                responses.route = rule.route.key.clone();
                responses.host = rule.model.host.clone();
                responses.path = format!("{:.128}", rule.model.path.text());
            }
            if let Some(rule) = rule.filter(|_| key.is_forwarded)
                && let Ok((service, _)) = rule.target(key.backend)
                && let Some((namespace, name)) = service.split_once('/')
            {
                if rule.route.is_passthrough() {
                    flow = pb::Flow { requests: 0, errors: 0, latency_us: 0, ..flow };
                }
                let pod = endpoint.map(|endpoint| endpoint.pod.clone()).unwrap_or_default();
                report.flows.push(pb::Flow { namespace: namespace.into(), service: name.into(), pod, ..flow });
            }
            report.responses.push(responses);
        }
    }
}

/// Counts the requests of one worker.
pub struct Counter {
    telemetry: Arc<Telemetry>,
    counts: Mutex<Counts>,
}

impl Counter {
    /// Creates a counter that reports problems and the access log to `telemetry`.
    pub fn new(telemetry: Arc<Telemetry>) -> Self {
        Self { telemetry, counts: Mutex::default() }
    }

    /// Returns the counts since the previous call.
    pub fn take(&self) -> Counts {
        std::mem::take(&mut self.counts.lock())
    }

    /// Counts what is new in the record of a request whose response has begun.
    pub fn add(&self, record: &mut Record) {
        let Some((status, latency)) = record.response else { return };
        let counted = record.counted.replace(record.bytes);
        if counted == Some(record.bytes) {
            return;
        }

        let Counts(counts) = &mut *self.counts.lock();
        match counts.len() {
            0 => self.telemetry.report_soon(),
            MAX_SERIES.. => return,
            count if count == MAX_SERIES / 2 => self.telemetry.report_now(),
            _ => {}
        }
        let key = SeriesKey {
            rule: record.rule.as_ref().map(|rule| Arc::as_ptr(rule).addr()),
            backend: record.backend,
            endpoint: record.endpoint.as_ref().map(|endpoint| Arc::as_ptr(endpoint).addr()),
            status,
            is_forwarded: record.is_forwarded,
        };
        let new = || Series { rule: record.rule.clone(), endpoint: record.endpoint.clone(), flow: pb::Flow::default() };
        let flow = &mut counts.entry(key).or_insert_with(new).flow;

        let [received, sent] = counted.unwrap_or_default();
        flow.received_bytes += record.bytes[0] - received;
        flow.sent_bytes += record.bytes[1] - sent;
        if counted.is_none() {
            flow.requests += 1;
            flow.errors += u64::from(status >= StatusCode::INTERNAL_SERVER_ERROR.as_u16());
            flow.connections += u64::from(record.is_first);
            flow.latency_us += latency.as_micros() as u64;
        }
    }

    /// Counts a request that was not admitted.
    pub fn add_rejected(&self) {
        let mut record = Record::new();
        record.set_status(StatusCode::SERVICE_UNAVAILABLE.as_u16());
        self.add(&mut record);
    }

    /// Counts, reports and logs a request that has ended.
    pub fn finish(&self, record: &mut Record) {
        let status = record.set_status(CLIENT_CLOSED);
        self.add(record);

        let Record { rule, endpoint, error, .. } = &*record;
        if let (Some(rule), Some(reason), Some(error)) = (rule, record.reason, error) {
            let pod = endpoint.as_ref().map(|endpoint| format!(" ({endpoint})")).unwrap_or_default();
            self.telemetry.problem(&rule.route.key, reason, format!("status {status} for {rule}: {error}{pod}"));
        }

        let Some(AccessEntry(mut line)) = record.entry.take() else { return };
        line["status"] = status.into();
        line["durationMs"] = (record.started.elapsed().as_millis() as u64).into();
        line["receivedBytes"] = record.bytes[0].into();
        line["sentBytes"] = record.bytes[1].into();
        line["route"] = record.rule.as_ref().map(|rule| rule.route.key.as_str()).into();
        line["pod"] = record.endpoint.as_ref().map(|endpoint| endpoint.pod.as_str()).into();
        line["error"] = record.error.take().into();
        self.telemetry.log(&line);
    }
}
