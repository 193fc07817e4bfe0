//! Tenants: whom an agent serves on a system where a uid says nothing.
//!
//! On Kubernetes any pod may run as any uid. A pod is identified by its namespace and its service
//! account, which are in a token that the cluster has signed. An agent with tenants runs as one user,
//! without rights over anything else. The agent passes slots and files to trainers as descriptors, so
//! trainers need no rights over its directories. [`Identify`] checks a token, and this module decides
//! what the tenant may use.
//!
//! # Invariants
//!
//! - A client process that has not shown a valid token gets only an error. Its uid decides nothing.
//! - Everything that a tenant names is in a directory of its own, or in a place in a bucket that
//!   belongs to its namespace. No name leads out of there.
//! - The agent opens buckets with its own settings, never with options from a tenant.

use std::{
    ffi::OsString,
    fmt,
    os::unix::ffi::{OsStrExt, OsStringExt},
    path::{Component, Path, PathBuf},
    sync::Arc,
};

use tierkeep_proto::trainer as wire;

use crate::{
    error::{Error, Result},
    tier::object::address::is_url,
};

/// Stands for the tenant's namespace in a place in a bucket.
pub const NAMESPACE: &str = "{namespace}";

/// The longest name that Kubernetes allows.
const NAME_BYTES_MAX: usize = 253;

/// A namespace, and a service account in it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Tenant {
    namespace: String,
    account: String,
}

impl Tenant {
    /// Checks both names.
    ///
    /// # Errors
    /// Kubernetes does not allow one of the names, or it could not be the name of a directory.
    pub fn new(namespace: &str, account: &str) -> Result<Self> {
        for (what, name) in [("namespace", namespace), ("service account", account)] {
            let good =
                |c: u8| c.is_ascii_lowercase() || c.is_ascii_digit() || matches!(c, b'-' | b'.');
            let begins_well = name.bytes().next().is_some_and(|c| c.is_ascii_alphanumeric());
            if !begins_well || name.len() > NAME_BYTES_MAX || !name.bytes().all(good) {
                return Err(Error::invalid(format!("{name:?} is not a valid name of a {what}")));
            }
        }
        Ok(Self { namespace: namespace.into(), account: account.into() })
    }
}

impl fmt::Display for Tenant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.namespace, self.account)
    }
}

/// Finds out which tenant a token belongs to.
pub trait Identify: Send + Sync + fmt::Debug {
    /// Blocks, for some seconds at most.
    ///
    /// # Errors
    /// The token is not valid or not for this agent, or nobody can check it at the moment.
    fn identify(&self, token: &str) -> Result<Tenant>;
}

/// How an agent serves tenants.
#[derive(Clone, Debug)]
pub struct Tenancy {
    /// The directory on the disk tier with the tenants' directories: `<namespace>/<service account>/`.
    pub disk_dir: PathBuf,
    /// Finds out which tenant a token belongs to.
    pub identify: Arc<dyn Identify>,
}

impl Tenancy {
    /// The tenant that a trainer's token belongs to.
    pub(super) fn tenant(&self, token: &str) -> Result<Tenant> {
        if token.is_empty() {
            return Err(Error::invalid(
                "this agent identifies client processes by the token of their service account, and \
                 this process sent none: mount a projected token with the agent's audience at \
                 /var/run/secrets/tierkeep/token, or set TIERKEEP_TOKEN_FILE to its path",
            ));
        }
        self.identify.identify(token)
    }

    /// The tenant's request, with real places instead of the tenant's names for them.
    ///
    /// `places`: the places in buckets that tenants may use.
    ///
    /// # Errors
    /// The request names something that does not belong to the tenant.
    pub(super) fn own(
        &self,
        tenant: &Tenant,
        places: &[String],
        open: &wire::Open,
    ) -> Result<wire::Open> {
        // The links in a pod are not those of the node.
        let mut own = wire::Open { real_path: None, ..open.clone() };
        let destination = PathBuf::from(OsString::from_vec(open.destination.clone()));
        match destination.to_str().filter(|text| is_url(text)) {
            Some(url) => check_place(tenant, places, url)?,
            None => {
                let real = self.below(tenant, &destination)?;
                own.destination = real.into_os_string().into_vec();
            }
        }
        if let Some(bucket) = &open.bucket {
            check_place(tenant, places, &bucket.url)?;
            if let Some(name) = bucket.options.keys().next() {
                return Err(Error::invalid(format!(
                    "{name:?}: the agent opens buckets with its own settings: remove \
                     storage_options"
                )));
            }
        }
        Ok(own)
    }

