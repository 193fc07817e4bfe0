//! Profiles of the AWS tools: reads `~/.aws/config` and `~/.aws/credentials`, and chooses a profile.
//!
//! `object_store` reads only the environment. Two libraries read the files. `aws-config` brings 30 packages,
//! and refuses forms that the AWS command line accepts, such as `name: value`. `reqsign-aws-core` brings 13
//! packages and a second `quick-xml`; it also ignores region and endpoint, treats a missing profile as an
//! empty one, and splits commands at spaces inside quotes. The format is simple, so this module parses it.
//!
//! Not supported are single sign-on, and roles that are assumed with another profile's keys. Both
//! need protocols and files of their own. The AWS command line supports them, and can pass the keys
//! on by `credential_process`.
//!
//! # Invariants
//!
//! - Options override the environment, and the environment overrides a profile. Keys in the environment
//!   override a profile that `AWS_PROFILE` names, but not one that the option `aws_profile` names.
//! - A profile that was named and does not exist is an error. No other source is tried.
//! - No message contains a value from the files, because it may be a secret.

use std::{collections::BTreeMap, io, path::PathBuf};

use super::address::Options;
use crate::{
    error::{Error, Result},
    util::text::read_text,
};

/// Options that `object_store` does not have. The AWS tools have environment variables with
/// the same names in capitals.
pub(super) const OPTIONS: [&str; 5] = [
    "aws_ca_bundle",
    "aws_profile",
    "aws_config_file",
    "aws_shared_credentials_file",
    "aws_request_checksum_calculation",
];

const KEYS: [&str; 4] =
    ["aws_access_key_id", "aws_secret_access_key", "aws_session_token", "aws_security_token"];

type Settings = BTreeMap<String, String>;

/// Which files and which profile to read.
#[derive(Clone, Debug)]
pub(super) struct Lookup {
    name: String,
    /// True if an option or the environment names the profile.
    pub(super) is_named: bool,
    /// True if an option names the profile. It then overrides keys in the environment.
    pub(super) is_option: bool,
    /// Each path with whether it was named explicitly. A named file must exist.
    config: (PathBuf, bool),
    credentials: (PathBuf, bool),
    ignores_endpoints: bool,
}

/// One profile, merged from both files.
#[derive(Debug)]
pub(super) struct Profile {
    name: String,
    settings: Settings,
    /// The S3 endpoint from the profile's `services` section.
    endpoint_for_s3: Option<String>,
}

/// How a profile gets its keys.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Keys {
    /// The files contain the keys.
    Static { id: String, secret: String, token: Option<String> },
    /// This command prints the keys.
    Process(String),
    /// The token in a file is exchanged for keys.
    WebIdentity { token_file: String, role: String, session: Option<String> },
    /// The profile has no keys. The machine's identity service may have some.
    Elsewhere,
}

impl Lookup {
    /// Finds the profile and the files by `options` and, through `var`, by the environment.
    pub(super) fn new(options: &Options, var: &dyn Fn(&str) -> Option<String>) -> Self {
        let var = |name: &str| var(name).filter(|value| !value.is_empty());
        let home = var("HOME").map(PathBuf::from).or_else(std::env::home_dir).unwrap_or_default();
        let file = |option: &str, default: &str| {
            let named = options.get(option).cloned().or_else(|| var(&option.to_ascii_uppercase()));
            match named {
                Some(path) => match path.strip_prefix("~/") {
                    Some(rest) => (home.join(rest), true),
                    None => (path.into(), true),
                },
                None => (home.join(default), false),
            }
        };
        let option = options.get("aws_profile").cloned();
        let is_option = option.is_some();
        let named = option.or_else(|| var("AWS_PROFILE")).or_else(|| var("AWS_DEFAULT_PROFILE"));
        Self {
            is_named: named.is_some(),
            is_option,
            name: named.unwrap_or_else(|| "default".into()),
            config: file("aws_config_file", ".aws/config"),
            credentials: file("aws_shared_credentials_file", ".aws/credentials"),
            ignores_endpoints: var("AWS_IGNORE_CONFIGURED_ENDPOINT_URLS")
                .is_some_and(|v| v.eq_ignore_ascii_case("true")),
        }
    }

