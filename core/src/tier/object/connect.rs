//! Creates the clients for a store from an address and options.

use std::{str::FromStr, sync::Arc, time::Duration};

use object_store::{
    BackoffConfig, Certificate, ClientOptions, RetryConfig, StaticCredentialProvider,
    aws::{AmazonS3Builder, AmazonS3ConfigKey, AwsCredential},
    azure::MicrosoftAzureBuilder,
    gcp::{GoogleCloudStorageBuilder, GoogleConfigKey},
};

use super::{
    address::{Address, Options, Scheme},
    checked::Checksum,
    checksums::{Accepted, Checksums},
    conditional::{CreateMethod, ObjectCreator},
    credentials::{Credentials, NoCredentials, ProfileCredentials},
    delete::Deletes,
    errors::explain,
    federation::federated,
    generic::Library,
    http::{Connector, client},
    profile::{self, Keys, Lookup, Profile},
    requests::StoreProtocol,
    retry::Store,
    runtime::hands,
    s3::{S3, StoreFeatures},
    s3_settings::{self, Encryption, is_true},
    settings,
    upload::STALLED,
};
use crate::{
    error::{Error, Result},
    util::text::read_text,
};

/// How the library retries after errors of the network or the server.
fn retries() -> RetryConfig {
    RetryConfig {
        backoff: BackoffConfig {
            init_backoff: Duration::from_millis(100),
            max_backoff: Duration::from_secs(5),
            base: 2.0,
        },
        max_retries: 6,
        retry_timeout: Duration::from_secs(60),
    }
}

/// The clients for one store.
pub(super) type StoreClients = (Store, ObjectCreator, Arc<dyn StoreProtocol>);

/// Creates the HTTP clients of the library.
fn connector(authorities: Option<Vec<u8>>, checksum: Option<Checksum>) -> Connector {
    Connector { authorities, stalled: STALLED, checksum }
}

/// Settings for a client without retries.
fn no_retries() -> RetryConfig {
    RetryConfig { max_retries: 0, ..retries() }
}

impl Address {
    /// Creates the clients. Sends no request yet.
    ///
    /// # Errors
    /// An option is unknown, or options contradict each other.
    pub(super) fn connect(&self, options: &Options) -> Result<StoreClients> {
        let failed = |e| explain(self, format!("use {self}"), e);
        let library = |inner| Store { inner, credentials: None, deletes: Arc::default() };
        match self.scheme() {
            Scheme::S3 => self.connect_s3(options),
            Scheme::Gcs => {
                let mut builder = GoogleCloudStorageBuilder::new();
                for (key, value) in settings::read("GOOGLE_", options, failed)? {
                    builder = builder.with_config(key, value);
                }
                hands();
                if let Some(credentials) = federated(&builder)? {
                    builder = builder.with_credentials(credentials);
                }
                // The library reads these files in `build`, and refuses a byte order mark.
                let mut decoded = Vec::new();
                for key in
                    [GoogleConfigKey::ServiceAccount, GoogleConfigKey::ApplicationCredentials]
                {
                    if let Some(path) = builder.get_config_value(&key)
                        && let Ok(text) = read_text(path.as_ref())
                        && let Some((file, path)) = settings::in_memory(&text)
                    {
                        builder = builder.with_config(key, path);
                        decoded.push(file);
                    }
                }
                let builder = builder
                    .with_bucket_name(self.bucket())
                    .with_http_connector(connector(None, Some(Checksum::Crc32c)))
                    .with_retry(retries());
                let once = builder.clone().with_retry(no_retries()).build().map_err(failed)?;
                let store = Arc::new(builder.build().map_err(failed)?);
                let creates = ObjectCreator::new(Arc::new(once), None);
                Ok((library(store.clone()), creates, Arc::new(Library::new(store))))
            }
            Scheme::Azure => {
                let mut builder = MicrosoftAzureBuilder::new();
                for (key, value) in settings::read("AZURE_", options, failed)? {
                    builder = builder.with_config(key, value);
                }
                hands();
                let builder = builder
                    .with_container_name(self.bucket())
                    .with_http_connector(connector(None, None))
                    .with_retry(retries());
                let credentials = builder.clone().build().map_err(failed)?.credentials().clone();
                let checksum = Some(Checksum::Crc64(credentials));
                let builder = builder.with_http_connector(connector(None, checksum));
                let once = builder.clone().with_retry(no_retries()).build().map_err(failed)?;
                let store = Arc::new(builder.build().map_err(failed)?);
                let creates = ObjectCreator::new(Arc::new(once), None);
                Ok((library(store.clone()), creates, Arc::new(Library::new(store))))
            }
        }
    }

