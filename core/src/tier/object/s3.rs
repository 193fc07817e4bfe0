//! S3's multipart protocol. This module builds the requests, and `object_store` signs them.
//!
//! The library cannot list the parts of an unfinished upload or the unfinished uploads of a bucket, cannot
//! stream a body, and computes checksums only from the bytes that it sends. Here, each part and the complete
//! object carry the CRC-32 that was taken when the state was copied, and the store compares it. So the store
//! accepts only the bytes that were saved, whatever happened to them on the way.
//!
//! The signature does not cover the body, because the checksum protects it: 0.12 instead of 0.62 CPU-s/GB.
//! It is in a header, because some buckets refuse signatures in URLs.

use std::{
    borrow::Cow,
    fmt,
    sync::{
        Arc, Once,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use async_trait::async_trait;
use base64::{Engine, prelude::BASE64_STANDARD};
use futures_util::stream;
use object_store::{
    CredentialProvider,
    aws::{AmazonS3, AwsAuthorizer},
    client::{HttpRequest, HttpRequestBody},
    path::Path,
    signer::{HeaderName, HeaderValue, Method, SignedUrlOptions, Signer},
};
use reqwest::{
    Response,
    header::{CONTENT_LENGTH, HeaderMap},
};
use serde::Deserialize;

use super::{
    checked::CONTENT_MD5,
    checksums::{Accepted, Checksums, Digest},
    credentials::Credentials,
    errors::Refusal,
    requests::{Body, Failure, Part, Stat, StoreProtocol, Tag, Unfinished, UploadedPart},
    s3_settings::Encryption,
    upload::COMPLETED_WITHIN,
};

/// The library returns a URL only with a signature in it, which is removed. So its length does not matter.
const SIGNED_FOR: Duration = Duration::from_secs(60);
/// The longest answer that is not a payload. A page of a listing has 1,000 entries.
const ANSWER_BYTES_MAX: u64 = 8 << 20;
/// How long an answer may take if the request has no body.
const ANSWER_WITHIN: Duration = Duration::from_secs(60);

const CRC32: HeaderName = HeaderName::from_static("x-amz-checksum-crc32");
const CHECKSUM_TYPE: HeaderName = HeaderName::from_static("x-amz-checksum-type");
const CHECKSUM_ALGORITHM: HeaderName = HeaderName::from_static("x-amz-checksum-algorithm");
const CHECKSUM_MODE: HeaderName = HeaderName::from_static("x-amz-checksum-mode");

/// What is known about the store.
#[derive(Debug)]
pub(super) struct StoreFeatures {
    pub(super) checksums: Accepted,
    pub(super) encryption: Encryption,
    /// The region that signatures name.
    pub(super) region: String,
    /// These credentials pay for the requests, not the bucket's owner.
    pub(super) pays: bool,
    /// The bucket is open to everybody, and there are no credentials.
    pub(super) is_unsigned: bool,
}

/// The protocol for one bucket.
pub(super) struct S3 {
    known: StoreFeatures,
    /// Reported that these credentials may not list unfinished uploads.
    cannot_list: Once,
    /// The store refuses to be asked for an object's checksum.
    refuses_mode: AtomicBool,
    signer: AmazonS3,
    /// The credentials for signatures.
    credentials: Arc<Credentials>,
    http: reqwest::Client,
}

impl fmt::Debug for S3 {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.signer)
    }
}

struct Request<'a> {
    method: Method,
    path: &'a Path,
    query: Vec<(&'static str, String)>,
    headers: Vec<(HeaderName, HeaderValue)>,
    body: RequestBody,
}

enum RequestBody {
    Nothing,
    /// The list of parts that completes an upload.
    Completion(String),
    Streamed(Body),
}

impl<'a> Request<'a> {
    fn new(method: Method, path: &'a Path) -> Self {
        Self { method, path, query: Vec::new(), headers: Vec::new(), body: RequestBody::Nothing }
    }

    fn query(mut self, name: &'static str, value: impl Into<String>) -> Self {
        self.query.push((name, value.into()));
        self
    }

