//! Warns of `TIERKEEP_*` variables that nothing reads. `test_variables.py` compares the lists with the
//! repository.

use std::{collections::BTreeSet, sync::Mutex};

use strsim::jaro_winkler;

use crate::util::notify::locked;

const PREFIX: &str = "TIERKEEP_";

/// What trainers, commands and agents read or set.
const SETTINGS: &str = "
    ACCEPT_OLDER ADVERTISE AGENT AGENT_CONFIG AGENT_DRAIN_ON_SIGTERM AGENT_HTTP AGENT_IDLE
    AGENT_TRAINERS_MAX ALLOW_PICKLE APPLY_CHANGES ATTEMPT_WAIT_S BUCKETS BUSY CAPTURE CHECK_STATE
    CLUSTER CLUSTER_KEY CONNECTIONS_MAX CONTROL DISK_BYTES_PER_DAY_MAX DISK_DIR DISK_EVERY DISK_FREE_MIN
    DISK_REPLICAS EVERY EVERY_MINUTES EXTRA_DISKS GOSSIP IDENTITY INSECURE JOB JOB_PORTS KEEP_BEST
    KEEP_EVERY KEEP_LAST KUBERNETES_API KUBERNETES_DIR LABELS LOCK_WAIT_S LOG MAX_FAILURES METRIC
    MODE NODE NODE_HOLD NODE_LABELS NODE_NOTICES NODE_TAINTS NODE_WATCH NUMA_NODE
    OBJECT_BUFFER_BYTES OBJECT_BYTES_PER_DAY_MAX OBJECT_BYTES_PER_SECOND_MAX OBJECT_COMPRESS
    OBJECT_EVERY OBJECT_EVERY_MINUTES OBJECT_GRACE_S OBJECT_KEEP_EVERY OBJECT_KEEP_HOURS
    OBJECT_KEEP_LAST OBJECT_REQUESTS_MAX OBJECT_SCRUB_HOURS OBJECT_THREADS PEER_ADDRESSES
    PEER_CONNECTIONS PEER_RATE PROGRESS QUIET RAM_BYTES_MAX RAM_DIR REDUNDANCY REPLICAS REPLICATED
    RESUME_FROM RUN_BYTES_MAX RUN_DISK_BYTES_MAX SEEDS SELINUX_TYPE SLOTS SOCKET_IFNAME STATE_DIR
    STATUS_PAGE THREADS TLS_CA TLS_CERT TLS_KEY TLS_NAME TOKEN_AUDIENCE TOKEN_FILE TOKEN_KEYS
    USER_BYTES_MAX USER_DISK_BYTES_MAX";

/// What tests and benchmarks read. New names should begin with `TEST_`.
const DEVELOPMENT: &str = "
    AGENT_KILLS BENCH_DIR COMMAND FIRST_RUN FLIPS FUZZ GAMEDAY_SEED IMAGE KILL_TRIALS LAB
    MODEL_CASES NODE_KILLS OBJECT_KILLS OUTAGE_SECONDS PARTITION_SECONDS REQUEUES
    STRANGERS SWIM_AGENTS TRAINER_IMAGE";
const DEVELOPMENT_PREFIXES: [&str; 2] = ["TEST_", "SIM_"];

/// Logs each unknown variable once in this process. Its value may be a secret, and is left out.
pub fn warn_of_unknown() {
    static WARNED: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());
    for (variable, value) in std::env::vars_os() {
        let variable = variable.to_string_lossy();
        let Some(name) = variable.strip_prefix(PREFIX) else { continue };
        if value.is_empty() || is_known(name) || is_of_service(&variable, &value.to_string_lossy())
        {
            continue;
        }
        if locked(&WARNED).insert(name.into()) {
            tracing::warn!(
                "the variable {} is unknown and has no effect. {}",
                variable.escape_debug(),
                advice(name)
            );
        }
    }
}

fn is_known(name: &str) -> bool {
    SETTINGS.split_whitespace().chain(DEVELOPMENT.split_whitespace()).any(|known| known == name)
        || DEVELOPMENT_PREFIXES.iter().any(|prefix| name.starts_with(prefix))
}

/// Whether Kubernetes sets this for a Service whose name begins with `tierkeep`.
fn is_of_service(variable: &str, value: &str) -> bool {
    let words = Vec::from_iter(variable.split('_'));
    let is_of_port = words.windows(3).any(|it| matches!(it, ["PORT", _, "TCP" | "UDP" | "SCTP"]));
    is_of_port
        || variable.ends_with("_SERVICE_HOST")
        || variable.contains("_SERVICE_PORT")
        || (variable.ends_with("_PORT") && value.contains("://"))
}

fn advice(name: &str) -> String {
    match name {
        "DISK" => "Pass disk= or --disk".into(),
        "FRESH" | "INIT_FROM" => format!("Pass {}=", name.to_lowercase()),
        _ => format!("The nearest known one is {PREFIX}{}", nearest(name)),
    }
}

fn nearest(name: &str) -> &'static str {
    let name = name.to_uppercase();
    let likeness = |known: &str| jaro_winkler(&name, known);
    SETTINGS
        .split_whitespace()
        .max_by(|a, b| likeness(a).total_cmp(&likeness(b)))
        .unwrap_or_default()
}
