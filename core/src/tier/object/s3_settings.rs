//! Settings of S3 that `object_store` applies to its own requests, for the requests that tierkeep makes: each
//! option holds for every request, or is refused.

use std::{fs::File, path::Path, sync::OnceLock};

use base64::{Engine, prelude::BASE64_STANDARD};
use md5::{Digest, Md5};
use object_store::{
    aws::{AmazonS3Builder, AmazonS3ConfigKey as Key},
    signer::{HeaderName, HeaderValue},
};

use super::{address::Options, profile::Profile, settings};
use crate::{
    error::{Context, Error, Result},
    util::text::decode,
};

/// Booleans as `object_store` reads them.
pub(super) fn is_true(text: &str) -> bool {
    crate::util::parse::boolean(text) == Some(true)
}

/// Passes on the token for a container's credentials, which AWS CloudShell gives as text. The library reads
/// it from a file.
pub(super) fn with_container_token(builder: AmazonS3Builder, token: &str) -> AmazonS3Builder {
    static FILE: OnceLock<Option<(File, String)>> = OnceLock::new();
    let has_file = builder.get_config_value(&Key::ContainerAuthorizationTokenFile).is_some();
    if token.is_empty() || has_file {
        return builder;
    }
    match FILE.get_or_init(|| settings::in_memory(token)) {
        Some((_, path)) => builder.with_config(Key::ContainerAuthorizationTokenFile, path),
        None => builder,
    }
}

/// Whether the library would ask EC2's metadata service for credentials, although the user has disabled that.
pub(super) fn needs_disabled_metadata(builder: &AmazonS3Builder) -> bool {
    let sources: [&[Key]; 5] = [
        &[Key::AccessKeyId],
        &[Key::SecretAccessKey],
        &[Key::WebIdentityTokenFile, Key::RoleArn],
        &[Key::ContainerCredentialsRelativeUri],
        &[Key::ContainerCredentialsFullUri, Key::ContainerAuthorizationTokenFile],
    ];
    let is_set = |keys: &[Key]| keys.iter().all(|key| builder.get_config_value(key).is_some());
    settings::variable("AWS_EC2_METADATA_DISABLED").is_some_and(|value| is_true(&value))
        && !sources.into_iter().any(is_set)
}

/// Names the hosts of AWS in China, which have a domain of their own.
pub(super) fn with_domain(mut builder: AmazonS3Builder) -> AmazonS3Builder {
    let setting = |key: Key| builder.get_config_value(&key);
    let Some(region) = setting(Key::Region).filter(|region| region.starts_with("cn-")) else {
        return builder;
    };
    let has_store = setting(Key::S3Endpoint).or_else(|| setting(Key::Endpoint)).is_some();
    let has_tokens = setting(Key::StsEndpoint).is_some();
    if !has_store {
        builder = builder.with_endpoint(format!("https://s3.{region}.amazonaws.com.cn"));
    }
    if !has_tokens {
        let url = format!("https://sts.{region}.amazonaws.com.cn");
        builder = builder.with_config(Key::StsEndpoint, url);
    }
    builder
}

/// The certificates of the authorities that the user trusts besides the system's, as PEM.
pub(super) fn authorities(options: &Options, profile: &Profile) -> Result<Option<Vec<u8>>> {
    let variable = || settings::variable("AWS_CA_BUNDLE");
    let named = options.get("aws_ca_bundle").cloned().or_else(variable);
    let Some(path) = named.or_else(|| profile.ca_bundle().cloned()) else { return Ok(None) };
    let bytes = std::fs::read(&path).at("read the CA bundle", Path::new(&path))?;
    Ok(Some(decode(&bytes).into_owned().into()))
}

/// Puts the bucket before the host of the endpoint, if the store has a host for each bucket.
pub(super) fn with_virtual_host(
    mut builder: AmazonS3Builder,
    bucket: &str,
    profile: &Profile,
) -> AmazonS3Builder {
    let setting = builder.get_config_value(&Key::VirtualHostedStyleRequest);
    // Without a setting the value is "false".
    let is_set = setting.as_deref().is_some_and(is_true);
    if !is_set && !profile.has_virtual_hosts() {
        return builder;
    }
    builder = builder.with_virtual_hosted_style_request(true);
    let endpoint = [Key::S3Endpoint, Key::Endpoint];
    let endpoint = endpoint.into_iter().find(|key| builder.get_config_value(key).is_some());
    let Some(key) = endpoint else { return builder };
    let url = builder.get_config_value(&key).unwrap_or_default();
    let url = url.trim_end_matches('/');
    match url.split_once("://") {
        Some((scheme, host)) if !host.starts_with(&format!("{bucket}.")) => {
            builder.with_config(key, format!("{scheme}://{bucket}.{host}"))
        }
        _ => builder.with_config(key, url),
    }
}

/// Headers that encrypt objects, as the options ask for it.
#[derive(Clone, Debug, Default)]
pub(super) struct Encryption {
    /// For requests that create an object.
    pub(super) creates: Vec<(HeaderName, HeaderValue)>,
    /// For these, and for those that send or read its bytes: the customer's own key.
    pub(super) always: Vec<(HeaderName, HeaderValue)>,
}

