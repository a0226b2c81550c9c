version: v2
modules:
  - path: .
    excludes: [bench, tools]
lint:
  use: [STANDARD]
  except:
    - PACKAGE_DIRECTORY_MATCH # directories are named after the Go package: api/metapb, not cairn/meta/v1
    - PACKAGE_SAME_DIRECTORY  # same reason
    - DIRECTORY_SAME_PACKAGE  # a Go package holds several protobuf packages, whose names are part of the wire format
    - PACKAGE_VERSION_SUFFIX  # same reason
    - SERVICE_SUFFIX          # the suffix would add nothing to Cluster and Transport
  ignore_only:
    # The streams of internal/nodepb carry frames, not requests and responses. api/electionpb must match etcd's file.
    RPC_REQUEST_STANDARD_NAME: [internal/nodepb/transport.proto, api/electionpb/election.proto]
    RPC_RESPONSE_STANDARD_NAME: [internal/nodepb/transport.proto, api/electionpb/election.proto]
    RPC_REQUEST_RESPONSE_UNIQUE: [internal/nodepb/transport.proto, api/electionpb/election.proto]
breaking:
  use: [WIRE_JSON]
