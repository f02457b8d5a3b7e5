# The configuration of the liftbridge service. After a change: systemctl restart liftbridge
# Certificates, tokens and the authorization policy are read again by: systemctl reload liftbridge
# All keys: /usr/share/doc/liftbridge/reference/configuration.md
#
# The first start creates a cluster, unless the server finds one through NATS. To add this machine to a cluster:
#  1. On every machine, set `listen: :9292` and `host`, and restart the servers that are running.
#  2. Here, replace the two lines `nats.embedded` with `nats.servers`, which names the NATS servers of the cluster. If
#     that is the one beside another liftbridge, open it to this machine in nats-server.conf there.
#  3. Copy /etc/liftbridge/cluster-secret from a machine of the cluster over the file here.
#  4. Remove `clustering.raft.bootstrap.seed` here, and set `clustering.server.id`.
#  5. If this server has run before, it has a cluster of its own. Set that aside, with all its streams:
#     systemctl stop liftbridge && mv /var/lib/liftbridge /var/lib/liftbridge.old
#  6. systemctl start liftbridge
#
# A server uses about one core. To run another one on this machine, named 2 for example:
#  1. Copy this file to /etc/liftbridge/liftbridge-2.yaml.
#  2. In the copy, set `data.dir: /var/lib/liftbridge-2`, other ports in `listen` and `http.listen`, and another
#     `clustering.server.id`. Remove `clustering.raft.bootstrap.seed`, and replace `nats.embedded` as in step 2 above.
#  3. systemctl enable --now liftbridge@2

# Where streams are stored. Elsewhere, the service needs ReadWritePaths= (systemctl edit liftbridge).
data.dir: /var/lib/liftbridge

# Clients on this machine only. For others: `listen: :9292`, with TLS and authorization below.
listen: 127.0.0.1:9292
# The name of this machine, if clients and other servers cannot use its addresses.
#host: logs-1.example.org

# Metrics, /healthz and /readyz.
http.listen: 127.0.0.1:9300

# This NATS server runs beside liftbridge. Its file says who can reach it.
nats.embedded: true
nats.embedded.config: /etc/liftbridge/nats-server.conf
# To use others, remove the two lines above.
#nats.servers: [nats://nats-1.example.org:4222, nats://nats-2.example.org:4222]
#nats.user: liftbridge-default-server
#nats.password.file: /etc/liftbridge/nats-password

# Create a cluster at the first start if there is none. Without this line, the server waits until it finds one.
clustering.raft.bootstrap.seed: true
# The name of this server, unique in its cluster. It cannot be changed after the first start.
#clustering.server.id: logs-1
# The availability zone or rack of this machine. Replicas are spread over zones, and then over machines.
#clustering.zone: eu-west-1a
# The servers of a cluster authenticate each other with this secret. The installation has generated one.
clustering.secret.file: /etc/liftbridge/cluster-secret

# Secrets: chown root:liftbridge FILE; chmod 640 FILE
#tls.cert: /etc/liftbridge/server.pem
#tls.key: /etc/liftbridge/server.key
#tls.client.auth.enabled: true
#tls.client.auth.ca: /etc/liftbridge/ca.pem

# Defaults for streams. A stream can have its own.
#streams.retention.max.age: 7d
#streams.retention.max.bytes: 100GiB
#streams.compression: zstd

# Clients can store their positions.
cursors.stream.partitions: 8
# Events of the cluster, for `liftbridge events`.
activity.stream.enabled: true

#logging.level: debug
# One JSON object per line.
#logging.format: json