    /// The real path of a directory that a tenant has named. A path that is real already, because an
    /// earlier message contained it, stays as it is.
    fn below(&self, tenant: &Tenant, named: &Path) -> Result<PathBuf> {
        let mut real = self.disk_dir.join(&tenant.namespace).join(&tenant.account);
        for part in named.strip_prefix(&real).unwrap_or(named).components() {
            match part {
                Component::RootDir | Component::CurDir => {}
                // Names of tierkeep's own files are refused, so this cannot lie inside of a run's
                // directory.
                Component::Normal(name) if is_plain(name.as_bytes()) => real.push(name),
                _ => {
                    let named = named.display();
                    return Err(Error::invalid(format!(
                        "the path {named} is not allowed for {tenant}: no part of it may begin \
                         with `.` or `_`"
                    )));
                }
            }
        }
        Ok(real)
    }
}

/// Whether a URL is in a namespace's part of `place`.
fn is_below(place: &str, namespace: &str, url: &str) -> bool {
    let place = place.replace(NAMESPACE, namespace);
    let rest = url.strip_prefix(place.trim_end_matches('/'));
    rest.is_some_and(|rest| rest.starts_with('/'))
}

/// The namespace that a run belongs to, by its directory below `disk_dir` or its URL below one of `places`.
pub(super) fn namespace_of<'a>(
    disk_dir: &Path,
    places: &[String],
    destination: &'a Path,
) -> Option<&'a str> {
    if let Ok(rest) = destination.strip_prefix(disk_dir) {
        return rest.components().next()?.as_os_str().to_str();
    }
    let url = destination.to_str()?;
    places.iter().find_map(|place| {
        let (before, after) = place.split_once(NAMESPACE)?;
        let end = after.split('/').next()?;
        let name = url.strip_prefix(before)?.split('/').next()?.strip_suffix(end)?;
        Some(name).filter(|name| !name.is_empty() && is_below(place, name, url))
    })
}

/// False for names of tierkeep's own files, and for names with a NUL byte, which may be read as their
/// end.
fn is_plain(name: &[u8]) -> bool {
    !name.contains(&0) && !matches!(name.first(), Some(b'_' | b'.'))
}