    /// Reads both files again.
    pub(super) fn load(&self) -> Result<Profile> {
        let config = sections(&self.config)?;
        let credentials = sections(&self.credentials)?;
        let name = &*self.name;
        // Later entries override earlier ones: `[profile default]` overrides `[default]`, and the
        // credentials file overrides both.
        let bare = config.get(name).filter(|_| name == "default");
        let found = [bare, config.get(&format!("profile {name}")), credentials.get(name)];
        if self.is_named && found.iter().all(Option::is_none) {
            return Err(Error::invalid(format!(
                "there is no profile {name:?} in {} nor in {} (AWS_PROFILE, or the option aws_profile)",
                self.config.0.display(),
                self.credentials.0.display()
            )));
        }
        let mut settings: Settings =
            found[..2].iter().flatten().flat_map(|one| (*one).clone()).collect();
        let shared = found[2].cloned().unwrap_or_default();
        // The keys of the config file come last, and are never mixed with others.
        let has_process =
            [&settings, &shared].iter().any(|one| one.contains_key("credential_process"));
        if has_process || KEYS[..2].iter().all(|key| shared.contains_key(*key)) {
            settings.retain(|key, _| !KEYS.contains(&key.as_str()));
        }
        settings.extend(shared);
        let ignores_endpoints = settings
            .get("ignore_configured_endpoint_urls")
            .is_some_and(|value| value.eq_ignore_ascii_case("true"));
        let services = settings.get("services");
        let services = services.and_then(|name| config.get(&format!("services {name}")));
        let endpoint_for_s3 = services.and_then(|s| s.get("s3.endpoint_url")).cloned();
        let mut profile = Profile { name: name.into(), settings, endpoint_for_s3 };
        if self.ignores_endpoints || ignores_endpoints {
            profile.endpoint_for_s3 = None;
            profile.settings.remove("endpoint_url");
        }
        Ok(profile)
    }
}

impl Profile {
    pub(super) fn name(&self) -> &str {
        &self.name
    }

    pub(super) fn region(&self) -> Option<&String> {
        self.settings.get("region")
    }

    /// The file with the authorities that sign the store's certificate.
    pub(super) fn ca_bundle(&self) -> Option<&String> {
        self.settings.get("ca_bundle")
    }

    pub(super) fn checksum_calculation(&self) -> Option<&String> {
        self.settings.get("request_checksum_calculation")
    }

    /// True if the bucket belongs before the store's host name, as in `https://bucket.store.example`.
    pub(super) fn has_virtual_hosts(&self) -> bool {
        self.settings.get("s3.addressing_style").is_some_and(|style| style == "virtual")
    }

    pub(super) fn endpoint(&self) -> Option<&String> {
        self.endpoint_for_s3.as_ref().or_else(|| self.settings.get("endpoint_url"))
    }

    /// How this profile gets its keys.
    pub(super) fn keys(&self) -> Result<Keys> {
        let get = |name: &str| self.settings.get(name).cloned();
        let wrong = |why: String| Err(Error::invalid(format!("profile {:?} {why}", self.name)));
        if let Some(role) = get("role_arn") {
            return match get("web_identity_token_file") {
                Some(token_file) => {
                    Ok(Keys::WebIdentity { token_file, role, session: get("role_session_name") })
                }
                None => wrong(self.by_their_tools("assumes a role")),
            };
        }
        match (get("aws_access_key_id"), get("aws_secret_access_key")) {
            (Some(id), Some(secret)) => {
                return Ok(Keys::Static {
                    id,
                    secret,
                    token: get("aws_security_token").or_else(|| get("aws_session_token")),
                });
            }
            (Some(_), None) => return wrong("has no aws_secret_access_key".into()),
            (None, Some(_)) => return wrong("has no aws_access_key_id".into()),
            (None, None) => {}
        }
        if let Some(command) = get("credential_process") {
            return Ok(Keys::Process(command));
        }
        if get("login_session").is_some() {
            return wrong(self.by_their_tools("uses `aws login`"));
        }
        if get("sso_session").is_some() || get("sso_start_url").is_some() {
            return wrong(self.by_their_tools("uses SSO"));
        }
        Ok(Keys::Elsewhere)
    }

