//! Turns a store's answer into one sentence that names the problem and the remedy.

use std::io;

use super::{
    address::{Address, Scheme},
    credentials::METADATA_IS_DISABLED,
};
use crate::error::Error;

/// The error in the body of a store's answer.
#[derive(Debug, serde::Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct Refusal {
    #[serde(default)]
    pub(super) code: String,
    #[serde(default)]
    pub(super) message: String,
}

/// What an error of `object_store` has only in its text.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct LibraryError {
    /// The HTTP status of the store's answer.
    pub(super) status: Option<u16>,
    /// The error code in the body of that answer.
    pub(super) code: Option<String>,
    /// The network has failed.
    pub(super) is_network: bool,
    /// The error is from a request or a search for credentials, which the library retries itself.
    pub(super) was_retried: bool,
    /// A deletion has found no object (Garage), or a real folder that is in use (Azure).
    pub(super) is_nothing_to_delete: bool,
}

impl LibraryError {
    pub(super) fn decode(error: &object_store::Error) -> Self {
        let text = chain(error);
        let between = |start, end| Some(text.split_once(start)?.1.split_once(end)?.0);
        Self {
            status: between("status code: ", " ").and_then(|status| status.parse().ok()),
            code: between("<Code>", "</Code>").map(Into::into),
            is_network: text.contains("HTTP error"),
            was_retried: text.contains("Error performing") || text.contains("credential"),
            is_nothing_to_delete: text.contains("NoSuchKey")
                || text.contains("DirectoryIsNotEmpty"),
        }
    }
}

const DENIED: &str = "these credentials have no permission to do that";

const READ: [&str; 3] = ["s3:GetObject", "storage.objects.get", "Storage Blob Data Reader"];

/// The right that each operation needs, by the verb that describes it: on S3, on Google, on Azure.
const RIGHTS: [(&str, [&str; 3]); 7] = [
    ("list", ["s3:ListBucket", "storage.objects.list", "Storage Blob Data Reader"]),
    ("read", READ),
    ("look for", READ),
    ("verify", READ),
    ("delete", ["s3:DeleteObject", "storage.objects.delete", "Storage Blob Data Contributor"]),
    (
        "end the upload",
        [
            "s3:AbortMultipartUpload",
            "storage.multipartUploads.abort",
            "Storage Blob Data Contributor",
        ],
    ),
    // All others create objects.
    ("", ["s3:PutObject", "storage.objects.create", "Storage Blob Data Contributor"]),
];

fn missing_right(address: &Address, action: &str) -> String {
    let right =
        RIGHTS.iter().find(|(verb, _)| action.starts_with(verb)).map_or("", |(_, rights)| {
            match address.scheme() {
                Scheme::S3 => rights[0],
                Scheme::Gcs => rights[1],
                Scheme::Azure => rights[2],
            }
        });
    format!("{DENIED}: allow {right} there (docs/guides/buckets.md has a complete policy)")
}

/// A problem that no retry fixes: texts by which it is recognized, our explanation, and whether the user
/// can fix it while the job runs.
struct Mistake(&'static [&'static str], &'static str, bool);

const MISTAKES: [Mistake; 9] = [
    Mistake(&[METADATA_IS_DISABLED], METADATA_IS_DISABLED, false),
    // Before the rights, because S3 answers with the same status.
    Mistake(
        &["InvalidObjectState", "BlobArchived"],
        "the store has archived the object: bring it back (`aws s3api restore-object`, `az storage blob \
         set-tier`), and keep lifecycle rules that archive away from the run",
        true,
    ),
    Mistake(
        &["ExpiredToken", "TokenRefreshRequired"],
        "the credentials have expired, and their source returns none that the store accepts: renew \
         them there",
        true,
    ),
    Mistake(
        &["token request", "169.254.169.254", "metadata.google.internal", "CredentialsNotFound"],
        "there are no credentials: neither the environment nor this machine's identity service has any",
        true,
    ),
    Mistake(
        &[
            "NoSuchBucket",
            "ContainerNotFound",
            "InvalidBucketName",
            "The specified bucket does not exist",
        ],
        "there is no such bucket: create it, or correct the address",
        false,
    ),
    Mistake(
        &["RequestTimeTooSkewed", "RequestExpired"],
        "this machine's clock is wrong by more than the store accepts: set it (NTP)",
        true,
    ),
    Mistake(
        &["InvalidAccessKeyId", "SignatureDoesNotMatch", "AuthenticationFailed", "InvalidToken"],
        "the store does not know these credentials: check the access key and its secret",
        true,
    ),
    Mistake(
        &["PermanentRedirect", "AuthorizationHeaderMalformed", "incorrectly configured region"],
        "the bucket is in another region: set aws_region (AWS_REGION) to the bucket's",
        false,
    ),
    Mistake(
        &[
            "AccessDenied",
            "Forbidden",
            "AuthorizationPermissionMismatch",
            "InsufficientAccountPermissions",
        ],
        DENIED,
        true,
    ),
];

const NO_RIGHT: Mistake = Mistake(&[], DENIED, true);

impl Mistake {
    fn error(&self, address: &Address, action: String) -> Error {
        let why = match self.1 {
            DENIED => missing_right(address, &action),
            other => other.into(),
        };
        let why = format!("{why} ({})", address.hint());
        if self.2 {
            // Not an invalid setting, because the user can fix the problem while the job runs.
            Error::Io {
                what: action,
                source: io::Error::new(io::ErrorKind::PermissionDenied, Answer(why)),
            }
        } else {
            Error::invalid(format!("could not {action}: {why}"))
        }
    }
}

