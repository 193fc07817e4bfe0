//! The arguments of `tierkeep agent`, one for each setting.

use std::{ffi::OsString, path::PathBuf};

use clap::Args;

use super::AgentCommand;

#[derive(Debug, Args)]
#[command(subcommand_negates_reqs = true)]
pub(crate) struct AgentArgs {
    #[command(subcommand)]
    pub(crate) command: Option<AgentCommand>,
    /// The settings' file, TOML [default: TIERKEEP_AGENT_CONFIG, else /etc/tierkeep/agent.toml]
    #[arg(long, value_name = "FILE")]
    pub(crate) config: Option<PathBuf>,
    /// Check the settings, print each value with its source, and end
    #[arg(long)]
    pub(crate) check_config: bool,
    /// The socket that client processes (trainings) connect to
    /// [default: /run/tierkeep/agent.sock for root, else agent.sock in the ram tier's directory]
    #[arg(long, value_name = "PATH")]
    socket: Option<OsString>,
    /// The socket where this command reaches a running agent, for the agent's user and root only
    /// [default: control.sock beside the other]
    #[arg(long, value_name = "PATH")]
    control: Option<OsString>,
    /// Where the agent lists the runs with disk replicas, to repair them after a reboot [default:
    /// /var/lib/tierkeep for root, else ~/.local/state/tierkeep; with --disk-dir, .agent in there]
    #[arg(long, value_name = "PATH")]
    state_dir: Option<OsString>,
    /// Limit of the ram tier, as in 160GiB [default: 80 % of its tmpfs, or of what the memory control
    /// group allows]
    #[arg(long, value_name = "SIZE")]
    ram_bytes_max: Option<OsString>,
    /// Limit of one run's slots on this node [default: none but the ram tier's]
    #[arg(long, value_name = "SIZE")]
    run_bytes_max: Option<OsString>,
    /// Limit of what one run has on this node's disk [default: none]
    #[arg(long, value_name = "SIZE")]
    run_disk_bytes_max: Option<OsString>,
    /// Limit of the slots of all runs of one user on this node; with --identity kubernetes, of one namespace
    /// [default: none but the ram tier's]
    #[arg(long, value_name = "SIZE")]
    user_bytes_max: Option<OsString>,
    /// With --identity kubernetes: limit of what one namespace has on this node's disk [default: none]
    #[arg(long, value_name = "SIZE")]
    user_disk_bytes_max: Option<OsString>,
    /// Places in buckets, as in s3://bucket/team, where checkpoints of users other than the agent's own may
    /// go, with the agent's credentials; several with commas [default: none]
    #[arg(long, value_name = "URLS")]
    buckets: Option<OsString>,
    /// How the agent identifies client processes: by their user (kernel), or by the token of their Kubernetes
    /// service account [default: kernel]
    #[arg(long, value_name = "kernel|kubernetes")]
    identity: Option<OsString>,
    /// With --identity kubernetes: where all destinations lie, each tenant's below NAMESPACE/ACCOUNT
    /// [default: /var/lib/tierkeep]
    #[arg(long, value_name = "PATH")]
    disk_dir: Option<OsString>,
    /// The public keys that verify tokens, as an https:// address or a file [default: the API server's]
    #[arg(long, value_name = "URL|FILE")]
    token_keys: Option<OsString>,
    /// The audience that tokens must be for [default: tierkeep]
    #[arg(long, value_name = "NAME")]
    token_audience: Option<OsString>,
    /// On a host with SELinux: give the agent's directories this type, which the containers of trainers may
    /// use, as in container_file_t [default: leave it]
    #[arg(long, value_name = "TYPE")]
    selinux_type: Option<OsString>,
    /// Serve a status page (/), /status.json, /metrics, /healthz and /readyz here, as in 127.0.0.1:9177
    /// [default: off]
    #[arg(long, value_name = "ADDRESS:PORT")]
    http: Option<OsString>,
    /// Who may read the status page: programs on this host (local), or all who reach the port (open)
    /// [default: open]
    #[arg(long, value_name = "local|open")]
    status_page: Option<OsString>,
    /// Limit of client processes that are connected at once [default: 256]
    #[arg(long, value_name = "N")]
    trainers_max: Option<OsString>,
    /// Once the client process of a rank has been gone for this long, write the rank's newest step to disk,
    /// whatever disk_every is, and free its memory [default: 1h]
    #[arg(long, value_name = "TIME")]
    idle: Option<OsString>,
    /// On SIGTERM, first write steps that are only in RAM to disk, for at most this long: for hosts that shut
    /// down [default: 0s, because an upgrade needs no time]
    #[arg(long, value_name = "TIME")]
    drain_on_sigterm: Option<OsString>,
    /// Find the agents of other nodes (peers) by gossip, with UDP at this address [default: off]
    #[arg(long, value_name = "ADDRESS:PORT")]
    gossip: Option<OsString>,
    /// The address at which peers reach this host [default: the address of --gossip, where that is one]
    #[arg(long, value_name = "ADDRESS")]
    advertise: Option<OsString>,
    /// Peers to contact first, as in gpu-1:9178,gpu-2:9178; a name with many addresses stands for all of them
    #[arg(long, value_name = "HOST:PORT,...")]
    seeds: Option<OsString>,
    /// This agent's name among its peers [default: the host's]
    #[arg(long, value_name = "NAME")]
    node: Option<OsString>,
    /// Labels that peers see: where this host is, and others, as in zone=a,rack=r7
    #[arg(long, value_name = "KEY=VALUE,...")]
    labels: Option<OsString>,
    /// The cluster's name: the agent ignores agents of other clusters [default: tierkeep]
    #[arg(long, value_name = "NAME")]
    cluster: Option<OsString>,
    /// The file with the cluster's secret key, the same for all its agents
    #[arg(long, value_name = "FILE")]
    cluster_key: Option<OsString>,
    /// The certificate that this agent shows to peers, in PEM
    #[arg(long, value_name = "FILE")]
    tls_cert: Option<OsString>,
    /// The certificate's key
    #[arg(long, value_name = "FILE")]
    tls_key: Option<OsString>,
    /// The authority that signs the certificates of all agents
    #[arg(long, value_name = "FILE")]
    tls_ca: Option<OsString>,
    /// The name that all certificates are for [default: tierkeep]
    #[arg(long, value_name = "NAME")]
    tls_name: Option<OsString>,
    /// Talk to peers in plain text: anybody who reaches the port can then read and write
    #[arg(long, value_name = "true|false", num_args = 0..=1, default_missing_value = "true")]
    insecure: Option<OsString>,
    /// Limit of what this node sends to peers, in bytes a second, as in 1GiB
    #[arg(long, value_name = "SIZE")]
    peer_rate: Option<OsString>,
    /// Connections that one transfer uses [default: 4]
    #[arg(long, value_name = "N")]
    peer_connections: Option<OsString>,
    /// Limit of connections from peers at once: more than the cluster has nodes [default: 16384]
    #[arg(long, value_name = "N")]
    connections_max: Option<OsString>,
    /// Watch this node's Node, and copy the newest steps to disk, bucket and other nodes when the node is
    /// leaving the cluster [default: off]
    #[arg(long, value_name = "off|kubernetes")]
    node_watch: Option<OsString>,
    /// With --node-watch: add labels to --labels, each with the value of a label of the Node
    /// [default: zone=topology.kubernetes.io/zone]
    #[arg(long, value_name = "KEY=LABEL,...")]
    node_labels: Option<OsString>,
    /// With --node-watch: more taints that mean that a node is leaving; the agent knows those of autoscalers
    /// and clouds
    #[arg(long, value_name = "KEY,...")]
    node_taints: Option<OsString>,
    /// With --node-watch: ask autoscalers to keep the node while it has state that no bucket has; stop asking
    /// after this time without progress; 0s never asks [default: 15m]
    #[arg(long, value_name = "TIME")]
    node_hold: Option<OsString>,
    /// Where the end of this machine is announced: the metadata service of aws, gcp or azure, or a file that
    /// appears. The agent then copies the newest steps to other nodes and the bucket [default: none]
    #[arg(long, value_name = "CLOUD|FILE,...")]
    node_notices: Option<OsString>,
    /// The API server of this node's cluster [default: https://kubernetes.default.svc]
    #[arg(long, value_name = "URL")]
    kubernetes_api: Option<OsString>,
    /// The directory with the files token and ca.crt for the API server
    /// [default: /var/run/secrets/kubernetes.io/serviceaccount]
    #[arg(long, value_name = "DIR")]
    kubernetes_dir: Option<OsString>,
}