/// Checks that a URL is in one of the tenant's places. A bucket has no directories to climb out of, but
/// the server behind a bucket may have some, and so has `file://`.
fn check_place(tenant: &Tenant, places: &[String], url: &str) -> Result<()> {
    let plain = |c: char| {
        c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.' | '/' | '=' | '+' | ',' | '@')
    };
    let path = url.split_once("://").map_or("", |(_, path)| path);
    let climbs = path.split('/').any(|part| matches!(part, "." | ".."));
    if climbs || !path.chars().all(plain) {
        return Err(Error::invalid(format!(
            "{url}: with an agent, the path in a bucket may have only letters, digits and \
             \"-_.=+,@\""
        )));
    }
    if places.iter().any(|place| is_below(place, &tenant.namespace, url)) {
        return Ok(());
    }
    let theirs: Vec<_> = places.iter().map(|p| p.replace(NAMESPACE, &tenant.namespace)).collect();
    let hint = if theirs.is_empty() {
        "the agent has no buckets (buckets, TIERKEEP_BUCKETS)".into()
    } else {
        format!("namespace {} may write below {}", tenant.namespace, theirs.join(" or "))
    };
    Err(Error::invalid(format!(
        "{url}: this agent may not write checkpoints of {tenant} there: {hint}"
    )))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn run_belongs_to_the_namespace_in_its_path() {
        let places = ["s3://models/{namespace}/".into(), "gs://all/team-{namespace}-x/ckpt".into()];
        let of =
            |run: &str| namespace_of(Path::new("/disk"), &places, Path::new(run)).map(String::from);
        for run in ["/disk/a/default/gpt", "s3://models/a/gpt", "gs://all/team-a-x/ckpt/gpt"] {
            assert_eq!(of(run).as_deref(), Some("a"), "{run}");
        }
        for run in
            ["/other/a/gpt", "s3://others/a/gpt", "gs://all/team-a/ckpt/gpt", "s3://models//gpt"]
        {
            assert_eq!(of(run), None, "{run}");
        }
    }

    #[derive(Debug)]
    struct RejectAll;

    impl Identify for RejectAll {
        fn identify(&self, _: &str) -> Result<Tenant> {
            Err(Error::invalid("nobody's"))
        }
    }

    fn tenancy() -> Tenancy {
        Tenancy { disk_dir: "/disk".into(), identify: Arc::new(RejectAll) }
    }

    fn tenant() -> Tenant {
        Tenant::new("team-a", "trainer").expect("a tenant")
    }

    fn open(destination: &str) -> wire::Open {
        wire::Open { destination: destination.into(), ..wire::Open::default() }
    }

    #[test]
    fn tenant_name_with_path_traversal_is_rejected() {
        for bad in ["", ".", "..", ".a", "a/b", "A", "a\0", "-a", "a b", "ä"] {
            Tenant::new(bad, "trainer").expect_err(bad);
            Tenant::new("team-a", bad).expect_err(bad);
        }
        Tenant::new("team-a", "trainer.v2").expect("a good name");
    }

    #[test]
    fn tenant_paths_resolve_inside_the_tenant_directory() {
        for (named, real) in [
            ("/runs/gpt", "/disk/team-a/trainer/runs/gpt"),
            ("//runs/./gpt/", "/disk/team-a/trainer/runs/gpt"),
            ("/disk/team-a/trainer/runs/gpt", "/disk/team-a/trainer/runs/gpt"),
            // The path looks like another tenant's directory, but stays in the tenant's own.
            ("/disk/team-b/trainer/gpt", "/disk/team-a/trainer/disk/team-b/trainer/gpt"),
        ] {
            let own = tenancy().own(&tenant(), &[], &open(named)).expect(named);
            assert_eq!(String::from_utf8(own.destination).expect("a path"), real);
        }
        for bad in [
            "/../team-b/gpt",
            "/runs/../../../team-b/gpt",
            "/runs/a\0b/gpt",
            "/runs/gpt/_decisions/00001-x/init/gpt",
            "/.token-keys.json/gpt",
            "/disk/team-a/trainer/../../team-b/trainer/gpt",
        ] {
            let e = tenancy().own(&tenant(), &[], &open(bad)).expect_err(bad);
            assert!(e.chain().contains("not allowed for team-a/trainer"), "{}", e.chain());
        }
    }

    #[test]
    fn tenant_may_use_only_its_own_bucket_prefix_and_cannot_override_the_endpoint() {
        let places = ["s3://models/{namespace}/".to_owned(), "file:///mnt/{namespace}".to_owned()];
        for good in ["s3://models/team-a/gpt", "file:///mnt/team-a/x/gpt"] {
            tenancy().own(&tenant(), &places, &open(good)).expect(good);
            let bucket = wire::Bucket { url: good.into(), ..wire::Bucket::default() };
            let both = wire::Open { bucket: Some(bucket), ..open("/gpt") };
            tenancy().own(&tenant(), &places, &both).expect(good);
        }
        for bad in [
            "s3://models/team-b/gpt",
            "s3://models/team-ab/gpt",
            "s3://models/team-a/../team-b/gpt",
            "s3://models/team-a/%2e%2e/team-b/gpt",
            "s3://models/team-a/x?y",
            "gs://models/team-a/gpt",
            "file:///mnt/team-a/../team-b/gpt",
        ] {
            let e = tenancy().own(&tenant(), &places, &open(bad)).expect_err(bad);
            assert!(e.chain().contains(bad), "{}", e.chain());
            let bucket = wire::Bucket { url: bad.into(), ..wire::Bucket::default() };
            let beside = wire::Open { bucket: Some(bucket), ..open("/gpt") };
            tenancy().own(&tenant(), &places, &beside).expect_err(bad);
        }
        let options = [("aws_endpoint".to_owned(), "http://elsewhere".to_owned())].into();
        let sly =
            wire::Bucket { url: "s3://models/team-a/gpt".into(), options, ..Default::default() };
        let sly = wire::Open { bucket: Some(sly), ..open("/gpt") };
        let e = tenancy().own(&tenant(), &places, &sly).expect_err("a server of its own");
        assert!(e.chain().contains("aws_endpoint"), "{}", e.chain());
        let e = tenancy().own(&tenant(), &[], &open("s3://models/team-a/gpt")).expect_err("none");
        assert!(e.chain().contains("TIERKEEP_BUCKETS"), "{}", e.chain());
    }
}
