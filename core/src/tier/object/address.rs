//! The address of a bucket: a URL, and options with the names that `object_store` uses.
//!
//! ```text
//! s3://bucket/prefix/run     AWS_* in the environment, options such as aws_endpoint, profiles in ~/.aws
//! gs://bucket/prefix/run     GOOGLE_*
//! az://container/prefix/run  AZURE_*
//! ```
//!
//! Whatever a user names as a run goes through [`parse`], also from Python.

use std::{collections::BTreeMap, fmt, path::PathBuf, str::FromStr};

use object_store::path::Path;

use crate::{
    error::{Error, Result},
    format::paths::ATTEMPTS,
    util,
};

/// Options with the names that `object_store` uses, such as `aws_endpoint`.
pub type Options = BTreeMap<String, String>;

/// The protocol of a store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Scheme {
    /// Amazon S3, and compatible stores.
    S3,
    /// Google Cloud Storage.
    Gcs,
    /// Azure Blob Storage.
    Azure,
}

impl Scheme {
    fn named(name: &str) -> Option<Self> {
        match name {
            "s3" | "s3a" => Some(Self::S3),
            "gs" | "gcs" => Some(Self::Gcs),
            "az" | "azure" => Some(Self::Azure),
            _ => None,
        }
    }
}

impl fmt::Display for Scheme {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::S3 => "s3",
            Self::Gcs => "gs",
            Self::Azure => "az",
        })
    }
}

/// A bucket and a prefix in it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Address {
    scheme: Scheme,
    bucket: String,
    prefix: Path,
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}://{}", self.scheme, self.bucket)?;
        if self.prefix.is_root() { Ok(()) } else { write!(f, "/{}", self.prefix) }
    }
}

/// Whether this is a URL, such as `s3://...`, and not a directory.
#[must_use]
pub fn is_url(text: &str) -> bool {
    text.split_once("://").is_some_and(|(scheme, _)| {
        !scheme.is_empty() && scheme.bytes().all(|b| b.is_ascii_alphanumeric())
    })
}

/// Reads a URL or a path as a user has typed it. A URL gets its one spelling, and a path its home directory.
///
/// # Errors
/// The text is a mistyped URL, or there is no home directory.
pub fn parse(given: impl AsRef<std::path::Path>) -> Result<PathBuf> {
    let given = given.as_ref();
    if let Some(url) = given.to_str().filter(|text| is_url(text)) {
        if folder_of(url).is_none() && may_have_credentials(url) {
            return Err(Error::invalid(
                "a URL with a user or a query is not a valid address: it may have only a bucket and a \
                 path. Give credentials in the store's variables or options",
            ));
        }
        return Ok(normalized(url).into());
    }
    if let Some(mistake) = mistake_in(given) {
        let has_data = given.is_file() || given.join(ATTEMPTS).is_dir();
        if !has_data {
            return Err(Error::invalid(format!("{given:?} is not a valid address: {mistake}")));
        }
        // An earlier release has stored it there.
        let path = util::parse::absolute_path(given)?;
        tracing::warn!(
            "{} is on this machine and not in a bucket, because its URL was mistyped. `tierkeep \
             restore --to URL` uploads a run",
            PathBuf::from_iter(path.components()).display()
        );
    }
    util::parse::path(given)
}

/// Such a URL is not repeated in a message.
fn may_have_credentials(url: &str) -> bool {
    let bucket = url.split('/').nth(2).unwrap_or_default();
    // A secret key may contain a slash.
    let has_user = bucket.contains(':') && url.contains('@');
    has_user || url.contains('?')
}

/// As [`parse`], for a `setting` that must be on this machine.
pub fn parse_local(setting: &str, given: &std::path::Path) -> Result<PathBuf> {
    if given.to_str().is_some_and(is_url) {
        let url = given.display();
        return Err(Error::invalid(format!("{setting} is the URL {url}: give a local path")));
    }
    parse(given)
}

/// The URL with the usual name of its scheme, and without a slash at the end.
pub(crate) fn normalized(url: &str) -> String {
    let Some((name, rest)) = url.split_once("://") else { return url.into() };
    let scheme = Scheme::named(name).map_or(name.into(), |scheme| scheme.to_string());
    format!("{scheme}://{}", rest.trim_end_matches('/'))
}

/// What is wrong with a path that begins like a URL. Only its beginning counts, because sweeps name folders
/// after their arguments, which may be URLs.
fn mistake_in(path: &std::path::Path) -> Option<String> {
    // A script may have made its URL absolute.
    let working_dir = std::env::current_dir().unwrap_or_default();
    let below = path.strip_prefix(working_dir).or_else(|_| path.strip_prefix(".")).ok();
    let text = below.unwrap_or(path).to_string_lossy();
    let bare = text.trim_start_matches(|c: char| c.is_whitespace() || "\"'`“‘\u{feff}".contains(c));
    let (scheme, rest) = bare.split_at(bare.find([':', ';', '/', '='])?);
    let scheme = scheme.to_ascii_lowercase();
    if rest.starts_with("://") {
        return Some(
            "a URL must begin with s3://, gs://, az:// or file://, without quotes or spaces".into(),
        );
    }
    if scheme == "arn" && rest.starts_with(":aws") {
        let bucket = rest.split_once(":s3:::").map_or("BUCKET/RUN", |(_, bucket)| bucket);
        return Some(format!("it is an ARN, and a bucket needs a URL: s3://{bucket}"));
    }
    if !is_scheme(&scheme) {
        return None;
    }
    if rest.starts_with(":/") || rest.starts_with(":\\") {
        return Some(format!(
            "a bucket URL needs two slashes: {scheme}://... In Python, pass it as a string, because \
             pathlib and os.path remove one"
        ));
    }
    let lacks_slashes = rest.starts_with(':') && rest.contains('/');
    let lacks_colon = rest.starts_with("//") || rest.starts_with(";/");
    let is_new = path.iter().next().is_some_and(|first| !std::path::Path::new(first).exists());
    ((lacks_slashes || lacks_colon) && is_new)
        .then(|| format!("a bucket URL begins with {scheme}://. For a folder, begin with ./"))
}

