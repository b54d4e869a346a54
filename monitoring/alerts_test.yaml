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
              summary: 'Quartermaster on prov1 is not responding'
              description: 'Prometheus cannot scrape this instance. No servers are provisioned or renewed unless another instance of the cluster takes over.'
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
              description: 'No broker is reachable, or the broker refuses the credentials of this instance. /readyz shows the reason.'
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
              summary: 'prov1 is not provisioning any servers, although 7 are waiting'
              description: 'No server has been provisioned for at least 15 minutes. The helper, signing or the servers themselves are stuck. `quartermaster status` shows why servers fail.'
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
              summary: 'prov1 is not provisioning any servers, although 5 are waiting'
              description: 'No server has been provisioned for at least 15 minutes. The helper, signing or the servers themselves are stuck. `quartermaster status` shows why servers fail.'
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
              summary: 'prov1 is not provisioning any servers, although 2 are waiting'
              description: 'No server has been provisioned for at least 15 minutes. The helper, signing or the servers themselves are stuck. `quartermaster status` shows why servers fail.'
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
              summary: 'Servers wait 29m 15s in the provisioning queue of prov1'
              description: 'Servers arrive faster than they are provisioned, usually because the helper is slow. The time shown is the 95th percentile.'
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
              summary: '25% of provisioning attempts on prov1 are failing'
              description: '`quartermaster status` and the metric quartermaster_cycle_ends_total show the causes.'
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
              summary: '75% of helper runs on prov1 are failing'
              description: 'The helper exits with an error, returns invalid output or times out. Its error messages are in the Quartermaster log.'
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
              summary: '100% of helper runs on prov1 are failing'
              description: 'The helper exits with an error, returns invalid output or times out. Its error messages are in the Quartermaster log.'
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
              summary: '5% of helper runs on prov1 take longer than 9.75s'
              description: 'Helper runs that exceed helper_timeout (default 10 s) are killed, and the provisioning attempt fails.'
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
              summary: '50% of RPC calls from prov1 to servers are failing'
              description: 'Servers are disconnecting or rejecting the provisioning token, or the network is losing messages.'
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
              summary: 'Servers configured by prov1 restart in provisioning mode again'
              description: 'The configuration from the rules or helper does not turn off provisioning mode, or the servers cannot write it to disk.'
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
              summary: '3 servers provisioned by prov1 did not come back after restarting'
              description: 'These servers received their configuration and were told to restart, but have not been seen since, although other servers are in service. List them with `quartermaster hosts --state unconfirmed`.'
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
              summary: '3 servers provisioned by prov1 did not come back after restarting'
              description: 'These servers received their configuration and were told to restart, but have not been seen since, although other servers are in service. List them with `quartermaster hosts --state unconfirmed`.'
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
              summary: 'prov1 is refusing to provision servers: key_proof'
              description: 'These servers have an invalid provisioning.jwt, cannot prove that they hold their private key, or request a certificate for a forbidden name. Many refusals at once may indicate an attack.'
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
              summary: 'Two machines replied to prov1 with the same identity'
              description: 'One request received two different valid replies. The usual cause is a cloned machine; otherwise one reply was forged. The provisioning attempt was aborted before anything was configured.'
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
              description: 'Discovery of servers in provisioning mode is failing, so only servers that send a startup event are found.'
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
              summary: 'prov1 is dropping discovered servers'
              description: 'A queue is full (by default at 50,000 waiting servers). The next discovery finds the dropped servers again. If this persists, the queue is too small, or somebody is announcing fake servers.'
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
              summary: 'Provisioning on prov1 has been paused for hours'
              description: '`quartermaster status` shows who paused provisioning, when and why. Continue with `quartermaster resume`.'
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
              summary: 'The election provisioner has no leader'
              description: 'No instance of the cluster is provisioning servers. The key-value bucket for the leader election may be missing or full.'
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
              summary: '2 instances claim to be the leader of the election provisioner'
              description: 'The instances are connected to brokers that cannot reach each other (split brain), or one instance is hung.'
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
              summary: 'prov1 lost its claims on servers that it was provisioning'
              description: 'A claim is a lease that lets one instance of a cluster provision a server. This instance was frozen for longer than cluster.ttl, cannot reach the key-value bucket, or has the same identity as another instance.'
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
              summary: 'The internal component link of prov1 failed and was restarted'
              description: 'The instance still knows all of its servers. The log shows why the component failed; please report it as a bug.'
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
              summary: 'prov1 is not saving its state to disk'
              description: 'state_dir is not set, the disk is full, or the journal (the state database) is unusable. Attempt history, retry delays and a pause would be lost at a restart.'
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
      - series: 'quartermaster_network_connected{network="default", instance="prov1", job="quartermaster", site="lab"}'
        values: '1x30'
      - series: 'quartermaster_network_connected{network="east", instance="prov1", job="quartermaster", site="lab"}'
        values: '1x3 0x10 1x15'
    alert_rule_test:
      - eval_time: 7m
        alertname: QuartermasterNetworkUnreachable
        exp_alerts: []
      - eval_time: 10m
        alertname: QuartermasterNetworkUnreachable
        exp_alerts:
          - exp_labels:
              severity: critical
              network: east
              instance: prov1
              job: quartermaster
              site: lab
            exp_annotations:
              summary: 'prov1 is not connected to the broker network east'
              description: 'The servers in this network cannot be confirmed or renewed. `quartermaster status` shows the error.'
              runbook_url: 'file:///usr/share/doc/quartermaster/troubleshooting.md#quartermasternetworkunreachable'
      - eval_time: 16m
        alertname: QuartermasterNetworkUnreachable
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
              summary: 'prov1 is using 90% of its file descriptors'
              description: 'At the limit, the instance cannot start helpers or open connections.'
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
              summary: 'prov1 could not undo provider steps (unknown)'
              description: 'If the result is `left`, undoing a step failed and is being retried, and the server waits until that succeeds. If it is `unknown`, the outcome of a step is not known, and the server waits until you run `quartermaster retry` or `quartermaster forget`.'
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
              summary: 'prov1 paused provisioning because servers did not come back after restarting'
              description: 'The canary rollout reached its limit, so no more servers are configured. `quartermaster status` lists the affected servers and shows how to resume.'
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
              summary: 'Credential renewal is overdue for servers managed by prov1'
              description: 'Renewal is disabled, too slow, or blocked for these servers. The broker will refuse them once their credentials expire.'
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
              summary: 'A token or certificate of prov1 expires within 30 days: signer'
              description: 'When client credentials expire, the broker refuses the connection. When a signing token or CA expires, all server credentials that it signed expire too, so replace it early enough to renew the whole fleet.'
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
              summary: 'Servers managed by prov1 are out of service'
              description: '`quartermaster status` shows what was observed for these servers, and the fix.'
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
              summary: 'Servers managed by prov1 re-entered provisioning mode unexpectedly'
              description: 'Quartermaster did not send these servers a reprovision request. They were reinstalled, another client sent the request, or other machines are using their names.'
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
              summary: 'prov1 cannot provision servers or confirm their restarts'
              description: 'The fleet connection (to servers in service), JetStream or the signing token is not working. `quartermaster status` shows the cause.'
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
              summary: 'prov1 does not know when the credentials of some running servers expire'
              description: 'These servers are not renewed automatically until they have been reprovisioned once. Use `quartermaster reprovision --expiry-unknown`.'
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
              description: 'The instance does not start provisioning or renewing any more servers, and is waiting for those in progress to finish.'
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
              summary: 'prov1 has slowed down or stopped credential renewal'
              description: 'Renewals have failed or were rolled back, or the helper is failing. `quartermaster status` shows the cause.'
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
              summary: 'prov1 has stopped credential renewal'
              description: 'Too many servers did not come back in working order after reprovisioning (limit: renewal.max_failures). `quartermaster status` lists them.'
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
              summary: 'Renewal is blocked for servers managed by prov1: would_defer'
              description: 'These servers are still in service, but their credentials are not renewed, because a preflight check shows that reprovisioning would fail. `quartermaster diff` lists them with the fix.'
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
              summary: 'The certificates of offline servers managed by prov1 have expired'
              description: 'The broker will refuse these servers when they start again. List them with `quartermaster hosts --expires-within 0`.'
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
              summary: 'A server that prov1 is reprovisioning was not admitted again'
              description: 'The server is out of service, in the state `pending`, because it did not attest the SSH host key to which its name is bound. It counts toward renewal.max_failures.'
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
              summary: 'prov1 found two machines with the same name'
              description: 'A second machine is using the identity of a running server. Usually it is a clone.'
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
              summary: '`quartermaster-mesh serve` on m1 is not responding'
              description: 'Unless another instance of `serve` is running, no machine can join the mesh or renew its credentials, and rollouts do not progress.'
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
              summary: 'm1 cannot read the state of the mesh'
              description: '`quartermaster-mesh serve` cannot reach a broker, or JetStream storage on the brokers is unavailable.'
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
              summary: 'A component of the mesh has a problem: vault'
              description: '`quartermaster-mesh status` shows the cause.'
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
              summary: 'Modules could not be applied on some machines in the mesh'
              description: '`quartermaster-mesh status` shows the machines and the reasons.'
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
              summary: 'Modules are not applied on some machines in the mesh (state: behind)'
              description: 'These machines do not match the declared state, and no rollout is about to update them. `quartermaster-mesh status` shows the reasons.'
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
              summary: 'Machines in the mesh are offline'
              description: 'Offline machines receive no changes. `quartermaster-mesh machine list` shows when they were last seen.'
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
              summary: 'Machines are waiting to be accepted into the mesh'
              description: 'These machines tried to join with new keys under a name that is already in use, for example after a reinstallation. `quartermaster-mesh machine list` shows them.'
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
              summary: 'A rollout in the mesh has been in the state paused for an hour'
              description: '`quartermaster-mesh rollout status` shows what the rollout is waiting for.'
              runbook_url: 'file:///usr/share/doc/quartermaster/troubleshooting.md#quartermastermeshrolloutstuck'
