//! Reads the settings of a store from the environment and the options, as people type them.
//!
//! `object_store` puts settings into URLs and headers unchecked, and panics if the result is invalid. Yet
//! a Secret that was made with `echo` ends in a newline.
//!
//! # Invariants
//!
//! - Every value that reaches the library has passed [`checked`].
//! - An empty value counts as not set. A value that another one overrides is not checked.
//! - An error names the setting and never its value, which may be a secret.

use std::{collections::BTreeMap, fs::File, io::Write, os::fd::AsRawFd, str::FromStr};

use rustix::fs::{MemfdFlags, memfd_create};

use super::address::Options;
use crate::error::{Error, Result};

/// Variables that the library has no key for, with the key that they stand for.
const ALIASES: [(&str, &str); 3] = [
    ("AWS_SECURITY_TOKEN", "aws_session_token"),
    ("SERVICE_ACCOUNT", "google_service_account"),
    ("IDENTITY_ENDPOINT", "azure_msi_endpoint"),
];

/// The settings from the variables that begin with `prefix`, overridden by `options`. `unknown` makes the
/// error for an option that the library does not have.
pub(super) fn read<K: FromStr + AsRef<str>>(
    prefix: &str,
    options: &Options,
    unknown: impl Fn(K::Err) -> Error,
) -> Result<Vec<(K, String)>> {
    let aliases = ALIASES.map(|(name, key)| (name.to_owned(), key.to_owned()));
    let names = std::env::vars_os().filter_map(|(name, _)| name.into_string().ok());
    let names = names.filter(|name| name.starts_with(prefix));
    let mut found = BTreeMap::new();
    for (name, key) in aliases.into_iter().chain(names.map(|name| (name.clone(), name))) {
        if let (Ok(key), Some(value)) = (key.to_ascii_lowercase().parse::<K>(), variable(&name)) {
            found.insert(key.as_ref().to_owned(), (key, name, value));
        }
    }
    for (name, value) in options {
        let key: K = name.parse().map_err(&unknown)?;
        found.insert(key.as_ref().to_owned(), (key, format!("the option {name}"), value.clone()));
    }
    found.retain(|_, (_, _, value)| !value.trim().is_empty());
    if found.contains_key("aws_endpoint_url_s3") {
        found.remove("aws_endpoint");
    }
    let check = |(key, source, value): (K, String, String)| {
        checked(key.as_ref(), &source, &value).map(|value| (key, value))
    };
    found.into_values().map(check).collect()
}

/// The trimmed value of an environment variable, unless it is empty.
pub(super) fn variable(name: &str) -> Option<String> {
    Some(std::env::var(name).ok()?.trim().to_owned()).filter(|value| !value.is_empty())
}

/// A file in memory with a secret, for a setting that takes a path. No other user can open it, and the path
/// is valid while the file is open.
pub(super) fn in_memory(secret: &str) -> Option<(File, String)> {
    let mut file = File::from(memfd_create("tierkeep-secret", MemfdFlags::CLOEXEC).ok()?);
    file.write_all(secret.as_bytes()).ok()?;
    let path = format!("/proc/self/fd/{}", file.as_raw_fd());
    Some((file, path))
}

/// The value for the library's setting `key`. `source` says where the user has set it.
pub(super) fn checked(key: &str, source: &str, value: &str) -> Result<String> {
    let value = value.trim();
    let refuse = |why: &str| Error::invalid(format!("{source} {why}"));
    let no_url = || refuse("is not a valid URL: write it as https://host or http://host:port");
    match key {
        "google_service_account_key" | "proxy_ca_certificate" => Ok(value.into()),
        _ if value.contains(char::is_control) => {
            Err(refuse("contains a line break or another control character: remove it"))
        }
        // Stores speak both schemes, so neither is a safe guess.
        "aws_endpoint" | "aws_endpoint_url_s3" | "google_base_url" | "azure_storage_endpoint" => {
            url(value).ok_or_else(no_url)
        }
        "aws_endpoint_url_sts" | "azure_storage_authority_host" if !value.contains("://") => {
            url(&format!("https://{value}")).ok_or_else(no_url)
        }
        "aws_endpoint_url_sts"
        | "aws_metadata_endpoint"
        | "aws_container_credentials_full_uri"
        | "azure_storage_authority_host"
        | "azure_msi_endpoint" => url(value).ok_or_else(no_url),
        "aws_region" | "aws_default_region" | "azure_storage_account_name"
            if !value.chars().all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c)) =>
        {
            Err(refuse("is not a valid name: use only letters, digits and hyphens"))
        }
        _ => Ok(value.into()),
    }
}

/// `text` with its scheme in lower case, if both of the library's URL parsers accept it.
fn url(text: &str) -> Option<String> {
    let (scheme, rest) = text.split_once("://")?;
    let scheme = scheme.to_ascii_lowercase();
    let is_valid = text.parse::<http::Uri>().is_ok() && reqwest::Url::parse(text).is_ok();
    (is_valid && matches!(&*scheme, "http" | "https")).then(|| format!("{scheme}://{rest}"))
}
