//! The settings `node_watch`, `node_labels`, `node_taints` and `node_hold`: how the agent watches its
//! Kubernetes Node. `node_drain` does the watching.

use std::{collections::BTreeMap, path::PathBuf, time::Duration};

use tierkeep::util::parse;

use super::{
    given::{SettingValue, wrong},
    peers,
};
use crate::{
    exit::Failure,
    kubernetes::{Api, DIR, URL},
};

/// The default of `node_labels`: where a node is.
const LABELS: [(&str, &str); 1] = [("zone", "topology.kubernetes.io/zone")];

/// The default of `node_hold`. The cluster autoscaler removes a node that nobody has needed for 10 minutes.
/// Half as long again gives a job that restarts the time to find its state.
const HOLD: Duration = Duration::from_secs(15 * 60);

/// How the agent watches its own Node.
#[derive(Clone, Debug)]
pub(super) struct NodeWatchSettings {
    pub(super) api: Api,
    pub(super) name: String,
    /// Maps the name of a level, such as `zone`, to the Node's label.
    pub(super) labels: BTreeMap<String, String>,
    /// More taints that mean that the node is leaving the cluster.
    pub(super) taints: Vec<String>,
    /// How long autoscalers are asked to keep the node after its last progress.
    pub(super) hold: Duration,
}

/// The address of the API server, and the directory with this pod's credentials for it.
pub(super) fn api<'a>(last: &impl Fn(&str) -> Option<&'a SettingValue>) -> Result<Api, Failure> {
    let url = match last("kubernetes_api") {
        None => URL.into(),
        Some(given) if given.text.starts_with("https://") => {
            given.text.trim_end_matches('/').to_owned()
        }
        Some(given) => {
            let why = "must be an https:// address";
            return Err(wrong("kubernetes_api", given, why, "as in https://10.0.0.1:6443"));
        }
    };
    let dir = match last("kubernetes_dir") {
        None => PathBuf::from(DIR),
        Some(given) => given.absolute_path(
            "kubernetes_dir",
            "give the directory with the files token and ca.crt",
        )?,
    };
    Ok(Api { url, dir })
}

/// Returns `None` if the agent watches no Node. `last` returns the value in force for a key.
pub(super) fn settings<'a>(
    last: &impl Fn(&str) -> Option<&'a SettingValue>,
    hold: Option<Duration>,
) -> Result<Option<NodeWatchSettings>, Failure> {
    let watches = match last("node_watch") {
        None => false,
        Some(given) => match given.text.as_str() {
            text if parse::is_off(text) => false,
            "kubernetes" => true,
            _ => return Err(wrong("node_watch", given, "must be off or kubernetes", "")),
        },
    };
    if !watches {
        for key in ["node_labels", "node_taints", "node_hold"] {
            if let Some(given) = last(key) {
                let why = "needs node_watch = \"kubernetes\"";
                return Err(wrong(key, given, why, "set node_watch too, or remove this setting"));
            }
        }
        return Ok(None);
    }
    let labels = match last("node_labels") {
        None => LABELS.map(|(level, label)| (level.to_owned(), label.to_owned())).into(),
        given => peers::pairs("node_labels", given, "zone=topology.kubernetes.io/zone")?,
    };
    let taints = parse::list(last("node_taints").map_or("", |given| &given.text));
    Ok(Some(NodeWatchSettings {
        api: api(last)?,
        name: peers::node(last("node"))?,
        labels,
        taints: taints.into_iter().map(String::from).collect(),
        hold: hold.unwrap_or(HOLD),
    }))
}

/// The values that `--check-config` prints, by key.
pub(super) fn words(watching: Option<&NodeWatchSettings>) -> Vec<(&'static str, String)> {
    let Some(NodeWatchSettings { labels, taints, hold, .. }) = watching else {
        return vec![("node_watch", "off".into())];
    };
    let pairs: Vec<_> = labels.iter().map(|(level, label)| format!("{level}={label}")).collect();
    let list = |list: &[String]| if list.is_empty() { "none".into() } else { list.join(",") };
    let hold = humantime::format_duration(*hold).to_string();
    vec![
        ("node_watch", "kubernetes".into()),
        ("node_labels", list(&pairs)),
        ("node_taints", list(taints)),
        ("node_hold", hold),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(given: &[(&str, &str)]) -> Result<Option<NodeWatchSettings>, String> {
        let all: Vec<_> = given.iter().map(|(key, text)| (*key, SettingValue::of(text))).collect();
        let last = |key: &str| all.iter().find(|(k, _)| *k == key).map(|(_, given)| given);
        settings(&last, None).map_err(|failure| {
            let Failure::Own { why, .. } = failure else { panic!("{failure:?}") };
            why
        })
    }

    #[test]
    fn node_settings_are_validated_at_startup() {
        assert!(read(&[]).unwrap().is_none());
        let on = ("node_watch", "kubernetes");
        let name = ("node", "gpu-1");
        let watching = read(&[on, name]).unwrap();
        let text = ["kubernetes", "zone=topology.kubernetes.io/zone", "none", "15m"];
        assert_eq!(Vec::from_iter(words(watching.as_ref()).into_iter().map(|row| row.1)), text);
        assert_eq!(words(None)[0].1, "off");
        let more = ("node_labels", "rack=example.com/rack, zone=z");
        let watching = read(&[on, name, more, ("node_taints", "a, b,")]).unwrap().unwrap();
        assert_eq!(watching.labels["rack"], "example.com/rack");
        assert_eq!(watching.taints, ["a", "b"]);
        for (given, text) in [
            (&[("node_watch", "yes")][..], "must be off or kubernetes"),
            (&[("node_hold", "1m")], "needs node_watch"),
            (&[on, name, ("node_labels", "rack")], "not key=value"),
            (&[on, name, ("kubernetes_api", "http://10.0.0.1")], "must be an https:// address"),
            (&[on, name, ("kubernetes_dir", "here")], "must be an absolute path"),
        ] {
            let why = read(given).unwrap_err();
            assert!(why.contains(text), "{why}");
        }
    }
}
