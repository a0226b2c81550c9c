apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources: [cairn.yaml]
images:
  - name: cairn
    # Replace this by your registry. Without one, Kubernetes would run whatever image has that name on Docker Hub.
    newName: registry.invalid/cairn
