//! The settings `gossip`, `advertise`, `seeds`, `node`, `labels`, `cluster` and `cluster_key`: how the agent
//! finds other agents. `settings` owns where a value was given, and which one is in force.

use std::{
    collections::BTreeMap,
    net::{IpAddr, SocketAddr},
    path::Path,
};

use tierkeep::util::{parse, text::read_text};

use super::given::{SettingValue, wrong};
use crate::{
    cluster::{self, Key},
    exit::{Failure, USAGE},
    mesh::LEVELS,
};

/// A shorter key could be guessed.
const KEY_BYTES_MIN: usize = 16;

/// A longer name is taken for a mistake.
const NAME_BYTES_MAX: usize = 128;

const DEFAULT_CLUSTER: &str = "tierkeep";

/// Returns `None` if the agent does not gossip. `last` returns the value in force for a key.
pub(super) fn settings<'a>(
    last: &impl Fn(&str) -> Option<&'a SettingValue>,
) -> Result<Option<cluster::Settings>, Failure> {
    let Some(gossip) = last("gossip") else {
        for key in [
            "advertise",
            "seeds",
            "labels",
            "cluster",
            "cluster_key",
            "tls_cert",
            "tls_key",
            "tls_ca",
            "tls_name",
            "insecure",
            "peer_rate",
            "peer_connections",
            "peer_addresses",
            "connections_max",
        ] {
            if let Some(given) = last(key) {
                let hint = "set gossip too, as in [::]:9178, or remove this setting";
                return Err(wrong(key, given, "needs gossip, which is not set", hint));
            }
        }
        return Ok(None);
    };
    // With an explicit `off`, the other keys may stay for later.
    if parse::is_off(&gossip.text) {
        return Ok(None);
    }
    let listen: SocketAddr =
        gossip.text.parse().ok().filter(|at: &SocketAddr| at.port() > 0).ok_or_else(|| {
            wrong("gossip", gossip, "must be an address and a port", "as in [::]:9178, or off")
        })?;
    Ok(Some(cluster::Settings {
        name: node(last("node"))?,
        cluster: name("cluster", last("cluster"))?.unwrap_or_else(|| DEFAULT_CLUSTER.into()),
        key: key(last("cluster_key"))?,
        listen,
        advertise: SocketAddr::new(advertised(listen, gossip, last("advertise"))?, listen.port()),
        seeds: seeds(last("seeds"))?,
        labels: pairs("labels", last("labels"), "zone=a,rack=r7")?,
    }))
}

/// The name of this node: the setting, or else the host's name.
pub(super) fn node(given: Option<&SettingValue>) -> Result<String, Failure> {
    name("node", given)?.map_or_else(host, Ok)
}

/// Checks the name of a node or of a cluster.
fn name(key: &str, given: Option<&SettingValue>) -> Result<Option<String>, Failure> {
    let Some(given) = given else { return Ok(None) };
    let good = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '.' | '_');
    if given.text.len() > NAME_BYTES_MAX || !given.text.chars().all(good) {
        let why = "a name may have letters, digits, '-', '.' and '_', 128 characters at most";
        return Err(wrong(key, given, why, "as in gpu-17"));
    }
    Ok(Some(given.text.clone()))
}

fn host() -> Result<String, Failure> {
    let name = rustix::system::uname().nodename().to_string_lossy().into_owned();
    match name.as_str() {
        "" | "localhost" | "(none)" => Err(Failure::own(
            USAGE,
            "node: this host has no unique host name",
            "give the agent one, as in --node gpu-17",
        )),
        _ => Ok(name),
    }
}

/// The address at which other agents reach this one: the setting, or else the one address it listens at.
fn advertised(
    listen: SocketAddr,
    gossip: &SettingValue,
    given: Option<&SettingValue>,
) -> Result<IpAddr, Failure> {
    match given {
        Some(given) => {
            given.text.parse().ok().filter(|ip: &IpAddr| !ip.is_unspecified()).ok_or_else(|| {
                wrong("advertise", given, "must be the address of one host", "as in 10.0.0.17")
            })
        }
        None if listen.ip().is_unspecified() => {
            let why = "means all addresses of this host, but peers need one of them";
            Err(wrong("gossip", gossip, why, "set advertise, as in 10.0.0.17"))
        }
        None => Ok(listen.ip()),
    }
}

