# What can be set, and the defaults. values.schema.json refuses everything else.
# docs/kubernetes.md explains when to change what.

# StatefulSet: some nodes that others talk to. DaemonSet: a node on every machine.
kind: StatefulSet

# Only of a StatefulSet. Scale as you like, but come back from 0 with as many as there were.
replicas: 3

image:
  # Where your machines get the image from. The default is the name that a local build has.
  repository: localhost/gossip-grpc
  # Default: the chart's appVersion.
  tag: ""
  # sha256:...; goes before the tag.
  digest: ""
  pullPolicy: IfNotPresent
  pullSecrets: []

# The cluster's name. Nodes of other names are refused. Default: NAMESPACE.NAME, where NAME is the StatefulSet's or
# DaemonSet's, such as default.staging-gossip-grpc for the release staging.
# It is kept in the volumes: a node does not start on those of another cluster.
cluster: ""

# The zone of all nodes, if the release is one site of a larger cluster. Default: the zone of each node's machine.
zone: ""
# Nodes at other sites, as HOST:PORT. The nodes of the release find each other without this.
seeds: []

# Settings of the nodes by their names in docs/configuration.md, for example:
#   settings: {log_level: warning, tags: {team: shop}}
settings:
  # With keys of up to 100 bytes, a node refuses new data before it needs more than the memory of `resources`.
  max_records: 1000000

# Nodes and clients speak TLS. docs/kubernetes.md says what clients need.
security:
  # false: whoever reaches the pods gets in. Only the network policy is left then.
  enabled: true
  # A Secret with the cluster's key as its entry cluster.key. Default: the chart makes one, named NAME-key, and keeps it.
  keySecret: ""
  # A Secret with the entry access.toml, which says who may do what. Default: whoever has the key may do everything.
  accessSecret: ""
  # Take certificates of cert-manager in place of a key, for example {name: gossip, kind: Issuer}. Only of a StatefulSet, and
  # with accessSecret: clients show tokens then.
  issuer: {}

persistence:
  # Only of a StatefulSet. Without, a node keeps its state as long as its pod exists.
  enabled: true
  size: 1Gi
  # Default: the cluster's default class. "-" means no class, for volumes that you create yourself.
  storageClass: ""

# The limit fits max_records and 1,000 clients per node; see docs/kubernetes.md#resources.
# There is no CPU limit on purpose: a throttled node looks dead to others.
resources:
  requests: {cpu: 100m, memory: 256Mi}
  limits: {memory: 2560Mi}

service:
  type: ClusterIP
  annotations: {}

# Only of a DaemonSet: the port of each machine at which pods reach their node. 0 for none.
hostPort: 7947

networkPolicy:
  enabled: true
  # Who may talk to the client port, as in `from` of a NetworkPolicy. Default: all pods of the namespace.
  clients:
    - podSelector: {}

# For Prometheus and Grafana. docs/alerts.md explains the alerts.
monitoring:
  # Make a PodMonitor, so that Prometheus reads the metrics of all nodes. Its operator must be there, also for the alerts.
  podMonitor: false
  # Make a PrometheusRule with the alerts.
  alerts: false
  # Make a ConfigMap with the dashboard, which Grafana's sidecar takes up.
  dashboard: false
  # Labels that your operator looks for, such as {release: prometheus}.
  labels: {}
  # Who may read metrics, as in `from` of a NetworkPolicy, for example [{namespaceSelector: {}}].
  from: []

# Answer DNS questions about services and members. docs/kubernetes.md says how the cluster's name server gets to ask.
dns:
  enabled: false
  # Who may ask, as in `from` of a NetworkPolicy. Default: the name server of most clusters.
  clients:
    - namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: kube-system}}

podDisruptionBudget:
  # Only of a StatefulSet.
  maxUnavailable: 1

# How long a node may take to open its state, before it is killed.
startupSeconds: 600
# How long a node goes on serving after it was taken out of the services, so that no client comes too late.
drainSeconds: 5

# Variables of the nodes beside their settings, such as those of OpenTelemetry, as in `env` of a container.
extraEnv: []
# More files, for example a services file: docs/kubernetes.md shows it.
extraVolumes: []
extraVolumeMounts: []

# How pods are replaced, as in `updateStrategy`. {rollingUpdate: {partition: 2}} leaves the pods 0 and 1 as they are.
updateStrategy: {}

serviceAccount:
  # Default: the namespace's.
  create: false
  name: ""
  annotations: {}
  # Nodes need no token; some things that are put into pods do.
  automount: false

# What the objects are called. Default: the release's name, with the chart's behind it unless it is a part of that.
fullnameOverride: ""
# In place of the chart's name in it.
nameOverride: ""

# Of the StatefulSet or DaemonSet itself.
annotations: {}
podAnnotations: {}
podLabels: {}
nodeSelector: {}
tolerations: []
# Default: the nodes prefer machines of their own.
affinity: {}
# Default: the nodes are spread over the zones.
topologySpreadConstraints: []
priorityClassName: ""
