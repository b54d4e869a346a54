image:
  repository: quartermaster
  # The chart's appVersion, if empty. Put a tag such as 1.10 or 007 in quotes, or YAML drops its zeros.
  tag: ""

# For a private registry, such as [{name: registry}].
imagePullSecrets: []

# A Secret whose keys become the files in /etc/quartermaster: provisioner.yaml, choria.cfg, the keys they name, and the helper.
secret: quartermaster

# For more than one, set cluster.mode in provisioner.yaml, and no identity in choria.cfg, as `init --kubernetes` does.
replicas: 1

# Parallel or OrderedReady. With OrderedReady, a pod that is not ready, such as one with a wrong password, is never replaced.
# If empty: that of the existing StatefulSet, which can't change it, or else Parallel. `helm template` and Argo CD don't see
# the existing one, so set it there.
podManagementPolicy: ""

# The volume of each instance for its state.
storage:
  size: 1Gi
  # The cluster's default, if empty.
  class: ""

resources: {}

# Variables of the container, such as [{name: MCOLLECTIVE_CERTNAME, value: quartermaster.mcollective}].
env: []
envFrom: []

# Further volumes of the pod, and where the container has them. The names site, state and tmp are taken.
extraVolumes: []
extraVolumeMounts: []

# For a helper or provider that calls the Kubernetes API. With either key set, the pods get the account's token.
# The chart grants the account no permissions, so bind your own role to it.
serviceAccount:
  create: false
  # With `create`, the release's name if empty. Without `create`, an account that already exists.
  name: ""

# Where the pods run.
affinity: {}
nodeSelector: {}
tolerations: []

# Limits how many pods are evicted at once, such as by `kubectl drain`.
podDisruptionBudget:
  enabled: false
  # A number or a percentage for one of the two. Without either, one pod may be unavailable.
  maxUnavailable: null
  minAvailable: null
