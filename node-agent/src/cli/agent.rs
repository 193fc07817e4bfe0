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
    /// The socket that training processes connect to
    /// [default: /run/tierkeep/agent.sock for root, else agent.sock in the ram tier's directory]
    socket: "TIERKEEP_AGENT", "PATH";
    /// The socket through which commands such as `tierkeep status` reach the agent. Only root and the agent's
    /// own user may use it [default: control.sock beside --socket]
    control: "TIERKEEP_CONTROL", "PATH";
    /// The directory in which the agent remembers the runs that have copies on its disk, so that it can
    /// repair them after a reboot [default: /var/lib/tierkeep for root, else ~/.local/state/tierkeep; with
    /// --identity kubernetes, the folder .agent in --disk-dir]
    state_dir: "TIERKEEP_STATE_DIR", "PATH";
    /// How much memory all checkpoints on this node may use, as in 160GiB [default: 80 % of the tmpfs that
    /// holds them, or of the cgroup's memory limit]
    ram_bytes_max: "TIERKEEP_RAM_BYTES_MAX", "SIZE";
    /// RAM quota of one run on this node [default: none]
    run_bytes_max: "TIERKEEP_RUN_BYTES_MAX", "SIZE";
    /// Disk quota of one run on this node [default: none]
    run_disk_bytes_max: "TIERKEEP_RUN_DISK_BYTES_MAX", "SIZE";
    /// RAM quota of one user on this node; with --identity kubernetes, of one namespace
    /// [default: none]
    user_bytes_max: "TIERKEEP_USER_BYTES_MAX", "SIZE";
    /// With --identity kubernetes: disk quota of one namespace on this node [default: none]
    user_disk_bytes_max: "TIERKEEP_USER_DISK_BYTES_MAX", "SIZE";
    /// Comma-separated bucket prefixes, as in s3://bucket/team, that other users may save to with the agent's
    /// credentials [default: none]
    buckets: "TIERKEEP_BUCKETS", "URLS";
    /// Memory for uploads to buckets and downloads from them; more allows more parallel requests
    /// [default: 416MiB plus 0.1 % of --ram-bytes-max]
    object_buffer_bytes: "TIERKEEP_OBJECT_BUFFER_BYTES", "SIZE";
    /// Threads for the connections to buckets [default: a quarter of the cores, from 2 to 32]
    object_threads: "TIERKEEP_OBJECT_THREADS", "N";
    /// How the agent identifies client processes: by their user (kernel), or by the token of their Kubernetes
    /// service account [default: kernel]
    identity: "TIERKEEP_IDENTITY", "kernel|kubernetes";
    /// With --identity kubernetes: the directory that holds all runs. Those of each service account are in
    /// its subdirectory NAMESPACE/ACCOUNT [default: /var/lib/tierkeep]
    disk_dir: "TIERKEEP_DISK_DIR", "PATH";
    /// The public keys that verify the pods' service account tokens, as an https:// address or a file
    /// [default: the API server's]
    token_keys: "TIERKEEP_TOKEN_KEYS", "URL|FILE";
    /// The audience for which the pods' service account tokens must be issued [default: tierkeep]
    token_audience: "TIERKEEP_TOKEN_AUDIENCE", "NAME";
    /// On a host with SELinux: label the agent's directories with this type, so that training containers may
    /// use them, as in container_file_t [default: do not change the labels]
    selinux_type: "TIERKEEP_SELINUX_TYPE", "TYPE";
    /// Serve a status page (/), /status.json, /metrics, /healthz and /readyz here, as in 127.0.0.1:9177
    /// [default: off]
    http: "TIERKEEP_AGENT_HTTP", "ADDRESS:PORT";
    /// Who may read the status page: programs on this host (local), or all who reach the port (open)
    /// [default: open]
    status_page: "TIERKEEP_STATUS_PAGE", "local|open";
    /// How many training processes and other clients may be connected at once [default: 256]
    trainers_max: "TIERKEEP_AGENT_TRAINERS_MAX", "N";
    /// How long the agent keeps a rank's checkpoints in RAM after its training process has exited. It then
    /// writes the newest one to disk, even if disk_every would skip it, and frees the memory [default: 1h]
    idle: "TIERKEEP_AGENT_IDLE", "TIME";
    /// After SIGTERM, spend up to this long on writing the checkpoints that are only in RAM to disk. Set it
    /// if SIGTERM means that the host shuts down [default: 0s, because RAM survives a mere restart of the
    /// agent]
    drain_on_sigterm: "TIERKEEP_AGENT_DRAIN_ON_SIGTERM", "TIME";
    /// Connect this agent to those of other nodes (its peers). They find each other through UDP messages
    /// (gossip) at this address [default: off]
    gossip: "TIERKEEP_GOSSIP", "ADDRESS:PORT";
    /// The address at which peers reach this host [default: the address of --gossip, unless it is a wildcard]
    advertise: "TIERKEEP_ADVERTISE", "ADDRESS";
    /// Peers to contact first, as in gpu-1:9178,gpu-2:9178; if a name resolves to several addresses, it
    /// stands for all of them
    seeds: "TIERKEEP_SEEDS", "HOST:PORT,...";
    /// This agent's name among its peers [default: the host's]
    node: "TIERKEEP_NODE", "NAME";
    /// Where this node is, as in zone=a,rack=r7. Agents prefer to copy checkpoints to another zone or rack
    labels: "TIERKEEP_LABELS", "KEY=VALUE,...";
    /// The cluster's name: the agent ignores agents of other clusters [default: tierkeep]
    cluster: "TIERKEEP_CLUSTER", "NAME";
    /// The file with the cluster's secret key, the same for all its agents
    cluster_key: "TIERKEEP_CLUSTER_KEY", "FILE";
    /// The certificate that this agent shows to peers, in PEM
    tls_cert: "TIERKEEP_TLS_CERT", "FILE";
    /// The certificate's key
    tls_key: "TIERKEEP_TLS_KEY", "FILE";
    /// The CA that signs the certificates of all agents
    tls_ca: "TIERKEEP_TLS_CA", "FILE";
    /// The name that all certificates are for [default: tierkeep]
    tls_name: "TIERKEEP_TLS_NAME", "NAME";
    /// Talk to peers in plain text: anybody who reaches the port can then read and write
    #[arg(num_args = 0..=1, default_missing_value = "true")]
    insecure: "TIERKEEP_INSECURE", "true|false";
    /// Limit of the traffic to peers, in bytes per second, as in 1GiB
    peer_rate: "TIERKEEP_PEER_RATE", "SIZE";
    /// This host's addresses on the network interfaces that carry shards, in the same order on all nodes
    /// [default: only --advertise]
    peer_addresses: "TIERKEEP_PEER_ADDRESSES", "ADDRESS,...";
    /// Connections that one transfer uses on each interface [default: 4]
    peer_connections: "TIERKEEP_PEER_CONNECTIONS", "N";
    /// Limit of connections from peers at once; must exceed the number of nodes [default: 16384]
    connections_max: "TIERKEEP_CONNECTIONS_MAX", "N";
    /// Watch this node in Kubernetes, and copy the newest steps to disk, bucket and other nodes when the node
    /// is leaving the cluster [default: off]
    node_watch: "TIERKEEP_NODE_WATCH", "off|kubernetes";
    /// With --node-watch: take entries of --labels from the labels of the Kubernetes Node. Each KEY gets the
    /// value of the Node's label LABEL [default: zone=topology.kubernetes.io/zone]
    node_labels: "TIERKEEP_NODE_LABELS", "KEY=LABEL,...";
    /// With --node-watch: additional taints that mean that the node is about to be removed. The agent already
    /// knows those of autoscalers and clouds
    node_taints: "TIERKEEP_NODE_TAINTS", "KEY,...";
    /// With --node-watch: the agent asks autoscalers not to remove the node while it has checkpoints that are
    /// not in a bucket. It stops asking after this long without progress. With 0s, it never asks [default:
    /// 15m]
    node_hold: "TIERKEEP_NODE_HOLD", "TIME";
    /// Where to look for a notice that this spot instance will be terminated: aws, gcp or azure for the
    /// cloud's metadata service, or the path of a file that appears. After a notice, the agent copies the
    /// newest checkpoints to other nodes and the bucket [default: none]
    node_notices: "TIERKEEP_NODE_NOTICES", "CLOUD|FILE,...";
    /// The API server of this node's cluster [default: https://kubernetes.default.svc]
    kubernetes_api: "TIERKEEP_KUBERNETES_API", "URL";
    /// The directory with the files token and ca.crt for the API server
    /// [default: /var/run/secrets/kubernetes.io/serviceaccount]
    kubernetes_dir: "TIERKEEP_KUBERNETES_DIR", "DIR";
}