    fn by_their_tools(&self, does: &str) -> String {
        format!(
            "{does}, which tierkeep supports only through the AWS command line: name a profile \
             with the line `credential_process = aws configure export-credentials --profile {}`",
            self.name
        )
    }
}

/// Reads the sections of a file by their headings. A file that was not named explicitly
/// may be missing or unreadable.
fn sections((path, is_named): &(PathBuf, bool)) -> Result<BTreeMap<String, Settings>> {
    let text = match read_text(path) {
        Err(e) if !is_named && e.kind() != io::ErrorKind::InvalidData => {
            // In a container, the home directory may belong to another user. Treat it as empty.
            tracing::debug!("skipped {}: {e}", path.display());
            return Ok(BTreeMap::new());
        }
        Err(e) if e.kind() == io::ErrorKind::InvalidData => {
            return Err(Error::invalid(format!("{}: {e}", path.display())));
        }
        other => other
            .map_err(|source| Error::Io { what: format!("read {}", path.display()), source })?,
    };
    parse(&text).map_err(|line| {
        Error::invalid(format!(
            "{}, line {line}: expected [profile] or name = value",
            path.display()
        ))
    })
}

/// Parses a file. The error is the number of a line that is neither a heading nor a setting.
pub(crate) fn parse(text: &str) -> Result<BTreeMap<String, Settings>, usize> {
    let mut all = BTreeMap::<String, Settings>::new();
    let mut section = None;
    let mut above = String::new();
    // As in Python's configparser, a line continues the last setting if it is indented further.
    let mut last_indent = 0;
    for (number, line) in (1..).zip(text.lines().flat_map(|line| line.split('\r'))) {
        let indent = line.len() - line.trim_start().len();
        let line = line.trim();
        if line.is_empty() || line.starts_with(['#', ';']) {
            continue;
        }
        let continues = indent > last_indent;
        if let Some(heading) = line.strip_prefix('[') {
            match heading.split_once(']') {
                Some((name, _)) => section = Some(all.entry(heading_name(name)).or_default()),
                None if continues => continue,
                None => return Err(number),
            }
            above.clear();
            continue;
        }
        // Settings before the first heading belong to no section.
        let Some(settings) = &mut section else { continue };
        let Some((key, value)) = line.split_once(['=', ':']) else {
            if indent > 0 {
                continue; // The value continues here. None of the settings that are used has such values.
            }
            return Err(number);
        };
        let mut key = key.trim().to_ascii_lowercase();
        let value = without_comment(value).trim();
        if continues && !above.is_empty() {
            key = format!("{above}.{key}");
        } else {
            above = if value.is_empty() { key.clone() } else { String::new() };
            last_indent = indent;
        }
        if !value.is_empty() {
            settings.insert(key, value.into());
        }
    }
    let inherited = all.get("DEFAULT").cloned().unwrap_or_default();
    for settings in all.values_mut() {
        *settings = inherited.clone().into_iter().chain(std::mem::take(settings)).collect();
    }
    Ok(all)
}

/// Normalizes a heading: `profile "a b"` becomes `profile a b`, and repeated spaces become one.
fn heading_name(text: &str) -> String {
    let words = text.split_whitespace().map(|word| word.trim_matches(['"', '\'']));
    words.collect::<Vec<_>>().join(" ")
}

/// Removes a comment. It begins with `#` or `;` after a space.
fn without_comment(value: &str) -> &str {
    let marks = [" #", " ;", "\t#", "\t;"].map(|mark| value.find(mark).unwrap_or(value.len()));
    &value[..marks.into_iter().min().unwrap_or(value.len())]
}

#[cfg(test)]
mod tests {
    use super::*;

    const CONFIG: &str = "
# everybody's
[default]
region = eu-north-1

[profile lab]
region=eu-central-1   ; where it stands
endpoint_url = http://lab:9000
credential_process = \"/opt/my tools/keys\" --for 'the lab'
services = here
s3 =
  max_concurrent_requests = 20

[services here]
s3 =
    endpoint_url = http://s3.lab:9000
ec2 =
    endpoint_url = http://ec2.lab

[profile web]
role_arn = arn:aws:iam::1:role/r
web_identity_token_file = /token
[profile role]
role_arn = arn:aws:iam::1:role/r
source_profile = lab
[profile person]
sso_session = us
[profile half]
aws_access_key_id = K
";
    const CREDENTIALS: &str = "[default]\nAWS_ACCESS_KEY_ID = K\naws_secret_access_key = s+e/c=r#t\n
[  other ]\naws_access_key_id=L\naws_secret_access_key=m\naws_session_token = t\nregion = us-west-2\n";

