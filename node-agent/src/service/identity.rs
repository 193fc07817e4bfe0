//! The settings `identity`, `disk_dir`, `token_keys` and `token_audience`: how client processes prove who
//! they are. `settings` owns where a value was given; `crate::identity` checks the tokens.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
};

use tierkeep::agent::server::{NAMESPACE, Tenancy};

use super::{
    given::{SettingValue, wrong},
    node,
};
use crate::{
    exit::{Failure, USAGE},
    identity::{Identity, Source},
    kubernetes::Api,
};

/// Where an API server publishes the keys that verify its tokens. Every service account may read them.
const KEYS_AT: &str = "/openid/v1/jwks";

const DISK_DIR: &str = "/var/lib/tierkeep";

const AUDIENCE: &str = "tierkeep";

/// A copy of the keys, beside the tenants' directories. No namespace can have this name.
const COPY: &str = ".token-keys.json";

/// Settings for client processes that prove who they are with a Kubernetes token.
#[derive(Clone, Debug)]
pub(super) struct Tokens {
    disk_dir: PathBuf,
    keys: Source,
    audience: String,
    node: Option<String>,
}

impl Tokens {
    pub(super) fn disk_dir(&self) -> &Path {
        &self.disk_dir
    }

    /// The settings as the core takes them.
    pub(super) fn tenancy(&self) -> Tenancy {
        let copy = self.disk_dir.join(COPY);
        let Self { disk_dir, keys, audience, node } = self;
        let identify = Identity::new(keys.clone(), &copy, audience, node.as_deref());
        Tenancy { disk_dir: disk_dir.clone(), identify: Arc::new(identify) }
    }
}

/// Returns `None` if the agent relies on the user that the kernel reports for a socket. `last` returns the
/// value in force for a key.
pub(super) fn settings<'a>(
    last: &impl Fn(&str) -> Option<&'a SettingValue>,
    buckets: &[String],
) -> Result<Option<Tokens>, Failure> {
    let by_tokens = match last("identity") {
        None => false,
        Some(given) => match given.text.as_str() {
            "kernel" => false,
            "kubernetes" => true,
            _ => return Err(wrong("identity", given, "must be kernel or kubernetes", "")),
        },
    };
    if !by_tokens {
        for key in ["disk_dir", "token_keys", "token_audience"] {
            if let Some(given) = last(key) {
                let why = "needs identity = \"kubernetes\"";
                return Err(wrong(key, given, why, "set identity too, or remove this setting"));
            }
        }
        return Ok(None);
    }
    if let Some(place) = buckets.iter().find(|place| !place.contains(NAMESPACE)) {
        return Err(Failure::own(
            USAGE,
            format!(
                "buckets: all namespaces would share {place} and read each other's checkpoints"
            ),
            format!("put {NAMESPACE} into the URL, as in s3://models/{NAMESPACE}/"),
        ));
    }
    let disk_dir = match last("disk_dir") {
        None => DISK_DIR.into(),
        Some(given) => given.absolute_path("disk_dir", "as in /mnt/nvme")?,
    };
    let keys = match last("token_keys") {
        None => {
            let Api { url, dir } = node::api(last)?;
            Source::Api { url: format!("{url}{KEYS_AT}"), dir }
        }
        // An address on the API server itself is read with this pod's credentials.
        Some(given) if is_below(&given.text, &node::api(last)?.url) => {
            Source::Api { url: given.text.clone(), dir: node::api(last)?.dir }
        }
        Some(given) if given.text.starts_with("https://") => Source::Url(given.text.clone()),
        Some(given) if let Ok(file) = given.absolute_path("token_keys", "") => Source::File(file),
        Some(given) => {
            let why = "must be an https:// address or the absolute path of a file";
            return Err(wrong("token_keys", given, why, ""));
        }
    };
    Ok(Some(Tokens {
        disk_dir,
        keys,
        audience: last("token_audience")
            .map_or_else(|| AUDIENCE.into(), |given| given.text.clone()),
        node: last("node").map(|given| given.text.clone()),
    }))
}

/// Whether `url` and `server` have the same scheme, host and port.
fn is_below(url: &str, server: &str) -> bool {
    let of = |url: &str| {
        let url = reqwest::Url::parse(url).ok()?;
        Some((url.scheme().to_owned(), url.host_str()?.to_owned(), url.port_or_known_default()))
    };
    of(url).is_some_and(|of_url| of(server) == Some(of_url))
}

/// The values that `--check-config` prints, by key.
pub(super) fn words(tokens: Option<&Tokens>) -> Vec<(&'static str, String)> {
    let keys = |tokens: &Tokens| match &tokens.keys {
        Source::File(path) => path.display().to_string(),
        Source::Api { url, .. } | Source::Url(url) => url.clone(),
    };
    vec![
        ("identity", tokens.map_or("kernel", |_| "kubernetes").into()),
        ("disk_dir", tokens.map_or("none".into(), |tokens| tokens.disk_dir.display().to_string())),
        ("token_keys", tokens.map_or("none".into(), keys)),
        ("token_audience", tokens.map_or("none", |tokens| &tokens.audience).into()),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(given: &[(&str, &str)], buckets: &[&str]) -> Result<Option<Tokens>, String> {
        let all: Vec<_> = given.iter().map(|(key, text)| (*key, SettingValue::of(text))).collect();
        let last = |key: &str| all.iter().find(|(k, _)| *k == key).map(|(_, given)| given);
        let buckets: Vec<_> = buckets.iter().map(|place| (*place).to_owned()).collect();
        settings(&last, &buckets).map_err(|failure| {
            let Failure::Own { why, .. } = failure else { panic!("{failure:?}") };
            why
        })
    }

    #[test]
    fn token_settings_are_validated_at_startup() {
        assert!(read(&[], &["s3://models"]).unwrap().is_none());
        let tokens = read(&[("identity", "kubernetes")], &["s3://models/{namespace}/"]).unwrap();
        assert_eq!(words(tokens.as_ref())[2].1, "https://kubernetes.default.svc/openid/v1/jwks");
        let is_own = |url: &str| is_below(url, "https://kubernetes.default.svc");
        assert!(is_own("https://kubernetes.default.svc:443/openid/v1/jwks"));
        assert!(!is_own("https://kubernetes.default.svc.evil/openid/v1/jwks"));
        assert!(!is_own("https://kubernetes.default.svc:8443/keys"));
        for (given, buckets, expected) in [
            (&[("identity", "uid")][..], &[][..], "must be kernel or kubernetes"),
            (&[("disk_dir", "/mnt")], &[], "needs identity"),
            (&[("identity", "kubernetes")], &["s3://models"], "would share s3://models"),
            (&[("identity", "kubernetes"), ("disk_dir", "mnt")], &[], "must be an absolute path"),
            (&[("identity", "kubernetes"), ("token_keys", "http://x")], &[], "must be an https://"),
        ] {
            let why = read(given, buckets).unwrap_err();
            assert!(why.contains(expected), "{why}");
        }
    }
}