/// Whether this is a path, or a URL with a known scheme.
#[must_use]
pub fn is_supported(text: &str) -> bool {
    text.split_once("://").is_none_or(|(scheme, _)| is_scheme(scheme))
}

fn is_scheme(name: &str) -> bool {
    name == "file" || Scheme::named(name).is_some()
}

/// The folder of a `file://` URL.
#[must_use]
pub fn folder_of(url: &str) -> Option<&std::path::Path> {
    url.strip_prefix("file://").map(AsRef::as_ref)
}

/// Whether two URLs name one run.
pub(crate) fn is_same_run(one: &str, other: &str) -> bool {
    let Some((one, other)) = folder_of(one).zip(folder_of(other)) else { return one == other };
    one == other || one.canonicalize().is_ok_and(|real| other.canonicalize().ok() == Some(real))
}

impl FromStr for Address {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        let wrong = |why: &str| {
            Error::invalid(format!(
                "{text:?} is not a valid address: {why}; give one such as s3://bucket/prefix/run"
            ))
        };
        let (scheme, rest) = text.split_once("://").ok_or_else(|| wrong("it has no scheme"))?;
        let scheme =
            Scheme::named(scheme).ok_or_else(|| wrong("the schemes are s3, gs, az and file"))?;
        let (bucket, prefix) = rest.split_once('/').unwrap_or((rest, ""));
        if bucket.is_empty() {
            return Err(wrong("it names no bucket"));
        }
        if bucket.contains(['?', '#', '@', ':', '\\']) || prefix.contains(['?', '#', '\\']) {
            return Err(wrong("it may have only a bucket and a path"));
        }
        let prefix = prefix.trim_end_matches('/');
        let is_bad = |part: &str| part.is_empty() || part == "." || part == "..";
        if !prefix.is_empty() && prefix.split('/').any(is_bad) {
            return Err(wrong("a part of its path is empty or made of dots"));
        }
        let prefix = Path::parse(prefix).map_err(|e| wrong(&e.to_string()))?;
        Ok(Self { scheme, bucket: bucket.into(), prefix })
    }
}

impl Address {
    /// The protocol.
    #[must_use]
    pub(crate) fn scheme(&self) -> Scheme {
        self.scheme
    }

    /// The bucket, which Azure calls a container.
    #[must_use]
    pub(crate) fn bucket(&self) -> &str {
        &self.bucket
    }

    /// The prefix in the bucket, without `/` at either end.
    #[must_use]
    pub(super) fn prefix(&self) -> &Path {
        &self.prefix
    }

    /// Another prefix in the same bucket.
    pub(super) fn with_prefix(&self, prefix: Path) -> Self {
        Self { prefix, ..self.clone() }
    }

    /// The address, and the environment variables that matter for it, for messages.
    pub(super) fn hint(&self) -> String {
        let variables = match self.scheme {
            Scheme::S3 => {
                "AWS_ENDPOINT_URL, AWS_REGION, AWS_ACCESS_KEY_ID, AWS_PROFILE and the other AWS_* \
                 variables"
            }
            Scheme::Gcs => "GOOGLE_APPLICATION_CREDENTIALS and the other GOOGLE_* variables",
            Scheme::Azure => "AZURE_STORAGE_ACCOUNT_NAME and the other AZURE_* variables",
        };
        format!("{self}, with {variables}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn spellings_of_one_url_are_one_address() {
        for (typed, meant) in [
            ("gcs://b/Run/", "gs://b/Run"),
            ("s3a://b/r//", "s3://b/r"),
            ("azure://b/r", "az://b/r"),
        ] {
            assert_eq!(parse(typed).unwrap().to_str(), Some(meant));
        }
        for other in ["gs://b/run", "s3://c/run", "s3://b/Run"] {
            assert!(!is_same_run("s3://b/run", other));
        }
    }

    #[test]
    fn bucket_url_accepts_only_a_bucket_and_a_path() {
        for (text, bucket, prefix) in
            [("s3://b/a/run", "b", "a/run"), ("gs://b", "b", ""), ("az://c/run/", "c", "run")]
        {
            let address: Address = text.parse().expect(text);
            assert_eq!((address.bucket(), address.prefix().as_ref()), (bucket, prefix));
            assert_eq!(address.to_string(), text.trim_end_matches('/'));
        }
        for bad in [
            "",
            "b/x",
            "s3:/b",
            "s3://",
            "s3:///x",
            "http://b/x",
            "s3://b//x",
            "s3://b/../x",
            "s3://b/a/./x",
            "s3://k:s@b/x",
            "s3://b/x?versionId=1",
            "s3://b/x#y",
            "s3://b/a\\b",
            "s3://b/a\nb",
        ] {
            assert!(bad.parse::<Address>().is_err(), "{bad:?} was taken");
        }
        assert!(is_url("s3://b") && is_url("file:///x") && !is_url("/a/b") && !is_url("a/b://c"));
    }
}
