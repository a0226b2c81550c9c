apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources: [postgres.yaml]
configMapGenerator:
  - name: postgres-files
    files: [agent.yaml, follow-primary.sh]
images:
  - name: cairn-postgres
    # Replace this by your registry. Without one, Kubernetes would run whatever image has that name on Docker Hub.
    newName: registry.invalid/cairn-postgres