fn key(given: Option<&SettingValue>) -> Result<Key, Failure> {
    let Some(given) = given else {
        return Err(Failure::own(
            USAGE,
            "cluster_key: gossip needs a key",
            "give all agents the same file, made with `head -c 32 /dev/urandom | base64`",
        ));
    };
    let path = parse::path(&given.text)?;
    // A key may also be random bytes, which are no text.
    let bytes = read_text(&path).map(String::into_bytes).or_else(|_| std::fs::read(&path));
    let bytes = bytes.map_err(|e| {
        wrong(
            "cluster_key",
            given,
            &format!("could not read it: {e}"),
            "give the path of the key's file",
        )
    })?;
    // Ignore the newline that an editor adds.
    let key = bytes.trim_ascii();
    if key.len() < KEY_BYTES_MIN {
        let why =
            format!("the file has {} bytes, and a key needs at least {KEY_BYTES_MIN}", key.len());
        return Err(wrong(
            "cluster_key",
            given,
            &why,
            "make a key with `head -c 32 /dev/urandom | base64`",
        ));
    }
    Ok(Key::new(key))
}

fn seeds(given: Option<&SettingValue>) -> Result<Vec<String>, Failure> {
    let Some(given) = given else { return Ok(Vec::new()) };
    let seeds = parse::list(&given.text);
    for seed in &seeds {
        let port = seed.rsplit_once(':').filter(|(host, _)| !host.is_empty());
        if port.is_none_or(|(_, port)| port.parse::<u16>().unwrap_or(0) == 0) {
            let why = format!("{seed:?} is not a host and a port");
            return Err(wrong(
                "seeds",
                given,
                &why,
                "as in gpu-1:9178,gpu-2:9178 or agents.svc:9178",
            ));
        }
    }
    Ok(seeds.into_iter().map(String::from).collect())
}

/// Parses a list of `key=value`, whose keys may be levels of the topology. `as_in` is an example for the
/// error.
pub(super) fn pairs(
    key: &str,
    given: Option<&SettingValue>,
    as_in: &str,
) -> Result<BTreeMap<String, String>, Failure> {
    let mut pairs = BTreeMap::new();
    let Some(given) = given else { return Ok(pairs) };
    // `docker --env-file` keeps quotes.
    let unquoted = given.text.replace(['"', '\''], "");
    // In `note=a;b`, the semicolon is a part of the value.
    let has_pairs = unquoted.split(';').all(|part| part.contains('=') || part.trim().is_empty());
    let typed = if has_pairs { unquoted.replace(';', ",") } else { unquoted };
    let text = Vec::from_iter(typed.split('=').map(str::trim)).join("=");
    for pair in parse::list_of(&text, |word| word.contains('=')) {
        // In `zone= rack=r7`, the first value is missing.
        let is_value =
            |text: &str| !text.is_empty() && (!text.contains('=') || typed.contains(pair));
        let parts =
            pair.split_once('=').filter(|(name, value)| !name.is_empty() && is_value(value));
        let Some((name, value)) = parts else {
            let why = format!("{pair:?} is not key=value");
            return Err(wrong(key, given, &why, &format!("as in {as_in}")));
        };
        let name = LEVELS.into_iter().find(|it| it.eq_ignore_ascii_case(name)).unwrap_or(name);
        if pairs.insert(name.to_owned(), value.to_owned()).is_some() {
            return Err(wrong(key, given, &format!("{name} is given twice"), ""));
        }
    }
    for level in LEVELS.into_iter().filter(|level| !pairs.contains_key(*level)) {
        if let Some(name) = pairs.keys().find(|name| resembles(&name.to_lowercase(), level)) {
            tracing::warn!(
                "{key} ({}) has the key {name}, which does not affect where replicas go: did you \
                 mean {level}?",
                given.from
            );
        }
    }
    Ok(pairs)
}

/// Whether `name` has `level` as a word, as in `rack_id`, or differs from it by one letter or a swap.
fn resembles(name: &str, level: &str) -> bool {
    let shortened = |word: &str| {
        let without =
            |(at, letter): (usize, char)| [&word[..at], &word[at + letter.len_utf8()..]].concat();
        Vec::from_iter(word.char_indices().map(without).chain([word.to_owned()]))
    };
    let of_level = shortened(level);
    name.split(|c: char| !c.is_alphanumeric()).any(|word| word == level)
        || (name.get(..1) == level.get(..1)
            && shortened(name).iter().any(|it| of_level.contains(it)))
}

