//! The HTTP client under `object_store`. It ends a request that makes no progress, however long others take.
//!
//! By itself, the library limits the time of a whole request, so a slow link never finishes a long one.

use std::{
    io,
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use async_trait::async_trait;
use http_body_util::BodyExt;
use object_store::{
    ClientConfigKey, ClientOptions, Error,
    client::{
        HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse,
        HttpService, ReqwestConnector,
    },
};
use tokio::time::timeout;

use super::{
    checked::{Checked, Checksum},
    s3_settings::is_true,
    upload::COMPLETED_WITHIN,
};
use crate::error::{Error as Ours, Result as OurResult};

/// Shorter bodies are in the socket's buffer at once, so there is nothing to watch.
const WATCHED_FROM: usize = 256 << 10;

/// Looks up a network setting. Our own HTTP client and the library's get the same ones.
pub(super) type SettingLookup<'a> = &'a dyn Fn(ClientConfigKey) -> Option<String>;

/// Creates clients that end a request after `stalled` without progress.
#[derive(Debug)]
pub(super) struct Connector {
    /// Certificates that are trusted besides the system's, as PEM.
    pub(super) authorities: Option<Vec<u8>>,
    pub(super) stalled: Duration,
    /// The checksum that uploads carry.
    pub(super) checksum: Option<Checksum>,
}

impl HttpConnector for Connector {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        let setting = |key| options.get_config_value(&key);
        let usual = ClientOptions::default();
        let is_usual = |key| setting(key) == usual.get_config_value(&key);
        let mut limited = options.clone();
        if is_usual(ClientConfigKey::Timeout) {
            limited = limited.with_timeout_disabled();
        }
        if is_usual(ClientConfigKey::ReadTimeout) {
            limited = limited.with_read_timeout(self.stalled);
        }
        let short = ReqwestConnector::default().connect(&limited)?;
        let long = client(&setting, self.authorities.as_deref())
            .map_err(|e| Error::Generic { store: "HTTP", source: Box::new(e) })?;
        let client = HttpClient::new(StallTimeoutClient { short, long, stalled: self.stalled });
        Ok(match self.checksum.clone() {
            Some(checksum) => HttpClient::new(Checked { client, checksum }),
            None => client,
        })
    }
}

#[derive(Debug)]
struct StallTimeoutClient {
    /// The library's client, which limits the time between two reads. It counts the time that a body takes on
    /// its way to the store as such a pause.
    short: HttpClient,
    /// For requests with long bodies. It has no limits.
    long: reqwest::Client,
    stalled: Duration,
}

#[async_trait]
impl HttpService for StallTimeoutClient {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let is_completion = completes_upload(&request);
        let limit = if is_completion { COMPLETED_WITHIN } else { self.stalled };
        if request.body().content_length() < WATCHED_FROM && !is_completion {
            return self.short.execute(request).await;
        }
        let (mut parts, body) = request.into_parts();
        // The counting wrapper hides the length, and stores refuse a body without one.
        parts.headers.entry(http::header::CONTENT_LENGTH).or_insert(body.content_length().into());
        let url = parts.uri.to_string().parse();
        let url = url.map_err(|e| HttpError::new(HttpErrorKind::Unknown, io::Error::other(e)))?;
        let taken = Arc::new(AtomicU64::new(0));
        let counter = taken.clone();
        let body = body.map_frame(move |block| {
            counter.fetch_add(1, Ordering::Relaxed);
            block
        });
        let mut request = reqwest::Request::new(parts.method, url);
        *request.headers_mut() = parts.headers;
        *request.body_mut() = Some(reqwest::Body::wrap(body));

        let mut answer = pin!(self.long.execute(request));
        let mut seen = 0;
        let answer = loop {
            match timeout(limit, &mut answer).await {
                Ok(answer) => break answer.map_err(failed)?,
                Err(_) => match taken.load(Ordering::Relaxed) {
                    now if now > seen => seen = now,
                    _ => return Err(has_stalled(limit)),
                },
            }
        };
        let (parts, body) = http::Response::from(answer).into_parts();
        let body = timeout(limit, body.collect()).await.map_err(|_| has_stalled(limit))?;
        Ok(HttpResponse::from_parts(parts, body.map_err(failed)?.to_bytes().into()))
    }
}

/// Whether the request makes the store join the parts of an upload, in the protocol of S3 or of Azure.
fn completes_upload(request: &HttpRequest) -> bool {
    let mut query = request.uri().query().unwrap_or_default().split('&');
    match *request.method() {
        http::Method::POST => query.any(|pair| pair.starts_with("uploadId=")),
        http::Method::PUT => query.any(|pair| pair == "comp=blocklist"),
        _ => false,
    }
}

fn has_stalled(limit: Duration) -> HttpError {
    let why = format!("no data was transferred to or from the store for {limit:?}");
    HttpError::new(HttpErrorKind::Timeout, io::Error::new(io::ErrorKind::TimedOut, why))
}

/// The library repeats requests after these errors.
fn failed(e: reqwest::Error) -> HttpError {
    let kind = if e.is_connect() { HttpErrorKind::Connect } else { HttpErrorKind::Interrupted };
    HttpError::new(kind, e.without_url())
}

