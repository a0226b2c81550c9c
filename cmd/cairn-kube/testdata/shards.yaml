# Valkey for cluster clients, on more pods than each shard has copies.
image: {tag: golden}
database: {name: valkey}
replicas: 5
shards: 3