/// Turns an error of the library into ours. `action` is a verb and its object, as in `write b/run/x`.
pub(super) fn explain(address: &Address, action: String, e: object_store::Error) -> Error {
    use object_store::Error as Theirs;
    let text = chain(&e);
    tracing::debug!("could not {action}: {text}");
    if let Some(mistake) = mistake(&text) {
        return mistake.error(address, action);
    }
    match e {
        Theirs::NotFound { .. } => Error::NotFound { what: action_object(&action) },
        Theirs::Unauthenticated { .. } | Theirs::PermissionDenied { .. } => {
            NO_RIGHT.error(address, action)
        }
        Theirs::UnknownConfigurationKey { key, .. } => {
            Error::invalid(format!("{key:?} is not a known option for {}", address.scheme()))
        }
        other => no_answer(action, plainly(chain(&other))),
    }
}

/// Same as [`explain`], for an answer to one of our own requests.
pub(super) fn refused(address: &Address, action: String, status: u16, refusal: &Refusal) -> Error {
    let Refusal { code, message } = refusal;
    let known = mistake(code).or_else(|| mistake(message));
    // The answer to a HEAD request has no body, so only the status is known.
    let known = known.or(matches!(status, 401 | 403).then_some(&NO_RIGHT));
    match (known, status) {
        (Some(mistake), _) => mistake.error(address, action),
        (None, 404) => Error::NotFound { what: action_object(&action) },
        (None, _) => {
            let text = format!("the store answered {status} {code} {message}");
            Error::Io { what: action, source: io::Error::other(Answer(text.trim_end().into())) }
        }
    }
}

/// The object of an operation: for `read b/run/x`, returns `b/run/x`.
fn action_object(action: &str) -> String {
    action.split_once(' ').map_or(action, |(_, object)| object).into()
}

fn mistake(text: &str) -> Option<&'static Mistake> {
    MISTAKES.iter().find(|Mistake(words, ..)| words.iter().any(|word| text.contains(word)))
}

/// An error with its causes. Leaves out causes that the text contains already.
pub(super) fn chain(e: &(dyn std::error::Error + 'static)) -> String {
    let mut text = e.to_string();
    let mut cause = e.source();
    while let Some(next) = cause {
        let more = next.to_string();
        if !text.contains(&more) {
            text.push_str(": ");
            text.push_str(&more);
        }
        cause = next.source();
    }
    text
}

#[derive(Debug)]
struct Answer(String);

impl std::fmt::Display for Answer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for Answer {}

/// Shortens the message if no server answers at the address. Other errors keep the library's words.
fn plainly(text: String) -> String {
    let nobody = [
        ("Connection refused", "nothing listens there"),
        ("dns error", "its host name cannot be resolved"),
    ];
    let known = nobody.iter().find(|(words, _)| text.contains(words));
    let Some((_, why)) = known else { return text };
    let url = text
        .split("://")
        .nth(1)
        .and_then(|rest| rest.split(['/', ' ']).next())
        .unwrap_or("the store");
    format!("{url} does not answer: {why}; check the endpoint")
}

/// The error for a request without an answer.
pub(super) fn no_answer(action: String, why: String) -> Error {
    Error::Io { what: action, source: io::Error::other(Answer(why)) }
}

#[cfg(test)]
mod tests {
    use std::{
        io::{BufRead, BufReader, Write},
        net::TcpListener,
    };

    use object_store::{ObjectStoreExt, RetryConfig, aws::AmazonS3Builder};

    use super::{super::runtime::wait, *};

    /// The library's error for a server that sends `answer` and closes the connection.
    fn error_for(answer: &'static str) -> LibraryError {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let store = AmazonS3Builder::new()
            .with_endpoint(format!("http://{}", listener.local_addr().unwrap()))
            .with_allow_http(true)
            .with_bucket_name("b")
            .with_access_key_id("key")
            .with_secret_access_key("secret")
            .with_retry(RetryConfig { max_retries: 0, ..RetryConfig::default() });
        let server = std::thread::spawn(move || {
            let (stream, _) = listener.accept().unwrap();
            BufReader::new(&stream).lines().find(|line| line.as_ref().unwrap().is_empty());
            (&stream).write_all(answer.as_bytes()).unwrap();
        });
        let error = wait(async { store.build()?.get(&"x".into()).await }).unwrap_err();
        server.join().unwrap();
        LibraryError::decode(&error)
    }

    #[test]
    fn status_and_code_are_found_in_the_librarys_errors() {
        let retried = || LibraryError { was_retried: true, ..LibraryError::default() };
        assert_eq!(
            error_for("HTTP/1.1 400 Bad Request\r\n\r\n<Error><Code>ExpiredToken</Code></Error>"),
            LibraryError { status: Some(400), code: Some("ExpiredToken".into()), ..retried() }
        );
        assert_eq!(
            error_for("HTTP/1.1 501 Not Implemented\r\n\r\n"),
            LibraryError { status: Some(501), ..retried() }
        );
        assert_eq!(error_for(""), LibraryError { is_network: true, ..retried() });
    }

    #[test]
    fn access_denied_error_names_the_missing_permission() {
        let refusal = Refusal { code: "AccessDenied".into(), message: String::new() };
        for (url, action, right) in [
            ("s3://b/run", "write b/run/x", "allow s3:PutObject there"),
            ("s3://b/run", "list s3://b/run", "allow s3:ListBucket there"),
            ("s3://b/run", "verify b/run/x", "allow s3:GetObject there"),
            ("gs://b/run", "delete b/run/x", "allow storage.objects.delete there"),
            ("az://b/run", "create b/run/x", "allow Storage Blob Data Contributor there"),
        ] {
            let address = url.parse().expect("address");
            let e = refused(&address, action.into(), 403, &refusal);
            assert!(e.chain().contains(right), "{}", e.chain());
        }
    }
}
