# docs/operations/deployment.md describes the chart.

# Servers. From three on, acked messages survive the loss of one.
replicas: 3

image:
  repository: liftbridge
  # The default is the version of the chart's application.
  tag: ""
  pullPolicy: IfNotPresent
  pullSecrets: []

# TLS and a login on every port, with secrets that the chart generates unless you name your own below. With `auto`, a new
# release is secure, and an upgrade keeps what the release has. Tools that render the chart without a cluster need true,
# with all the secrets, or false.
secure: auto

# The first administrator of a secure release, with the entries `token` and `admin-tokens`. To make your own:
# liftbridge token create admin --admin --file admin-tokens > token
admin:
  existingSecret: ""

# Settings of the server, dotted or nested as in docs/reference/configuration.md. The chart sets addresses, names, secrets, the
# data directory and what belongs to them.
config: {}
  # cursors.stream.partitions: 8
  # activity.stream.enabled: true
  # streams.retention.max.age: 7d
  # logging.format: json

persistence:
  size: 20Gi
  # The default is the default class of the cluster. Use local or fast block storage: acks wait for the disk.
  storageClass: ""

resources:
  requests: {cpu: 500m, memory: 512Mi}
  limits: {memory: 4Gi}

# The secret by which the servers know each other, with the entry `secret` of at least 16 characters. The default is
# one that the chart creates. Tools that render the chart without a cluster need one of yours.
clusterSecret:
  existingSecret: ""

# TLS for clients and between servers, with the entries tls.crt, tls.key and ca.crt as cert-manager writes them. The
# certificate names *.RELEASE-liftbridge-servers.NAMESPACE.svc.CLUSTER-DOMAIN and RELEASE-liftbridge.NAMESPACE.svc.
tls:
  existingSecret: ""

# What servers still accept while TLS is turned on or off, or the cluster secret changes. Each of these takes two
# upgrades (docs/operations/security.md).
transition:
  acceptPlaintext: false
  # The name of the Secret that had the cluster secret before.
  oldSecret: ""

# The master key of encryption on disk, in the entry `key`.
encryption:
  existingSecret: ""

# More environment, volumes and files, such as a policy.
extraEnv: []
extraVolumes: []
extraVolumeMounts: []

nats:
  # Whether the chart runs a NATS cluster. Otherwise name the servers.
  enabled: true
  servers: []
  # Login of the servers: the entries `user` and `password`. A NATS cluster of the chart then requires it of everybody,
  # and accepts no other NATS servers. It takes all characters but " and \.
  existingSecret: ""
  # If clients need a token or a certificate, the chart requires or generates that login, unless this is set.
  allowAnonymous: false
  # TLS for NATS, with the same entries as tls.existingSecret. The certificate names RELEASE-liftbridge-nats.NAMESPACE.svc
  # and *.RELEASE-liftbridge-nats-servers.NAMESPACE.svc.CLUSTER-DOMAIN. Restart the NATS pods when it changes. For your
  # own NATS servers, only ca.crt is needed.
  tlsSecret: ""
  replicas: 3
  # In a secure release, the probes need wget in this image.
  image: nats:2.15-alpine
  # NATS buffers an eighth of the memory limit for each slow connection, up to 512 MiB, and then disconnects it.
  resources:
    requests: {cpu: 250m, memory: 256Mi}
    limits: {memory: 1Gi}
  # More lines of nats-server.conf.
  extraConfig: ""

service:
  type: ClusterIP
  annotations: {}

# For clients outside of the Kubernetes cluster: services of the type LoadBalancer or NodePort, with their addresses as
# these clients see them. The port is that of the service. An IP address is requested from the load balancer, a name from
# external-dns.
external:
  type: LoadBalancer
  # One service in front of all servers, such as logs.example.org:9292. This is enough for every client.
  address: ""
  # A service for each server, in their order. Clients that connect to leaders then avoid the hop between servers.
  addresses: []
  # - logs-0.example.org:9292
  # - logs-1.example.org:9292
  # - logs-2.example.org:9292
  annotations: {}

# Whether servers may (soft) or may not (hard) share a node.
antiAffinity: soft
zones:
  # Whether servers and NATS servers should (soft) or must (hard) be spread evenly over the zones. A volume keeps its pod
  # in the first zone that it got, so choose hard if all nodes have the label topology.kubernetes.io/zone.
  spread: soft
  # From Kubernetes 1.35 on, pods get that label from their node, and the servers take their zone from it. With earlier
  # versions, set this: an init container then reads the node, for which the chart creates a cluster role.
  readNode: false
nodeSelector: {}
tolerations: []
priorityClassName: ""
podAnnotations: {}

# A server that is stopped first waits until all others have caught up, for at most this time. Servers that all stop do
# not wait.
waitForReplicasSeconds: 90

# Let `helm upgrade` stop a healthy server while another is down or terminating, or skip a step of a
# transition. With --reuse-values, it stays in effect until you set it to false again.
upgradeWhileDown: false

# For the Prometheus operator. In a secure release, it needs the token that the notes of `helm install` create.
podMonitor:
  enabled: false
  labels: {}

clusterDomain: cluster.local