impl Encryption {
    pub(super) fn of(builder: &AmazonS3Builder) -> Result<Self> {
        let get = |name: &str| builder.get_config_value(&name.parse().ok()?);
        let header = |name: &'static str, value: &str| {
            let mut value = HeaderValue::from_str(value).map_err(|_| {
                Error::invalid(format!(
                    "the storage option for {name} has characters that an HTTP header cannot \
                     contain"
                ))
            })?;
            value.set_sensitive(true);
            Ok((HeaderName::from_static(name), value))
        };
        let Some(kind) = get("aws_server_side_encryption") else { return Ok(Self::default()) };
        let mut found = Self::default();
        if kind.eq_ignore_ascii_case("sse-c") {
            let missing = || Error::invalid("sse-c needs the option aws_sse_customer_key_base64");
            let key = get("aws_sse_customer_key_base64").ok_or_else(missing)?;
            let bytes = BASE64_STANDARD.decode(&key);
            let bytes =
                bytes.map_err(|_| Error::invalid("aws_sse_customer_key_base64 is not base64"))?;
            let md5 = BASE64_STANDARD.encode(Md5::digest(bytes));
            found.always = vec![
                header("x-amz-server-side-encryption-customer-algorithm", "AES256")?,
                header("x-amz-server-side-encryption-customer-key", &key)?,
                header("x-amz-server-side-encryption-customer-key-md5", &md5)?,
            ];
            return Ok(found);
        }
        found.creates.push(header("x-amz-server-side-encryption", &kind)?);
        if let Some(key) = get("aws_sse_kms_key_id") {
            found.creates.push(header("x-amz-server-side-encryption-aws-kms-key-id", &key)?);
        }
        if let Some(enabled) = get("aws_sse_bucket_key_enabled") {
            let enabled = if is_true(&enabled) { "true" } else { "false" };
            found.creates.push(header("x-amz-server-side-encryption-bucket-key-enabled", enabled)?);
        }
        Ok(found)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn headers(options: &[(&str, &str)]) -> Result<(Vec<String>, Vec<String>)> {
        let builder = options.iter().fold(AmazonS3Builder::new(), |builder, (name, value)| {
            builder.with_config(name.parse().expect("a key"), *value)
        });
        let Encryption { creates, always } = Encryption::of(&builder)?;
        let lines = |all: Vec<(HeaderName, HeaderValue)>| {
            let line = |(name, value): (HeaderName, HeaderValue)| {
                format!("{name}: {}", value.to_str().expect("text"))
            };
            all.into_iter().map(line).collect()
        };
        Ok((lines(creates), lines(always)))
    }

    #[test]
    fn aws_regions_in_china_use_their_own_endpoint_domain() {
        let of = |builder: AmazonS3Builder| {
            let builder = with_domain(builder);
            [Key::Endpoint, Key::StsEndpoint].map(|key| builder.get_config_value(&key))
        };
        let new = || AmazonS3Builder::new().with_region("cn-north-1");
        let store = "https://s3.cn-north-1.amazonaws.com.cn";
        let tokens = "https://sts.cn-north-1.amazonaws.com.cn";
        assert_eq!(of(new()), [Some(store.into()), Some(tokens.into())]);
        let own = of(new().with_endpoint("https://minio.example"));
        assert_eq!(own[0].as_deref(), Some("https://minio.example"));
        assert_eq!(of(AmazonS3Builder::new().with_region("eu-west-1")), [None, None]);
    }

    #[test]
    fn inline_container_auth_token_is_read_from_memory() {
        let builder = with_container_token(AmazonS3Builder::new(), "secret");
        let path = builder.get_config_value(&Key::ContainerAuthorizationTokenFile).expect("a file");
        assert_eq!(std::fs::read_to_string(path).expect("open"), "secret");
        let named = AmazonS3Builder::new().with_config(Key::ContainerAuthorizationTokenFile, "/t");
        let named = with_container_token(named, "secret");
        let path = named.get_config_value(&Key::ContainerAuthorizationTokenFile);
        assert_eq!(path.as_deref(), Some("/t"));
    }

    #[test]
    fn s3_encryption_options_produce_the_documented_request_headers() {
        assert_eq!(headers(&[]).expect("none"), (vec![], vec![]));
        let kms = [
            ("aws_server_side_encryption", "aws:kms"),
            ("aws_sse_kms_key_id", "alias/k"),
            ("aws_sse_bucket_key_enabled", "1"),
        ];
        let creates = [
            "x-amz-server-side-encryption: aws:kms",
            "x-amz-server-side-encryption-aws-kms-key-id: alias/k",
            "x-amz-server-side-encryption-bucket-key-enabled: true",
        ];
        assert_eq!(headers(&kms).expect("kms"), (creates.map(String::from).to_vec(), vec![]));
        let own = [
            ("aws_server_side_encryption", "sse-c"),
            ("aws_sse_customer_key_base64", "AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8="),
        ];
        let (creates, always) = headers(&own).expect("sse-c");
        assert_eq!((creates.len(), always.len()), (0, 3));
        // By `openssl md5 -binary` of the bytes 0 to 31.
        assert!(always[2].ends_with("key-md5: tP/LI3N87DFaSk0aoqYgzg=="), "{always:?}");
        assert!(headers(&own[..1]).is_err(), "a key is missing");
    }
}