    fn connect_s3(&self, options: &Options) -> Result<StoreClients> {
        let failed = |e| explain(self, format!("use {self}"), e);
        let lookup = Lookup::new(options, &settings::variable);
        let profile = lookup.load()?;
        let authorities = s3_settings::authorities(options, &profile)?;
        let mut trusted = ClientOptions::new();
        for one in Certificate::from_pem_bundle(authorities.as_deref().unwrap_or_default())
            .map_err(failed)?
        {
            trusted = trusted.with_root_certificate(one);
        }
        let mut builder = AmazonS3Builder::new().with_client_options(trusted);
        let mut for_library = options.clone();
        for_library.retain(|name, _| !profile::OPTIONS.contains(&name.as_str()));
        for (key, value) in settings::read("AWS_", &for_library, failed)? {
            builder = builder.with_config(key, value);
        }
        let token = settings::variable("AWS_CONTAINER_AUTHORIZATION_TOKEN").unwrap_or_default();
        let builder = s3_settings::with_container_token(builder, &token);
        let (builder, keys) = with_profile(builder, options, lookup, &profile)?;
        let builder = s3_settings::with_domain(builder);
        let mut builder = s3_settings::with_virtual_host(builder, self.bucket(), &profile);
        // The AWS tools' own switch for stores that refuse the newer checksums.
        let calculates = options.get("aws_request_checksum_calculation").cloned();
        let calculates = calculates
            .or_else(|| settings::variable("AWS_REQUEST_CHECKSUM_CALCULATION"))
            .or_else(|| profile.checksum_calculation().cloned());
        let checksums =
            match calculates.map(|configured| configured.to_ascii_lowercase()).as_deref() {
                None | Some("" | "when_supported") => Accepted::default(),
                Some("when_required") => Accepted::only(Checksums::Md5),
                Some(other) => {
                    return Err(Error::invalid(format!(
                        "aws_request_checksum_calculation = {other:?}: must be when_supported or \
                     when_required"
                    )));
                }
            };
        let endpoint = builder.get_config_value(&AmazonS3ConfigKey::S3Endpoint);
        let endpoint = endpoint.or_else(|| builder.get_config_value(&AmazonS3ConfigKey::Endpoint));
        if endpoint.is_none() && self.bucket().ends_with("--x-s3") {
            builder = builder.with_s3_express(true); // Amazon reserves this ending for such buckets.
        }
        if endpoint.is_some_and(|url| url.starts_with("http://")) {
            builder = builder.with_allow_http(true); // The user wrote `http://`, so no option is needed.
        }
        hands(); // Starting the runtime also installs the crypto provider that TLS needs.
        let builder = builder.with_bucket_name(self.bucket()).with_retry(retries());
        let client_setting = |key| builder.get_config_value(&AmazonS3ConfigKey::Client(key));
        let http = client(&client_setting, authorities.as_deref())?;
        let encryption = Encryption::of(&builder)?;
        let configured =
            |key| builder.get_config_value(&key).is_some_and(|configured| is_true(&configured));
        let is_unsigned = configured(AmazonS3ConfigKey::SkipSignature);
        let has_sessions = configured(AmazonS3ConfigKey::S3Express);
        let pays = configured(AmazonS3ConfigKey::RequestPayer);
        // Buckets of S3 Express refuse an MD5.
        let checksum = (!has_sessions).then_some(Checksum::Md5);
        let builder = builder.with_http_connector(connector(authorities, checksum));
        let library = builder.clone();
        let lacks_keys = s3_settings::needs_disabled_metadata(&builder);
        let credentials = Credentials::new(move || match &keys {
            // Nobody sees them: they only let the library build the URL of a request.
            _ if is_unsigned => Ok(Arc::new(StaticCredentialProvider::new(AwsCredential {
                key_id: "none".into(),
                secret_key: String::new(),
                token: None,
            }))),
            Some(lookup) => Ok(Arc::new(ProfileCredentials::new(lookup.clone()))),
            None if lacks_keys => Ok(Arc::new(NoCredentials)),
            // A new provider has an empty cache.
            None => library.clone().build().map(|store| store.credentials().clone()),
        });
        let credentials = Arc::new(credentials.map_err(failed)?);
        let way = match builder.get_config_value(&AmazonS3ConfigKey::ConditionalPut).as_deref() {
            Some("disabled") => Some(CreateMethod::Looks),
            _ => None,
        };
        let builder = builder.with_credentials(credentials.clone());
        let once = builder.clone().with_retry(no_retries()).build().map_err(failed)?;
        let creates = ObjectCreator::new(Arc::new(once), way);
        let region = builder.get_config_value(&AmazonS3ConfigKey::Region);
        let region = region.unwrap_or_else(|| "us-east-1".into());
        let deletes = Arc::new(Deletes::of_s3(builder.clone()));
        let store = builder.build().map_err(failed)?;
        let inner = Arc::new(store.clone());
        let wire: Arc<dyn StoreProtocol> = if has_sessions {
            // These buckets accept the keys of a session that the library opens for its own requests.
            Arc::new(Library::new(inner.clone()))
        } else {
            let known = StoreFeatures { checksums, encryption, region, pays, is_unsigned };
            Arc::new(S3::new(store, credentials.clone(), http, known))
        };
        Ok((Store { inner, credentials: Some(credentials), deletes }, creates, wire))
    }
}

