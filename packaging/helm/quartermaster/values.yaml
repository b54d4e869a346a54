image:
  repository: quartermaster
  # Defaults to the chart's appVersion. Put a tag such as 1.10 or 007 in quotes, or YAML drops its zeros.
  tag: ""

# For a private registry, such as [{name: registry}].
imagePullSecrets: []

# A Secret whose keys become the files in /etc/quartermaster: provisioner.yaml, choria.cfg, the credentials that they
# refer to, and the rules or the helper.
secret: quartermaster

# For more than one replica, set cluster.mode in provisioner.yaml, and leave identity unset in choria.cfg.
# `quartermaster init --kubernetes` does both.
replicas: 1

# Parallel or OrderedReady. With OrderedReady, a pod that is not ready, such as one with a wrong password, is never replaced.
# Defaults to the policy of the existing StatefulSet, where the field is immutable, or else to Parallel. `helm template` and
# Argo CD can't look up the existing StatefulSet, so set this value explicitly when you use them.
podManagementPolicy: ""

# The persistent volume in which each pod keeps its state.
storage:
  size: 1Gi
  # The storage class. Defaults to the cluster's default class.
  class: ""

resources: {}

# Environment variables of the container, such as [{name: MCOLLECTIVE_CERTNAME, value: quartermaster.mcollective}].
env: []
envFrom: []

# Additional volumes and volume mounts. The names site, state and tmp are reserved.
extraVolumes: []
extraVolumeMounts: []

# For a helper or provider that calls the Kubernetes API. With either key set, the pods get the account's token.
# The chart grants the account no permissions, so bind your own role to it.
serviceAccount:
  create: false
  # With `create`, this defaults to the release name. Without `create`, it must name an existing service account.
  name: ""

# Pod scheduling.
affinity: {}
nodeSelector: {}
tolerations: []

# Limits how many pods are evicted at once, such as by `kubectl drain`.
podDisruptionBudget:
  enabled: false
  # Set one of these two to a number or a percentage. If neither is set, one pod may be unavailable.
  maxUnavailable: null
  minAvailable: null
