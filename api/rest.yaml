# The routes of the REST API. make generate generates node/rest/openapi.swagger.json from them and the .proto files, and a node serves what that describes.
# A GET must have no effect: any web page can make a browser send one.
type: google.api.Service
config_version: 3
http:
  rules:
    - {selector: cairn.cluster.v1.Cluster.Identity, get: /api/v1/identity}
    - {selector: cairn.cluster.v1.Cluster.Init, post: /api/v1/init, body: "*"}
    - {selector: cairn.cluster.v1.Cluster.Status, get: /api/v1/status}
    - {selector: cairn.cluster.v1.Cluster.NodeStatus, get: /api/v1/node}
    - {selector: cairn.cluster.v1.Cluster.Check, post: /api/v1/check, body: "*"}
    - {selector: cairn.cluster.v1.Cluster.WhatIf, post: /api/v1/what-if, body: "*"}
    - {selector: cairn.cluster.v1.Cluster.Bundle, post: /api/v1/bundle, body: "*"}
    - {selector: cairn.cluster.v1.Cluster.ListEvents, get: /api/v1/events}
    - {selector: cairn.cluster.v1.Cluster.GetPolicy, get: /api/v1/policy}
    - {selector: cairn.cluster.v1.Cluster.SetPolicy, put: /api/v1/policy, body: "*"}
    - {selector: cairn.cluster.v1.Cluster.GetClusterVersion, get: /api/v1/upgrade}
    - {selector: cairn.cluster.v1.Cluster.FinalizeUpgrade, post: /api/v1/upgrade/finalize, body: "*"}

    - {selector: cairn.cluster.v1.Cluster.ListNodes, get: /api/v1/nodes}
    - {selector: cairn.cluster.v1.Cluster.ChangeNode, post: "/api/v1/nodes/{node_id}/change", body: "*"}
    - {selector: cairn.cluster.v1.Cluster.SafeToStop, post: /api/v1/nodes/safe-to-stop, body: "*"}

    - {selector: cairn.cluster.v1.Cluster.ListKeyspaces, get: /api/v1/keyspaces}
    - {selector: cairn.cluster.v1.Cluster.CreateKeyspace, post: /api/v1/keyspaces, body: "*"}
    - {selector: cairn.cluster.v1.Cluster.DropKeyspace, delete: "/api/v1/keyspaces/{name}"}
    - {selector: cairn.cluster.v1.Cluster.ConvertKeyspace, post: "/api/v1/keyspaces/{name}/convert", body: "*"}
    - {selector: cairn.cluster.v1.Cluster.SplitRange, post: "/api/v1/keyspaces/{keyspace}/split", body: "*"}
    - {selector: cairn.cluster.v1.Cluster.MergeRange, post: "/api/v1/keyspaces/{keyspace}/merge", body: "*"}
    - {selector: cairn.cluster.v1.Cluster.ListRanges, get: /api/v1/ranges}
    - {selector: cairn.cluster.v1.Cluster.ExplainRange, get: "/api/v1/ranges/{range_id}/explain"}
    - {selector: cairn.cluster.v1.Cluster.TransferRange, post: "/api/v1/ranges/{range_id}/transfer", body: "*"}
    - {selector: cairn.cluster.v1.Cluster.ListShards, get: "/api/v1/shard-groups/{group}/shards"}
    - {selector: cairn.cluster.v1.Cluster.WatchRoutes, get: "/api/v1/shard-groups/{group}/routes"}
    - {selector: cairn.cluster.v1.Cluster.ListShardLoad, get: "/api/v1/shard-groups/{group}/load"}
    - {selector: cairn.cluster.v1.Cluster.ListBackups, get: "/api/v1/shard-groups/{group}/shards/{shard}/backups"}
    - {selector: cairn.cluster.v1.Cluster.BackUpShard, post: "/api/v1/shard-groups/{group}/shards/{shard}/backups", body: "*"}
    - {selector: cairn.cluster.v1.Cluster.RebuildCopy, post: "/api/v1/shard-groups/{group}/shards/{shard}/rebuild", body: "*"}
    - {selector: cairn.cluster.v1.Cluster.ListKept, get: /api/v1/kept}
    - {selector: cairn.cluster.v1.Cluster.DeleteKept, delete: "/api/v1/kept/{node_id}/{group}/{name}"}
    - {selector: cairn.cluster.v1.Cluster.SplitShard, post: "/api/v1/shard-groups/{group}/shards/{shard}/split", body: "*"}
    - {selector: cairn.cluster.v1.Cluster.MergeShards, post: "/api/v1/shard-groups/{group}/shards/{shard}/merge", body: "*"}
    - {selector: cairn.cluster.v1.Cluster.AwaitReshard, post: /api/v1/reshards/await, body: "*"}
    - {selector: cairn.cluster.v1.Cluster.Own, post: "/api/v1/shard-groups/{group}/own", body: "*"}
    - {selector: cairn.cluster.v1.Cluster.ChangeShard, post: "/api/v1/shard-groups/{group}/shards/{shard}/change", body: "*"}

    - {selector: cairn.cluster.v1.Cluster.ListOperations, get: /api/v1/operations}
    - {selector: cairn.cluster.v1.Cluster.ReplaceShardData, post: "/api/v1/shard-groups/{group}/shards/{shard}/replace", body: "*"}
    - {selector: cairn.cluster.v1.Cluster.StartOperation, post: /api/v1/operations, body: "*"}
    - {selector: cairn.cluster.v1.Cluster.ChangeOperation, post: "/api/v1/operations/{op_id}/change", body: "*"}
    - {selector: cairn.cluster.v1.Cluster.WatchOperation, get: "/api/v1/operations/{op_id}/watch"}

    - {selector: cairn.cluster.v1.Cluster.ListConfigs, get: /api/v1/configs}
    - {selector: cairn.cluster.v1.Cluster.GetConfig, get: "/api/v1/configs/{name}"}
    - {selector: cairn.cluster.v1.Cluster.SetConfig, put: "/api/v1/configs/{name}", body: "*"}
    - {selector: cairn.cluster.v1.Cluster.DeleteConfig, delete: "/api/v1/configs/{name}"}
    - {selector: cairn.cluster.v1.Cluster.WatchConfig, get: "/api/v1/configs/{name}/watch"}

    - {selector: cairn.access.v1.Users.ListUsers, get: /api/v1/users}
    - {selector: cairn.access.v1.Users.RemoveUser, delete: "/api/v1/users/{user}"}
    - {selector: cairn.access.v1.Users.GrantRole, put: "/api/v1/users/{user}/roles/{role}", body: "*"}
    - {selector: cairn.access.v1.Users.RevokeRole, delete: "/api/v1/users/{user}/roles/{role}"}
    - {selector: cairn.access.v1.Users.SetLimits, patch: /api/v1/limits, body: "*"}

    - {selector: cairn.declaration.v1.Declarations.ReviewDeclaration, post: "/api/v1/declarations/{group}/review", body: "*"}
    - {selector: cairn.declaration.v1.Declarations.DeclareObjects, post: "/api/v1/declarations/{group}/objects", body: "*"}
    - {selector: cairn.declaration.v1.Declarations.LockDeclarations, post: /api/v1/declarations-lock, body: "*"}
    - {selector: cairn.drill.v1.Drills.RunDrill, post: "/api/v1/shard-groups/{group}/shards/{shard}/drill", body: "*"}
    - {selector: cairn.vault.v1.Vault.ListSecrets, get: /api/v1/secrets}
    - {selector: cairn.vault.v1.Vault.SetSecret, post: "/api/v1/secrets/{group}/{name}", body: "*"}
    - {selector: cairn.vault.v1.Vault.DeleteSecret, delete: "/api/v1/secrets/{group}/{name}"}
    - {selector: cairn.vault.v1.Vault.GetGroupAuthority, get: "/api/v1/group-cas/{group}"}
    - {selector: cairn.vault.v1.Vault.RotateGroupAuthority, post: "/api/v1/group-cas/{group}/rotate", body: "*"}
    - {selector: cairn.trust.v1.Trust.GetAuthority, get: /api/v1/ca}
    - {selector: cairn.trust.v1.Trust.InitAuthority, post: /api/v1/ca/init, body: "*"}
    - {selector: cairn.trust.v1.Trust.RotateAuthority, post: /api/v1/ca/rotate, body: "*"}
    - {selector: cairn.trust.v1.Trust.ListTokens, get: /api/v1/tokens}
    - {selector: cairn.trust.v1.Trust.CreateToken, post: /api/v1/tokens, body: "*"}
    - {selector: cairn.trust.v1.Trust.RevokeToken, delete: "/api/v1/tokens/{id}"}
    - {selector: cairn.trust.v1.Trust.ListCertificates, get: /api/v1/certificates}
    - {selector: cairn.trust.v1.Trust.IssueCertificate, post: /api/v1/certificates, body: "*"}
    - {selector: cairn.trust.v1.Trust.RevokeCertificates, post: /api/v1/certificates/revoke, body: "*"}

    - {selector: cairn.recovery.v1.Recovery.Survey, post: /api/v1/recovery/survey, body: "*"}
    - {selector: cairn.recovery.v1.Recovery.Snapshot, post: /api/v1/recovery/snapshot, body: "*"}
    - {selector: cairn.recovery.v1.Recovery.SaveCluster, post: /api/v1/recovery/save-cluster, body: "*"}
    - {selector: cairn.recovery.v1.Recovery.Rediscover, post: "/api/v1/shard-groups/{group}/rediscover", body: "*"}
