//! The table of the agent's settings. Its flags, variables and TOML keys all come from here.

use std::{ffi::OsString, path::PathBuf};

use clap::Args;

use super::AgentCommand;

/// Each row has the help text, the key, the environment variable, and the name of the value in `--help`.
macro_rules! settings {
    ($($(#[$attribute:meta])* $key:ident: $variable:literal, $value:literal;)*) => {
        /// All keys, each with its environment variable. All commands share the flag `--ram-dir`.
        pub(crate) const KEYS: &[(&str, &str)] =
            &[("ram_dir", "TIERKEEP_RAM_DIR"), $((stringify!($key), $variable)),*];

        #[derive(Debug, Args)]
        #[command(subcommand_negates_reqs = true)]
        pub(crate) struct AgentArgs {
            #[command(subcommand)]
            pub(crate) command: Option<AgentCommand>,
            /// The TOML configuration file [default: TIERKEEP_AGENT_CONFIG, else /etc/tierkeep/agent.toml]
            #[arg(long, value_name = "FILE")]
            pub(crate) config: Option<PathBuf>,
            /// Check the settings, print each value with its source, and exit
            #[arg(long)]
            pub(crate) check_config: bool,
            $(
                $(#[$attribute])*
                #[arg(long, value_name = $value)]
                $key: Option<OsString>,
            )*
        }

        impl AgentArgs {
            /// The settings that the arguments give, by key.
            pub(crate) fn given(&self) -> Vec<(&'static str, Option<OsString>)> {
                vec![$((stringify!($key), self.$key.clone())),*]
            }
        }
    };
}

settings! {
    /// The socket that training processes connect to [default: /run/tierkeep/agent.sock for root, else
    /// agent.sock in --ram-dir]
    socket: "TIERKEEP_AGENT", "PATH";
    /// The socket through which commands such as `tierkeep status` reach the agent. Only root and the agent's
    /// own user may use it [default: control.sock beside --socket]
    control: "TIERKEEP_CONTROL", "PATH";
    /// The directory in which the agent lists the runs that have checkpoints on this node's disk
    /// [default: /var/lib/tierkeep for root, else ~/.local/state/tierkeep; with --identity kubernetes, the
    /// folder .agent in --disk-dir].
    ///
    /// After a reboot, the agent uses the list to find these checkpoints again, and to repair their copies
    state_dir: "TIERKEEP_STATE_DIR", "PATH";
    /// How much memory all checkpoints on this node may use, as in 160GiB [default: 80 % of the tmpfs that
    /// holds them, or of the cgroup's memory limit]
    ram_bytes_max: "TIERKEEP_RAM_BYTES_MAX", "SIZE";
    /// RAM quota of one run on this node [default: none]
    run_bytes_max: "TIERKEEP_RUN_BYTES_MAX", "SIZE";
    /// Disk quota of one run on this node [default: none]
    run_disk_bytes_max: "TIERKEEP_RUN_DISK_BYTES_MAX", "SIZE";
    /// RAM quota of one user on this node. With --identity kubernetes, the quota applies to each namespace
    /// instead [default: none]
    user_bytes_max: "TIERKEEP_USER_BYTES_MAX", "SIZE";
    /// With --identity kubernetes: disk quota of one namespace on this node [default: none]
    user_disk_bytes_max: "TIERKEEP_USER_DISK_BYTES_MAX", "SIZE";
    /// The bucket prefixes below which users may save, separated by commas, as in s3://bucket/team
    /// [default: none].
    ///
    /// The agent uploads with its own credentials, so without this limit any user could write wherever the
    /// agent can. The limit does not apply to the user who runs the agent
    buckets: "TIERKEEP_BUCKETS", "URLS";
    /// Memory for uploads to buckets and downloads from them. A larger buffer allows more parallel requests
    /// [default: 416MiB plus 0.1 % of --ram-bytes-max]
    object_buffer_bytes: "TIERKEEP_OBJECT_BUFFER_BYTES", "SIZE";
    /// Threads for the connections to buckets [default: a quarter of the cores, from 2 to 32]
    object_threads: "TIERKEEP_OBJECT_THREADS", "N";
    /// How the agent identifies the processes that connect to it: by their Unix user (kernel), or by the
    /// token of their Kubernetes service account (kubernetes) [default: kernel]
    identity: "TIERKEEP_IDENTITY", "kernel|kubernetes";
    /// With --identity kubernetes: the directory that contains all runs. The runs of each service account are
    /// in the subdirectory NAMESPACE/ACCOUNT [default: /var/lib/tierkeep]
    disk_dir: "TIERKEEP_DISK_DIR", "PATH";
    /// The public keys that verify the pods' service account tokens, as an https:// address or a file
    /// [default: the API server's]
    token_keys: "TIERKEEP_TOKEN_KEYS", "URL|FILE";
    /// The audience for which the pods' service account tokens must be issued [default: tierkeep]
    token_audience: "TIERKEEP_TOKEN_AUDIENCE", "NAME";
    /// On a node with SELinux: the type with which the agent labels its directories, as in container_file_t.
    /// The label lets training containers use them [default: do not change the labels]
    selinux_type: "TIERKEEP_SELINUX_TYPE", "TYPE";
    /// Serve a status page (/), /status.json, /metrics, /healthz and /readyz here, as in 127.0.0.1:9177
    /// [default: off]
    http: "TIERKEEP_AGENT_HTTP", "ADDRESS:PORT";
    /// Who may read the status page, and the names of runs in the metrics: only programs on this node
    /// (local), or anybody who can reach the port (open) [default: local]
    status_page: "TIERKEEP_STATUS_PAGE", "local|open";
    /// How many training processes and other clients may be connected at once [default: 256]
    trainers_max: "TIERKEEP_AGENT_TRAINERS_MAX", "N";
    /// How long the agent keeps a rank's checkpoints in RAM after the rank's process has exited
    /// [default: 1h].
    ///
    /// After that time, the agent writes the newest of these checkpoints to disk, even if `disk_every` would
    /// skip its step, and frees the memory
    idle: "TIERKEEP_AGENT_IDLE", "TIME";
    /// After SIGTERM, spend up to this long on writing the checkpoints that are only in RAM to disk
    /// [default: 0s].
    ///
    /// Set this if SIGTERM means that the node is shutting down. If only the agent restarts, you do not need
    /// it, because the checkpoints stay in RAM
    drain_on_sigterm: "TIERKEEP_AGENT_DRAIN_ON_SIGTERM", "TIME";
    /// Connect this agent to the agents of other nodes (its peers), and listen for them at this address.
    /// Agents find each other through UDP messages, which are called gossip [default: off]
    gossip: "TIERKEEP_GOSSIP", "ADDRESS:PORT";
    /// The address at which peers reach this node [default: the address of --gossip, unless that is a
    /// wildcard such as 0.0.0.0]
    advertise: "TIERKEEP_ADVERTISE", "ADDRESS";
    /// The peers that this agent contacts first to join the cluster, as in gpu-1:9178,gpu-2:9178. A host name
    /// that resolves to several addresses stands for all of them
    seeds: "TIERKEEP_SEEDS", "HOST:PORT,...";
    /// This agent's name among its peers [default: the host name]
    node: "TIERKEEP_NODE", "NAME";
    /// Where this node is, as in zone=a,rack=r7. Agents prefer to copy checkpoints to another zone or rack
    labels: "TIERKEEP_LABELS", "KEY=VALUE,...";
    /// The cluster's name: the agent ignores agents of other clusters [default: tierkeep]
    cluster: "TIERKEEP_CLUSTER", "NAME";
    /// The file with the cluster's secret key. All agents of the cluster need the same key
    cluster_key: "TIERKEEP_CLUSTER_KEY", "FILE";
    /// The certificate that this agent shows to peers, in PEM
    tls_cert: "TIERKEEP_TLS_CERT", "FILE";
    /// The private key of --tls-cert
    tls_key: "TIERKEEP_TLS_KEY", "FILE";
    /// The CA that signs the certificates of all agents
    tls_ca: "TIERKEEP_TLS_CA", "FILE";
    /// The name for which the certificates of all agents are issued [default: tierkeep]
    tls_name: "TIERKEEP_TLS_NAME", "NAME";
    /// Talk to peers in plain text. Anybody who can reach the port can then read and write checkpoints
    #[arg(num_args = 0..=1, default_missing_value = "true")]
    insecure: "TIERKEEP_INSECURE", "true|false";
    /// Limit of the traffic to peers, in bytes per second, as in 1GiB
    peer_rate: "TIERKEEP_PEER_RATE", "SIZE";
    /// This node's addresses on the network interfaces over which agents transfer checkpoints. List the
    /// interfaces in the same order on all nodes [default: only --advertise]
    peer_addresses: "TIERKEEP_PEER_ADDRESSES", "ADDRESS,...";
    /// How many connections one transfer to a peer uses on each network interface [default: 4]
    peer_connections: "TIERKEEP_PEER_CONNECTIONS", "N";
    /// How many connections from peers may be open at once. This must exceed the number of nodes
    /// [default: 16384]
    connections_max: "TIERKEEP_CONNECTIONS_MAX", "N";
    /// Watch this node in Kubernetes. When the node is about to leave the cluster, the agent copies the
    /// newest checkpoints to disk, to the bucket and to other nodes [default: off]
    node_watch: "TIERKEEP_NODE_WATCH", "off|kubernetes";
    /// With --node-watch: the labels of the Kubernetes Node that say where this node is
    /// [default: zone=topology.kubernetes.io/zone].
    ///
    /// For each pair, the agent reads the Node's label LABEL, and uses its value for KEY in --labels
    node_labels: "TIERKEEP_NODE_LABELS", "KEY=LABEL,...";
    /// With --node-watch: additional taints that mean that the node is about to be removed. The agent already
    /// knows those of autoscalers and clouds
    node_taints: "TIERKEEP_NODE_TAINTS", "KEY,...";
    /// With --node-watch: how long the agent keeps autoscalers from removing an idle node [default: 15m].
    ///
    /// While the node has checkpoints that are not in a bucket yet, the agent asks autoscalers not to remove
    /// the node. It withdraws that request once no new step has been saved, written to disk or uploaded for
    /// this long. With 0s, it never asks
    node_hold: "TIERKEEP_NODE_HOLD", "TIME";
    /// Where to look for a notice that this spot instance will be terminated [default: none].
    ///
    /// Pass aws, gcp or azure to use that cloud's metadata service, or pass the path of a file whose
    /// appearance is the notice. After a notice, the agent copies the newest checkpoints to other nodes and
    /// to the bucket
    node_notices: "TIERKEEP_NODE_NOTICES", "CLOUD|FILE,...";
    /// The API server of this node's cluster [default: https://kubernetes.default.svc]
    kubernetes_api: "TIERKEEP_KUBERNETES_API", "URL";
    /// The directory with the files token and ca.crt for the API server
    /// [default: /var/run/secrets/kubernetes.io/serviceaccount]
    kubernetes_dir: "TIERKEEP_KUBERNETES_DIR", "DIR";
}
