//! The sample application. It responds to every HTTP request with its version and the pod's name, and writes an access
//! log.
//!
//! It listens on `PORT` (default 8080). It exits with `EXIT_CODE` (default 1) after `EXIT_AFTER` idle seconds, and with
//! 1 on a request for `/exit`. `/healthz` returns `ok`. A client that sends nothing delays no other.
#![no_std]
#![no_main]
#![no_builtins]
#![allow(dead_code)]

mod sys;

use sys::{call, nr};

const VERSION: &str = env!("HACTL_SAMPLE_VERSION");
const AF_INET: u8 = 2;
const AF_INET6: u8 = 10;
const SECOND_NS: i64 = 1_000_000_000;
/// Timeout for each read of a client's request.
const READ_TIMEOUT_NS: i64 = 2 * SECOND_NS;
/// Maximum number of connections whose request is incomplete. Further ones wait in the listen queue.
const MAX_CLIENTS: usize = 128;

/// A connection whose request is incomplete.
struct Client {
    file: i32,
    /// A `sockaddr_in` or `sockaddr_in6`.
    address: [u8; 28],
    time_left_ns: i64,
    length: usize,
    request: [u8; 2048],
}

/// It is not on the stack, so that unused entries take no memory.
static mut CLIENTS: [Client; MAX_CLIENTS] = unsafe { core::mem::zeroed() };

struct FixedSizeTextBuffer {
    bytes: [u8; 1024],
    length: usize,
}

impl FixedSizeTextBuffer {
    fn new() -> FixedSizeTextBuffer {
        FixedSizeTextBuffer { bytes: [0; 1024], length: 0 }
    }
    fn add(&mut self, text: &[u8]) -> &mut FixedSizeTextBuffer {
        for byte in text {
            if let Some(place) = self.bytes.get_mut(self.length) {
                *place = *byte;
                self.length += 1;
            }
        }
        self
    }
    fn number(&mut self, mut number: usize) -> &mut FixedSizeTextBuffer {
        let mut digits = [0_u8; 20];
        let mut at = digits.len();
        loop {
            at -= 1;
            if let Some(place) = digits.get_mut(at) {
                *place = b'0' + (number % 10) as u8;
            }
            number /= 10;
            if number == 0 || at == 0 {
                break;
            }
        }
        self.add(digits.get(at..).unwrap_or(&[]))
    }
    fn send(&self, file: usize) {
        let mut sent = 0;
        while sent < self.length {
            let wrote = call(nr::WRITE, file, self.bytes.as_ptr() as usize + sent, self.length - sent, 0, 0);
            if wrote <= 0 {
                return;
            }
            sent += wrote as usize;
        }
    }
}

fn fail(what: &str) -> ! {
    FixedSizeTextBuffer::new().add(b"sample: ").add(what.as_bytes()).add(b" failed\n").send(2);
    sys::exit(1)
}

/// Returns the decimal value of an environment variable. `name` includes the `=`.
fn number(environment: *const *const u8, name: &[u8]) -> Option<usize> {
    let mut entry = environment;
    loop {
        let text = unsafe { *entry };
        if text.is_null() {
            return None;
        }
        let mut at = 0;
        while at < name.len() && unsafe { *text.add(at) } == name[at] {
            at += 1;
        }
        if at == name.len() {
            let mut value = 0_usize;
            loop {
                let digit = unsafe { *text.add(at) };
                if !digit.is_ascii_digit() {
                    return Some(value);
                }
                value = value.wrapping_mul(10).wrapping_add(usize::from(digit - b'0'));
                at += 1;
            }
        }
        entry = unsafe { entry.add(1) };
    }
}

#[repr(C)]
struct PollFd {
    file: i32,
    events: i16,
    happened: i16,
}

