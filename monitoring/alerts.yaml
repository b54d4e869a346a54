# Alerts for Prometheus. The jobs of the scrapes have to be called `quartermaster` and, for `serve`, `quartermaster-mesh`. `runbook_url` leads to the page
# that the packages install; docs/control.md#metrics-and-alerts shows how to link to a web site instead. Tested by alerts_test.yaml with promtool.
# The comment above each alert is its runbook, from which docs/troubleshooting.md is generated. Its links are relative to docs/.
groups:
  - name: quartermaster
    rules:
      # 1. `systemctl status quartermaster` and `journalctl -u quartermaster` show why the service ended.
      # 2. Exit code 78: run `quartermaster check` as root. It lists all errors with what to do.
      # 3. Exit code 1: the last error line names the part that failed. systemd restarts the service.
      # 4. `Watchdog timeout`: the process hung. Keep the log and report a bug.
      # 5. The service runs but does not answer: check `listen` and the firewall, then run
      #    `curl -s localhost:8322/healthz`.
      - alert: QuartermasterDown
        expr: 'up{job="quartermaster"} == 0'
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: '{{ $labels.instance }} does not answer'
          description: 'No servers are provisioned, unless another member of its cluster does it.'
          runbook_url: 'file:///usr/share/doc/quartermaster/troubleshooting.md#quartermasterdown'
      # `/readyz` shows the reason.
      #
      # - `the broker refused the login`: check `broker_provisioning_password`, the client token and the certificate.
      #   `quartermaster check --connect` tests the login.
      # - Otherwise check the broker names, their SRV records, the network and TLS.
      #
      # Meanwhile, attempts wait, or fail and are retried.
      - alert: QuartermasterNotConnected
        expr: 'quartermaster_link_connected == 0'
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: '{{ $labels.instance }} is not connected to a broker'
          description: 'No broker answers, or the broker refuses the login. /readyz shows the reason.'
          runbook_url: 'file:///usr/share/doc/quartermaster/troubleshooting.md#quartermasternotconnected'
      # For 15 to 30 minutes, nothing was provisioned although five or more servers wait, or no attempt has ended at all.
      # `quartermaster status` shows [why servers fail](reasons.md).
      # If no attempt ends, the web page names the slowest step.
      - alert: QuartermasterStalled
        expr: 'choria_provisioner_waiting_nodes > 0 and increase(choria_provisioner_provisioned[15m]) == 0 and choria_provisioner_paused == 0 and (choria_provisioner_waiting_nodes >= 5 or (choria_provisioner_work_queue_entries + choria_provisioner_busy_workers > 0 unless on (job, instance, site) increase(quartermaster_cycle_ends_total[15m]) > 0))'
        for: 15m
        labels:
          severity: critical
        annotations:
          summary: '{{ $labels.instance }} provisions no servers although {{ $value }} servers wait'
          description: 'Helpers, signing or the servers themselves are stuck.'
          runbook_url: 'file:///usr/share/doc/quartermaster/troubleshooting.md#quartermasterstalled'
      # More servers arrive than are provisioned. If the queue is shrinking, do nothing. Otherwise:
      #
      # - Usually, all helpers are busy. Raise `workers` or make the helper faster.
      # - If `in_flight` attempts are running, raise that setting.
      - alert: QuartermasterQueueIsOld
        expr: 'histogram_quantile(0.95, sum by (job, instance, site, le) (rate(quartermaster_queue_wait_seconds_bucket[15m]))) > 600'
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: 'Servers of {{ $labels.instance }} wait {{ $value | humanizeDuration }} for their turn'
          description: 'More servers arrive than are provisioned, usually because of slow helpers.'
          runbook_url: 'file:///usr/share/doc/quartermaster/troubleshooting.md#quartermasterqueueisold'
      # If `quartermaster status` shows one [reason](reasons.md) for many servers, the fault is usually in the helper
      # or in the keys of Quartermaster.
      - alert: QuartermasterManyFailures
        expr: 'sum by (job, instance, site) (rate(quartermaster_cycle_ends_total{cause!~"provisioned|updating|shut_down|serving|interrupted|deferred|busy"}[15m])) / sum by (job, instance, site) (rate(quartermaster_cycle_ends_total[15m])) > 0.2'
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: '{{ $value | humanizePercentage }} of the attempts of {{ $labels.instance }} fail'
          description: 'quartermaster_cycle_ends_total shows the causes.'
          runbook_url: 'file:///usr/share/doc/quartermaster/troubleshooting.md#quartermastermanyfailures'
      # Continue with the reason [helper](reasons.md#helper). The log has the helper's standard error as
      # `Helper output`. If a faulty helper could do harm, pause the instance. The alert doesn't fire while only one
      # server waits.
      - alert: QuartermasterHelperFails
        expr: 'rate(choria_provisioner_helper_errors[10m]) / rate(choria_provisioner_helper_time_count[10m]) > 0.5 unless choria_provisioner_waiting_nodes == 1'
        for: 10m
        labels:
          severity: critical
        annotations:
          summary: '{{ $value | humanizePercentage }} of the helper runs of {{ $labels.instance }} fail'
          description: 'The helper exits with an error, returns invalid output or takes too long. The log has its error messages.'
          runbook_url: 'file:///usr/share/doc/quartermaster/troubleshooting.md#quartermasterhelperfails'
      # Usually a system that the helper queries is slow. Raise `workers` if the helper mostly waits, and
      # `helper_timeout` if it needs that long.
      - alert: QuartermasterHelperIsSlow
        expr: 'histogram_quantile(0.95, sum by (job, instance, site, le) (rate(quartermaster_step_seconds_bucket{step="helper"}[15m]))) > 5'
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: 'One of twenty helper runs of {{ $labels.instance }} takes longer than {{ $value | humanizeDuration }}'
          description: 'Runs that exceed helper_timeout (default 10 s) are killed and fail.'
          runbook_url: 'file:///usr/share/doc/quartermaster/troubleshooting.md#quartermasterhelperisslow'
      # `quartermaster status` shows whether servers [do not reply](reasons.md#no_reply),
      # [have another token](reasons.md#wrong_token) or [refuse a call](reasons.md#refused).
      - alert: QuartermasterCallsFail
        expr: 'sum by (job, instance, site) (rate(choria_provisioner_rpc_errors[15m])) / sum by (job, instance, site) (rate(choria_provisioner_rpc_time_count[15m])) > 0.3'
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: '{{ $value | humanizePercentage }} of the calls of {{ $labels.instance }} to servers fail'
          description: 'Servers disappear or refuse the token, or the network loses messages.'
          runbook_url: 'file:///usr/share/doc/quartermaster/troubleshooting.md#quartermastercallsfail'
      # Continue with the reason [came_back](reasons.md#came_back).
      - alert: QuartermasterServersComeBack
        expr: 'increase(quartermaster_cycle_ends_total{cause="came_back"}[30m]) > 3'
        for: 0m
        labels:
          severity: warning
        annotations:
          summary: 'Configured servers of {{ $labels.instance }} return in provisioning mode'
          description: 'The configuration from the helper does not end provisioning mode, or the servers cannot write it.'
          runbook_url: 'file:///usr/share/doc/quartermaster/troubleshooting.md#quartermasterserverscomeback'
      # List the servers with `quartermaster hosts --state unconfirmed`, and continue with
      # [unconfirmed](reasons.md#unconfirmed).
      - alert: QuartermasterServersUnconfirmed
        expr: '((quartermaster_hosts{state="unconfirmed"} - on (job, instance, site) group_left () quartermaster_hosts_unmonitored) or on (job, instance, site) quartermaster_hosts{state="unconfirmed"}) > 0 and on (job, instance, site) quartermaster_hosts{state="serving"} > 0'
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: '{{ $value | humanize }} servers of {{ $labels.instance }} did not come up after their restart'
          description: 'They were configured and told to restart, and have not been seen since, while others have.'
          runbook_url: 'file:///usr/share/doc/quartermaster/troubleshooting.md#quartermasterserversunconfirmed'
      # `quartermaster status` names the [reason](reasons.md). Many refusals at once may be an attack.
      - alert: QuartermasterServersRefused
        expr: 'increase(quartermaster_cycle_ends_total{cause=~"token|key_proof|csr"}[15m]) > 0'
        for: 0m
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.instance }} refuses servers: {{ $labels.cause }}'
          description: 'Their token is invalid, they do not hold the key they claim, or they request a forbidden name. Many at once may be an attack.'
          runbook_url: 'file:///usr/share/doc/quartermaster/troubleshooting.md#quartermasterserversrefused'
      # Continue with the reason [conflict](reasons.md#conflict).
      # `nats server report connections --account provisioning` shows who is connected.
      - alert: QuartermasterReplyConflict
        expr: 'increase(quartermaster_reply_conflicts_total[10m]) > 0'
        for: 0m
        labels:
          severity: critical
        annotations:
          summary: 'Two machines answer {{ $labels.instance }} under one name'
          description: 'Two different valid replies to one request: most often a cloned machine, otherwise a forged reply. The attempt was ended before anything was configured.'
          runbook_url: 'file:///usr/share/doc/quartermaster/troubleshooting.md#quartermasterreplyconflict'
      # The log line `Could not discover hosts` has the reason, usually the connection. Servers that send a startup
      # event are still found.
      - alert: QuartermasterDiscoveryFails
        expr: 'increase(choria_provisioner_discovery_errors[15m]) > 3'
        for: 0m
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.instance }} cannot discover servers'
          description: 'Only servers that send a startup event are found.'
          runbook_url: 'file:///usr/share/doc/quartermaster/troubleshooting.md#quartermasterdiscoveryfails'
      # - `stage="queue"`: more than `queue` servers are waiting. Later discoveries find the others. Raise `queue` if
      #   this persists and there is enough memory.
      # - `stage="discovery"` or `"events"`: servers arrived faster than they could be processed.
      #
      # If there are many unknown names, somebody with a provisioning.jwt is inventing servers. Real servers
      # go first. Find out who is connected to the provisioning
      # account of the broker, and block that machine. After [`rotate token`](rotation.md#the-provisioning-token), its
      # provisioning.jwt gets no credentials, but [can still log in](../SECURITY.md#what-choria-cant-revoke).
      - alert: QuartermasterSightingsDropped
        expr: 'sum by (job, instance, site) (increase(quartermaster_dropped_sightings_total[15m])) > 0'
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.instance }} drops discovered servers'
          description: 'A queue is full, by default at 50,000 waiting servers. The next discovery finds the servers again. If this persists, the queue is too small, or somebody is inventing servers.'
          runbook_url: 'file:///usr/share/doc/quartermaster/troubleshooting.md#quartermastersightingsdropped'
      # `quartermaster status` shows who paused the instance, when and why. `quartermaster resume --reason TEXT` ends the
      # pause.
      - alert: QuartermasterPausedForLong
        expr: 'choria_provisioner_paused == 1 unless on (job, instance) choria_election_leader == 0'
        for: 4h
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.instance }} has been paused for hours'
          description: 'The status shows who paused it, when and why.'
          runbook_url: 'file:///usr/share/doc/quartermaster/troubleshooting.md#quartermasterpausedforlong'
      # A [drain](control.md#pause-and-drain) has no time limit. It waits for servers that were called back, and for
      # running attempts, which `quartermaster hosts --state provisioning` lists. To end it early, run
      # `systemctl restart quartermaster`. An attempt between `configure` and `restart` still delays that, unless a
      # standby takes over.
      - alert: QuartermasterDrainingForLong
        expr: 'quartermaster_draining == 1'
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.instance }} is still draining'
          description: 'It starts and renews no servers until those in flight have finished.'
          runbook_url: 'file:///usr/share/doc/quartermaster/troubleshooting.md#quartermasterdrainingforlong'
      # `/readyz` of each instance shows why the election fails: a missing bucket, a broker without JetStream, or no
      # connection.
      - alert: QuartermasterNoLeader
        expr: 'sum by (job, site, election) (choria_election_leader * on (job, instance) group_left (site) group by (job, instance, site) (choria_provisioner_paused)) == 0'
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: 'No instance leads the election {{ $labels.election }}'
          description: 'No member of the cluster provisions. The bucket of the election may be missing or full.'
          runbook_url: 'file:///usr/share/doc/quartermaster/troubleshooting.md#quartermasternoleader'
      # This is normal for a moment during a takeover. If it lasts, the instances are connected to brokers that do not
      # see each other, or the bucket is not replicated. Stop one of the leaders. Until then the lock of each server
      # prevents double provisioning.
      - alert: QuartermasterTwoLeaders
        expr: 'sum by (job, site, election) (choria_election_leader * on (job, instance) group_left (site) group by (job, instance, site) (choria_provisioner_paused)) > 1'
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: '{{ $value }} members lead the election {{ $labels.election }}'
          description: 'Members are connected to brokers that do not see each other, or one of them hangs.'
          runbook_url: 'file:///usr/share/doc/quartermaster/troubleshooting.md#quartermastertwoleaders'
      # An instance could not renew its [claim](reference/clusters.md#shared-work) on a server, so another one took over. Look
      # for the cause:
      #
      # - a frozen or overloaded machine
      # - a broker that was unavailable for longer than `cluster.ttl`
      # - a second instance with the same `identity`
      - alert: QuartermasterClaimsLost
        expr: 'increase(quartermaster_claims_lost_total[15m]) > 0'
        for: 0m
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.instance }} lost claims on servers'
          description: 'It was frozen for longer than cluster.ttl, cannot reach the bucket, or another instance has the same identity.'
          runbook_url: 'file:///usr/share/doc/quartermaster/troubleshooting.md#quartermasterclaimslost'
      # Report a bug with the log lines around `The PART actor ended`. If it happens often, restart the instance.
      - alert: QuartermasterPartEnded
        expr: 'sum by (job, instance, site, actor) (increase(quartermaster_actor_endings_total{cause=~"panicked|stuck|failed"}[15m])) > 0'
        for: 0m
        labels:
          severity: warning
        annotations:
          summary: 'The part {{ $labels.actor }} of {{ $labels.instance }} failed and was restarted'
          description: 'No server is lost. The log shows the reason; please report it.'
          runbook_url: 'file:///usr/share/doc/quartermaster/troubleshooting.md#quartermasterpartended'
      # The state is in memory only and would be lost at a restart. Provisioning continues. The log has the reason:
      #
      # - `state_dir` is not set. Under systemd the default is `/var/lib/quartermaster`.
      # - The disk is full. Free some space; no restart is needed. Log lines are lost meanwhile.
      # - The journal in `state_dir` was unusable. It was kept under another name.
      - alert: QuartermasterNotDurable
        expr: 'quartermaster_journal_durable == 0'
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: 'The state of {{ $labels.instance }} is in memory only'
          description: 'state_dir is not set, the disk is full, or the journal is unusable. Attempts, waits and a pause would be lost at a restart.'
          runbook_url: 'file:///usr/share/doc/quartermaster/troubleshooting.md#quartermasternotdurable'
      # `quartermaster status` shows whether the reason is [undo](reasons.md#undo) or
      # [step_unknown](reasons.md#step_unknown).
      - alert: QuartermasterStepsLeft
        expr: 'sum by (job, instance, site, result) (increase(quartermaster_steps_total{result=~"left|unknown"}[1h])) > 0'
        for: 0m
        labels:
          severity: warning
        annotations:
          summary: 'Provider steps could not be undone at {{ $labels.instance }} ({{ $labels.result }})'
          description: 'left: an undo failed and is retried, and the server waits for it. unknown: the outcome of a step is unknown, and the server waits for retry or forget.'
          runbook_url: 'file:///usr/share/doc/quartermaster/troubleshooting.md#quartermasterstepsleft'
      # `ls -l /proc/PID/fd` shows the open files. `in_flight` and `workers` limit their number; if both must be that
      # high, raise `LimitNOFILE`. A steady rise on an idle instance is a leak: restart the instance and report a bug.
      - alert: QuartermasterFilesRunOut
        expr: 'process_open_fds{job="quartermaster"} / process_max_fds{job="quartermaster"} > 0.8'
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.instance }} has {{ $value | humanizePercentage }} of its open files in use'
          description: 'At the limit, no helpers can be started and no connections opened.'
          runbook_url: 'file:///usr/share/doc/quartermaster/troubleshooting.md#quartermasterfilesrunout'
      # Too many servers did not come up, so [staging](staging.md) has paused provisioning. The other servers
      # wait unharmed.
      #
      # 1. `quartermaster status` names the revision and some of the servers;
      #    `quartermaster hosts --state unconfirmed` lists them.
      # 2. Read [Choria's log](#where-is-chorias-log) on one of them, and compare with
      #    `quartermaster helper test --identity NAME`. If the
      #    servers do run, check that they are in one of `fleet.collectives` and that their clocks are right.
      # 3. Correct the rules, the helper or the configuration. The new revision ends the pause. If the cause was
      #    elsewhere, run `quartermaster resume --reason TEXT`.
      # 4. Affected servers with the [rescue script](rescue.md) return by themselves. Quartermaster can't reach the
      #    others. Set `plugin.choria.server.provision = true` in their configuration, and restart Choria on them.
      #    Those that return soon count as `came_back` and wait for their next attempt.
      #    `quartermaster retry --cause came_back --reason TEXT` starts it now.
      - alert: QuartermasterPausedAutomatically
        expr: 'quartermaster_provisioning_paused{cause="staging"} == 1'
        for: 0m
        labels:
          severity: critical
        annotations:
          summary: '{{ $labels.instance }} has paused because servers do not come up'
          description: 'No new server is configured. `quartermaster status` names the servers, and says how the pause ends.'
          runbook_url: 'file:///usr/share/doc/quartermaster/troubleshooting.md#quartermasterpausedautomatically'
      # Servers are past the end of `renewal.between`. `quartermaster status` shows the next expiry, and
      # `quartermaster hosts --expires-within 90d` shows [why each is not renewed](renewal.md#why-a-server-is-not-renewed). If it shows no
      # reason, check that `renewal.enabled` is set and provisioning is not paused, and raise `renewal.rate`.
      - alert: QuartermasterRenewalIsLate
        expr: 'quartermaster_credentials_overdue > 0'
        for: 60m
        labels:
          severity: warning
        annotations:
          summary: 'Servers of {{ $labels.instance }} should have been renewed by now'
          description: 'Renewal is disabled, too slow or not possible for them. They are refused once their credentials expire.'
          runbook_url: 'file:///usr/share/doc/quartermaster/troubleshooting.md#quartermasterrenewalislate'
      # The label `what` names what expires.
      #
      # - If `init` made the login or signer, run [`quartermaster init --renew`](production.md#6-renew-and-replace-keys).
      # - For `certificates.vault.path`, [replace the CA in Vault](rotation.md#without-rotate).
      # - For another configuration key, replace the file that it names. It is read again at the next connection.
      #
      # All servers are refused once their signer or CA has expired, so renew them too:
      #
      # 1. If `what` is `signer`, replace the file in `jwt_signing_token`; no restart is needed. If it is `ca`, add
      #    the new CA to brokers and clients, then [give it to the helper](reference/renewal.md#a-signer-or-ca-that-ends). In a site of `init`,
      #    [`rotate signer` and `rotate ca`](rotation.md) take these steps and the next one.
      # 2. `quartermaster reprovision --expires-within 30d --reason TEXT --dry-run` shows how long the renewal takes. Run
      #    it without `--dry-run`.
      - alert: QuartermasterIssuerExpires
        expr: 'quartermaster_issuer_expires_seconds < 30 * 86400'
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: 'The {{ $labels.what }} of {{ $labels.instance }} expires within 30 days'
          description: 'A login is refused from then on, and what a signer or CA has signed expires with it. Replace it early enough to renew the whole fleet.'
          runbook_url: 'file:///usr/share/doc/quartermaster/troubleshooting.md#quartermasterissuerexpires'
      # List those with expired credentials: `quartermaster hosts --expires-within 0`. Such a server works until
      # it reconnects, so **don't restart brokers now**.
      #
      # 1. Renew those that are still connected: `quartermaster reprovision --expires-within 0 --reason TEXT`.
      # 2. Those with the [rescue script](rescue.md) return by themselves.
      #    Quartermaster can't reach the others. Give them a valid provisioning.jwt, set
      #    `plugin.choria.server.provision = true` in their configuration, and restart Choria.
      # 3. Remove retired servers: `quartermaster forget NAME --reason TEXT`.
      #
      # Other servers are stranded because they [did not return from a restart](reasons.md#unconfirmed), or
      # because their provisioning fails after a call-back. `quartermaster status` has the cause and the remedy.
      - alert: QuartermasterServersStranded
        expr: 'quartermaster_hosts_stranded > 0'
        for: 10m
        labels:
          severity: critical
        annotations:
          summary: 'Servers of {{ $labels.instance }} are stranded'
          description: 'Their credentials have expired, or they are not serving since they were configured or called back.'
          runbook_url: 'file:///usr/share/doc/quartermaster/troubleshooting.md#quartermasterserversstranded'
      # `quartermaster status` names the cause, such as a lost connection, a sealed Vault or an expired signing token
      # or CA. `quartermaster check --connect` tests the repair.
      - alert: QuartermasterBlocked
        expr: 'quartermaster_provisioning_blocked == 1'
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: '{{ $labels.instance }} cannot provision or confirm servers'
          description: 'The login fleet, JetStream or the signing token does not work. `quartermaster status` names the cause.'
          runbook_url: 'file:///usr/share/doc/quartermaster/troubleshooting.md#quartermasterblocked'
      # Running servers got their credentials from another provisioner, or `state_dir` was lost. Renew them once with
      # `quartermaster reprovision --expiry-unknown --reason TEXT`.
      - alert: QuartermasterExpiryUnknown
        expr: 'quartermaster_credentials_unknown > 0'
        for: 60m
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.instance }} does not know when some running servers expire'
          description: 'They are not renewed until they have been called back once.'
          runbook_url: 'file:///usr/share/doc/quartermaster/troubleshooting.md#quartermasterexpiryunknown'
      # `quartermaster status` names a server and the cause. After a rollback or a failure of the helper,
      # [renewal](renewal.md#renewal) continues once the cause is gone. A stop has [its own alert](#quartermasterrenewalstopped).
      - alert: QuartermasterRenewalHeld
        expr: 'quartermaster_renewal_held == 1'
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.instance }} has slowed down or stopped renewal'
          description: 'Servers have failed or were rolled back, or the helper fails. `quartermaster status` names the cause.'
          runbook_url: 'file:///usr/share/doc/quartermaster/troubleshooting.md#quartermasterrenewalheld'
      # `renewal.max_failures` servers have not come back in working order, so only emergency renewal continues.
      # `quartermaster status` names them. Correct the cause. Then repair or forget these servers, or run
      # `quartermaster resume --reason corrected`. See [If renewal is stopped](renewal.md#if-renewal-is-stopped).
      - alert: QuartermasterRenewalStopped
        expr: 'quartermaster_renewal_stopped == 1'
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: '{{ $labels.instance }} has stopped renewal'
          description: 'Too many servers have failed after reprovisioning. `quartermaster status` names them.'
          runbook_url: 'file:///usr/share/doc/quartermaster/troubleshooting.md#quartermasterrenewalstopped'
      # Servers would refuse their call or not come back into service, so they are not renewed. They keep serving for
      # now. `quartermaster diff` lists them with their remedy, and the label `reason` names
      # [a section](reasons.md#broker_silent). Renewal continues once the cause is gone.
      - alert: QuartermasterRenewalWouldFail
        expr: 'quartermaster_hosts_would_fail > 0'
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: 'Servers of {{ $labels.instance }} cannot be renewed: {{ $labels.reason }}'
          description: 'They keep serving, but are not called back because that would fail. `quartermaster diff` lists them with the remedy.'
          runbook_url: 'file:///usr/share/doc/quartermaster/troubleshooting.md#quartermasterrenewalwouldfail'
      # The certificates of these servers expired while they were off, so the broker refuses them when they start.
      # List them with `quartermaster hosts --expires-within 0`.
      #
      # - A server with the [rescue script](rescue.md) returns about ten minutes after it starts.
      # - To bring another one back, set `plugin.choria.server.provision = true` in its configuration, and restart
      #   Choria on it. It needs a valid provisioning.jwt.
      # - If it is gone for good, run `quartermaster forget NAME --reason gone`.
      - alert: QuartermasterServersLockedOut
        expr: 'quartermaster_hosts_locked_out > 0'
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: 'Certificates of absent servers of {{ $labels.instance }} have expired'
          description: 'These servers cannot connect when they are switched on.'
          runbook_url: 'file:///usr/share/doc/quartermaster/troubleshooting.md#quartermasterserverslockedout'
      # Continue with [Pending machines](admission.md#pending-machines).
      - alert: QuartermasterPendingAfterCall
        expr: 'quartermaster_hosts_pending_after_call > 0'
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: '{{ $labels.instance }} has called back a server that is now pending'
          description: 'The server is out of service, because it has not shown the host key to which its name is bound. It counts against the failure limit of renewal.'
          runbook_url: 'file:///usr/share/doc/quartermaster/troubleshooting.md#quartermasterpendingaftercall'
      # The log names the server. Rename or `reject` one of the [two machines](admission.md#two-machines-with-one-name).
      - alert: QuartermasterDuplicates
        expr: 'increase(quartermaster_duplicates_total[30m]) > 0'
        for: 0m
        labels:
          severity: warning
        annotations:
          summary: 'Two machines of {{ $labels.instance }} have the same name'
          description: 'Another machine has the name of a running server. Most often it is a clone.'
          runbook_url: 'file:///usr/share/doc/quartermaster/troubleshooting.md#quartermasterduplicates'
      # Servers with valid credentials are in provisioning mode again, and are provisioned within the limit of
      # staging. The log names them. This is normal after a reinstallation. Otherwise, look for `reprovision` in their
      # Choria logs: if the caller is the login `fleet`, that login was stolen and must be replaced. If they never
      # stopped serving, somebody uses their names: run `quartermaster pause --reason TEXT`.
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
      # `systemctl status quartermaster-mesh` says why. Nobody can join, and rollouts wait. Machines keep working for
      # at least three and a half days, and ephemeral ones for five minutes. Start `serve` again, or another one with
      # a copy of `service.json`.
      - alert: QuartermasterMeshServeDown
        expr: 'up{job="quartermaster-mesh"} == 0'
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: '`serve` on {{ $labels.instance }} does not answer'
          description: 'If no other one runs, no machine can join or renew its login, and rollouts wait.'
          runbook_url: 'file:///usr/share/doc/quartermaster/troubleshooting.md#quartermastermeshservedown'
      # The log of `serve` has the cause. Two of three brokers must run. Machines keep their files. For a store that
      # is lost, see [Repair](mesh/operations.md#repair).
      - alert: QuartermasterMeshUnknown
        expr: 'quartermaster_mesh_surveyed == 0'
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: '{{ $labels.instance }} does not know the state of the mesh'
          description: 'It cannot reach a broker, or the brokers cannot store anything.'
          runbook_url: 'file:///usr/share/doc/quartermaster/troubleshooting.md#quartermastermeshunknown'
      # `quartermaster-mesh status` names the part.
      #
      # - For `serve`, check that it can log in to the broker.
      # - For `vault`, start or unseal the vault.
      # - For `replicas`, start the missing broker, give the brokers space if a bucket is full, or run
      #   `quartermaster-mesh init`.
      # - For `access`, run the command that `status` names.
      # - For `rollouts`, the log of `serve` says why a rollout has stalled.
      - alert: QuartermasterMeshServiceProblem
        expr: 'quartermaster_mesh_problem == 1'
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: 'The mesh has a problem with {{ $labels.part }}'
          description: '`quartermaster-mesh status` names the cause.'
          runbook_url: 'file:///usr/share/doc/quartermaster/troubleshooting.md#quartermastermeshserviceproblem'
      # `quartermaster-mesh status` groups the failed modules by reason, and `show NAME` shows one machine. The old
      # files stay until the cause is repaired. If several machines have one name, `remove` that name and let each
      # machine join with a name of its own.
      - alert: QuartermasterMeshModulesFailed
        expr: 'quartermaster_mesh_modules{state="failed"} > 0'
        for: 10m
        labels:
          severity: critical
        annotations:
          summary: 'Modules have failed on machines of the mesh'
          description: '`quartermaster-mesh status` names the machines and the reasons.'
          runbook_url: 'file:///usr/share/doc/quartermaster/troubleshooting.md#quartermastermeshmodulesfailed'
      # `quartermaster-mesh status` has the reasons. If a module is `waiting`, set the missing value or secret. If it
      # is `behind`, read the client's log on the machine, and check that `vault keys` lists the machine. If it is
      # `unknown`, upgrade the client, or start the vault.
      - alert: QuartermasterMeshModulesNotApplied
        expr: 'quartermaster_mesh_modules{state=~"waiting|behind|unknown"} > 0'
        for: 30m
        labels:
          severity: warning
        annotations:
          summary: 'Modules on machines of the mesh are {{ $labels.state }}'
          description: 'They do not have what is declared, and no rollout is about to change them.'
          runbook_url: 'file:///usr/share/doc/quartermaster/troubleshooting.md#quartermastermeshmodulesnotapplied'
      # If all are offline, repair the brokers or `serve`; the machines then return by themselves. Otherwise, check
      # `systemctl status quartermaster-node` on one of them, or `remove` those that are gone. Machines that come and
      # go should be [ephemeral](mesh/setup.md#machines-that-come-and-go).
      - alert: QuartermasterMeshMachinesOffline
        expr: 'quartermaster_mesh_machines{state="offline"} > 0'
        for: 30m
        labels:
          severity: warning
        annotations:
          summary: 'Machines of the mesh are offline'
          description: 'They get no changes. `quartermaster-mesh machine list` shows when they were last seen.'
          runbook_url: 'file:///usr/share/doc/quartermaster/troubleshooting.md#quartermastermeshmachinesoffline'
      # `quartermaster-mesh machine list` shows the pending machines. If the machine was reinstalled, run the `accept`
      # command that `join` prints on it. Otherwise, somebody else has an invitation or a certificate for this name.
      - alert: QuartermasterMeshMachinesPending
        expr: 'quartermaster_mesh_machines{state="pending"} > 0'
        for: 30m
        labels:
          severity: warning
        annotations:
          summary: 'Machines wait to be accepted into the mesh'
          description: 'They have new keys for a name that is taken.'
          runbook_url: 'file:///usr/share/doc/quartermaster/troubleshooting.md#quartermastermeshmachinespending'
      # Continue a paused rollout with `quartermaster-mesh rollout resume MODULE`, or reverse it with
      # `rollout undo MODULE`. A rollback of secrets needs the vault.
      - alert: QuartermasterMeshRolloutStuck
        expr: 'quartermaster_mesh_rollouts{state=~"paused|rolling-back"} > 0'
        for: 60m
        labels:
          severity: warning
        annotations:
          summary: 'A rollout in the mesh is {{ $labels.state }} for an hour'
          description: '`quartermaster-mesh rollout status` shows what it waits for.'
          runbook_url: 'file:///usr/share/doc/quartermaster/troubleshooting.md#quartermastermeshrolloutstuck'
