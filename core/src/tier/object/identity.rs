//! Tells whether a URL leads to the same storage as at an earlier start.

use std::str::FromStr;

use object_store::{aws::AmazonS3ConfigKey, azure::AzureConfigKey, gcp::GoogleConfigKey};

use super::{
    address::{Address, Options, Scheme, folder_of},
    profile::Lookup,
    settings,
};
use crate::{
    error::Error,
    format::manifest::sha256,
    util::{mount_table::storage_of, sys::ProcessUserGuard},
};

/// The settings that choose the server.
const SERVER: [&str; 5] = [
    "aws_endpoint",
    "aws_endpoint_url_s3",
    "google_base_url",
    "azure_storage_endpoint",
    "azure_storage_account_name",
];

/// Identifies the server of a bucket, or the storage of a `file://` folder. Sends no request.
pub(crate) fn store_of(url: &str, options: &Options) -> Option<String> {
    if let Some(folder) = folder_of(url) {
        return storage_of(folder).map(|storage| storage_id(&storage));
    }
    let server = match url.parse::<Address>().ok()?.scheme() {
        Scheme::S3 => {
            let _credentials = ProcessUserGuard::begin();
            let profile = Lookup::new(options, &settings::variable).load().ok()?;
            let named = server::<AmazonS3ConfigKey>("AWS_", options)?;
            profile.endpoint().filter(|_| named.is_empty()).cloned().unwrap_or(named)
        }
        Scheme::Gcs => server::<GoogleConfigKey>("GOOGLE_", options)?,
        Scheme::Azure => server::<AzureConfigKey>("AZURE_", options)?,
    };
    Some(storage_id(&server))
}

/// A record gets only a hash, because these names come from the job's environment.
fn storage_id(name: &str) -> String {
    sha256(name.as_bytes())[..16].into()
}

fn server<K: FromStr + AsRef<str>>(prefix: &str, options: &Options) -> Option<String> {
    let mut known = options.clone();
    known.retain(|name, _| name.parse::<K>().is_ok());
    let all = settings::read::<K>(prefix, &known, |_| Error::invalid("unknown option")).ok()?;
    let chosen = all.into_iter().filter(|(key, _)| SERVER.contains(&key.as_ref()));
    Some(Vec::from_iter(chosen.map(|(_, value)| value)).join(" "))
}