/// Waits until a file descriptor is readable or the timeout expires, and returns the elapsed nanoseconds.
fn wait(polls: &mut [PollFd], timeout_ns: i64) -> i64 {
    // The kernel replaces this with the time that is left.
    let mut time = [timeout_ns / SECOND_NS, timeout_ns % SECOND_NS];
    call(nr::PPOLL, polls.as_mut_ptr() as usize, polls.len(), &raw mut time as usize, 0, 8);
    timeout_ns - (time[0] * SECOND_NS + time[1])
}

fn hostname(text: &mut FixedSizeTextBuffer) {
    let mut uts = [0_u8; 65 * 6];
    call(nr::UNAME, uts.as_mut_ptr() as usize, 0, 0, 0, 0);
    for byte in uts.iter().skip(65).take(65).take_while(|byte| **byte != 0) {
        text.add(&[*byte]);
    }
}

/// Appends the IP address of a socket address. An IPv6 address is not abbreviated.
fn add_address(text: &mut FixedSizeTextBuffer, address: &[u8; 28]) {
    match address {
        [AF_INET, _, _, _, a, b, c, d, ..] | [.., 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0xff, 0xff, a, b, c, d, _, _, _, _] => {
            for byte in [a, b, c] {
                text.number(usize::from(*byte)).add(b".");
            }
            text.number(usize::from(*d));
        }
        _ => {
            let digit = |value: u8| b"0123456789abcdef"[usize::from(value & 15)];
            for (at, byte) in address[8..24].iter().enumerate() {
                if at > 0 && at % 2 == 0 {
                    text.add(b":");
                }
                text.add(&[digit(byte >> 4), digit(*byte)]);
            }
        }
    }
}

impl Client {
    /// Takes the next connection of `listener`. If that fails, `file` is negative.
    fn accept(&mut self, listener: usize) {
        let mut size = 28_u32;
        self.file = call(nr::ACCEPT4, listener, &raw mut self.address as usize, &raw mut size as usize, 0, 0) as i32;
        self.time_left_ns = READ_TIMEOUT_NS;
        self.length = 0;
    }

    /// Reads once, and responds if the request is complete. Returns whether more is expected.
    fn read(&mut self) -> bool {
        let free = self.request.get_mut(self.length..).unwrap_or(&mut []);
        let got = call(nr::READ, self.file as usize, free.as_mut_ptr() as usize, free.len(), 0, 0);
        if got <= 0 {
            return false;
        }
        self.length += got as usize;
        self.time_left_ns = READ_TIMEOUT_NS;

        let read = self.request.get(..self.length).unwrap_or(&[]);
        let is_complete = self.length == self.request.len() || read.windows(4).any(|end| end == b"\r\n\r\n");
        if is_complete {
            respond(self.file as usize, read, &self.address);
        }
        !is_complete
    }
}

fn respond(client: usize, read: &[u8], from: &[u8; 28]) {
    let mut words = read.split(|byte| *byte == b' ' || *byte == b'\r');
    let method = words.next().unwrap_or(b"-");
    let path = words.next().unwrap_or(b"-");
    let mut page = FixedSizeTextBuffer::new();
    if path == b"/healthz" {
        page.add(b"ok\n");
    } else {
        page.add(b"hactl sample, version ").add(VERSION.as_bytes()).add(b", pod ");
        hostname(&mut page);
        page.add(b"\n");
    }
    let mut response = FixedSizeTextBuffer::new();
    response
        .add(b"HTTP/1.1 200 OK\r\nContent-Type: text/plain\r\nConnection: close\r\nContent-Length: ")
        .number(page.length)
        .add(b"\r\n\r\n");
    if method != b"HEAD" {
        response.add(page.bytes.get(..page.length).unwrap_or(&[]));
    }
    response.send(client);
    let mut log = FixedSizeTextBuffer::new();
    add_address(&mut log, from);
    log.add(b" ").add(method).add(b" ").add(path).add(b" 200\n").send(1);
    if path == b"/exit" {
        sys::exit(1);
    }
}

