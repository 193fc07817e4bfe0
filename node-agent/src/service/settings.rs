//! The agent's settings: from a file, then from `TIERKEEP_*` variables, then from flags. The last value given
//! is in force.
//!
//! # Invariants
//!
//! - A wrong value is reported with its key and where it was given, before the agent serves anybody.
//! - An unknown key is an error, because a misspelt memory limit would be no limit.

use std::{
    collections::BTreeMap,
    ffi::OsString,
    io::Write,
    net::{IpAddr, SocketAddr},
    path::{Path, PathBuf},
    time::Duration,
};

use bytesize::ByteSize;
use tierkeep::{
    agent::server::{self, Shares, UID},
    config::default_ram_root,
    tier::object::{address::is_url, limits::THREADS_MAX},
    util::parse,
};

use super::{
    control::socket_beside,
    given::{SettingValue, wrong},
    http::Readers,
    identity::{self, Tokens},
    node::{self, NodeWatchSettings},
    notices, peers, selinux, transport,
};
use crate::{
    cli::{AgentArgs, KEYS, time},
    cluster,
    exit::{Failure, USAGE},
    kubernetes::Api,
    mesh,
};

/// The file that is read if it exists and no other file is named.
const FILE: &str = "/etc/tierkeep/agent.toml";

/// The settings in force.
#[derive(Clone, Debug)]
pub(crate) struct Settings {
    pub(crate) socket: PathBuf,
    /// The socket for the `tierkeep` command.
    pub(crate) control: PathBuf,
    /// What the agent needs after a reboot is stored there.
    state_dir: PathBuf,
    pub(crate) ram_dir: PathBuf,
    pub(crate) ram_bytes_max: Option<u64>,
    pub(crate) run_bytes_max: Option<u64>,
    /// Limits for parts of the node, beside `run_bytes_max`.
    pub(super) shares: Shares,
    /// Places in buckets where other users may have their checkpoints.
    pub(crate) buckets: Vec<String>,
    pub(super) object_buffer_bytes: Option<u64>,
    pub(super) object_threads: Option<usize>,
    /// The addresses of the interfaces for chunks.
    pub(super) peer_addresses: Vec<IpAddr>,
    /// Set if client processes prove who they are with tokens.
    tokens: Option<Tokens>,
    /// The SELinux type of the agent's directories.
    selinux_type: Option<String>,
    pub(crate) http: Option<SocketAddr>,
    /// Who may read the status page at `http`.
    pub(super) readers: Readers,
    pub(crate) trainers_max: usize,
    pub(crate) idle: Duration,
    pub(crate) drain_on_sigterm: Duration,
    /// Set if the agent gossips.
    pub(crate) cluster: Option<cluster::Settings>,
    /// How the agent talks to its peers; set if it gossips.
    pub(crate) mesh: Option<mesh::Settings>,
    /// Concurrent connections of other agents.
    pub(crate) connections_max: usize,
    /// Set if the agent watches its Kubernetes Node.
    pub(super) watching: Option<NodeWatchSettings>,
    /// Where the end of this machine is announced.
    pub(super) notices: Vec<notices::Source>,
    /// The API server, for settings that need it.
    api: Api,
    /// The file that contains the cluster's key.
    key_file: Option<PathBuf>,
    /// Where each key was given.
    from: Vec<(&'static str, String)>,
}

impl Settings {
    /// Reads the settings and checks them.
    pub(crate) fn load(args: &AgentArgs, ram_dir: Option<&Path>) -> Result<Self, Failure> {
        let named = args.config.clone().map(|path| (path, "--config")).or_else(|| {
            let variable = std::env::var_os("TIERKEEP_AGENT_CONFIG").filter(|v| !v.is_empty());
            variable.map(|path| (path.into(), "TIERKEEP_AGENT_CONFIG"))
        });
        let mut all: Vec<(&'static str, SettingValue)> = match named {
            Some((path, by)) => file(&parse::path(path)?, by)?,
            None if Path::new(FILE).exists() => file(Path::new(FILE), "the default file")?,
            None => Vec::new(),
        };
        for &(key, variable) in KEYS {
            if let Some(value) = std::env::var_os(variable).filter(|value| !value.is_empty()) {
                let text = utf8(key, variable, value)?;
                all.push((key, SettingValue { text, from: variable.into() }));
            }
        }
        let ram_dir = ram_dir.map(|dir| dir.as_os_str().to_owned());
        for (key, flag) in args.given().into_iter().chain([("ram_dir", ram_dir)]) {
            if let Some(value) = flag {
                let text = utf8(key, key, value)?;
                all.push((
                    key,
                    SettingValue { text, from: format!("--{}", key.replace('_', "-")) },
                ));
            }
        }
        Self::of(&all)
    }