/// The values that `--check-config` prints, by key.
pub(super) fn words(
    settings: Option<&cluster::Settings>,
    key_file: Option<&Path>,
) -> Vec<(&'static str, String)> {
    let Some(settings) = settings else { return vec![("gossip", "off".into())] };
    let list = |list: Vec<String>| if list.is_empty() { "none".into() } else { list.join(",") };
    vec![
        ("gossip", settings.listen.to_string()),
        ("advertise", settings.advertise.ip().to_string()),
        ("seeds", list(settings.seeds.clone())),
        ("node", settings.name.clone()),
        (
            "labels",
            list(settings.labels.iter().map(|(key, value)| format!("{key}={value}")).collect()),
        ),
        ("cluster", settings.cluster.clone()),
        ("cluster_key", key_file.map_or_else(|| "-".into(), |path| path.display().to_string())),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The settings that `list` makes, or why they are refused. `KEY` stands for the path of a good key.
    fn with(list: &[(&str, &str)]) -> Result<Option<cluster::Settings>, String> {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("key");
        std::fs::File::create(&path)
            .and_then(|mut file| {
                use std::io::Write as _;
                file.write_all(b"0123456789abcdef\n")
            })
            .unwrap();
        let path = path.to_str().unwrap();
        let given: Vec<(&str, SettingValue)> = list
            .iter()
            .map(|(key, text)| (*key, SettingValue::of(if *text == "KEY" { path } else { text })))
            .collect();
        let last = |key: &str| given.iter().rev().find(|(k, _)| *k == key).map(|(_, given)| given);
        settings(&last).map_err(|failure| match failure {
            Failure::Own { why, .. } => why,
            other => panic!("{other:?}"),
        })
    }

    #[test]
    fn agent_reads_its_peer_settings() {
        let all = with(&[
            ("gossip", "[::]:9178"),
            ("advertise", "10.0.0.17"),
            ("seeds", "gpu-1:9178, [fd00::2]:9178,"),
            ("node", "gpu-17"),
            ("labels", "zone=a,rack=r=7"),
            ("cluster_key", "KEY"),
        ]);
        let all = all.unwrap().unwrap();
        assert_eq!((all.name.as_str(), all.cluster.as_str()), ("gpu-17", "tierkeep"));
        assert_eq!(all.advertise, "10.0.0.17:9178".parse().unwrap());
        assert_eq!(all.seeds, ["gpu-1:9178", "[fd00::2]:9178"]);
        assert_eq!(all.labels["rack"], "r=7");
        assert!(with(&[]).unwrap().is_none());
        assert!(with(&[("seeds", "gpu-1:9178"), ("gossip", "off")]).unwrap().is_none());
    }

    #[test]
    fn mistyped_labels_are_understood_or_recognised() {
        for text in ["Rack=r7", "\"rack=r7\"", "zone=a;rack=r7", "zone='a'; RACK = \"r7\";"] {
            let labels = pairs("labels", Some(&SettingValue::of(text)), "").unwrap();
            assert_eq!(labels["rack"], "r7", "{text}");
        }
        for name in ["rak", "racks", "rcak", "rack_id", "example.com/rack"] {
            assert!(resembles(name, "rack"), "{name}");
        }
        for name in ["track", "team", "cost", "gpu", "région"] {
            assert!(!LEVELS.iter().any(|level| resembles(name, level)), "{name}");
        }
    }

    #[test]
    fn invalid_peer_setting_is_reported_with_its_key() {
        let base = [("gossip", "10.0.0.1:9178"), ("cluster_key", "KEY")];
        let refused = |key: &str, value: &str| {
            let mut all = base.to_vec();
            all.push((key, value));
            let why = with(&all).unwrap_err();
            assert!(why.starts_with(&format!("{key} = ")), "{why}");
            why
        };
        assert!(with(&base).unwrap().is_some());
        assert!(refused("gossip", "9178").contains("must be an address and a port"));
        assert!(refused("gossip", "10.0.0.1:0").contains("must be an address and a port"));
        assert!(refused("gossip", "0.0.0.0:9178").contains("means all addresses"));
        assert!(refused("advertise", "::").contains("must be the address of one host"));
        assert!(refused("seeds", "gpu-1").contains("\"gpu-1\" is not a host and a port"));
        assert!(refused("seeds", ":9178").contains("not a host and a port"));
        assert!(refused("node", "a b").contains("a name may have letters"));
        assert!(refused("labels", "zone").contains("not key=value"));
        assert!(refused("labels", "zone=a,zone=b").contains("zone is given twice"));
        assert!(
            refused("cluster_key", "/dev/null").contains("0 bytes, and a key needs at least 16")
        );
        assert!(refused("cluster_key", "/nowhere").contains("could not read it"));
        assert!(with(&base[..1]).unwrap_err().contains("gossip needs a key"));
        assert!(with(&[("seeds", "a:1")]).unwrap_err().contains("needs gossip"));
    }
}
