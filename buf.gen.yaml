version: v2
plugins:
  - local: ["go", "tool", "-modfile=tools/gen/go.mod", "protoc-gen-go"]
    out: .
    opt: [paths=source_relative]
  - local: ["go", "tool", "-modfile=tools/gen/go.mod", "protoc-gen-go-grpc"]
    out: .
    opt: [paths=source_relative]
  - local: ["go", "tool", "-modfile=tools/gen/go.mod", "protoc-gen-grpc-gateway"]
    strategy: all # the plugin fails if a rule's method is not among its input files
    out: .
    opt: [paths=source_relative, grpc_api_configuration=api/gateway.yaml]
  - local: ["go", "tool", "-modfile=tools/gen/go.mod", "protoc-gen-openapiv2"]
    strategy: all
    out: node/rest
    opt:
      - grpc_api_configuration=api/rest.yaml
      - allow_merge=true
      - merge_file_name=openapi
      - json_names_for_fields=false
      - include_package_in_tags=true
      - disable_default_errors=true
      - openapi_naming_strategy=simple