    /// The settings of a job's own agent. The environment is the trainer's, so only its limits and its
    /// labels count.
    pub(super) fn of_job(path: &Path) -> Result<Self, Failure> {
        let mut all = file(path, "written by the job")?;
        for &(key, variable) in KEYS {
            let counts = matches!(
                key,
                "idle"
                    | "labels"
                    | "peer_rate"
                    | "peer_connections"
                    | "peer_addresses"
                    | "object_buffer_bytes"
                    | "object_threads"
            );
            if let Some(value) = std::env::var_os(variable).filter(|v| counts && !v.is_empty()) {
                all.push((
                    key,
                    SettingValue { text: utf8(key, variable, value)?, from: variable.into() },
                ));
            }
        }
        Self::of(&all)
    }

    pub(crate) fn of(all: &[(&'static str, SettingValue)]) -> Result<Self, Failure> {
        let last = |key: &str| all.iter().rev().find(|(k, _)| *k == key).map(|(_, given)| given);
        let path = |key: &str, default: PathBuf| match last(key) {
            Some(given) => given.absolute_path(key, "as in /dev/shm/tierkeep"),
            None => Ok(default),
        };
        let root = rustix::process::geteuid().is_root();
        // Jobs without an agent keep their checkpoints there, so an agent that starts later finds them.
        let all = PathBuf::from(format!("/dev/shm/tierkeep-{UID}"));
        let own = default_ram_root();
        let is_remapped = own.to_string_lossy().starts_with("/dev/shm/tierkeep-0-");
        let ram_dir = path("ram_dir", if root && !is_remapped { all } else { own })?;
        let socket =
            if root { "/run/tierkeep/agent.sock".into() } else { ram_dir.join("agent.sock") };
        let socket = path("socket", socket)?;
        let duration = |key: &str, default: Duration| match last(key) {
            Some(given) => time(&given.text).map_err(|why| wrong(key, given, &why, "")),
            None => Ok(default),
        };
        let size = |key: &str| match last(key).map(|given| (given, given.text.parse::<ByteSize>()))
        {
            Some((_, Ok(size))) if size.as_u64() > 0 => Ok(Some(size.as_u64())),
            Some((given, _)) => {
                Err(wrong(key, given, "must be a size in bytes", "as in 160GiB or 171798691840"))
            }
            None => Ok(None),
        };
        let shares = Shares {
            run_disk_bytes_max: size("run_disk_bytes_max")?,
            user_bytes_max: size("user_bytes_max")?,
            user_disk_bytes_max: size("user_disk_bytes_max")?,
        };
        let http = match last("http") {
            Some(given) if parse::is_off(&given.text) => None,
            Some(given) => Some(given.text.parse().map_err(|_| {
                let why = "must be an address and a port";
                wrong("http", given, why, "as in 127.0.0.1:9177 or [::]:9177, or off")
            })?),
            None => None,
        };
        let readers = match last("status_page") {
            Some(given) if given.text == "open" => Readers::Everybody,
            Some(given) if given.text != "local" => {
                let hint =
                    "as in local, for programs on this host, or open, for all who reach the port";
                return Err(wrong("status_page", given, "must be local or open", hint));
            }
            _ => Readers::Local,
        };
        let buckets = match last("buckets") {
            Some(given) => {
                let places = parse::list_of(&given.text, is_url);
                if !places.iter().all(|place| is_url(place.trim_end_matches('/'))) {
                    let why = "must be a list of bucket URLs";
                    return Err(wrong("buckets", given, why, "as in s3://bucket/team,gs://other"));
                }
                places.into_iter().map(String::from).collect()
            }
            None => Vec::new(),
        };
        let selinux_type = match last("selinux_type") {
            Some(given) if !given.text.chars().all(|c| c.is_ascii_alphanumeric() || c == '_') => {
                let why = "must be the name of an SELinux type";
                return Err(wrong("selinux_type", given, why, "as in container_file_t"));
            }
            given => given.map(|given| given.text.clone()),
        };
        let count = |key: &str, max: usize, hint: &str| {
            let Some(given) = last(key) else { return Ok(None) };
            let number = given.text.parse().ok().filter(|n| (1..=max).contains(n));
            number.map(Some).ok_or_else(|| {
                wrong(key, given, &format!("must be a number from 1 to {max}"), hint)
            })
        };
        let from = KEYS.iter().map(|(key, _)| {
            (*key, last(key).map_or_else(|| "default".into(), |given| given.from.clone()))
        });
        let tokens = identity::settings(&last, &buckets)?;
        if let Some(given) = last("user_disk_bytes_max").filter(|_| tokens.is_none()) {
            let why =
                "the agent cannot enforce this limit, because users have no separate directories";
            let hint = "set quotas of the file system: the agent writes as the run's user. For namespaces of \
                        Kubernetes: identity = \"kubernetes\"";
            return Err(wrong("user_disk_bytes_max", given, why, hint));
        }
        let cluster = peers::settings(&last)?;
        let hold = last("node_hold").is_some().then(|| duration("node_hold", Duration::ZERO));
        let hold = hold.transpose()?;
        Ok(Self {
            control: path("control", socket_beside(&socket))?,
            state_dir: path("state_dir", default_state_dir(root, tokens.as_ref()))?,
            socket,
            tokens,
            watching: node::settings(&last, hold)?,
            notices: notices::settings(last("node_notices"))?,
            api: node::api(&last)?,
            ram_bytes_max: size("ram_bytes_max")?,
            run_bytes_max: size("run_bytes_max")?,
            shares,
            buckets,
            selinux_type,
            http,
            readers,
            trainers_max: count("trainers_max", 4096, "as in 64")?.unwrap_or(256),
            object_buffer_bytes: size("object_buffer_bytes")?,
            object_threads: count("object_threads", THREADS_MAX, "as in 8")?,
            peer_addresses: transport::peer_addresses(last("peer_addresses"))?,
            idle: duration("idle", Duration::from_secs(3600))?,
            drain_on_sigterm: duration("drain_on_sigterm", Duration::ZERO)?,
            mesh: cluster.is_some().then(|| transport::settings(&last)).transpose()?,
            connections_max: transport::connections_max(&last)?,
            cluster,
            key_file: last("cluster_key").map(|given| given.text.clone().into()),
            from: from.collect(),
            ram_dir,
        })
    }

    /// The settings as the core takes them.
    pub(crate) fn host(&self) -> server::Settings {
        server::Settings {
            socket: self.socket.clone(),
            ram_root: self.ram_dir.clone(),
            ram_bytes_max: self.ram_bytes_max,
            run_bytes_max: self.run_bytes_max,
            buckets: self.buckets.clone(),
            tenancy: self.tokens.as_ref().map(Tokens::tenancy),
            trainers_max: self.trainers_max,
            idle: self.idle,
        }
    }

    /// The directory with the list of this agent's runs. Several agents may have the same `state_dir`, on one
    /// machine or in a home directory.
    pub(super) fn run_list(&self, node: &str) -> PathBuf {
        let id = crc32fast::hash(format!("{node} {}", self.socket.display()).as_bytes());
        self.state_dir.join(format!("runs-{id:08x}"))
    }

    /// Gives the agent's directories the SELinux type that is set.
    pub(super) fn relabel(&self) {
        let Some(wanted) = &self.selinux_type else { return };
        let disk = self.tokens.as_ref().map(Tokens::disk_dir);
        for dir in [self.socket.parent(), Some(&self.ram_dir), disk].into_iter().flatten() {
            if dir.exists() {
                selinux::relabel(dir, wanted);
            }
        }
    }

    /// Prints the values in force, and where each was given.
    pub(crate) fn print(&self, json: bool, out: &mut dyn Write) -> Result<(), Failure> {
        let text = |time: Duration| humantime::format_duration(time).to_string();
        let limit = |max: Option<u64>| max.map_or_else(|| "none".into(), |max| max.to_string());
        let path = |path: &Path| path.display().to_string();
        let or =
            |number: Option<u64>, default: &str| number.map_or(default.into(), |n| n.to_string());
        let list = |all: &[String]| if all.is_empty() { "none".into() } else { all.join(",") };
        let addresses: Vec<_> = self.peer_addresses.iter().map(IpAddr::to_string).collect();
        let mut values = BTreeMap::from([
            ("socket", path(&self.socket)),
            ("control", path(&self.control)),
            ("state_dir", path(&self.state_dir)),
            ("ram_dir", path(&self.ram_dir)),
            ("ram_bytes_max", or(self.ram_bytes_max, "80 % of the tmpfs, or of the control group")),
            ("run_bytes_max", limit(self.run_bytes_max)),
            ("run_disk_bytes_max", limit(self.shares.run_disk_bytes_max)),
            ("user_bytes_max", limit(self.shares.user_bytes_max)),
            ("user_disk_bytes_max", limit(self.shares.user_disk_bytes_max)),
            ("buckets", list(&self.buckets)),
            (
                "object_buffer_bytes",
                or(self.object_buffer_bytes, "416 MiB plus 0.1 % of the RAM budget"),
            ),
            ("object_threads", or(self.object_threads.map(|n| n as u64), "a quarter of the cores")),
            ("selinux_type", self.selinux_type.clone().unwrap_or_else(|| "unchanged".into())),
            ("http", self.http.map_or_else(|| "off".into(), |address| address.to_string())),
            ("status_page", if self.readers == Readers::Local { "local" } else { "open" }.into()),
            ("trainers_max", self.trainers_max.to_string()),
            ("idle", text(self.idle)),
            ("drain_on_sigterm", text(self.drain_on_sigterm)),
            ("peer_addresses", list(&addresses)),
            ("node_notices", notices::words(&self.notices)),
            ("kubernetes_api", self.api.url.clone()),
            ("kubernetes_dir", path(&self.api.dir)),
        ]);
        values.extend(identity::words(self.tokens.as_ref()));
        values.extend(peers::words(self.cluster.as_ref(), self.key_file.as_deref()));
        values
            .extend(self.mesh.iter().flat_map(|mesh| transport::words(mesh, self.connections_max)));
        values.extend(node::words(self.watching.as_ref()));
        // The settings of a feature that is off have no value.
        let rows =
            self.from.iter().map(|row| (row, values.remove(row.0).unwrap_or_else(|| "-".into())));
        if json {
            let row = |((key, from), value): (&(&str, String), String)| {
                ((*key).to_owned(), serde_json::json!({ "value": value, "from": from }))
            };
            let all: serde_json::Map<_, _> = rows.map(row).collect();
            writeln!(out, "{}", serde_json::Value::Object(all))?;
            return Ok(());
        }
        for ((key, from), value) in rows {
            writeln!(out, "{key:<19} {value}  ({from})")?;
        }
        Ok(())
    }
}

fn default_state_dir(is_root: bool, tokens: Option<&Tokens>) -> PathBuf {
    match (tokens, std::env::home_dir()) {
        // No namespace has a name with a dot.
        (Some(tokens), _) => tokens.disk_dir().join(".agent"),
        (None, Some(home)) if !is_root => home.join(".local/state/tierkeep"),
        (None, _) => "/var/lib/tierkeep".into(),
    }
}

fn utf8(key: &str, from: &str, value: OsString) -> Result<String, Failure> {
    value.into_string().map_err(|value| {
        let given = SettingValue { text: value.to_string_lossy().into(), from: from.into() };
        wrong(key, &given, "must be UTF-8", "")
    })
}

fn file(path: &Path, by: &str) -> Result<Vec<(&'static str, SettingValue)>, Failure> {
    let name = path.display().to_string();
    let text = tierkeep::util::text::read_text(path)
        .map_err(|e| Failure::own(USAGE, format!("could not read {name} ({by}): {e}"), ""))?;
    parse(&text, &name, by)
}

/// The values in the text of the file at `path`. `by` is what has named the file.
pub(crate) fn parse(
    text: &str,
    path: &str,
    by: &str,
) -> Result<Vec<(&'static str, SettingValue)>, Failure> {
    let name = format!("{path} ({by})");
    let table: toml::Table = text.parse().map_err(|e: toml::de::Error| {
        let why = e.message();
        let line = e.span().map_or(0, |at| text[..at.start.min(text.len())].lines().count().max(1));
        Failure::own(
            USAGE,
            format!("{name}, line {line}: {why}"),
            "write TOML, one `key = value` a line",
        )
    })?;
    let mut all = Vec::new();
    for (key, value) in table {
        let Some((known, _)) = KEYS.iter().find(|(known, _)| *known == key) else {
            let keys: Vec<_> = KEYS.iter().map(|(key, _)| *key).collect();
            let hint = format!("the keys are {}", keys.join(", "));
            return Err(Failure::own(USAGE, format!("{name}: unknown key {key}"), hint));
        };
        let Some(text) = words(&value) else {
            let given = SettingValue { text: format!("{value:?}"), from: name };
            return Err(wrong(known, &given, "must be a string or a whole number", ""));
        };
        all.push((*known, SettingValue { text, from: path.into() }));
    }
    Ok(all)
}

/// A value as a flag would have it: a list with commas, a table as `key=value` with commas.
fn words(value: &toml::Value) -> Option<String> {
    match value {
        toml::Value::String(text) => Some(text.clone()),
        toml::Value::Integer(number) => Some(number.to_string()),
        toml::Value::Boolean(yes) => Some(yes.to_string()),
        toml::Value::Array(list) => {
            let texts: Option<Vec<_>> = list.iter().map(toml::Value::as_str).collect();
            Some(texts?.join(","))
        }
        toml::Value::Table(table) => {
            let pair =
                |(key, value): (&String, &toml::Value)| Some(format!("{key}={}", value.as_str()?));
            Some(table.iter().map(pair).collect::<Option<Vec<_>>>()?.join(","))
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn args(list: &[&str]) -> AgentArgs {
        use clap::Parser;
        let words = ["tierkeep", "agent"].iter().chain(list);
        let cli = crate::cli::Cli::try_parse_from(words).unwrap();
        let crate::cli::Command::Agent(args) = cli.command else { panic!("no agent") };
        *args
    }

    fn error_text(failure: &Failure) -> String {
        let Failure::Own { why, .. } = failure else { panic!("{failure:?}") };
        why.clone()
    }

    #[test]
    fn flag_overrides_the_config_file_and_errors_name_key_and_source() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("agent.toml");
        let write = |text: &str| {
            use std::io::Write as _;
            std::fs::File::create(&path).unwrap().write_all(text.as_bytes()).unwrap();
        };
        let config = path.to_str().unwrap();
        write("ram_bytes_max = \"2GiB\"\nidle = \"5m\"\ntrainers_max = 7\n");
        let loaded = Settings::load(&args(&["--config", config, "--idle", "1h"]), None).unwrap();
        assert_eq!(loaded.ram_bytes_max, Some(2 << 30));
        assert_eq!((loaded.idle, loaded.trainers_max), (Duration::from_secs(3600), 7));
        let refused = |text: &str| {
            write(text);
            error_text(&Settings::load(&args(&["--config", config]), None).unwrap_err())
        };
        assert_eq!(
            refused("ram_bytes_max = \"lots\""),
            format!("ram_bytes_max = \"lots\" ({config}): must be a size in bytes")
        );
        assert!(refused("ram_byte_max = 1").ends_with("(--config): unknown key ram_byte_max"));
        assert!(refused("idle = \"soon\"").starts_with("idle = \"soon\""));
        assert!(refused("idle = 1.5").contains("must be a string or a whole number"));
        assert!(refused("socket = \"here\"").contains("must be an absolute path"));
        assert!(refused("http = \"9177\"").contains("must be an address and a port"));
        assert!(refused("object_threads = 0").contains("a number from 1 to 256"));
        assert!(refused("gossip = 'off'\npeer_addresses = ['eth1']").contains("IP addresses"));
        assert!(refused("x = [").contains("line 1"));
        let gone = Settings::load(&args(&["--config", "/nowhere/agent.toml"]), None).unwrap_err();
        assert!(error_text(&gone).starts_with("could not read /nowhere/agent.toml (--config)"));
    }
}
