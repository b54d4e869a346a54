# Each alert tried on made-up series: `promtool test rules monitoring/alerts_test.yaml`. The ones with empty `exp_alerts` must be silent.
rule_files:
  - alerts.yaml
evaluation_interval: 1m
tests:
  - interval: 1m
    input_series:
      - series: 'up{instance="prov1", job="quartermaster"}'
        values: '1x4 0x10'
    alert_rule_test:
      - eval_time: 12m
        alertname: QuartermasterDown
        exp_alerts:
          - exp_labels:
              severity: critical
              instance: prov1
              job: quartermaster
            exp_annotations:
              summary: 'prov1 does not answer'
              description: 'No servers are provisioned, unless another member of its cluster does it.'
              runbook_url: 'file:///usr/share/doc/quartermaster/troubleshooting.md#quartermasterdown'
  - interval: 1m
    input_series:
      - series: 'up{instance="prov1", job="quartermaster"}'
        values: '1x4 0x2 1x20'
    alert_rule_test:
      - eval_time: 12m
        alertname: QuartermasterDown
        exp_alerts: []
  - interval: 1m
    input_series:
      - series: 'quartermaster_link_connected{instance="prov1", job="quartermaster", site="lab"}'
        values: '1 0x10'
    alert_rule_test:
      - eval_time: 5m
        alertname: QuartermasterNotConnected
        exp_alerts:
          - exp_labels:
              severity: critical
              instance: prov1
              job: quartermaster
              site: lab
            exp_annotations:
              summary: 'prov1 is not connected to a broker'
              description: 'No broker answers, or the broker refuses the login. /readyz shows the reason.'
              runbook_url: 'file:///usr/share/doc/quartermaster/troubleshooting.md#quartermasternotconnected'
  - interval: 1m
    input_series:
      - series: 'choria_provisioner_waiting_nodes{instance="prov1", job="quartermaster", site="lab"}'
        values: '7x60'
      - series: 'choria_provisioner_paused{instance="prov1", job="quartermaster", site="lab"}'
        values: '0x60'
      - series: 'choria_provisioner_provisioned{instance="prov1", job="quartermaster", site="lab"}'
        values: '100x60'
    alert_rule_test:
      - eval_time: 40m
        alertname: QuartermasterStalled
        exp_alerts:
          - exp_labels:
              severity: critical
              instance: prov1
              job: quartermaster
              site: lab
            exp_annotations:
              summary: 'prov1 provisions no servers although 7 servers wait'
              description: 'Helpers, signing or the servers themselves are stuck.'
              runbook_url: 'file:///usr/share/doc/quartermaster/troubleshooting.md#quartermasterstalled'
  - interval: 1m
    input_series:
      - series: 'choria_provisioner_waiting_nodes{instance="prov1", job="quartermaster", site="lab"}'
        values: '7x60'
      - series: 'choria_provisioner_paused{instance="prov1", job="quartermaster", site="lab"}'
        values: '0x60'
      - series: 'choria_provisioner_provisioned{instance="prov1", job="quartermaster", site="lab"}'
        values: '100+1x60'
    alert_rule_test:
      - eval_time: 40m
        alertname: QuartermasterStalled
        exp_alerts: []
  - interval: 1m
    input_series:
      - series: 'choria_provisioner_waiting_nodes{instance="prov1", job="quartermaster", site="lab"}'
        values: '7x60'
      - series: 'choria_provisioner_paused{instance="prov1", job="quartermaster", site="lab"}'
        values: '1x60'
      - series: 'choria_provisioner_provisioned{instance="prov1", job="quartermaster", site="lab"}'
        values: '100x60'
    alert_rule_test:
      - eval_time: 40m
        alertname: QuartermasterStalled
        exp_alerts: []
  # One machine at a quiet site waits long for its next attempt.
  - interval: 1m
    input_series:
      - series: 'choria_provisioner_waiting_nodes{instance="prov1", job="quartermaster", site="lab"}'
        values: '1x60'
      - series: 'choria_provisioner_work_queue_entries{instance="prov1", job="quartermaster", site="lab"}'
        values: '0x60'
      - series: 'choria_provisioner_busy_workers{instance="prov1", job="quartermaster", site="lab"}'
        values: '0x60'
      - series: 'choria_provisioner_paused{instance="prov1", job="quartermaster", site="lab"}'
        values: '0x60'
      - series: 'choria_provisioner_provisioned{instance="prov1", job="quartermaster", site="lab"}'
        values: '100x60'
      - series: 'quartermaster_cycle_ends_total{instance="prov1", job="quartermaster", site="lab", cause="provisioned"}'
        values: '100x60'
      - series: 'quartermaster_cycle_ends_total{instance="prov1", job="quartermaster", site="lab", cause="jwt"}'
        values: '9x60'
    alert_rule_test:
      - eval_time: 40m
        alertname: QuartermasterStalled
        exp_alerts: []
  # A few machines fail again and again.
  - interval: 1m
    input_series:
      - series: 'choria_provisioner_waiting_nodes{instance="prov1", job="quartermaster", site="lab"}'
        values: '4x60'
      - series: 'choria_provisioner_work_queue_entries{instance="prov1", job="quartermaster", site="lab"}'
        values: '0x60'
      - series: 'choria_provisioner_busy_workers{instance="prov1", job="quartermaster", site="lab"}'
        values: '1x60'
      - series: 'choria_provisioner_paused{instance="prov1", job="quartermaster", site="lab"}'
        values: '0x60'
      - series: 'choria_provisioner_provisioned{instance="prov1", job="quartermaster", site="lab"}'
        values: '100x60'
      - series: 'quartermaster_cycle_ends_total{instance="prov1", job="quartermaster", site="lab", cause="provisioned"}'
        values: '100x60'
      - series: 'quartermaster_cycle_ends_total{instance="prov1", job="quartermaster", site="lab", cause="jwt"}'
        values: '0+1x60'
    alert_rule_test:
      - eval_time: 40m
        alertname: QuartermasterStalled
        exp_alerts: []
  # Many do.
  - interval: 1m
    input_series:
      - series: 'choria_provisioner_waiting_nodes{instance="prov1", job="quartermaster", site="lab"}'
        values: '5x60'
      - series: 'choria_provisioner_work_queue_entries{instance="prov1", job="quartermaster", site="lab"}'
        values: '0x60'
      - series: 'choria_provisioner_busy_workers{instance="prov1", job="quartermaster", site="lab"}'
        values: '1x60'
      - series: 'choria_provisioner_paused{instance="prov1", job="quartermaster", site="lab"}'
        values: '0x60'
      - series: 'choria_provisioner_provisioned{instance="prov1", job="quartermaster", site="lab"}'
        values: '100x60'
      - series: 'quartermaster_cycle_ends_total{instance="prov1", job="quartermaster", site="lab", cause="provisioned"}'
        values: '100x60'
      - series: 'quartermaster_cycle_ends_total{instance="prov1", job="quartermaster", site="lab", cause="jwt"}'
        values: '0+1x60'
    alert_rule_test:
      - eval_time: 40m
        alertname: QuartermasterStalled
        exp_alerts:
          - exp_labels:
              severity: critical
              instance: prov1
              job: quartermaster
              site: lab
            exp_annotations:
              summary: 'prov1 provisions no servers although 5 servers wait'
              description: 'Helpers, signing or the servers themselves are stuck.'
              runbook_url: 'file:///usr/share/doc/quartermaster/troubleshooting.md#quartermasterstalled'
  # One attempt hangs, and another server is queued behind it.
  - interval: 1m
    input_series:
      - series: 'choria_provisioner_waiting_nodes{instance="prov1", job="quartermaster", site="lab"}'
        values: '2x60'
      - series: 'choria_provisioner_work_queue_entries{instance="prov1", job="quartermaster", site="lab"}'
        values: '1x60'
      - series: 'choria_provisioner_busy_workers{instance="prov1", job="quartermaster", site="lab"}'
        values: '1x60'
      - series: 'choria_provisioner_paused{instance="prov1", job="quartermaster", site="lab"}'
        values: '0x60'
      - series: 'choria_provisioner_provisioned{instance="prov1", job="quartermaster", site="lab"}'
        values: '100x60'
      - series: 'quartermaster_cycle_ends_total{instance="prov1", job="quartermaster", site="lab", cause="provisioned"}'
        values: '100x60'
      - series: 'quartermaster_cycle_ends_total{instance="prov1", job="quartermaster", site="lab", cause="jwt"}'
        values: '9x60'
    alert_rule_test:
      - eval_time: 40m
        alertname: QuartermasterStalled
        exp_alerts:
          - exp_labels:
              severity: critical
              instance: prov1
              job: quartermaster
              site: lab
            exp_annotations:
              summary: 'prov1 provisions no servers although 2 servers wait'
              description: 'Helpers, signing or the servers themselves are stuck.'
              runbook_url: 'file:///usr/share/doc/quartermaster/troubleshooting.md#quartermasterstalled'
  - interval: 1m
    input_series:
      - series: 'quartermaster_queue_wait_seconds_bucket{instance="prov1", job="quartermaster", site="lab", le="900"}'
        values: '0x60'
      - series: 'quartermaster_queue_wait_seconds_bucket{instance="prov1", job="quartermaster", site="lab", le="1800"}'
        values: '0+10x60'
      - series: 'quartermaster_queue_wait_seconds_bucket{instance="prov1", job="quartermaster", site="lab", le="+Inf"}'
        values: '0+10x60'
    alert_rule_test:
      - eval_time: 40m
        alertname: QuartermasterQueueIsOld
        exp_alerts:
          - exp_labels:
              severity: warning
              instance: prov1
              job: quartermaster
              site: lab
            exp_annotations:
              summary: 'Servers of prov1 wait 29m 15s for their turn'
              description: 'More servers arrive than are provisioned, usually because of slow helpers.'
              runbook_url: 'file:///usr/share/doc/quartermaster/troubleshooting.md#quartermasterqueueisold'
  - interval: 1m
    input_series:
      - series: 'quartermaster_queue_wait_seconds_bucket{instance="prov1", job="quartermaster", site="lab", le="1"}'
        values: '0x60'
      - series: 'quartermaster_queue_wait_seconds_bucket{instance="prov1", job="quartermaster", site="lab", le="5"}'
        values: '0+10x60'
      - series: 'quartermaster_queue_wait_seconds_bucket{instance="prov1", job="quartermaster", site="lab", le="+Inf"}'
        values: '0+10x60'
    alert_rule_test:
      - eval_time: 40m
        alertname: QuartermasterQueueIsOld
        exp_alerts: []
  - interval: 1m
    input_series:
      - series: 'quartermaster_cycle_ends_total{instance="prov1", job="quartermaster", site="lab", cause="provisioned"}'
        values: '0+3x60'
      - series: 'quartermaster_cycle_ends_total{instance="prov1", job="quartermaster", site="lab", cause="helper"}'
        values: '0+1x60'
    alert_rule_test:
      - eval_time: 40m
        alertname: QuartermasterManyFailures
        exp_alerts:
          - exp_labels:
              severity: warning
              instance: prov1
              job: quartermaster
              site: lab
            exp_annotations:
              summary: '25% of the attempts of prov1 fail'
              description: 'quartermaster_cycle_ends_total shows the causes.'
              runbook_url: 'file:///usr/share/doc/quartermaster/troubleshooting.md#quartermastermanyfailures'
  - interval: 1m
    input_series:
      - series: 'quartermaster_cycle_ends_total{instance="prov1", job="quartermaster", site="lab", cause="provisioned"}'
        values: '0+3x60'
      - series: 'quartermaster_cycle_ends_total{instance="prov1", job="quartermaster", site="lab", cause="deferred"}'
        values: '0+1x60'
      - series: 'quartermaster_cycle_ends_total{instance="prov1", job="quartermaster", site="lab", cause="busy"}'
        values: '0+1x60'
    alert_rule_test:
      - eval_time: 40m
        alertname: QuartermasterManyFailures
        exp_alerts: []
  - interval: 1m
    input_series:
      - series: 'choria_provisioner_helper_errors{instance="prov1", job="quartermaster", site="lab"}'
        values: '0+3x60'
      - series: 'choria_provisioner_helper_time_count{instance="prov1", job="quartermaster", site="lab"}'
        values: '0+4x60'
    alert_rule_test:
      - eval_time: 30m
        alertname: QuartermasterHelperFails
        exp_alerts:
          - exp_labels:
              severity: critical
              instance: prov1
              job: quartermaster
              site: lab
            exp_annotations:
              summary: '75% of the helper runs of prov1 fail'
              description: 'The helper exits with an error, returns invalid output or takes too long. The log has its error messages.'
              runbook_url: 'file:///usr/share/doc/quartermaster/troubleshooting.md#quartermasterhelperfails'
  - interval: 1m
    input_series:
      - series: 'choria_provisioner_helper_errors{instance="prov1", job="quartermaster", site="lab"}'
        values: '0+1x60'
      - series: 'choria_provisioner_helper_time_count{instance="prov1", job="quartermaster", site="lab"}'
        values: '0+4x60'
    alert_rule_test:
      - eval_time: 30m
        alertname: QuartermasterHelperFails
        exp_alerts: []
  # The helper fails for the only machine that waits.
  - interval: 1m
    input_series:
      - series: 'choria_provisioner_waiting_nodes{instance="prov1", job="quartermaster", site="lab"}'
        values: '1x60'
      - series: 'choria_provisioner_helper_errors{instance="prov1", job="quartermaster", site="lab"}'
        values: '0+1x60'
      - series: 'choria_provisioner_helper_time_count{instance="prov1", job="quartermaster", site="lab"}'
        values: '0+1x60'
    alert_rule_test:
      - eval_time: 40m
        alertname: QuartermasterHelperFails
        exp_alerts: []
  # It fails for two.
  - interval: 1m
    input_series:
      - series: 'choria_provisioner_waiting_nodes{instance="prov1", job="quartermaster", site="lab"}'
        values: '2x60'
      - series: 'choria_provisioner_helper_errors{instance="prov1", job="quartermaster", site="lab"}'
        values: '0+1x60'
      - series: 'choria_provisioner_helper_time_count{instance="prov1", job="quartermaster", site="lab"}'
        values: '0+1x60'
    alert_rule_test:
      - eval_time: 40m
        alertname: QuartermasterHelperFails
        exp_alerts:
          - exp_labels:
              severity: critical
              instance: prov1
              job: quartermaster
              site: lab
            exp_annotations:
              summary: '100% of the helper runs of prov1 fail'
              description: 'The helper exits with an error, returns invalid output or takes too long. The log has its error messages.'
              runbook_url: 'file:///usr/share/doc/quartermaster/troubleshooting.md#quartermasterhelperfails'
  - interval: 1m
    input_series:
      - series: 'quartermaster_step_seconds_bucket{instance="prov1", job="quartermaster", site="lab", le="5", step="helper"}'
        values: '0x60'
      - series: 'quartermaster_step_seconds_bucket{instance="prov1", job="quartermaster", site="lab", le="10", step="helper"}'
        values: '0+10x60'
      - series: 'quartermaster_step_seconds_bucket{instance="prov1", job="quartermaster", site="lab", le="+Inf", step="helper"}'
        values: '0+10x60'
    alert_rule_test:
      - eval_time: 40m
        alertname: QuartermasterHelperIsSlow
        exp_alerts:
          - exp_labels:
              severity: warning
              instance: prov1
              job: quartermaster
              site: lab
            exp_annotations:
              summary: 'One of twenty helper runs of prov1 takes longer than 9.75s'
              description: 'Runs that exceed helper_timeout (default 10 s) are killed and fail.'
              runbook_url: 'file:///usr/share/doc/quartermaster/troubleshooting.md#quartermasterhelperisslow'
  - interval: 1m
    input_series:
      - series: 'quartermaster_step_seconds_bucket{instance="prov1", job="quartermaster", site="lab", le="5", step="jwt"}'
        values: '0x60'
      - series: 'quartermaster_step_seconds_bucket{instance="prov1", job="quartermaster", site="lab", le="10", step="jwt"}'
        values: '0+10x60'
      - series: 'quartermaster_step_seconds_bucket{instance="prov1", job="quartermaster", site="lab", le="+Inf", step="jwt"}'
        values: '0+10x60'
    alert_rule_test:
      - eval_time: 40m
        alertname: QuartermasterHelperIsSlow
        exp_alerts: []
  - interval: 1m
    input_series:
      - series: 'choria_provisioner_rpc_errors{instance="prov1", job="quartermaster", site="lab", rpc="choria_provision#jwt"}'
        values: '0+1x60'
      - series: 'choria_provisioner_rpc_time_count{instance="prov1", job="quartermaster", site="lab", rpc="choria_provision#jwt"}'
        values: '0+2x60'
    alert_rule_test:
      - eval_time: 40m
        alertname: QuartermasterCallsFail
        exp_alerts:
          - exp_labels:
              severity: warning
              instance: prov1
              job: quartermaster
              site: lab
            exp_annotations:
              summary: '50% of the calls of prov1 to servers fail'
              description: 'Servers disappear or refuse the token, or the network loses messages.'
              runbook_url: 'file:///usr/share/doc/quartermaster/troubleshooting.md#quartermastercallsfail'
  - interval: 1m
    input_series:
      - series: 'quartermaster_cycle_ends_total{instance="prov1", job="quartermaster", site="lab", cause="came_back"}'
        values: '0+1x60'
    alert_rule_test:
      - eval_time: 20m
        alertname: QuartermasterServersComeBack
        exp_alerts:
          - exp_labels:
              severity: warning
              cause: came_back
              instance: prov1
              job: quartermaster
              site: lab
            exp_annotations:
              summary: 'Configured servers of prov1 return in provisioning mode'
              description: 'The configuration from the helper does not end provisioning mode, or the servers cannot write it.'
              runbook_url: 'file:///usr/share/doc/quartermaster/troubleshooting.md#quartermasterserverscomeback'
  - interval: 1m
    input_series:
      - series: 'quartermaster_cycle_ends_total{instance="prov1", job="quartermaster", site="lab", cause="came_back"}'
        values: '0x10 1x50'
    alert_rule_test:
      - eval_time: 20m
        alertname: QuartermasterServersComeBack
        exp_alerts: []
  - interval: 1m
    input_series:
      - series: 'quartermaster_hosts{instance="prov1", job="quartermaster", site="lab", state="unconfirmed"}'
        values: '0x10 3x50'
      - series: 'quartermaster_hosts{instance="prov1", job="quartermaster", site="lab", state="serving"}'
        values: '497x60'
    alert_rule_test:
      - eval_time: 10m
        alertname: QuartermasterServersUnconfirmed
        exp_alerts: []
      - eval_time: 20m
        alertname: QuartermasterServersUnconfirmed
        exp_alerts:
          - exp_labels:
              severity: warning
              instance: prov1
              job: quartermaster
              site: lab
              state: unconfirmed
            exp_annotations:
              summary: '3 servers of prov1 did not come up after their restart'
              description: 'They were configured and told to restart, and have not been seen since, while others have.'
              runbook_url: 'file:///usr/share/doc/quartermaster/troubleshooting.md#quartermasterserversunconfirmed'
  - interval: 1m
    input_series:
      - series: 'quartermaster_hosts{instance="prov1", job="quartermaster", site="lab", state="unconfirmed"}'
        values: '40x20 43x40'
      - series: 'quartermaster_hosts_unmonitored{instance="prov1", job="quartermaster", site="lab"}'
        values: '40x60'
      - series: 'quartermaster_hosts{instance="prov1", job="quartermaster", site="lab", state="serving"}'
        values: '497x60'
    alert_rule_test:
      - eval_time: 20m
        alertname: QuartermasterServersUnconfirmed
        exp_alerts: []
      - eval_time: 30m
        alertname: QuartermasterServersUnconfirmed
        exp_alerts:
          - exp_labels:
              severity: warning
              instance: prov1
              job: quartermaster
              site: lab
              state: unconfirmed
            exp_annotations:
              summary: '3 servers of prov1 did not come up after their restart'
              description: 'They were configured and told to restart, and have not been seen since, while others have.'
              runbook_url: 'file:///usr/share/doc/quartermaster/troubleshooting.md#quartermasterserversunconfirmed'
  - interval: 1m
    input_series:
      - series: 'quartermaster_hosts{instance="prov1", job="quartermaster", site="lab", state="unconfirmed"}'
        values: '500x60'
      - series: 'quartermaster_hosts{instance="prov1", job="quartermaster", site="lab", state="serving"}'
        values: '0x60'
    alert_rule_test:
      - eval_time: 50m
        alertname: QuartermasterServersUnconfirmed
        exp_alerts: []
  - interval: 1m
    input_series:
      - series: 'quartermaster_cycle_ends_total{instance="prov1", job="quartermaster", site="lab", cause="key_proof"}'
        values: '0x5 1x50'
    alert_rule_test:
      - eval_time: 10m
        alertname: QuartermasterServersRefused
        exp_alerts:
          - exp_labels:
              severity: warning
              cause: key_proof
              instance: prov1
              job: quartermaster
              site: lab
            exp_annotations:
              summary: 'prov1 refuses servers: key_proof'
              description: 'Their token is invalid, they do not hold the key they claim, or they request a forbidden name. Many at once may be an attack.'
              runbook_url: 'file:///usr/share/doc/quartermaster/troubleshooting.md#quartermasterserversrefused'
  - interval: 1m
    input_series:
      - series: 'quartermaster_cycle_ends_total{instance="prov1", job="quartermaster", site="lab", cause="helper"}'
        values: '0x5 1x50'
    alert_rule_test:
      - eval_time: 10m
        alertname: QuartermasterServersRefused
        exp_alerts: []
  - interval: 1m
    input_series:
      - series: 'quartermaster_reply_conflicts_total{instance="prov1", job="quartermaster", site="lab"}'
        values: '0x5 1x50'
    alert_rule_test:
      - eval_time: 8m
        alertname: QuartermasterReplyConflict
        exp_alerts:
          - exp_labels:
              severity: critical
              instance: prov1
              job: quartermaster
              site: lab
            exp_annotations:
              summary: 'Two machines answer prov1 under one name'
              description: 'Two different valid replies to one request: most often a cloned machine, otherwise a forged reply. The attempt was ended before anything was configured.'
              runbook_url: 'file:///usr/share/doc/quartermaster/troubleshooting.md#quartermasterreplyconflict'
  - interval: 1m
    input_series:
      - series: 'quartermaster_reply_conflicts_total{instance="prov1", job="quartermaster", site="lab"}'
        values: '3x60'
    alert_rule_test:
      - eval_time: 8m
        alertname: QuartermasterReplyConflict
        exp_alerts: []
  - interval: 1m
    input_series:
      - series: 'choria_provisioner_discovery_errors{instance="prov1", job="quartermaster", site="lab"}'
        values: '0+1x60'
    alert_rule_test:
      - eval_time: 20m
        alertname: QuartermasterDiscoveryFails
        exp_alerts:
          - exp_labels:
              severity: warning
              instance: prov1
              job: quartermaster
              site: lab
            exp_annotations:
              summary: 'prov1 cannot discover servers'
              description: 'Only servers that send a startup event are found.'
              runbook_url: 'file:///usr/share/doc/quartermaster/troubleshooting.md#quartermasterdiscoveryfails'
  - interval: 1m
    input_series:
      - series: 'quartermaster_dropped_sightings_total{instance="prov1", job="quartermaster", site="lab", stage="queue"}'
        values: '0+5x60'
    alert_rule_test:
      - eval_time: 30m
        alertname: QuartermasterSightingsDropped
        exp_alerts:
          - exp_labels:
              severity: warning
              instance: prov1
              job: quartermaster
              site: lab
            exp_annotations:
              summary: 'prov1 drops discovered servers'
              description: 'A queue is full, by default at 50,000 waiting servers. The next discovery finds the servers again. If this persists, the queue is too small, or somebody is inventing servers.'
              runbook_url: 'file:///usr/share/doc/quartermaster/troubleshooting.md#quartermastersightingsdropped'
  - interval: 1m
    input_series:
      - series: 'choria_provisioner_paused{instance="prov1", job="quartermaster", site="lab"}'
        values: '1x300'
    alert_rule_test:
      - eval_time: 250m
        alertname: QuartermasterPausedForLong
        exp_alerts:
          - exp_labels:
              severity: warning
              instance: prov1
              job: quartermaster
              site: lab
            exp_annotations:
              summary: 'prov1 has been paused for hours'
              description: 'The status shows who paused it, when and why.'
              runbook_url: 'file:///usr/share/doc/quartermaster/troubleshooting.md#quartermasterpausedforlong'
  - interval: 1m
    input_series:
      - series: 'choria_provisioner_paused{instance="prov1", job="quartermaster", site="lab"}'
        values: '1x300'
      - series: 'choria_election_leader{instance="prov1", job="quartermaster", election="provisioner", identity="prov1"}'
        values: '0x300'
    alert_rule_test:
      - eval_time: 250m
        alertname: QuartermasterPausedForLong
        exp_alerts: []
  # In the next four cases, a healthy second site must neither hide nor cause an alert.
  - interval: 1m
    input_series:
      - series: 'choria_election_leader{instance="prov1", job="quartermaster", election="provisioner", identity="prov1"}'
        values: '0x10'
      - series: 'choria_election_leader{instance="prov2", job="quartermaster", election="provisioner", identity="prov2"}'
        values: '0x10'
      - series: 'choria_election_leader{instance="paris1", job="quartermaster", election="provisioner", identity="paris1"}'
        values: '1x10'
      - series: 'choria_provisioner_paused{instance="prov1", job="quartermaster", site="lab"}'
        values: '0x10'
      - series: 'choria_provisioner_paused{instance="prov2", job="quartermaster", site="lab"}'
        values: '0x10'
      - series: 'choria_provisioner_paused{instance="paris1", job="quartermaster", site="paris"}'
        values: '0x10'
    alert_rule_test:
      - eval_time: 5m
        alertname: QuartermasterNoLeader
        exp_alerts:
          - exp_labels:
              severity: critical
              election: provisioner
              job: quartermaster
              site: lab
            exp_annotations:
              summary: 'No instance leads the election provisioner'
              description: 'No member of the cluster provisions. The bucket of the election may be missing or full.'
              runbook_url: 'file:///usr/share/doc/quartermaster/troubleshooting.md#quartermasternoleader'
  - interval: 1m
    input_series:
      - series: 'choria_election_leader{instance="prov1", job="quartermaster", election="provisioner", identity="prov1"}'
        values: '0x10'
      - series: 'choria_election_leader{instance="prov2", job="quartermaster", election="provisioner", identity="prov2"}'
        values: '1x10'
      - series: 'choria_election_leader{instance="paris1", job="quartermaster", election="provisioner", identity="paris1"}'
        values: '1x10'
      - series: 'choria_provisioner_paused{instance="prov1", job="quartermaster", site="lab"}'
        values: '0x10'
      - series: 'choria_provisioner_paused{instance="prov2", job="quartermaster", site="lab"}'
        values: '0x10'
      - series: 'choria_provisioner_paused{instance="paris1", job="quartermaster", site="paris"}'
        values: '0x10'
    alert_rule_test:
      - eval_time: 5m
        alertname: QuartermasterNoLeader
        exp_alerts: []
  - interval: 1m
    input_series:
      - series: 'choria_election_leader{instance="prov1", job="quartermaster", election="provisioner", identity="prov1"}'
        values: '1x10'
      - series: 'choria_election_leader{instance="prov2", job="quartermaster", election="provisioner", identity="prov2"}'
        values: '1x10'
      - series: 'choria_election_leader{instance="paris1", job="quartermaster", election="provisioner", identity="paris1"}'
        values: '1x10'
      - series: 'choria_provisioner_paused{instance="prov1", job="quartermaster", site="lab"}'
        values: '0x10'
      - series: 'choria_provisioner_paused{instance="prov2", job="quartermaster", site="lab"}'
        values: '0x10'
      - series: 'choria_provisioner_paused{instance="paris1", job="quartermaster", site="paris"}'
        values: '0x10'
    alert_rule_test:
      - eval_time: 5m
        alertname: QuartermasterTwoLeaders
        exp_alerts:
          - exp_labels:
              severity: critical
              election: provisioner
              job: quartermaster
              site: lab
            exp_annotations:
              summary: '2 members lead the election provisioner'
              description: 'Members are connected to brokers that do not see each other, or one of them hangs.'
              runbook_url: 'file:///usr/share/doc/quartermaster/troubleshooting.md#quartermastertwoleaders'
  - interval: 1m
    input_series:
      - series: 'choria_election_leader{instance="prov1", job="quartermaster", election="provisioner", identity="prov1"}'
        values: '1x2 0x10'
      - series: 'choria_election_leader{instance="prov2", job="quartermaster", election="provisioner", identity="prov2"}'
        values: '0x2 1x10'
      - series: 'choria_election_leader{instance="paris1", job="quartermaster", election="provisioner", identity="paris1"}'
        values: '1x10'
      - series: 'choria_provisioner_paused{instance="prov1", job="quartermaster", site="lab"}'
        values: '0x10'
      - series: 'choria_provisioner_paused{instance="prov2", job="quartermaster", site="lab"}'
        values: '0x10'
      - series: 'choria_provisioner_paused{instance="paris1", job="quartermaster", site="paris"}'
        values: '0x10'
    alert_rule_test:
      - eval_time: 5m
        alertname: QuartermasterTwoLeaders
        exp_alerts: []
  - interval: 1m
    input_series:
      - series: 'quartermaster_claims_lost_total{instance="prov1", job="quartermaster", site="lab"}'
        values: '0x5 1x50'
    alert_rule_test:
      - eval_time: 10m
        alertname: QuartermasterClaimsLost
        exp_alerts:
          - exp_labels:
              severity: warning
              instance: prov1
              job: quartermaster
              site: lab
            exp_annotations:
              summary: 'prov1 lost claims on servers'
              description: 'It was frozen for longer than cluster.ttl, cannot reach the bucket, or another instance has the same identity.'
              runbook_url: 'file:///usr/share/doc/quartermaster/troubleshooting.md#quartermasterclaimslost'
  - interval: 1m
    input_series:
      - series: 'quartermaster_claims_lost_total{instance="prov1", job="quartermaster", site="lab"}'
        values: '3x60'
    alert_rule_test:
      - eval_time: 10m
        alertname: QuartermasterClaimsLost
        exp_alerts: []
  - interval: 1m
    input_series:
      - series: 'quartermaster_actor_endings_total{instance="prov1", job="quartermaster", site="lab", actor="link", cause="panicked"}'
        values: '0x5 1x50'
    alert_rule_test:
      - eval_time: 10m
        alertname: QuartermasterPartEnded
        exp_alerts:
          - exp_labels:
              severity: warning
              actor: link
              instance: prov1
              job: quartermaster
              site: lab
            exp_annotations:
              summary: 'The part link of prov1 failed and was restarted'
              description: 'No server is lost. The log shows the reason; please report it.'
              runbook_url: 'file:///usr/share/doc/quartermaster/troubleshooting.md#quartermasterpartended'
  - interval: 1m
    input_series:
      - series: 'quartermaster_actor_endings_total{instance="prov1", job="quartermaster", site="lab", actor="link", cause="stopped"}'
        values: '0x5 1x50'
    alert_rule_test:
      - eval_time: 10m
        alertname: QuartermasterPartEnded
        exp_alerts: []
  - interval: 1m
    input_series:
      - series: 'quartermaster_journal_durable{instance="prov1", job="quartermaster", site="lab"}'
        values: '1x3 0x30'
    alert_rule_test:
      - eval_time: 20m
        alertname: QuartermasterNotDurable
        exp_alerts:
          - exp_labels:
              severity: warning
              instance: prov1
              job: quartermaster
              site: lab
            exp_annotations:
              summary: 'The state of prov1 is in memory only'
              description: 'state_dir is not set, the disk is full, or the journal is unusable. Attempts, waits and a pause would be lost at a restart.'
              runbook_url: 'file:///usr/share/doc/quartermaster/troubleshooting.md#quartermasternotdurable'
  - interval: 1m
    input_series:
      - series: 'quartermaster_journal_durable{instance="prov1", job="quartermaster", site="lab"}'
        values: '1x3 0x5 1x20'
    alert_rule_test:
      - eval_time: 20m
        alertname: QuartermasterNotDurable
        exp_alerts: []
  - interval: 1m
    input_series:
      - series: 'process_open_fds{instance="prov1", job="quartermaster"}'
        values: '900x30'
      - series: 'process_max_fds{instance="prov1", job="quartermaster"}'
        values: '1000x30'
    alert_rule_test:
      - eval_time: 15m
        alertname: QuartermasterFilesRunOut
        exp_alerts:
          - exp_labels:
              severity: warning
              instance: prov1
              job: quartermaster
            exp_annotations:
              summary: 'prov1 has 90% of its open files in use'
              description: 'At the limit, no helpers can be started and no connections opened.'
              runbook_url: 'file:///usr/share/doc/quartermaster/troubleshooting.md#quartermasterfilesrunout'
  - interval: 1m
    input_series:
      - series: 'quartermaster_steps_total{result="unknown", instance="prov1", job="quartermaster", site="lab"}'
        values: '0x10 1x100'
      - series: 'quartermaster_steps_total{result="undone", instance="prov1", job="quartermaster", site="lab"}'
        values: '0x10 4x100'
    alert_rule_test:
      - eval_time: 5m
        alertname: QuartermasterStepsLeft
        exp_alerts: []
      - eval_time: 20m
        alertname: QuartermasterStepsLeft
        exp_alerts:
          - exp_labels:
              severity: warning
              instance: prov1
              job: quartermaster
              site: lab
              result: unknown
            exp_annotations:
              summary: 'Provider steps could not be undone at prov1 (unknown)'
              description: 'left: an undo failed and is retried, and the server waits for it. unknown: the outcome of a step is unknown, and the server waits for retry or forget.'
              runbook_url: 'file:///usr/share/doc/quartermaster/troubleshooting.md#quartermasterstepsleft'
      - eval_time: 100m
        alertname: QuartermasterStepsLeft
        exp_alerts: []
  - interval: 1m
    input_series:
      - series: 'quartermaster_provisioning_paused{cause="staging", instance="prov1", job="quartermaster", site="lab"}'
        values: '0x10 1x100'
    alert_rule_test:
      - eval_time: 10m
        alertname: QuartermasterPausedAutomatically
        exp_alerts: []
      - eval_time: 80m
        alertname: QuartermasterPausedAutomatically
        exp_alerts:
          - exp_labels:
              severity: critical
              cause: staging
              instance: prov1
              job: quartermaster
              site: lab
            exp_annotations:
              summary: 'prov1 has paused because servers do not come up'
              description: 'No new server is configured. `quartermaster status` names the servers, and says how the pause ends.'
              runbook_url: 'file:///usr/share/doc/quartermaster/troubleshooting.md#quartermasterpausedautomatically'
  - interval: 1m
    input_series:
      - series: 'quartermaster_credentials_overdue{instance="prov1", job="quartermaster", site="lab"}'
        values: '0x10 3x100'
    alert_rule_test:
      - eval_time: 10m
        alertname: QuartermasterRenewalIsLate
        exp_alerts: []
      - eval_time: 80m
        alertname: QuartermasterRenewalIsLate
        exp_alerts:
          - exp_labels:
              severity: warning
              instance: prov1
              job: quartermaster
              site: lab
            exp_annotations:
              summary: 'Servers of prov1 should have been renewed by now'
              description: 'Renewal is disabled, too slow or not possible for them. They are refused once their credentials expire.'
              runbook_url: 'file:///usr/share/doc/quartermaster/troubleshooting.md#quartermasterrenewalislate'
  - interval: 1m
    input_series:
      - series: 'quartermaster_issuer_expires_seconds{what="signer", instance="prov1", job="quartermaster", site="lab"}'
        values: '9000000x10 2000000x100'
    alert_rule_test:
      - eval_time: 10m
        alertname: QuartermasterIssuerExpires
        exp_alerts: []
      - eval_time: 80m
        alertname: QuartermasterIssuerExpires
        exp_alerts:
          - exp_labels:
              severity: warning
              what: signer
              instance: prov1
              job: quartermaster
              site: lab
            exp_annotations:
              summary: 'The signer of prov1 expires within 30 days'
              description: 'A login is refused from then on, and what a signer or CA has signed expires with it. Replace it early enough to renew the whole fleet.'
              runbook_url: 'file:///usr/share/doc/quartermaster/troubleshooting.md#quartermasterissuerexpires'
  - interval: 1m
    input_series:
      - series: 'quartermaster_hosts_stranded{instance="prov1", job="quartermaster", site="lab"}'
        values: '0x10 2x100'
    alert_rule_test:
      - eval_time: 10m
        alertname: QuartermasterServersStranded
        exp_alerts: []
      - eval_time: 80m
        alertname: QuartermasterServersStranded
        exp_alerts:
          - exp_labels:
              severity: critical
              instance: prov1
              job: quartermaster
              site: lab
            exp_annotations:
              summary: 'Servers of prov1 are stranded'
              description: 'Their credentials have expired, or they are not serving since they were configured or called back.'
              runbook_url: 'file:///usr/share/doc/quartermaster/troubleshooting.md#quartermasterserversstranded'
  - interval: 1m
    input_series:
      - series: 'quartermaster_unexpected_returns_total{instance="prov1", job="quartermaster", site="lab"}'
        values: '0x70 9x40'
    alert_rule_test:
      - eval_time: 10m
        alertname: QuartermasterUnexpectedReturns
        exp_alerts: []
      - eval_time: 80m
        alertname: QuartermasterUnexpectedReturns
        exp_alerts:
          - exp_labels:
              severity: warning
              instance: prov1
              job: quartermaster
              site: lab
            exp_annotations:
              summary: 'Servers return to prov1 without being called back'
              description: 'They were reinstalled, or somebody else calls `reprovision` or uses their names.'
              runbook_url: 'file:///usr/share/doc/quartermaster/troubleshooting.md#quartermasterunexpectedreturns'
  - interval: 1m
    input_series:
      - series: 'quartermaster_provisioning_blocked{instance="prov1", job="quartermaster", site="lab"}'
        values: '0x10 1x100'
    alert_rule_test:
      - eval_time: 10m
        alertname: QuartermasterBlocked
        exp_alerts: []
      - eval_time: 80m
        alertname: QuartermasterBlocked
        exp_alerts:
          - exp_labels:
              severity: critical
              instance: prov1
              job: quartermaster
              site: lab
            exp_annotations:
              summary: 'prov1 cannot provision or confirm servers'
              description: 'The login fleet, JetStream or the signing token does not work. `quartermaster status` names the cause.'
              runbook_url: 'file:///usr/share/doc/quartermaster/troubleshooting.md#quartermasterblocked'
  - interval: 1m
    input_series:
      - series: 'quartermaster_credentials_unknown{instance="prov1", job="quartermaster", site="lab"}'
        values: '0x10 3x100'
    alert_rule_test:
      - eval_time: 10m
        alertname: QuartermasterExpiryUnknown
        exp_alerts: []
      - eval_time: 80m
        alertname: QuartermasterExpiryUnknown
        exp_alerts:
          - exp_labels:
              severity: warning
              instance: prov1
              job: quartermaster
              site: lab
            exp_annotations:
              summary: 'prov1 does not know when some running servers expire'
              description: 'They are not renewed until they have been called back once.'
              runbook_url: 'file:///usr/share/doc/quartermaster/troubleshooting.md#quartermasterexpiryunknown'
  - interval: 1m
    input_series:
      - series: 'quartermaster_draining{instance="prov1", job="quartermaster", site="lab"}'
        values: '0x10 1x100'
    alert_rule_test:
      - eval_time: 20m
        alertname: QuartermasterDrainingForLong
        exp_alerts: []
      - eval_time: 30m
        alertname: QuartermasterDrainingForLong
        exp_alerts:
          - exp_labels:
              severity: warning
              instance: prov1
              job: quartermaster
              site: lab
            exp_annotations:
              summary: 'prov1 is still draining'
              description: 'It starts and renews no servers until those in flight have finished.'
              runbook_url: 'file:///usr/share/doc/quartermaster/troubleshooting.md#quartermasterdrainingforlong'
  - interval: 1m
    input_series:
      - series: 'quartermaster_renewal_held{instance="prov1", job="quartermaster", site="lab"}'
        values: '0x10 1x100'
    alert_rule_test:
      - eval_time: 10m
        alertname: QuartermasterRenewalHeld
        exp_alerts: []
      - eval_time: 80m
        alertname: QuartermasterRenewalHeld
        exp_alerts:
          - exp_labels:
              severity: warning
              instance: prov1
              job: quartermaster
              site: lab
            exp_annotations:
              summary: 'prov1 has slowed down or stopped renewal'
              description: 'Servers have failed or were rolled back, or the helper fails. `quartermaster status` names the cause.'
              runbook_url: 'file:///usr/share/doc/quartermaster/troubleshooting.md#quartermasterrenewalheld'
  - interval: 1m
    input_series:
      - series: 'quartermaster_renewal_stopped{instance="prov1", job="quartermaster", site="lab"}'
        values: '0x10 1x100'
    alert_rule_test:
      - eval_time: 12m
        alertname: QuartermasterRenewalStopped
        exp_alerts: []
      - eval_time: 20m
        alertname: QuartermasterRenewalStopped
        exp_alerts:
          - exp_labels:
              severity: critical
              instance: prov1
              job: quartermaster
              site: lab
            exp_annotations:
              summary: 'prov1 has stopped renewal'
              description: 'Too many servers have failed after reprovisioning. `quartermaster status` names them.'
              runbook_url: 'file:///usr/share/doc/quartermaster/troubleshooting.md#quartermasterrenewalstopped'
  - interval: 1m
    input_series:
      - series: 'quartermaster_hosts_would_fail{instance="prov1", job="quartermaster", site="lab", reason="would_defer"}'
        values: '0x10 3x40 0x30'
    alert_rule_test:
      - eval_time: 20m
        alertname: QuartermasterRenewalWouldFail
        exp_alerts: []
      - eval_time: 30m
        alertname: QuartermasterRenewalWouldFail
        exp_alerts:
          - exp_labels:
              severity: warning
              instance: prov1
              job: quartermaster
              site: lab
              reason: would_defer
            exp_annotations:
              summary: 'Servers of prov1 cannot be renewed: would_defer'
              description: 'They keep serving, but are not called back because that would fail. `quartermaster diff` lists them with the remedy.'
              runbook_url: 'file:///usr/share/doc/quartermaster/troubleshooting.md#quartermasterrenewalwouldfail'
      - eval_time: 60m
        alertname: QuartermasterRenewalWouldFail
        exp_alerts: []
  - interval: 1m
    input_series:
      - series: 'quartermaster_hosts_locked_out{instance="prov1", job="quartermaster", site="lab"}'
        values: '0x10 3x40 0x30'
    alert_rule_test:
      - eval_time: 20m
        alertname: QuartermasterServersLockedOut
        exp_alerts: []
      - eval_time: 30m
        alertname: QuartermasterServersLockedOut
        exp_alerts:
          - exp_labels:
              severity: warning
              instance: prov1
              job: quartermaster
              site: lab
            exp_annotations:
              summary: 'Certificates of absent servers of prov1 have expired'
              description: 'These servers cannot connect when they are switched on.'
              runbook_url: 'file:///usr/share/doc/quartermaster/troubleshooting.md#quartermasterserverslockedout'
      - eval_time: 60m
        alertname: QuartermasterServersLockedOut
        exp_alerts: []
  - interval: 1m
    input_series:
      - series: 'quartermaster_hosts_pending_after_call{instance="prov1", job="quartermaster", site="lab"}'
        values: '0x10 1x100'
    alert_rule_test:
      - eval_time: 10m
        alertname: QuartermasterPendingAfterCall
        exp_alerts: []
      - eval_time: 80m
        alertname: QuartermasterPendingAfterCall
        exp_alerts:
          - exp_labels:
              severity: critical
              instance: prov1
              job: quartermaster
              site: lab
            exp_annotations:
              summary: 'prov1 has called back a server that is now pending'
              description: 'The server is out of service, because it has not shown the host key to which its name is bound. It counts against the failure limit of renewal.'
              runbook_url: 'file:///usr/share/doc/quartermaster/troubleshooting.md#quartermasterpendingaftercall'
  - interval: 1m
    input_series:
      - series: 'quartermaster_duplicates_total{instance="prov1", job="quartermaster", site="lab"}'
        values: '0x70 1x40'
    alert_rule_test:
      - eval_time: 10m
        alertname: QuartermasterDuplicates
        exp_alerts: []
      - eval_time: 80m
        alertname: QuartermasterDuplicates
        exp_alerts:
          - exp_labels:
              severity: warning
              instance: prov1
              job: quartermaster
              site: lab
            exp_annotations:
              summary: 'Two machines of prov1 have the same name'
              description: 'Another machine has the name of a running server. Most often it is a clone.'
              runbook_url: 'file:///usr/share/doc/quartermaster/troubleshooting.md#quartermasterduplicates'
  - interval: 1m
    input_series:
      - series: 'up{instance="m1", job="quartermaster-mesh"}'
        values: '1x10 0x100'
    alert_rule_test:
      - eval_time: 12m
        alertname: QuartermasterMeshServeDown
        exp_alerts: []
      - eval_time: 80m
        alertname: QuartermasterMeshServeDown
        exp_alerts:
          - exp_labels:
              severity: critical
              instance: m1
              job: quartermaster-mesh
            exp_annotations:
              summary: '`serve` on m1 does not answer'
              description: 'If no other one runs, no machine can join or renew its login, and rollouts wait.'
              runbook_url: 'file:///usr/share/doc/quartermaster/troubleshooting.md#quartermastermeshservedown'
  - interval: 1m
    input_series:
      - series: 'quartermaster_mesh_surveyed{instance="m1", job="quartermaster-mesh"}'
        values: '1x10 0x100'
    alert_rule_test:
      - eval_time: 12m
        alertname: QuartermasterMeshUnknown
        exp_alerts: []
      - eval_time: 80m
        alertname: QuartermasterMeshUnknown
        exp_alerts:
          - exp_labels:
              severity: critical
              instance: m1
              job: quartermaster-mesh
            exp_annotations:
              summary: 'm1 does not know the state of the mesh'
              description: 'It cannot reach a broker, or the brokers cannot store anything.'
              runbook_url: 'file:///usr/share/doc/quartermaster/troubleshooting.md#quartermastermeshunknown'
  - interval: 1m
    input_series:
      - series: 'quartermaster_mesh_problem{instance="m1", job="quartermaster-mesh", part="vault"}'
        values: '0x10 1x100'
    alert_rule_test:
      - eval_time: 12m
        alertname: QuartermasterMeshServiceProblem
        exp_alerts: []
      - eval_time: 80m
        alertname: QuartermasterMeshServiceProblem
        exp_alerts:
          - exp_labels:
              severity: critical
              instance: m1
              job: quartermaster-mesh
              part: vault
            exp_annotations:
              summary: 'The mesh has a problem with vault'
              description: '`quartermaster-mesh status` names the cause.'
              runbook_url: 'file:///usr/share/doc/quartermaster/troubleshooting.md#quartermastermeshserviceproblem'
  - interval: 1m
    input_series:
      - series: 'quartermaster_mesh_modules{instance="m1", job="quartermaster-mesh", state="failed"}'
        values: '0x10 2x100'
    alert_rule_test:
      - eval_time: 12m
        alertname: QuartermasterMeshModulesFailed
        exp_alerts: []
      - eval_time: 80m
        alertname: QuartermasterMeshModulesFailed
        exp_alerts:
          - exp_labels:
              severity: critical
              instance: m1
              job: quartermaster-mesh
              state: failed
            exp_annotations:
              summary: 'Modules have failed on machines of the mesh'
              description: '`quartermaster-mesh status` names the machines and the reasons.'
              runbook_url: 'file:///usr/share/doc/quartermaster/troubleshooting.md#quartermastermeshmodulesfailed'
  - interval: 1m
    input_series:
      - series: 'quartermaster_mesh_modules{instance="m1", job="quartermaster-mesh", state="behind"}'
        values: '0x10 2x100'
    alert_rule_test:
      - eval_time: 12m
        alertname: QuartermasterMeshModulesNotApplied
        exp_alerts: []
      - eval_time: 80m
        alertname: QuartermasterMeshModulesNotApplied
        exp_alerts:
          - exp_labels:
              severity: warning
              instance: m1
              job: quartermaster-mesh
              state: behind
            exp_annotations:
              summary: 'Modules on machines of the mesh are behind'
              description: 'They do not have what is declared, and no rollout is about to change them.'
              runbook_url: 'file:///usr/share/doc/quartermaster/troubleshooting.md#quartermastermeshmodulesnotapplied'
  - interval: 1m
    input_series:
      - series: 'quartermaster_mesh_machines{instance="m1", job="quartermaster-mesh", state="offline"}'
        values: '0x10 2x100'
    alert_rule_test:
      - eval_time: 12m
        alertname: QuartermasterMeshMachinesOffline
        exp_alerts: []
      - eval_time: 80m
        alertname: QuartermasterMeshMachinesOffline
        exp_alerts:
          - exp_labels:
              severity: warning
              instance: m1
              job: quartermaster-mesh
              state: offline
            exp_annotations:
              summary: 'Machines of the mesh are offline'
              description: 'They get no changes. `quartermaster-mesh machine list` shows when they were last seen.'
              runbook_url: 'file:///usr/share/doc/quartermaster/troubleshooting.md#quartermastermeshmachinesoffline'
  - interval: 1m
    input_series:
      - series: 'quartermaster_mesh_machines{instance="m1", job="quartermaster-mesh", state="pending"}'
        values: '0x10 2x100'
    alert_rule_test:
      - eval_time: 12m
        alertname: QuartermasterMeshMachinesPending
        exp_alerts: []
      - eval_time: 80m
        alertname: QuartermasterMeshMachinesPending
        exp_alerts:
          - exp_labels:
              severity: warning
              instance: m1
              job: quartermaster-mesh
              state: pending
            exp_annotations:
              summary: 'Machines wait to be accepted into the mesh'
              description: 'They have new keys for a name that is taken.'
              runbook_url: 'file:///usr/share/doc/quartermaster/troubleshooting.md#quartermastermeshmachinespending'
  - interval: 1m
    input_series:
      - series: 'quartermaster_mesh_rollouts{instance="m1", job="quartermaster-mesh", state="paused"}'
        values: '0x10 1x100'
    alert_rule_test:
      - eval_time: 12m
        alertname: QuartermasterMeshRolloutStuck
        exp_alerts: []
      - eval_time: 80m
        alertname: QuartermasterMeshRolloutStuck
        exp_alerts:
          - exp_labels:
              severity: warning
              instance: m1
              job: quartermaster-mesh
              state: paused
            exp_annotations:
              summary: 'A rollout in the mesh is paused for an hour'
              description: '`quartermaster-mesh rollout status` shows what it waits for.'
              runbook_url: 'file:///usr/share/doc/quartermaster/troubleshooting.md#quartermastermeshrolloutstuck'