    fn header(mut self, name: HeaderName, value: &str) -> Self {
        // The values are constants, numbers and base64, which are always valid in a header.
        if let Ok(value) = HeaderValue::from_str(value) {
            self.headers.push((name, value));
        }
        self
    }

    fn digest(self, digest: Digest) -> Self {
        match digest {
            Digest::Crc32(crc) => self.header(CRC32, &crc_text(crc)),
            Digest::Md5(md5) => self.header(CONTENT_MD5, &BASE64_STANDARD.encode(md5)),
        }
    }

    fn body(mut self, body: RequestBody) -> Self {
        self.body = body;
        self
    }
}

impl S3 {
    pub(super) fn new(
        signer: AmazonS3,
        credentials: Arc<Credentials>,
        http: reqwest::Client,
        known: StoreFeatures,
    ) -> Self {
        Self {
            known,
            cannot_list: Once::new(),
            refuses_mode: AtomicBool::new(false),
            signer,
            credentials,
            http,
        }
    }

    /// Sends a request. Returns the answer if it is a success. If the store rejected the credentials,
    /// renews them for the next request.
    async fn send(&self, request: Request<'_>) -> Result<Response, Failure> {
        let Request { method, path, query, mut headers, body } = request;
        let is_of_object = !path.as_ref().is_empty() && method != Method::DELETE;
        let creates = matches!(body, RequestBody::Streamed(_))
            && !query.iter().any(|(name, _)| *name == "uploadId")
            || query.iter().any(|(name, _)| *name == "uploads") && is_of_object;
        let encryption = &self.known.encryption;
        headers.extend(encryption.creates.iter().filter(|_| creates).cloned());
        headers.extend(encryption.always.iter().filter(|_| is_of_object).cloned());
        let used = self.credentials.count();
        let url = self.url(&method, path, query).await?;
        let headers = self.signed(&method, &url, headers).await?;
        let builder = self.http.request(method, url).headers(headers);
        let builder = match body {
            RequestBody::Nothing => builder.header(CONTENT_LENGTH, 0).timeout(ANSWER_WITHIN),
            RequestBody::Completion(text) => builder.body(text).timeout(COMPLETED_WITHIN),
            // No timeout here: whoever streams the body sees its progress and limits the time.
            RequestBody::Streamed(Body { len, blocks }) => {
                let blocks = stream::unfold(blocks, |mut blocks| async move {
                    blocks.recv().await.map(|block| (block, blocks))
                });
                builder.header(CONTENT_LENGTH, len).body(reqwest::Body::wrap_stream(blocks))
            }
        };
        let answer = builder.send().await.map_err(no_answer)?;
        let status = answer.status();
        if status.is_success() {
            return Ok(answer);
        }
        let text = text_of(answer).await.unwrap_or_default();
        let refused = Failure::Refused(status.as_u16(), refusal(&text));
        if refused.is_stale() {
            self.credentials.renew(used);
        }
        Err(refused)
    }
}

impl S3 {
    /// Sends bytes with their checksum. Fails if the store has ignored it; later requests then carry an MD5.
    async fn send_checked(
        &self,
        request: Request<'_>,
        body: Body,
        digest: Digest,
    ) -> Result<Response, Failure> {
        let answer = self.send(request.digest(digest).body(RequestBody::Streamed(body))).await?;
        if matches!(digest, Digest::Crc32(_)) && header(&answer, &CRC32).is_none() {
            self.known.checksums.learn(Checksums::Md5);
            return Err(Failure::Unchecked);
        }
        Ok(answer)
    }

