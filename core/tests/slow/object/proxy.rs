//! Something between a client and a server that does to a request what networks and busy servers do.

use std::{
    collections::BTreeSet,
    io::{BufRead, BufReader, Read, Write},
    net::{Shutdown, TcpListener, TcpStream},
    sync::{Arc, Mutex},
    time::Duration,
};

/// What becomes of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Behavior {
    /// It goes through.
    Passes,
    /// The server never sees it; the answer is this status, with this code in it.
    Refused(u16, &'static str),
    /// The connection is reset in the middle of its body.
    Reset,
    /// The server does it, and its answer is lost.
    AnswerLost,
    /// The answer's body breaks off in the middle.
    AnswerCut,
    /// One bit of its body is another when it arrives.
    Flipped,
    /// It waits before it goes through.
    Late(Duration),
    /// It goes through, and its answer has an ETag, which a double of a server forgot.
    Tagged,
}

/// A request as the proxy sees it.
#[derive(Clone, Debug)]
pub(crate) struct Request {
    pub(crate) method: String,
    pub(crate) target: String,
    /// Its headers, as they came.
    pub(crate) head: String,
    /// How many came before it.
    pub(crate) number: usize,
}

impl Request {
    /// One part of an upload in parts.
    pub(crate) fn is_part(&self) -> bool {
        self.method == "PUT" && self.target.contains("partNumber=")
    }

    /// Which part it is, if it is one.
    pub(crate) fn part_number(&self) -> Option<u32> {
        let (_, rest) = self.target.split_once("partNumber=").filter(|_| self.is_part())?;
        rest.split('&').next()?.parse().ok()
    }

    /// Whether it was signed with this key, in a header or in its URL.
    pub(crate) fn is_signed_by(&self, key: &str) -> bool {
        let url = format!("X-Amz-Credential={key}%2F");
        let header = format!("Credential={key}/");
        self.target.contains(&url) || self.head.contains(&header)
    }

    /// Whether it is to be done only where nothing has its name.
    pub(crate) fn is_conditional(&self) -> bool {
        self.head.to_ascii_lowercase().contains("if-none-match:")
    }

    /// Without headers that begin so.
    pub(crate) fn strip(&mut self, names: &[&str]) {
        let stays = |line: &&str| {
            let line = line.to_ascii_lowercase();
            !names.iter().any(|name| line.starts_with(name))
        };
        self.head = self.head.split_inclusive("\r\n").filter(stays).collect();
    }

    /// The end of one.
    pub(crate) fn is_complete(&self) -> bool {
        self.method == "POST" && self.target.contains("uploadId=")
    }

    /// The upload that it belongs to.
    fn upload_id(&self) -> Option<&str> {
        let (_, rest) = self.target.split_once("uploadId=")?;
        rest.split('&').next()
    }

    /// The CRC-32 that came with its body, as S3 writes it.
    fn crc32(&self) -> Option<&str> {
        let line = |line: &'_ str| line.to_ascii_lowercase().starts_with("x-amz-checksum-crc32:");
        let line = self.head.lines().find(|text| line(text))?;
        line.split_once(':').map(|(_, value)| value.trim())
    }

    /// The beginning of one.
    pub(crate) fn is_begin(&self) -> bool {
        self.method == "POST" && self.target.contains("uploads=")
    }
}

type Plan = dyn Fn(&mut Request) -> Behavior + Send + Sync;
/// What becomes of an answer that goes through.
type Change = dyn Fn(&Request, Vec<u8>) -> Vec<u8> + Send + Sync;

/// A proxy that listens; what it has seen is kept.
pub(crate) struct Proxy {
    pub(crate) port: u16,
    seen: Arc<Mutex<RequestLog>>,
}

#[derive(Debug, Default)]
struct RequestLog {
    all: Vec<Request>,
    /// Those that are not answered yet, nor given up.
    in_flight: BTreeSet<usize>,
    connections: usize,
}

