apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "tierkeep.fullname" . }}
  labels:
    {{- include "tierkeep.labels" . | nindent 4 }}
data:
  agent.toml: |
    {{- include "tierkeep.agentToml" . | nindent 4 }}
{{- /* A JSON text is a TOML text too. */}}
{{- define "tierkeep.agentToml" -}}
{{- with .Values -}}
socket = {{ printf "%s/agent.sock" .socket.hostPath | toJson }}
# Not where trainers look: whoever reaches it may drain the node.
control = {{ include "tierkeep.control" $ | toJson }}
ram_dir = {{ .ram.hostPath | toJson }}
ram_bytes_max = {{ include "tierkeep.bytes" .ram.bytes }}
{{- with .agent.runBytesMax }}
run_bytes_max = {{ include "tierkeep.bytes" . }}
{{- end }}
{{- with .agent.runDiskBytesMax }}
run_disk_bytes_max = {{ include "tierkeep.bytes" . }}
{{- end }}
{{- with .agent.namespaceBytesMax }}
user_bytes_max = {{ include "tierkeep.bytes" . }}
{{- end }}
{{- with .agent.namespaceDiskBytesMax }}
user_disk_bytes_max = {{ include "tierkeep.bytes" . }}
{{- end }}
identity = {{ .agent.identity | toJson }}
{{- if eq .agent.identity "kubernetes" }}
disk_dir = {{ .disk.hostPath | toJson }}
token_audience = {{ .agent.tokenAudience | toJson }}
token_keys = {{ .agent.tokenKeys | toJson }}
{{- else }}
state_dir = {{ printf "%s/.agent" .disk.hostPath | toJson }}
{{- end }}
{{- with .agent.buckets }}
buckets = {{ . | toJson }}
{{- end }}
{{- if contains "type:" (include "tierkeep.seLinuxOptions" $) }}
# Trainers' containers may use this type, and no file that is made for the agent's own.
selinux_type = "container_file_t"
{{- end }}
http = {{ printf "%s:9177" .agent.listen | toJson }}
trainers_max = {{ .agent.trainersMax | int64 }}
idle = {{ .agent.idle | toJson }}
drain_on_sigterm = {{ .agent.drainOnSigterm | toJson }}
{{- with .node.notices }}
node_notices = {{ . | toJson }}
{{- end }}
{{- if .node.watch }}
node_watch = "kubernetes"
node_hold = {{ .node.hold | toJson }}
{{- with .node.taints }}
node_taints = {{ . | toJson }}
{{- end }}
{{- with .node.labels }}
node_labels = { {{- range $i, $key := keys . | sortAlpha }}{{ if $i }},{{ end }} {{ $key }} = {{ get $.Values.node.labels $key | toJson }}{{ end }} }
{{- end }}
{{- end }}
{{- if .peers.enabled }}
gossip = {{ printf "%s:9178" .agent.listen | toJson }}
# The address of every agent; without a cluster's domain, which differs between clusters.
seeds = [{{ include "tierkeep.seed" $ | toJson }}]
cluster = {{ .peers.cluster | toJson }}
cluster_key = "/etc/tierkeep/cluster.key"
{{- if eq .tls.mode "insecure" }}
insecure = true
{{- else }}
tls_cert = "/etc/tierkeep/tls/tls.crt"
tls_key = "/etc/tierkeep/tls/tls.key"
tls_ca = "/etc/tierkeep/tls/ca.crt"
tls_name = {{ .tls.name | toJson }}
{{- end }}
peer_rate = {{ .peers.rate | toJson }}
peer_connections = {{ .peers.connections | int64 }}
{{- with .agent.labels }}

[labels]
{{- range $key, $value := . }}
{{ $key | toJson }} = {{ $value | toJson }}
{{- end }}
{{- end }}
{{- else }}
gossip = "off"
{{- end }}
{{- end }}
{{- end }}
