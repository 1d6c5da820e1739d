# Puts a node into each pod of every Deployment of the kustomization that names this folder among its `components`.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
resources: [service.yaml]
patches:
  - path: patch.yaml
    target: {kind: Deployment}
# The sidecar's emptyDir would keep the Cluster Autoscaler from removing the machine. This adds the volume to the pod's list of
# evictable ones, where a patch would replace that list.
replacements:
  - source: {kind: Service, name: gossip-sidecar, fieldPath: metadata.annotations.evictable-volume}
    targets:
      - select: {kind: Deployment}
        fieldPaths: ["spec.template.metadata.annotations.[cluster-autoscaler.kubernetes.io/safe-to-evict-local-volumes]"]
        options: {create: true, delimiter: ",", index: -1}