impl RequestLog {
    /// Whether MinIO would complete an upload by this request: it wants the checksum that each part came with
    /// beside its ETag.
    fn is_good_completion(&self, request: &Request, body: &str) -> bool {
        body.split("<Part>").skip(1).all(|part| {
            let value = |name: &str| {
                let (_, rest) = part.split_once(&format!("<{name}>"))?;
                rest.split('<').next()
            };
            let number = value("PartNumber").and_then(|number| number.parse().ok());
            let is_it = |sent: &&Request| {
                sent.upload_id() == request.upload_id() && sent.part_number() == number
            };
            let sent = self.all.iter().rev().find(is_it);
            let crc = value("ChecksumCRC32");
            // What came another way is not known here.
            sent.map_or(crc.is_some(), |sent| sent.crc32() == crc)
        })
    }
}

/// A connection that ends.
struct Connection(Arc<Mutex<RequestLog>>, Option<usize>);

impl Drop for Connection {
    fn drop(&mut self) {
        let mut seen = self.0.lock().expect("lock");
        seen.connections -= 1;
        if let Some(number) = self.1 {
            seen.in_flight.remove(&number);
        }
    }
}

impl Proxy {
    /// In front of the server at `upstream`. Its threads end with the process.
    pub(crate) fn start(
        upstream: u16,
        plan: impl Fn(&Request) -> Behavior + Send + Sync + 'static,
    ) -> Self {
        Self::rewriting(upstream, move |request| plan(request))
    }

    /// The same where the plan may change what is asked for.
    pub(crate) fn rewriting(
        upstream: u16,
        plan: impl Fn(&mut Request) -> Behavior + Send + Sync + 'static,
    ) -> Self {
        Self::changing(upstream, plan, |_, answer| answer)
    }

    /// The same where answers may be changed, too.
    pub(crate) fn changing(
        upstream: u16,
        plan: impl Fn(&mut Request) -> Behavior + Send + Sync + 'static,
        change: impl Fn(&Request, Vec<u8>) -> Vec<u8> + Send + Sync + 'static,
    ) -> Self {
        let change: Arc<Change> = Arc::new(change);
        let listener = TcpListener::bind("127.0.0.1:0").expect("bind");
        let port = listener.local_addr().expect("address").port();
        let seen = Arc::<Mutex<RequestLog>>::default();
        let (plan, list): (Arc<Plan>, _) = (Arc::new(plan), seen.clone());
        std::thread::spawn(move || {
            for client in listener.incoming().flatten() {
                list.lock().expect("lock").connections += 1;
                let plan = plan.clone();
                let change = change.clone();
                let connection = Connection(list.clone(), None);
                // A client that goes away in the middle is what this is for.
                std::thread::spawn(move || {
                    serve(client, upstream, (&*plan, &*change), connection).ok()
                });
            }
        });
        Self { port, seen }
    }

    /// How many such requests came.
    pub(crate) fn count(&self, such: impl Fn(&Request) -> bool) -> usize {
        self.seen.lock().expect("lock").all.iter().filter(|request| such(request)).count()
    }

    /// Those that are on their way.
    pub(crate) fn in_flight(&self) -> Vec<Request> {
        let seen = self.seen.lock().expect("lock");
        seen.in_flight.iter().map(|number| seen.all[*number].clone()).collect()
    }

    /// The last so many, for people.
    pub(crate) fn last(&self, many: usize) -> String {
        let seen = self.seen.lock().expect("lock");
        let from = seen.all.len().saturating_sub(many);
        let line = |request: &Request| {
            // What follows is the signature.
            let end = request.target.find("X-Amz").unwrap_or(request.target.len());
            format!("{} {}\n", request.method, &request.target[..end])
        };
        seen.all[from..].iter().map(line).collect()
    }

    /// Waits until the server has done what processes that are dead now have asked for.
    pub(crate) fn settle(&self) {
        // Connections are taken in turn: when this one is, theirs were.
        let mut last = TcpStream::connect(("127.0.0.1", self.port)).expect("connect");
        last.shutdown(Shutdown::Write).expect("shutdown");
        let _ = last.read(&mut [0]);
        while self.seen.lock().expect("lock").connections > 0 {
            std::thread::sleep(Duration::from_millis(1));
        }
    }
}