impl AgentArgs {
    /// The settings that the arguments give, by key.
    pub(crate) fn given(&self) -> [(&'static str, Option<OsString>); 41] {
        [
            ("socket", self.socket.clone()),
            ("control", self.control.clone()),
            ("state_dir", self.state_dir.clone()),
            ("ram_bytes_max", self.ram_bytes_max.clone()),
            ("run_bytes_max", self.run_bytes_max.clone()),
            ("run_disk_bytes_max", self.run_disk_bytes_max.clone()),
            ("user_bytes_max", self.user_bytes_max.clone()),
            ("user_disk_bytes_max", self.user_disk_bytes_max.clone()),
            ("buckets", self.buckets.clone()),
            ("identity", self.identity.clone()),
            ("disk_dir", self.disk_dir.clone()),
            ("token_keys", self.token_keys.clone()),
            ("token_audience", self.token_audience.clone()),
            ("selinux_type", self.selinux_type.clone()),
            ("http", self.http.clone()),
            ("status_page", self.status_page.clone()),
            ("trainers_max", self.trainers_max.clone()),
            ("idle", self.idle.clone()),
            ("drain_on_sigterm", self.drain_on_sigterm.clone()),
            ("gossip", self.gossip.clone()),
            ("advertise", self.advertise.clone()),
            ("seeds", self.seeds.clone()),
            ("node", self.node.clone()),
            ("labels", self.labels.clone()),
            ("cluster", self.cluster.clone()),
            ("cluster_key", self.cluster_key.clone()),
            ("tls_cert", self.tls_cert.clone()),
            ("tls_key", self.tls_key.clone()),
            ("tls_ca", self.tls_ca.clone()),
            ("tls_name", self.tls_name.clone()),
            ("insecure", self.insecure.clone()),
            ("peer_rate", self.peer_rate.clone()),
            ("peer_connections", self.peer_connections.clone()),
            ("connections_max", self.connections_max.clone()),
            ("node_watch", self.node_watch.clone()),
            ("node_labels", self.node_labels.clone()),
            ("node_taints", self.node_taints.clone()),
            ("node_hold", self.node_hold.clone()),
            ("node_notices", self.node_notices.clone()),
            ("kubernetes_api", self.kubernetes_api.clone()),
            ("kubernetes_dir", self.kubernetes_dir.clone()),
        ]
    }
}