/// Adds the settings of the profile that neither options nor the environment set. Also returns the profile,
/// if its keys are to be used.
fn with_profile(
    mut builder: AmazonS3Builder,
    options: &Options,
    lookup: Lookup,
    profile: &Profile,
) -> Result<(AmazonS3Builder, Option<Lookup>)> {
    use AmazonS3ConfigKey as Key;
    let source = |setting| format!("{setting} of the AWS profile {:?}", profile.name());
    if let Some(region) =
        profile.region().filter(|_| builder.get_config_value(&Key::Region).is_none())
    {
        builder = builder.with_region(settings::checked("aws_region", &source("region"), region)?);
    }
    let has_endpoint =
        [Key::S3Endpoint, Key::Endpoint].iter().any(|key| builder.get_config_value(key).is_some());
    if let Some(endpoint) = profile.endpoint().filter(|_| !has_endpoint) {
        builder = builder.with_endpoint(settings::checked(
            "aws_endpoint",
            &source("endpoint_url"),
            endpoint,
        )?);
    }
    let is_key = |name: &&String| {
        let key = Key::from_str(name);
        matches!(key, Ok(Key::AccessKeyId | Key::SecretAccessKey))
    };
    let given = options.keys().find(is_key);
    if let Some(key) = given.filter(|_| lookup.is_option) {
        return Err(Error::invalid(format!(
            "aws_profile and {key} both give keys: remove one of them"
        )));
    }
    let configured = |key: Key| builder.get_config_value(&key);
    let has_keys =
        configured(Key::AccessKeyId).is_some() || configured(Key::SecretAccessKey).is_some();
    let unsigned = configured(Key::SkipSignature).is_some_and(|configured| is_true(&configured));
    if unsigned || (has_keys && !lookup.is_option) {
        return Ok((builder, None));
    }
    // An identity of this machine that the environment names comes before a default
    // profile that cannot be used.
    let has_identity = [
        Key::WebIdentityTokenFile,
        Key::ContainerCredentialsRelativeUri,
        Key::ContainerCredentialsFullUri,
    ];
    let has_identity = has_identity.into_iter().any(|key| configured(key).is_some());
    let keys = match profile.keys() {
        Err(_) if has_identity && !lookup.is_named => Keys::Elsewhere,
        other => other?,
    };
    if has_keys && !matches!(keys, Keys::Static { .. } | Keys::Process(_)) {
        let name = profile.name();
        return Err(Error::invalid(format!(
            "profile {name:?} has no keys of its own, and AWS_ACCESS_KEY_ID is not used for a \
             named profile: add keys to the profile, or do not name it"
        )));
    }
    match keys {
        Keys::Static { .. } | Keys::Process(_) => Ok((builder, Some(lookup))),
        Keys::WebIdentity { token_file, role, session } => {
            builder = builder
                .with_config(Key::WebIdentityTokenFile, token_file)
                .with_config(Key::RoleArn, role);
            if let Some(session) = session {
                builder = builder.with_config(Key::RoleSessionName, session);
            }
            Ok((builder, None))
        }
        Keys::Elsewhere => Ok((builder, None)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_storage_option_is_named_in_the_error() {
        let address: Address = "s3://b/run".parse().expect("address");
        let options = Options::from([("aws_endpont".into(), "http://x".into())]);
        let e = address.connect(&options).map(drop).expect_err("a slip of the pen");
        assert!(e.chain().contains("aws_endpont"), "{}", e.chain());
    }
}