#[test]
fn test_proxy_completes_uploads_like_minio() {
    let request = |method: &str, target: &str, head: &str| Request {
        method: method.into(),
        target: target.into(),
        head: head.into(),
        number: 0,
    };
    let part = request("PUT", "/b/k?partNumber=1&uploadId=u", "X-Amz-Checksum-CRC32: AAAAAA==\r\n");
    let seen = RequestLog { all: vec![part], ..RequestLog::default() };
    let complete = request("POST", "/b/k?uploadId=u", "");
    let is_good = |checksum: &str| {
        let body = format!("<Part><PartNumber>1</PartNumber><ETag>e</ETag>{checksum}</Part>");
        seen.is_good_completion(&complete, &body)
    };
    assert!(is_good("<ChecksumCRC32>AAAAAA==</ChecksumCRC32>"));
    assert!(!is_good("") && !is_good("<ChecksumCRC32>AAAAAQ==</ChecksumCRC32>"));
}

fn serve(
    client: TcpStream,
    upstream: u16,
    (plan, change): (&Plan, &Change),
    mut connection: Connection,
) -> std::io::Result<()> {
    let mut reader = BufReader::new(client.try_clone()?);
    let mut client = client;
    let mut head = String::new();
    let mut length = 0_usize;
    loop {
        let mut line = String::new();
        if reader.read_line(&mut line)? == 0 {
            return Ok(());
        }
        if line == "\r\n" {
            break;
        }
        if let Some((name, value)) = line.split_once(':') {
            match name.to_ascii_lowercase().as_str() {
                "content-length" => length = value.trim().parse().expect("a length"),
                "connection" => continue,
                _ => {}
            }
        }
        head += &line;
    }
    let mut words = head.splitn(3, ' ');
    let method = words.next().expect("method").into();
    let target = words.next().expect("target").into();
    let rest = words.next().expect("version").to_owned();
    let mut request = {
        let mut seen = connection.0.lock().expect("lock");
        let request = Request { method, target, head: rest, number: seen.all.len() };
        seen.all.push(request.clone());
        seen.in_flight.insert(request.number);
        request
    };
    connection.1 = Some(request.number);
    let behavior = plan(&mut request);
    if behavior == Behavior::Reset {
        let mut half = vec![0; length / 2];
        reader.read_exact(&mut half)?;
        // With nothing to linger for, closing resets.
        rustix::net::sockopt::set_socket_linger(&client, Some(Duration::ZERO))?;
        return Ok(());
    }
    let mut body = vec![0; length];
    reader.read_exact(&mut body)?;
    let is_good = || {
        let body = String::from_utf8_lossy(&body);
        connection.0.lock().expect("lock").is_good_completion(&request, &body)
    };
    let behavior = if request.is_complete() && !is_good() {
        Behavior::Refused(400, "InvalidPart")
    } else {
        behavior
    };
    if let Behavior::Refused(status, code) = behavior {
        let text = format!("<Error><Code>{code}</Code><Message>by the proxy</Message></Error>");
        let text = if request.method == "HEAD" { String::new() } else { text };
        let length = text.len();
        let head = format!(
            "HTTP/1.1 {status} No\r\nContent-Length: {length}\r\nConnection: close\r\n\r\n"
        );
        return client.write_all((head + &text).as_bytes());
    }
    if let Behavior::Late(by) = behavior {
        std::thread::sleep(by);
    }
    if behavior == Behavior::Flipped && !body.is_empty() {
        body[length / 3] ^= 1;
    }
    let mut server = TcpStream::connect(("127.0.0.1", upstream))?;
    let Request { method, target, head, .. } = &request;
    server.write_all(format!("{method} {target} {head}Connection: close\r\n\r\n").as_bytes())?;
    server.write_all(&body)?;
    let mut answer = Vec::new();
    server.read_to_end(&mut answer)?;
    let mut answer = change(&request, answer);
    match behavior {
        Behavior::AnswerLost => Ok(()),
        Behavior::AnswerCut => {
            let end = answer.windows(4).position(|four| four == b"\r\n\r\n").map_or(0, |at| at + 4);
            client.write_all(&answer[..end + (answer.len() - end) / 2])
        }
        Behavior::Tagged => {
            let line = answer.iter().position(|byte| *byte == b'\n').map_or(0, |at| at + 1);
            answer.splice(line..line, *b"ETag: \"-\"\r\n");
            client.write_all(&answer)
        }
        _ => client.write_all(&answer),
    }
}