/// Creates the HTTP client for streamed bodies, which the library's interface cannot send.
pub(super) fn client(
    setting: SettingLookup<'_>,
    authorities: Option<&[u8]>,
) -> OurResult<reqwest::Client> {
    let wrong = |e: reqwest::Error| {
        Ours::invalid(format!("invalid options for the bucket's HTTP client: {e}"))
    };
    let mut builder = reqwest::Client::builder()
        .http1_only() // Streams that share one HTTP/2 connection also share its bandwidth.
        .connect_timeout(Duration::from_secs(5))
        .user_agent(concat!("tierkeep/", env!("CARGO_PKG_VERSION")));
    if let Some(url) = setting(ClientConfigKey::ProxyUrl) {
        let mut proxy = reqwest::Proxy::all(url).map_err(wrong)?;
        if let Some(excludes) = setting(ClientConfigKey::ProxyExcludes) {
            proxy = proxy.no_proxy(reqwest::NoProxy::from_string(&excludes));
        }
        builder = builder.proxy(proxy);
    }
    let is_set = |key| setting(key).is_some_and(|value| is_true(&value));
    if is_set(ClientConfigKey::AllowInvalidCertificates) {
        builder = builder.tls_danger_accept_invalid_certs(true);
    }
    let of_proxy = setting(ClientConfigKey::ProxyCaCertificate).map(String::into_bytes);
    let mut trusted = Vec::new();
    for pem in authorities.into_iter().chain(of_proxy.as_deref()) {
        trusted.extend(reqwest::Certificate::from_pem_bundle(pem).map_err(wrong)?);
    }
    builder = if is_set(ClientConfigKey::NoSystemCertificates) {
        builder.tls_certs_only(trusted)
    } else {
        builder.tls_certs_merge(trusted)
    };
    builder.build().map_err(wrong)
}

#[cfg(test)]
mod tests {
    use std::{
        io::{Read, Write},
        net::TcpListener,
    };

    use object_store::PutPayload;

    use super::{
        super::runtime::{hands, wait},
        *,
    };
    use crate::util::clock::{Clock, SystemClock};

    /// Long enough that a busy machine does not look like a stalled store.
    const STALLED: Duration = Duration::from_secs(5);
    /// More than the buffers of two sockets take.
    const LEN: usize = 32 << 20;

    /// Sends a long body to a server that takes a part of it after each pause, up to `most` bytes.
    fn send(pause: Duration, most: usize) -> (Result<u16, HttpErrorKind>, Duration) {
        let listener = TcpListener::bind("127.0.0.1:0").expect("bind");
        let url = format!("http://{}/x", listener.local_addr().expect("address"));
        let (has_ended, ended) = std::sync::mpsc::channel::<()>();
        let server = std::thread::spawn(move || {
            let (mut socket, _) = listener.accept().expect("accept");
            let mut taken = 0;
            let mut block = vec![0; 1 << 20];
            while taken < most {
                SystemClock.pause(pause);
                match socket.read(&mut block) {
                    Ok(0) | Err(_) => return,
                    Ok(count) => taken += count,
                }
            }
            if taken < LEN {
                _ = ended.recv()
            } else {
                socket
                    .write_all(b"HTTP/1.1 201 Created\r\ncontent-length: 2\r\n\r\nok")
                    .expect("answer")
            }
        });
        hands();
        let connector = Connector { authorities: None, stalled: STALLED, checksum: None };
        let options = ClientOptions::new().with_allow_http(true);
        let client = connector.connect(&options).expect("connect");
        let blocks = vec![bytes::Bytes::from(vec![7; 256 << 10]); LEN / (256 << 10)];
        let payload = PutPayload::from_iter(blocks);
        let request = http::Request::put(url).body(payload.into()).expect("request");
        let begun = SystemClock.monotonic();
        let answer = wait(client.execute(request));
        let took = SystemClock.monotonic() - begun;
        drop(has_ended);
        server.join().expect("server");
        (answer.map(|answer| answer.status().as_u16()).map_err(|e| e.kind()), took)
    }

    #[test]
    fn completing_an_upload_has_a_longer_timeout_than_other_requests() {
        hands();
        let stalled = Duration::from_millis(10);
        let connector = Connector { authorities: None, stalled, checksum: None };
        let client =
            connector.connect(&ClientOptions::new().with_allow_http(true)).expect("connect");
        for (method, query) in [("POST", "uploadId=7"), ("PUT", "comp=blocklist")] {
            let listener = TcpListener::bind("127.0.0.1:0").expect("bind");
            let url = format!("http://{}/x?{query}", listener.local_addr().expect("address"));
            let server = std::thread::spawn(move || {
                let (mut socket, _) = listener.accept().expect("accept");
                let mut request = Vec::new();
                while !request.windows(5).any(|bytes| bytes == b"parts") {
                    let mut byte = [0];
                    socket.read_exact(&mut byte).expect("read");
                    request.extend(byte);
                }
                SystemClock.pause(20 * stalled);
                socket.write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n").expect("answer");
                String::from_utf8(request).expect("text")
            });
            let request = http::Request::builder().method(method).uri(url);
            let request = request.body("parts".to_owned().into()).expect("request");
            assert_eq!(wait(client.execute(request)).expect(query).status(), 200);
            assert!(server.join().expect("server").contains("content-length: 5"));
        }
    }

    #[test]
    fn request_times_out_only_if_it_stops_making_progress() {
        let (answer, took) = send(Duration::from_millis(200), LEN);
        assert_eq!(answer, Ok(201));
        assert!(took > STALLED, "the server was not slow: {took:?}");
        let (answer, _) = send(Duration::ZERO, 1 << 20);
        assert_eq!(answer, Err(HttpErrorKind::Timeout));
    }
}
