//! What a Node means: whether the node is leaving the cluster, and where it is. This module sends no
//! requests.

use std::collections::BTreeMap;

use serde::Deserialize;

/// Taints that mean that a node is leaving the cluster, each with the reason.
const TAINTS: [(&str, &str); 12] = [
    ("ToBeDeletedByClusterAutoscaler", "the cluster autoscaler takes it down"),
    ("DeletionCandidateOfClusterAutoscaler", "the cluster autoscaler may take it down"),
    ("karpenter.sh/disrupted", "Karpenter takes it down"),
    ("karpenter.sh/disruption", "Karpenter takes it down"),
    ("cloud.google.com/impending-node-termination", "its cloud takes it down"),
    ("aws-node-termination-handler/spot-itn", "its cloud takes it back"),
    ("aws-node-termination-handler/scheduled-maintenance", "its cloud has maintenance for it"),
    ("aws-node-termination-handler/asg-lifecycle-termination", "its group takes it down"),
    ("aws-node-termination-handler/rebalance-recommendation", "its cloud may take it back"),
    ("remediator.kubernetes.azure.com/unschedulable", "AKS takes it down"),
    ("node.cloudprovider.kubernetes.io/shutdown", "its cloud has shut it down"),
    ("node.kubernetes.io/out-of-service", "it is out of service"),
];

/// What the kubelet says in the condition `Ready` while its host shuts down.
const SHUTTING_DOWN: &str = "node is shutting down";

/// The parts of a Node that the agent needs.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Node {
    pub(crate) metadata: Metadata,
    #[serde(default)]
    spec: Spec,
    #[serde(default)]
    status: Status,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Metadata {
    #[serde(default)]
    labels: BTreeMap<String, String>,
    #[serde(default)]
    pub(crate) name: String,
    #[serde(default)]
    resource_version: String,
    deletion_timestamp: Option<String>,
    #[serde(default)]
    annotations: BTreeMap<String, String>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Spec {
    #[serde(default)]
    unschedulable: bool,
    taints: Option<Vec<Taint>>,
}

#[derive(Clone, Debug, Default, Deserialize)]
struct Status {
    conditions: Option<Vec<Condition>>,
}

#[derive(Clone, Debug, Deserialize)]
struct Condition {
    #[serde(default)]
    message: String,
}

#[derive(Clone, Debug, Deserialize)]
struct Taint {
    key: String,
}

impl Node {
    /// Why the node is leaving the cluster; `None` if it stays or is only cordoned. `more` has further
    /// taints that mean it.
    pub(crate) fn leaving(&self, more: &[String]) -> Option<String> {
        if self.metadata.deletion_timestamp.is_some() {
            return Some("its Node is being deleted".into());
        }
        let taints = || self.spec.taints.iter().flatten().map(|taint| taint.key.as_str());
        let known = TAINTS.iter().find(|(key, _)| taints().any(|taint| taint == *key));
        if let Some((key, who)) = known {
            return Some(format!("{who} (taint {key})"));
        }
        if let Some(key) = taints().find(|taint| more.iter().any(|key| key == taint)) {
            return Some(format!("it has the taint {key}"));
        }
        let conditions = || self.status.conditions.iter().flatten();
        conditions()
            .any(|condition| condition.message.contains(SHUTTING_DOWN))
            .then(|| "its host is shutting down".into())
    }

    pub(crate) fn is_cordoned(&self) -> bool {
        self.spec.unschedulable
    }

    /// A number that grows with each change, if the server's versions are numbers.
    pub(crate) fn version(&self) -> Option<u128> {
        self.metadata.resource_version.parse().ok()
    }

    /// The value of the annotation `key`.
    pub(crate) fn annotation(&self, key: &str) -> Option<&str> {
        self.metadata.annotations.get(key).map(String::as_str)
    }

    /// Where the node is. `names` maps the name of a level to the Node's label. A level without a value is
    /// left out.
    pub(crate) fn places(&self, names: &BTreeMap<String, String>) -> BTreeMap<String, String> {
        let labels = &self.metadata.labels;
        let place = |(level, label): (&String, &String)| {
            Some((level.clone(), labels.get(label).filter(|value| !value.is_empty())?.clone()))
        };
        names.iter().filter_map(place).collect()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn node(spec: serde_json::Value) -> Node {
        let metadata = json!({
            "name": "gpu-1",
            "resourceVersion": "17",
            "labels": {"topology.kubernetes.io/zone": "a", "example.com/rack": ""},
        });
        serde_json::from_value(json!({"metadata": metadata, "spec": spec})).unwrap()
    }

    #[test]
    fn node_marked_for_removal_is_detected() {
        let taint = |key: &str| json!({"taints": [{"key": key, "effect": "NoSchedule"}]});
        for spec in [
            json!({}),
            json!({"taints": null, "unschedulable": false}),
            taint("nvidia.com/gpu"),
            // Every spot node has the next two from its start.
            taint("kubernetes.azure.com/scalesetpriority"),
            taint("cloud.google.com/gke-spot"),
            taint("node.kubernetes.io/not-ready"),
        ] {
            assert_eq!(node(spec.clone()).leaving(&[]), None, "{spec}");
        }
        let reason = |spec| node(spec).leaving(&["example.com/retire".into()]).unwrap();
        let cordoned = node(json!({"unschedulable": true}));
        assert_eq!((cordoned.leaving(&[]), cordoned.is_cordoned()), (None, true));
        assert!(reason(taint("karpenter.sh/disrupted")).starts_with("Karpenter takes it down"));
        assert!(
            reason(taint("ToBeDeletedByClusterAutoscaler")).starts_with("the cluster autoscaler")
        );
        assert!(reason(taint("aws-node-termination-handler/spot-itn")).contains("takes it back"));
        assert_eq!(reason(taint("example.com/retire")), "it has the taint example.com/retire");
        let mut deleted = node(json!({}));
        deleted.metadata.deletion_timestamp = Some("2026-01-01T00:00:00Z".into());
        assert_eq!(deleted.leaving(&[]).unwrap(), "its Node is being deleted");
        let ready =
            |message: &str| json!([{"type": "Ready", "status": "False", "message": message}]);
        let mut stopping = node(json!({"unschedulable": true}));
        let status = json!({"conditions": ready("[container runtime, node is shutting down]")});
        stopping.status = serde_json::from_value(status).unwrap();
        assert_eq!(stopping.leaving(&[]).unwrap(), "its host is shutting down");
    }

    #[test]
    fn node_topology_is_read_from_its_labels() {
        let pairs = [
            ("zone", "topology.kubernetes.io/zone"),
            ("rack", "example.com/rack"),
            ("host", "example.com/host"),
        ];
        let names = pairs.map(|(level, label)| (level.to_owned(), label.to_owned())).into();
        let places = node(json!({})).places(&names);
        assert_eq!(
            places,
            [("zone".to_owned(), "a".to_owned())].into(),
            "and not in an empty rack"
        );
    }
}