    fn files() -> (tempfile::TempDir, Options) {
        let dir = tempfile::tempdir().expect("tempdir");
        let mut options = Options::new();
        for (option, text) in
            [("aws_config_file", CONFIG), ("aws_shared_credentials_file", CREDENTIALS)]
        {
            let path = dir.path().join(option);
            std::io::Write::write_all(
                &mut std::fs::File::create(&path).expect("file"),
                text.as_bytes(),
            )
            .expect("write");
            options.insert(option.into(), path.display().to_string());
        }
        (dir, options)
    }

    fn profile(name: Option<&str>) -> Result<Profile> {
        let (_dir, options) = files();
        let env = |var: &str| name.filter(|_| var == "AWS_PROFILE").map(str::to_owned);
        Lookup::new(&options, &env).load()
    }

    #[test]
    fn aws_profile_merges_keys_region_and_endpoint_from_both_files() {
        let default = profile(None).expect("default");
        assert_eq!(default.region().expect("region"), "eu-north-1");
        assert_eq!(default.endpoint(), None);
        let keys = |id: &str, secret: &str, token: Option<&str>| Keys::Static {
            id: id.into(),
            secret: secret.into(),
            token: token.map(str::to_owned),
        };
        assert_eq!(default.keys().expect("keys"), keys("K", "s+e/c=r#t", None));
        let other = profile(Some("other")).expect("other");
        assert_eq!(other.keys().expect("keys"), keys("L", "m", Some("t")));
        assert_eq!(other.region().expect("region"), "us-west-2");
        let lab = profile(Some("lab")).expect("lab");
        assert_eq!(lab.region().expect("region"), "eu-central-1");
        assert_eq!(lab.endpoint().expect("endpoint"), "http://s3.lab:9000");
        let command = "\"/opt/my tools/keys\" --for 'the lab'";
        assert_eq!(lab.keys().expect("keys"), Keys::Process(command.into()));
        let web = profile(Some("web")).expect("web").keys().expect("keys");
        assert!(matches!(web, Keys::WebIdentity { token_file, .. } if token_file == "/token"));
    }

    #[test]
    fn incomplete_profile_error_names_the_missing_key_without_secrets() {
        for (name, words) in [
            ("nobody", ["no profile \"nobody\"", "AWS_PROFILE"]),
            ("role", ["assumes a role", "export-credentials --profile role"]),
            ("person", ["uses SSO", "export-credentials --profile person"]),
            ("half", ["\"half\"", "no aws_secret_access_key"]),
        ] {
            let e = profile(Some(name)).and_then(|profile| profile.keys()).expect_err(name);
            assert!(words.iter().all(|word| e.chain().contains(word)), "{name}: {}", e.chain());
        }
        assert_eq!(parse("[a]\nx = 1\nsecret\n").expect_err("no setting"), 3);
        assert_eq!(parse("[a\n").expect_err("no heading"), 1);
        assert!(parse("stray\n\n[a]\n continued\n").is_ok());
    }

    #[test]
    fn aws_profile_option_overrides_the_environment_and_a_named_config_file_must_exist() {
        let (_dir, mut options) = files();
        options.insert("aws_profile".into(), "other".into());
        let env = |var: &str| (var == "AWS_PROFILE").then(|| "lab".to_owned());
        let lookup = Lookup::new(&options, &env);
        assert!(lookup.is_option);
        assert_eq!(lookup.load().expect("load").name(), "other");
        options.insert("aws_config_file".into(), "/nowhere/config".into());
        let e = Lookup::new(&options, &env).load().map(drop).expect_err("it is not there");
        assert!(e.chain().contains("/nowhere/config"), "{}", e.chain());
        let home = |var: &str| (var == "HOME").then(|| "/nowhere".to_owned());
        let nothing = Lookup::new(&Options::new(), &home).load().expect("no files at all");
        assert_eq!(nothing.keys().expect("keys"), Keys::Elsewhere);
    }
}
