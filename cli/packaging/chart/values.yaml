# cli/docs/advanced/kubernetes.md has the commands that make the image and the secrets.

image:
  # Required: an image built from cli/packaging/Containerfile, in a registry of yours.
  repository: ""
  # Required. It may end with a digest: 0.1.6@sha256:...
  tag: ""
  pullPolicy: IfNotPresent
  # Names of secrets.
  pullSecrets: []

# Required: the name of a secret with the keys ca.pem, and node-N-cert.pem and node-N-key.pem for each node.
tlsSecret: ""
# Whether that secret also has the key names.toml, which lists the permitted certificates. A company's CA and `settings.client_ca` need it.
tlsSecretHasNames: false
# The name of a secret with the keys tls.crt and tls.key, as cert-manager writes it. HTTPS and Kafka then use this
# certificate instead of those of the nodes. It needs the host names of the service and of all pods.
publicTlsSecret: ""
# The name of a secret with the key tokens.toml, made by `cairnlog token`. Without it, other pods get only /livez,
# /readyz, /status and /metrics over HTTP, and Kafka clients are refused, unless they are in `settings.trust_network`.
tokenSecret: ""

# 3 or 5. It cannot change after the installation.
nodes: 3

# The volume of each node. These values cannot change after the installation.
storage:
  size: 10Gi
  # Empty for the default storage class.
  className: ""

# Settings of `cairnlog serve`, with the keys of its configuration file. The chart itself sets dir, node_id, listen,
# http, peer, tls_dir and token_file. The log grows until the volume is full, unless each topic and stream has a
# retention. retain_disk_bytes, retain_bytes and retain_seconds limit the whole log instead. They also delete the last
# values of compacted topics, such as the offsets of Kafka Connect, and new compacted topics are refused.
settings: {}
#  log_format: json
#  backup_to: s3://bucket/prefix
#  backup_keep_for: 30d
#  kafka_partitions: 6
# Kafka clients use port 9092 by default, and `kafka: []` closes it. Here, a second listener serves clients outside of
# Kubernetes, for which you provide a route to each pod.
#  kafka: ["0.0.0.0:9092", "0.0.0.0:9094=kafka-$(CAIRNLOG_NODE_ID).example.com:9094"]

# Further variables of the server, as in a container. For example the keys of the bucket in `backup_to`.
env: []
envFrom: []
# Further volumes, as in a pod, for settings with a path. For example a secret for `etcd_tls_dir`.
volumes: []
volumeMounts: []

# With the default settings, a server with one log needs up to 640 MiB, and 0.5 KiB for each stream.
# Consumer groups and compaction by key add up to 260 MiB.
resources:
  requests:
    cpu: 500m
    memory: 1Gi

# The service for HTTP. Everyone who reaches it sees /status and /metrics.
service:
  type: ClusterIP
  port: 7480
  annotations: {}

antiAffinity:
  # With `false`, pods may share a machine. The failure of that machine can then stop the cluster.
  required: true
  # topology.kubernetes.io/zone puts each pod into another zone.
  topologyKey: kubernetes.io/hostname
nodeSelector: {}
tolerations: []
priorityClassName: ""
podAnnotations: {}
podLabels: {}

# The user and group of the image. The group makes the volume writable, and the keys readable.
podSecurityContext:
  runAsNonRoot: true
  runAsUser: 7400
  runAsGroup: 7400
  fsGroup: 7400
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile:
    type: RuntimeDefault

# The minimum pause between two pods of a rolling restart. A new pod has a new address, and DNS caches keep the old one for
# 30 s by default.
minReadySeconds: 30
# A leader hands over and flushes before it stops. A terminating pod first waits for minReadySeconds, so the chart
# adds that time to this value.
terminationGracePeriodSeconds: 60

clusterDomain: cluster.local
# Set it if the primary addresses of pods are IPv6 addresses.
ipv6: false
