image:
  repository: quartermaster
  # The chart's appVersion, if empty.
  tag: ""

# A Secret whose keys become the files in /etc/quartermaster: provisioner.yaml, choria.cfg, the keys they name, and the helper.
secret: quartermaster

# For more than one, set cluster.mode in provisioner.yaml, and no identity in choria.cfg.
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
