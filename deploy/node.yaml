# Settings of this machine's Cairn node. Each key is a flag of cairn start without the dashes, and "man cairn-start"
# describes all of them. The lines that are commented out show examples, not defaults.
#
# The node reads this file when it starts. Flags, and variables in /etc/default/cairn, override it. The systemd unit
# sets "store" and "binaries" with flags. Everyone can read this file, so the join token belongs in /etc/default/cairn.

# --- This node ---

# The address at which other nodes and clients reach this node. Without it, the node serves only on 127.0.0.1:7400.
#advertise: db1.example.com:7400

# The address to listen on. By default, the node listens on the advertised port of all interfaces.
#listen: 10.0.0.1:7400

# The name of the node in commands and in the console. The default is the host name.
#name: db1

# Where the machine is, from the largest failure domain to the smallest. Cairn spreads replicas over these domains.
#locality: region=eu,zone=a

# Words that placement constraints can match.
#attribute: [ssd]

# --- The cluster ---

# Nodes of the cluster to join. The list may include this node, so it can be the same on every machine.
#join:
#  - db1.example.com:7400
#  - db2.example.com:7400
#  - db3.example.com:7400

# For a new cluster: create it as soon as this many nodes have found each other.
#bootstrap-expect: 3

# --- Security ---

# Additional names in the node's certificate, such as that of a load balancer.
#san: [cairn.example.com]

# Turn off TLS and authentication. Anyone who can reach the node can then read and change everything.
#insecure: true

# --- Your database ---

# Manage a database through its agent. Enable the agent's unit too, such as cairn-postgres. The second form is for an
# agent that was not built with the kit.
#agent:
#  - program=cairn-postgres,file=/etc/cairn/postgres.yaml
#  - group=orders,socket=/run/orders/cairn.sock,endpoint=db1.example.com:7500

# --- Stored keys ---

# How much history of keys to keep. By default, the node keeps all of it.
#auto-compaction-retention: 1h

# Refuse writes that add data when the store exceeds this many bytes. By default, there is no limit.
#quota-backend-bytes: 8589934592

# --- Logs and traces ---

# The level is debug, info (the default), warn or error. The format is text (the default) or json.
#log-level: warn
#log-format: json

# Send traces to this OpenTelemetry collector.
#otlp-endpoint: http://collector.example.com:4318
