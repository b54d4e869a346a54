# Alerts for Prometheus. The jobs of the scrapes have to be called `quartermaster` and, for `serve`, `quartermaster-mesh`. `runbook_url` leads to the page
# that the packages install; docs/watching.md shows how to link to a web site instead. Tested by alerts_test.yaml with promtool.
groups:
  - name: quartermaster
    rules:
      - alert: QuartermasterDown
        expr: 'up{job="quartermaster"} == 0'
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: '{{ $labels.instance }} does not answer'
          description: 'No servers are provisioned, unless another member of its cluster does it.'
          runbook_url: 'file:///usr/share/doc/quartermaster/troubleshooting.md#quartermasterdown'
      - alert: QuartermasterNotConnected
        expr: 'quartermaster_link_connected == 0'
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: '{{ $labels.instance }} is not connected to a broker'
          description: 'No broker answers, or the broker refuses the login. /readyz shows the reason.'
          runbook_url: 'file:///usr/share/doc/quartermaster/troubleshooting.md#quartermasternotconnected'
      - alert: QuartermasterStalled
        expr: 'choria_provisioner_waiting_nodes > 0 and increase(choria_provisioner_provisioned[15m]) == 0 and choria_provisioner_paused == 0'
        for: 15m
        labels:
          severity: critical
        annotations:
          summary: '{{ $labels.instance }} provisions no servers although {{ $value }} servers wait'
          description: 'Helpers, signing or the servers themselves are stuck.'
          runbook_url: 'file:///usr/share/doc/quartermaster/troubleshooting.md#quartermasterstalled'
      - alert: QuartermasterQueueIsOld
        expr: 'histogram_quantile(0.95, sum by (job, instance, site, le) (rate(quartermaster_queue_wait_seconds_bucket[15m]))) > 600'
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: 'Servers of {{ $labels.instance }} wait {{ $value | humanizeDuration }} for their turn'
          description: 'More servers arrive than are provisioned, usually because of slow helpers.'
          runbook_url: 'file:///usr/share/doc/quartermaster/troubleshooting.md#quartermasterqueueisold'
      - alert: QuartermasterManyFailures
        expr: 'sum by (job, instance, site) (rate(quartermaster_cycle_ends_total{cause!~"provisioned|updating|shut_down|serving|interrupted|deferred|busy"}[15m])) / sum by (job, instance, site) (rate(quartermaster_cycle_ends_total[15m])) > 0.2'
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: '{{ $value | humanizePercentage }} of the cycles of {{ $labels.instance }} fail'
          description: 'quartermaster_cycle_ends_total shows the causes.'
          runbook_url: 'file:///usr/share/doc/quartermaster/troubleshooting.md#quartermastermanyfailures'
      - alert: QuartermasterHelperFails
        expr: 'rate(choria_provisioner_helper_errors[10m]) / rate(choria_provisioner_helper_time_count[10m]) > 0.5'
        for: 10m
        labels:
          severity: critical
        annotations:
          summary: '{{ $value | humanizePercentage }} of the helper runs of {{ $labels.instance }} fail'
          description: 'The helper exits with an error, returns invalid output or takes too long. The log has its error messages.'
          runbook_url: 'file:///usr/share/doc/quartermaster/troubleshooting.md#quartermasterhelperfails'
      - alert: QuartermasterHelperIsSlow
        expr: 'histogram_quantile(0.95, sum by (job, instance, site, le) (rate(quartermaster_step_seconds_bucket{step="helper"}[15m]))) > 5'
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: 'One of twenty helper runs of {{ $labels.instance }} takes longer than {{ $value | humanizeDuration }}'
          description: 'Runs that exceed helper_timeout (default 10 s) are killed and fail.'
          runbook_url: 'file:///usr/share/doc/quartermaster/troubleshooting.md#quartermasterhelperisslow'
      - alert: QuartermasterCallsFail
        expr: 'sum by (job, instance, site) (rate(choria_provisioner_rpc_errors[15m])) / sum by (job, instance, site) (rate(choria_provisioner_rpc_time_count[15m])) > 0.3'
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: '{{ $value | humanizePercentage }} of the calls of {{ $labels.instance }} to servers fail'
          description: 'Servers disappear or refuse the token, or the network loses messages.'
          runbook_url: 'file:///usr/share/doc/quartermaster/troubleshooting.md#quartermastercallsfail'
      - alert: QuartermasterServersComeBack
        expr: 'increase(quartermaster_cycle_ends_total{cause="came_back"}[30m]) > 3'
        for: 0m
        labels:
          severity: warning
        annotations:
          summary: 'Configured servers of {{ $labels.instance }} return in provisioning mode'
          description: 'The configuration from the helper does not end provisioning mode, or the servers cannot write it.'
          runbook_url: 'file:///usr/share/doc/quartermaster/troubleshooting.md#quartermasterserverscomeback'
      - alert: QuartermasterServersUnconfirmed
        expr: 'quartermaster_hosts{state="unconfirmed"} > 0 and on (job, instance, site) quartermaster_hosts{state="serving"} > 0'
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: '{{ $value | humanize }} servers of {{ $labels.instance }} did not come up after their restart'
          description: 'They were configured and told to restart, and have not been seen since, while others have.'
          runbook_url: 'file:///usr/share/doc/quartermaster/troubleshooting.md#quartermasterserversunconfirmed'
      - alert: QuartermasterServersRefused
        expr: 'increase(quartermaster_cycle_ends_total{cause=~"token|key_proof|csr"}[15m]) > 0'
        for: 0m
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.instance }} refuses servers: {{ $labels.cause }}'
          description: 'Their token is invalid, they do not hold the key they claim, or they request a forbidden name. Many at once may be an attack.'
          runbook_url: 'file:///usr/share/doc/quartermaster/troubleshooting.md#quartermasterserversrefused'
      - alert: QuartermasterReplyConflict
        expr: 'increase(quartermaster_reply_conflicts_total[10m]) > 0'
        for: 0m
        labels:
          severity: critical
        annotations:
          summary: 'Two machines answer {{ $labels.instance }} under one name'
          description: 'Two different valid replies to one request: most often a cloned machine, otherwise a forged reply. The cycle was ended before anything was configured.'
          runbook_url: 'file:///usr/share/doc/quartermaster/troubleshooting.md#quartermasterreplyconflict'
      - alert: QuartermasterDiscoveryFails
        expr: 'increase(choria_provisioner_discovery_errors[15m]) > 3'
        for: 0m
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.instance }} cannot discover servers'
          description: 'Only servers that send a startup event are found.'
          runbook_url: 'file:///usr/share/doc/quartermaster/troubleshooting.md#quartermasterdiscoveryfails'
      - alert: QuartermasterSightingsDropped
        expr: 'sum by (job, instance, site) (increase(quartermaster_dropped_sightings_total[15m])) > 0'
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.instance }} drops discovered servers'
          description: 'A queue is full, by default at 50,000 waiting servers. The next discovery finds the servers again. If this persists, the queue is too small, or somebody is inventing servers.'
          runbook_url: 'file:///usr/share/doc/quartermaster/troubleshooting.md#quartermastersightingsdropped'
      - alert: QuartermasterPausedForLong
        expr: 'choria_provisioner_paused == 1 unless on (job, instance) choria_election_leader == 0'
        for: 4h
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.instance }} has been paused for hours'
          description: 'The status shows who paused it, when and why.'
          runbook_url: 'file:///usr/share/doc/quartermaster/troubleshooting.md#quartermasterpausedforlong'
      - alert: QuartermasterDrainingForLong
        expr: 'quartermaster_draining == 1'
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.instance }} is still draining'
          description: 'It starts and renews no servers until those in flight have finished.'
          runbook_url: 'file:///usr/share/doc/quartermaster/troubleshooting.md#quartermasterdrainingforlong'
      - alert: QuartermasterNoLeader
        expr: 'sum by (job, site, election) (choria_election_leader * on (job, instance) group_left (site) group by (job, instance, site) (choria_provisioner_paused)) == 0'
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: 'No instance leads the election {{ $labels.election }}'
          description: 'No member of the cluster provisions. The bucket of the election may be missing or full.'
          runbook_url: 'file:///usr/share/doc/quartermaster/troubleshooting.md#quartermasternoleader'
      - alert: QuartermasterTwoLeaders
        expr: 'sum by (job, site, election) (choria_election_leader * on (job, instance) group_left (site) group by (job, instance, site) (choria_provisioner_paused)) > 1'
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: '{{ $value }} members lead the election {{ $labels.election }}'
          description: 'Members are connected to brokers that do not see each other, or one of them hangs.'
          runbook_url: 'file:///usr/share/doc/quartermaster/troubleshooting.md#quartermastertwoleaders'
      - alert: QuartermasterClaimsLost
        expr: 'increase(quartermaster_claims_lost_total[15m]) > 0'
        for: 0m
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.instance }} lost claims on servers'
          description: 'It was frozen for longer than cluster.ttl, cannot reach the bucket, or another instance has the same identity.'
          runbook_url: 'file:///usr/share/doc/quartermaster/troubleshooting.md#quartermasterclaimslost'
      - alert: QuartermasterPartEnded
        expr: 'sum by (job, instance, site, actor) (increase(quartermaster_actor_endings_total{cause=~"panicked|stuck|failed"}[15m])) > 0'
        for: 0m
        labels:
          severity: warning
        annotations:
          summary: 'The part {{ $labels.actor }} of {{ $labels.instance }} failed and was restarted'
          description: 'No server is lost. The log shows the reason; please report it.'
          runbook_url: 'file:///usr/share/doc/quartermaster/troubleshooting.md#quartermasterpartended'
      - alert: QuartermasterNotDurable
        expr: 'quartermaster_journal_durable == 0'
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: 'The state of {{ $labels.instance }} is in memory only'
          description: 'state_dir is not set, the disk is full, or the journal is unusable. Attempts, waits and a pause would be lost at a restart.'
          runbook_url: 'file:///usr/share/doc/quartermaster/troubleshooting.md#quartermasternotdurable'
      - alert: QuartermasterStepsLeft
        expr: 'sum by (job, instance, site, result) (increase(quartermaster_steps_total{result=~"left|unknown"}[1h])) > 0'
        for: 0m
        labels:
          severity: warning
        annotations:
          summary: 'Provider steps could not be undone at {{ $labels.instance }} ({{ $labels.result }})'
          description: 'left: an undo failed and is retried, and the server waits for it. unknown: the outcome of a step is unknown, and the server waits for retry or forget.'
          runbook_url: 'file:///usr/share/doc/quartermaster/troubleshooting.md#quartermasterstepsleft'
      - alert: QuartermasterFilesRunOut
        expr: 'process_open_fds{job="quartermaster"} / process_max_fds{job="quartermaster"} > 0.8'
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.instance }} has {{ $value | humanizePercentage }} of its open files in use'
          description: 'At the limit, no helpers can be started and no connections opened.'
          runbook_url: 'file:///usr/share/doc/quartermaster/troubleshooting.md#quartermasterfilesrunout'
      - alert: QuartermasterPausedAutomatically
        expr: 'quartermaster_provisioning_paused{cause="staging"} == 1'
        for: 0m
        labels:
          severity: critical
        annotations:
          summary: '{{ $labels.instance }} has paused because servers do not come up'
          description: 'No new server is configured. `quartermaster status` names the servers, and says how the pause ends.'
          runbook_url: 'file:///usr/share/doc/quartermaster/troubleshooting.md#quartermasterpausedautomatically'
      - alert: QuartermasterRenewalIsLate
        expr: 'quartermaster_credentials_overdue > 0'
        for: 60m
        labels:
          severity: warning
        annotations:
          summary: 'Servers of {{ $labels.instance }} should have been renewed by now'
          description: 'Renewal is disabled, too slow or not possible for them. They are refused once their credentials expire.'
          runbook_url: 'file:///usr/share/doc/quartermaster/troubleshooting.md#quartermasterrenewalislate'
      - alert: QuartermasterIssuerExpires
        expr: 'quartermaster_issuer_expires_seconds < 30 * 86400'
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: 'The {{ $labels.what }} of {{ $labels.instance }} expires within 30 days'
          description: 'A login is refused from then on, and what a signer or CA has signed expires with it. Replace it early enough to renew the whole fleet.'
          runbook_url: 'file:///usr/share/doc/quartermaster/troubleshooting.md#quartermasterissuerexpires'
      - alert: QuartermasterServersStranded
        expr: 'quartermaster_hosts_stranded > 0'
        for: 10m
        labels:
          severity: critical
        annotations:
          summary: 'Servers of {{ $labels.instance }} are stranded'
          description: 'Their credentials have expired, or they are not serving since they were configured or called back.'
          runbook_url: 'file:///usr/share/doc/quartermaster/troubleshooting.md#quartermasterserversstranded'
      - alert: QuartermasterBlocked
        expr: 'quartermaster_provisioning_blocked == 1'
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: '{{ $labels.instance }} cannot provision or confirm servers'
          description: 'The login fleet, JetStream or the signing token does not work. `quartermaster status` names the cause.'
          runbook_url: 'file:///usr/share/doc/quartermaster/troubleshooting.md#quartermasterblocked'
      - alert: QuartermasterExpiryUnknown
        expr: 'quartermaster_credentials_unknown > 0'
        for: 60m
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.instance }} does not know when some running servers expire'
          description: 'They are not renewed until they have been called back once.'
          runbook_url: 'file:///usr/share/doc/quartermaster/troubleshooting.md#quartermasterexpiryunknown'
      - alert: QuartermasterRenewalHeld
        expr: 'quartermaster_renewal_held == 1'
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.instance }} has slowed down or stopped renewal'
          description: 'Servers did not serve again after their call, or the helper fails. `quartermaster status` names the cause.'
          runbook_url: 'file:///usr/share/doc/quartermaster/troubleshooting.md#quartermasterrenewalheld'
      - alert: QuartermasterRenewalWouldFail
        expr: 'quartermaster_hosts_would_fail > 0'
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: 'Servers of {{ $labels.instance }} cannot be renewed: {{ $labels.reason }}'
          description: 'They keep serving, but are not called back because that would fail. `quartermaster diff` lists them with the remedy.'
          runbook_url: 'file:///usr/share/doc/quartermaster/troubleshooting.md#quartermasterrenewalwouldfail'
      - alert: QuartermasterServersLockedOut
        expr: 'quartermaster_hosts_locked_out > 0'
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: 'Certificates of absent servers of {{ $labels.instance }} have expired'
          description: 'These servers cannot connect when they are switched on.'
          runbook_url: 'file:///usr/share/doc/quartermaster/troubleshooting.md#quartermasterserverslockedout'
      - alert: QuartermasterPendingAfterCall
        expr: 'quartermaster_hosts_pending_after_call > 0'
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: '{{ $labels.instance }} has called back a server that is now pending'
          description: 'The server is out of service, because it has not shown the host key to which its name is bound. Renewal has stopped.'
          runbook_url: 'file:///usr/share/doc/quartermaster/troubleshooting.md#quartermasterpendingaftercall'
      - alert: QuartermasterDuplicates
        expr: 'increase(quartermaster_duplicates_total[30m]) > 0'
        for: 0m
        labels:
          severity: warning
        annotations:
          summary: 'Two machines of {{ $labels.instance }} have the same name'
          description: 'Another machine has the name of a running server. Most often it is a clone.'
          runbook_url: 'file:///usr/share/doc/quartermaster/troubleshooting.md#quartermasterduplicates'
      - alert: QuartermasterUnexpectedReturns
        expr: 'increase(quartermaster_unexpected_returns_total[30m]) > 3'
        for: 0m
        labels:
          severity: warning
        annotations:
          summary: 'Servers return to {{ $labels.instance }} without being called back'
          description: 'They were reinstalled, or somebody else calls `reprovision` or uses their names.'
          runbook_url: 'file:///usr/share/doc/quartermaster/troubleshooting.md#quartermasterunexpectedreturns'
  - name: quartermaster-mesh
    rules:
      - alert: QuartermasterMeshServeDown
        expr: 'up{job="quartermaster-mesh"} == 0'
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: '`serve` on {{ $labels.instance }} does not answer'
          description: 'If no other one runs, no machine can join or renew its login, and rollouts wait.'
          runbook_url: 'file:///usr/share/doc/quartermaster/troubleshooting.md#quartermastermeshservedown'
      - alert: QuartermasterMeshUnknown
        expr: 'quartermaster_mesh_surveyed == 0'
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: '{{ $labels.instance }} does not know the state of the mesh'
          description: 'It cannot reach a broker, or the brokers cannot store anything.'
          runbook_url: 'file:///usr/share/doc/quartermaster/troubleshooting.md#quartermastermeshunknown'
      - alert: QuartermasterMeshServiceProblem
        expr: 'quartermaster_mesh_problem == 1'
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: 'The mesh has a problem with {{ $labels.part }}'
          description: '`quartermaster-mesh status` names the cause.'
          runbook_url: 'file:///usr/share/doc/quartermaster/troubleshooting.md#quartermastermeshserviceproblem'
      - alert: QuartermasterMeshModulesFailed
        expr: 'quartermaster_mesh_modules{state="failed"} > 0'
        for: 10m
        labels:
          severity: critical
        annotations:
          summary: 'Modules have failed on machines of the mesh'
          description: '`quartermaster-mesh status` names the machines and the reasons.'
          runbook_url: 'file:///usr/share/doc/quartermaster/troubleshooting.md#quartermastermeshmodulesfailed'
      - alert: QuartermasterMeshModulesNotApplied
        expr: 'quartermaster_mesh_modules{state=~"waiting|behind|unknown"} > 0'
        for: 30m
        labels:
          severity: warning
        annotations:
          summary: 'Modules on machines of the mesh are {{ $labels.state }}'
          description: 'They do not have what is declared, and no rollout is about to change them.'
          runbook_url: 'file:///usr/share/doc/quartermaster/troubleshooting.md#quartermastermeshmodulesnotapplied'
      - alert: QuartermasterMeshMachinesOffline
        expr: 'quartermaster_mesh_machines{state="offline"} > 0'
        for: 30m
        labels:
          severity: warning
        annotations:
          summary: 'Machines of the mesh are offline'
          description: 'They get no changes. `quartermaster-mesh machine list` shows when they were last seen.'
          runbook_url: 'file:///usr/share/doc/quartermaster/troubleshooting.md#quartermastermeshmachinesoffline'
      - alert: QuartermasterMeshMachinesPending
        expr: 'quartermaster_mesh_machines{state="pending"} > 0'
        for: 30m
        labels:
          severity: warning
        annotations:
          summary: 'Machines wait to be accepted into the mesh'
          description: 'They have new keys for a name that is taken.'
          runbook_url: 'file:///usr/share/doc/quartermaster/troubleshooting.md#quartermastermeshmachinespending'
      - alert: QuartermasterMeshRolloutStuck
        expr: 'quartermaster_mesh_rollouts{state=~"paused|rolling-back"} > 0'
        for: 60m
        labels:
          severity: warning
        annotations:
          summary: 'A rollout in the mesh is {{ $labels.state }} for an hour'
          description: '`quartermaster-mesh rollout status` shows what it waits for.'
          runbook_url: 'file:///usr/share/doc/quartermaster/troubleshooting.md#quartermastermeshrolloutstuck'