/// Listens on all addresses of both IP families, or only of IPv4 if the kernel lacks IPv6. Exits on an error.
fn listen(port: u16) -> usize {
    let mut family = AF_INET6;
    let mut listener = call(nr::SOCKET, usize::from(family), 1, 0, 0, 0);
    if listener < 0 {
        family = AF_INET;
        listener = call(nr::SOCKET, usize::from(family), 1, 0, 0, 0);
    }
    if listener < 0 {
        fail("socket");
    }

    let listener = listener as usize;
    let one = 1_i32;
    call(nr::SETSOCKOPT, listener, 1, 2, &raw const one as usize, 4);
    // `sockaddr_in6` and the shorter `sockaddr_in` both begin with the family and the port.
    let mut address = [0_u8; 28];
    address[0] = family;
    address[2..4].copy_from_slice(&port.to_be_bytes());
    if call(nr::BIND, listener, address.as_ptr() as usize, 28, 0, 0) < 0 || call(nr::LISTEN, listener, 128, 0, 0, 0) < 0
    {
        fail("listening");
    }
    listener
}

fn run(environment: *const *const u8) -> ! {
    let mask = sys::set_of(sys::SIGTERM) | sys::set_of(sys::SIGINT);
    sys::block(mask);
    let signals = call(nr::SIGNALFD4, usize::MAX, &raw const mask as usize, 8, 0, 0);
    let port = number(environment, b"PORT=").unwrap_or(8080) as u16;
    if signals < 0 {
        fail("signalfd");
    }
    let signals = signals as usize;
    let listener = listen(port);
    let mut hello = FixedSizeTextBuffer::new();
    hello
        .add(b"sample version ")
        .add(VERSION.as_bytes())
        .add(b" listening on port ")
        .number(usize::from(port))
        .add(b"\n")
        .send(1);

    let idle_seconds = number(environment, b"EXIT_AFTER=");
    serve(signals, listener, idle_seconds.map_or(i64::MAX, |seconds| (seconds as i64).saturating_mul(SECOND_NS)));
    sys::exit(number(environment, b"EXIT_CODE=").unwrap_or(1))
}

/// Serves clients until there has been none for `idle_timeout_ns`. Exits on a signal.
fn serve(signals: usize, listener: usize, idle_timeout_ns: i64) {
    // SAFETY: there is one thread, which calls this function once.
    let clients = unsafe { &mut *&raw mut CLIENTS };
    // The signals, the listener, and then each client. The kernel ignores a negative file descriptor.
    let mut polls = [const { PollFd { file: -1, events: 1, happened: 0 } }; 2 + MAX_CLIENTS];
    polls[0].file = signals as i32;
    loop {
        let has_capacity = polls[2..].iter().any(|poll| poll.file < 0);
        polls[1].file = if has_capacity { listener as i32 } else { -1 };
        let open = polls[2..].iter().zip(&*clients).filter(|(poll, _)| poll.file >= 0);
        let read_timeout_ns = open.map(|(_, client)| client.time_left_ns).min();

        let elapsed_ns = wait(&mut polls, read_timeout_ns.unwrap_or(idle_timeout_ns));
        if polls[0].happened != 0 {
            sys::exit(0);
        }
        let mut can_accept = polls[1].happened != 0;
        if !can_accept && read_timeout_ns.is_none() && elapsed_ns >= idle_timeout_ns {
            return;
        }

        for (poll, client) in polls[2..].iter_mut().zip(&mut *clients) {
            if poll.file >= 0 {
                client.time_left_ns -= elapsed_ns;
                let stays_open = if poll.happened != 0 { client.read() } else { client.time_left_ns > 0 };
                if !stays_open {
                    call(nr::CLOSE, poll.file as usize, 0, 0, 0, 0);
                    poll.file = -1;
                }
            } else if can_accept {
                can_accept = false;
                client.accept(listener);
                poll.file = client.file;
            }
        }
    }
}