    /// The URL of a request, without a signature.
    async fn url(
        &self,
        method: &Method,
        path: &Path,
        query: Vec<(&'static str, String)>,
    ) -> Result<String, Failure> {
        let options = SignedUrlOptions::default().with_query(query);
        let mut url =
            self.signer.signed_url_opts(method.clone(), path, SIGNED_FOR, &options).await?;
        let stays = |(name, _): &(Cow<'_, str>, Cow<'_, str>)| {
            !name.starts_with("X-Amz-") && name != "x-amz-request-payer"
        };
        let query: Vec<(String, String)> = url
            .query_pairs()
            .filter(stays)
            .map(|(name, value)| (name.into_owned(), value.into_owned()))
            .collect();
        url.query_pairs_mut().clear().extend_pairs(query);
        Ok(url.into())
    }

    /// Adds the header with the signature, and those that belong to it.
    async fn signed(
        &self,
        method: &Method,
        url: &str,
        headers: Vec<(HeaderName, HeaderValue)>,
    ) -> Result<HeaderMap, Failure> {
        let unusable =
            |e: &dyn fmt::Display| Failure::NoAnswer(format!("cannot sign a request: {e}"));
        let mut request = HttpRequest::new(HttpRequestBody::empty());
        *request.method_mut() = method.clone();
        *request.uri_mut() = url.parse().map_err(|e| unusable(&e))?;
        request.headers_mut().extend(headers);
        if !self.known.is_unsigned {
            let credential = self.credentials.get_credential().await?;
            AwsAuthorizer::new(&credential, "s3", &self.known.region)
                .with_sign_payload(false)
                .with_request_payer(self.known.pays)
                .try_authorize(&mut request, None)
                .map_err(|e| unusable(&e))?;
        }
        Ok(std::mem::take(request.headers_mut()))
    }

    /// Asks for an object's properties, and for its checksum if the store accepts that question.
    async fn head(&self, at: &Path) -> Result<Response, Failure> {
        let plain = || Request::new(Method::HEAD, at);
        let with_checksum = || plain().header(CHECKSUM_MODE, "ENABLED");
        if self.known.checksums.known() == Some(Checksums::Md5)
            || self.refuses_mode.load(Ordering::Relaxed)
        {
            return self.send(plain()).await;
        }
        match self.send(with_checksum()).await {
            Err(Failure::Refused(400 | 501, _)) => {}
            other => return other,
        }
        // The answer has no body. It may be about the header, or about credentials that have expired and are
        // renewed by now.
        let answer = self.send(plain()).await?;
        match self.send(with_checksum()).await {
            Err(Failure::Refused(400 | 501, _)) => {
                self.refuses_mode.store(true, Ordering::Relaxed);
                Ok(answer)
            }
            other => other,
        }
    }
}

/// Describes the error without the URL, which is long and says nothing new.
fn no_answer(e: reqwest::Error) -> Failure {
    use std::error::Error as _;
    let e = e.without_url();
    let mut text = e.to_string();
    let mut cause = e.source();
    while let Some(next) = cause {
        text = format!("{text}: {next}");
        cause = next.source();
    }
    Failure::NoAnswer(text)
}

async fn text_of(mut answer: Response) -> Result<String, Failure> {
    let mut bytes = Vec::new();
    while let Some(more) = answer.chunk().await.map_err(no_answer)? {
        bytes.extend_from_slice(&more);
        if bytes.len() as u64 > ANSWER_BYTES_MAX {
            return Err(Failure::NoAnswer("the store's answer is too long".into()));
        }
    }
    String::from_utf8(bytes)
        .map_err(|_| Failure::NoAnswer("the store's answer is not UTF-8".into()))
}

fn refusal(text: &str) -> Refusal {
    let nothing = || Refusal { code: String::new(), message: text.chars().take(200).collect() };
    quick_xml::de::from_str(text).unwrap_or_else(|_| nothing())
}

fn parsed<T: for<'a> Deserialize<'a>>(text: &str) -> Result<T, Failure> {
    let wrong = |e| Failure::NoAnswer(format!("the store's answer is not valid S3: {e}"));
    quick_xml::de::from_str(text).map_err(wrong)
}

/// Encodes a checksum as S3 does: base64 of the four bytes in big-endian order.
fn crc_text(crc: u32) -> String {
    BASE64_STANDARD.encode(crc.to_be_bytes())
}

fn crc_of(text: &str) -> Option<u32> {
    let bytes: [u8; 4] = BASE64_STANDARD.decode(text).ok()?.try_into().ok()?;
    Some(u32::from_be_bytes(bytes))
}

/// The request body that lists the parts of an object, each with its checksum. MinIO refuses parts without
/// one if the upload was begun with a checksum algorithm.
fn completion(parts: &[Part], checksums: Checksums) -> String {
    let part = |(number, Part { tag: Tag(tag), crc32 }): (u32, &Part)| {
        let tag = quick_xml::escape::escape(tag);
        let crc = match checksums {
            Checksums::FullObject | Checksums::Parts => {
                format!("<ChecksumCRC32>{}</ChecksumCRC32>", crc_text(*crc32))
            }
            Checksums::Md5 => String::new(),
        };
        format!("<Part><PartNumber>{number}</PartNumber><ETag>{tag}</ETag>{crc}</Part>")
    };
    let parts: String = (1..).zip(parts).map(part).collect();
    format!("<CompleteMultipartUpload>{parts}</CompleteMultipartUpload>")
}

fn header(answer: &Response, name: &HeaderName) -> Option<String> {
    answer.headers().get(name)?.to_str().ok().map(str::to_owned)
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct CreatedUpload {
    upload_id: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct PartsPage {
    #[serde(default)]
    is_truncated: bool,
    next_part_number_marker: Option<String>,
    #[serde(default, rename = "Part")]
    parts: Vec<PartLine>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct PartLine {
    part_number: u32,
    size: u64,
    #[serde(rename = "ETag")]
    tag: String,
    #[serde(rename = "ChecksumCRC32")]
    crc32: Option<String>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct UploadsPage {
    #[serde(default)]
    is_truncated: bool,
    next_key_marker: Option<String>,
    next_upload_id_marker: Option<String>,
    #[serde(default, rename = "Upload")]
    uploads: Vec<UploadLine>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct UploadLine {
    key: String,
    upload_id: String,
}

#[async_trait]
impl StoreProtocol for S3 {
    fn checksums(&self) -> &Accepted {
        &self.known.checksums
    }

    async fn put(&self, to: &Path, body: Body, digest: Digest) -> Result<(), Failure> {
        self.send_checked(Request::new(Method::PUT, to), body, digest).await.map(drop)
    }

    async fn begin(&self, to: &Path, checksums: Checksums) -> Result<String, Failure> {
        let mut request = Request::new(Method::POST, to).query("uploads", "");
        if checksums != Checksums::Md5 {
            request = request.header(CHECKSUM_ALGORITHM, "CRC32");
        }
        if checksums == Checksums::FullObject {
            request = request.header(CHECKSUM_TYPE, "FULL_OBJECT");
        }
        let begun: CreatedUpload = parsed(&text_of(self.send(request).await?).await?)?;
        Ok(begun.upload_id)
    }

    async fn part(
        &self,
        to: &Path,
        id: &str,
        index: u32,
        body: Body,
        digest: Digest,
    ) -> Result<Tag, Failure> {
        let request = Request::new(Method::PUT, to)
            .query("partNumber", (index + 1).to_string())
            .query("uploadId", id);
        let answer = self.send_checked(request, body, digest).await?;
        let tag = header(&answer, &reqwest::header::ETAG);
        tag.map(Tag)
            .ok_or_else(|| Failure::NoAnswer("the store returned no ETag for a part".into()))
    }

    async fn complete(
        &self,
        to: &Path,
        id: &str,
        parts: Vec<Part>,
        crc: u32,
        checksums: Checksums,
    ) -> Result<(), Failure> {
        let mut request = Request::new(Method::POST, to).query("uploadId", id);
        if checksums == Checksums::FullObject {
            request = request.header(CRC32, &crc_text(crc)).header(CHECKSUM_TYPE, "FULL_OBJECT");
        }
        let request = request.body(RequestBody::Completion(completion(&parts, checksums)));
        let answer = self.send(request).await?;
        let status = answer.status().as_u16();
        // The store may answer a long completion with status 200 at once, and report an
        // error in the body later.
        let text = text_of(answer).await?;
        if text.contains("<Error") {
            return Err(Failure::Refused(if status == 200 { 500 } else { status }, refusal(&text)));
        }
        Ok(())
    }

    async fn stat(&self, at: &Path) -> Result<Option<Stat>, Failure> {
        let answer = match self.head(at).await {
            Err(Failure::Refused(404, _)) => return Ok(None),
            other => other?,
        };
        let len = header(&answer, &CONTENT_LENGTH).and_then(|text| text.parse().ok());
        let len = len.ok_or_else(|| {
            Failure::NoAnswer("the store did not return the object's size".into())
        })?;
        // A composite checksum is a checksum of the parts' checksums, which cannot be compared with ours.
        let composite = header(&answer, &CHECKSUM_TYPE).is_some_and(|kind| kind == "COMPOSITE");
        let crc32 = header(&answer, &CRC32).filter(|_| !composite).as_deref().and_then(crc_of);
        Ok(Some(Stat { len, crc32 }))
    }

    async fn unfinished(&self, below: &Path) -> Result<Option<Vec<Unfinished>>, Failure> {
        let mut found = Vec::new();
        let mut key = String::new();
        let mut id = String::new();
        loop {
            let root = Path::ROOT;
            let mut request = Request::new(Method::GET, &root)
                .query("uploads", "")
                .query("prefix", below.as_ref())
                .query("max-uploads", "1000");
            if !key.is_empty() {
                request = request.query("key-marker", &*key).query("upload-id-marker", &*id);
            }
            let answer = match self.send(request).await {
                Err(e) if e.is_denied() => {
                    self.cannot_list.call_once(|| {
                        tracing::warn!(
                            "{}: these credentials may not list unfinished uploads \
                             (s3:ListBucketMultipartUploads), so an upload that a dead process left is \
                             neither continued nor removed: allow it, or let a lifecycle rule of the \
                             bucket remove them",
                            self.signer
                        );
                    });
                    return Ok(None);
                }
                other => other?,
            };
            let page: UploadsPage = parsed(&text_of(answer).await?)?;
            let before = (key.clone(), id.clone());
            for line in page.uploads {
                let wrong = |e| {
                    Failure::NoAnswer(format!(
                        "the store returned an invalid key, {:?}: {e}",
                        line.key
                    ))
                };
                found.push(Unfinished {
                    to: Path::parse(&line.key).map_err(wrong)?,
                    id: line.upload_id,
                });
            }
            (key, id) = (
                page.next_key_marker.unwrap_or_default(),
                page.next_upload_id_marker.unwrap_or_default(),
            );
            if !page.is_truncated {
                return Ok(Some(found));
            }
            if (&key, &id) == (&before.0, &before.1) || key.is_empty() {
                return Err(Failure::NoAnswer("the store's list of uploads does not end".into()));
            }
        }
    }

    async fn parts(&self, to: &Path, id: &str) -> Result<Vec<UploadedPart>, Failure> {
        let mut found: Vec<UploadedPart> = Vec::new();
        loop {
            let mut request = Request::new(Method::GET, to).query("uploadId", id);
            if let Some(last) = found.last() {
                request = request.query("part-number-marker", (last.index + 1).to_string());
            }
            let page: PartsPage = parsed(&text_of(self.send(request).await?).await?)?;
            let more = page.is_truncated && page.next_part_number_marker.is_some();
            let before = found.last().map(|last| last.index);
            for line in page.parts {
                let Some(index) = line.part_number.checked_sub(1) else { continue };
                if before.is_none_or(|before| index > before) {
                    let crc32 = line.crc32.as_deref().and_then(crc_of);
                    found.push(UploadedPart { index, len: line.size, tag: Tag(line.tag), crc32 });
                }
            }
            if !more || found.last().map(|last| last.index) == before {
                return Ok(found);
            }
        }
    }

    async fn abort(&self, to: &Path, id: &str) -> Result<(), Failure> {
        match self.send(Request::new(Method::DELETE, to).query("uploadId", id)).await {
            Err(e) if e.is_no_such_upload() => Ok(()),
            other => other.map(drop),
        }
    }
}
