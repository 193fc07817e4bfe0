//! The address of a bucket: a URL, and options with the names that `object_store` uses.
//!
//! ```text
//! s3://bucket/prefix/run     AWS_* in the environment, options such as aws_endpoint, profiles in ~/.aws
//! gs://bucket/prefix/run     GOOGLE_*
//! az://container/prefix/run  AZURE_*
//! ```

use std::{collections::BTreeMap, fmt, str::FromStr};

use object_store::path::Path;

use crate::error::{Error, Result};

/// Options with the names that `object_store` uses, such as `aws_endpoint`.
pub type Options = BTreeMap<String, String>;

/// The protocol of a store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scheme {
    /// Amazon S3, and compatible stores.
    S3,
    /// Google Cloud Storage.
    Gcs,
    /// Azure Blob Storage.
    Azure,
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

/// The folder of a `file://` URL.
#[doc(hidden)]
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
        let scheme = match scheme {
            "s3" => Scheme::S3,
            "gs" => Scheme::Gcs,
            "az" => Scheme::Azure,
            _ => return Err(wrong("the schemes are s3, gs, az and file")),
        };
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
    pub fn scheme(&self) -> Scheme {
        self.scheme
    }

    /// The bucket, which Azure calls a container.
    #[must_use]
    pub fn bucket(&self) -> &str {
        &self.bucket
    }

    /// The prefix in the bucket, without `/` at either end.
    #[must_use]
    pub(super) fn prefix(&self) -> &Path {
        &self.prefix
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
