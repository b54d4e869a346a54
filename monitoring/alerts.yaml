# Alerts for Prometheus. The scrape jobs must be named `quartermaster` and, for `serve`, `quartermaster-mesh`. `runbook_url` points to the page
# that the packages install; docs/control.md#metrics-and-alerts shows how to link to a web site instead. Tested by alerts_test.yaml with promtool.
# The comment above each alert is its runbook, from which docs/troubleshooting.md is generated. Its links are relative to docs/.
groups:
  - name: quartermaster
    rules:
      # 1. `systemctl status quartermaster` and `journalctl -u quartermaster` show why the service stopped.
      # 2. Exit code 78: run `quartermaster check` as root. It lists all configuration errors and how to fix them.
      # 3. Exit code 1: the last error in the log names the component that failed. systemd restarts the service.
      # 4. `Watchdog timeout`: the process hung. Keep the log and report a bug.
      # 5. If the service is running but not responding, check `listen` and the firewall, then run
      #    `curl -s localhost:8322/healthz`.
      - alert: QuartermasterDown
        expr: 'up{job="quartermaster"} == 0'
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: 'Quartermaster on {{ $labels.instance }} is not responding'
          description: 'Prometheus cannot scrape this instance. No servers are provisioned or renewed unless another instance of the cluster takes over.'
          runbook_url: 'file:///usr/share/doc/quartermaster/troubleshooting.md#quartermasterdown'
      # `/readyz` shows the reason.
      #
      # - If the broker refused the credentials, check `broker_provisioning_password`, the client token and the
      #   certificate. `quartermaster check --connect` tests them.
      # - Otherwise check the broker names, their SRV records, the network and TLS.
      #
      # Until the connection is restored, provisioning attempts wait, or fail and are retried.
      - alert: QuartermasterNotConnected
        expr: 'quartermaster_link_connected == 0'
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: '{{ $labels.instance }} is not connected to a broker'
          description: 'No broker is reachable, or the broker refuses the credentials of this instance. /readyz shows the reason.'
          runbook_url: 'file:///usr/share/doc/quartermaster/troubleshooting.md#quartermasternotconnected'
      # `quartermaster status` names the network and shows the error. Check that the network's brokers are running and
      # reachable, and that they accept the credentials in `fleet` or `fleet.networks`. Test your fix with
      # `quartermaster check --connect`. Quartermaster reconnects by itself, and
      # [continues in the other networks](networks.md#while-a-network-is-unreachable) meanwhile.
      - alert: QuartermasterNetworkUnreachable
        expr: 'quartermaster_network_connected == 0'
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: '{{ $labels.instance }} is not connected to the broker network {{ $labels.network }}'
          description: 'The servers in this network cannot be confirmed or renewed. `quartermaster status` shows the error.'
          runbook_url: 'file:///usr/share/doc/quartermaster/troubleshooting.md#quartermasternetworkunreachable'
      # For 15 to 30 minutes, no server was provisioned although five or more are waiting, or no provisioning attempt
      # finished at all. `quartermaster status` shows [why servers fail](reasons.md). If no attempt finishes, the web UI
      # shows the slowest step.
      - alert: QuartermasterStalled
        expr: 'choria_provisioner_waiting_nodes > 0 and increase(choria_provisioner_provisioned[15m]) == 0 and choria_provisioner_paused == 0 and (choria_provisioner_waiting_nodes >= 5 or (choria_provisioner_work_queue_entries + choria_provisioner_busy_workers > 0 unless on (job, instance, site) increase(quartermaster_cycle_ends_total[15m]) > 0))'
        for: 15m
        labels:
          severity: critical
        annotations:
          summary: '{{ $labels.instance }} is not provisioning any servers, although {{ $value }} are waiting'
          description: 'No server has been provisioned for at least 15 minutes. The helper, signing or the servers themselves are stuck. `quartermaster status` shows why servers fail.'
          runbook_url: 'file:///usr/share/doc/quartermaster/troubleshooting.md#quartermasterstalled'
      # Servers arrive faster than they are provisioned. If the queue is shrinking, do nothing. Otherwise:
      #
      # - Usually, all helper workers are busy. Raise `workers` or make the helper faster.
      # - If the number of concurrent attempts has reached `in_flight`, raise that setting.
      - alert: QuartermasterQueueIsOld
        expr: 'histogram_quantile(0.95, sum by (job, instance, site, le) (rate(quartermaster_queue_wait_seconds_bucket[15m]))) > 600'
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: 'Servers wait {{ $value | humanizeDuration }} in the provisioning queue of {{ $labels.instance }}'
          description: 'Servers arrive faster than they are provisioned, usually because the helper is slow. The time shown is the 95th percentile.'
          runbook_url: 'file:///usr/share/doc/quartermaster/troubleshooting.md#quartermasterqueueisold'
      # Run `quartermaster status`. If many servers fail for the same [reason](reasons.md), the problem is usually in
      # the helper or in Quartermaster's keys.
      - alert: QuartermasterManyFailures
        expr: 'sum by (job, instance, site) (rate(quartermaster_cycle_ends_total{cause!~"provisioned|updating|shut_down|serving|interrupted|deferred|busy"}[15m])) / sum by (job, instance, site) (rate(quartermaster_cycle_ends_total[15m])) > 0.2'
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: '{{ $value | humanizePercentage }} of provisioning attempts on {{ $labels.instance }} are failing'
          description: '`quartermaster status` and the metric quartermaster_cycle_ends_total show the causes.'
          runbook_url: 'file:///usr/share/doc/quartermaster/troubleshooting.md#quartermastermanyfailures'
      # Follow the runbook for the reason [helper](reasons.md#helper). The helper's standard error is logged as
      # `Helper output`. If a faulty helper could do harm, pause the instance. The alert doesn't fire while only one
      # server is waiting.
      - alert: QuartermasterHelperFails
        expr: 'rate(choria_provisioner_helper_errors[10m]) / rate(choria_provisioner_helper_time_count[10m]) > 0.5 unless choria_provisioner_waiting_nodes == 1'
        for: 10m
        labels:
          severity: critical
        annotations:
          summary: '{{ $value | humanizePercentage }} of helper runs on {{ $labels.instance }} are failing'
          description: 'The helper exits with an error, returns invalid output or times out. Its error messages are in the Quartermaster log.'
          runbook_url: 'file:///usr/share/doc/quartermaster/troubleshooting.md#quartermasterhelperfails'
      # Usually a system that the helper queries is slow. Raise `workers` if the helper spends most of its time waiting,
      # and raise `helper_timeout` if the helper needs that long.
      - alert: QuartermasterHelperIsSlow
        expr: 'histogram_quantile(0.95, sum by (job, instance, site, le) (rate(quartermaster_step_seconds_bucket{step="helper"}[15m]))) > 5'
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: '5% of helper runs on {{ $labels.instance }} take longer than {{ $value | humanizeDuration }}'
          description: 'Helper runs that exceed helper_timeout (default 10 s) are killed, and the provisioning attempt fails.'
          runbook_url: 'file:///usr/share/doc/quartermaster/troubleshooting.md#quartermasterhelperisslow'
      # `quartermaster status` shows whether servers [do not reply](reasons.md#no_reply),
      # [have a different provisioning token](reasons.md#wrong_token) or [refuse an RPC call](reasons.md#refused).
      - alert: QuartermasterCallsFail
        expr: 'sum by (job, instance, site) (rate(choria_provisioner_rpc_errors[15m])) / sum by (job, instance, site) (rate(choria_provisioner_rpc_time_count[15m])) > 0.3'
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: '{{ $value | humanizePercentage }} of RPC calls from {{ $labels.instance }} to servers are failing'
          description: 'Servers are disconnecting or rejecting the provisioning token, or the network is losing messages.'
          runbook_url: 'file:///usr/share/doc/quartermaster/troubleshooting.md#quartermastercallsfail'
      # Follow the runbook for the reason [came_back](reasons.md#came_back).
      - alert: QuartermasterServersComeBack
        expr: 'increase(quartermaster_cycle_ends_total{cause="came_back"}[30m]) > 3'
        for: 0m
        labels:
          severity: warning
        annotations:
          summary: 'Servers configured by {{ $labels.instance }} restart in provisioning mode again'
          description: 'The configuration from the rules or helper does not turn off provisioning mode, or the servers cannot write it to disk.'
          runbook_url: 'file:///usr/share/doc/quartermaster/troubleshooting.md#quartermasterserverscomeback'
      # List the servers with `quartermaster hosts --state unconfirmed`, and follow the runbook for the reason
      # [unconfirmed](reasons.md#unconfirmed).
      - alert: QuartermasterServersUnconfirmed
        expr: '((quartermaster_hosts{state="unconfirmed"} - on (job, instance, site) group_left () quartermaster_hosts_unmonitored) or on (job, instance, site) quartermaster_hosts{state="unconfirmed"}) > 0 and on (job, instance, site) quartermaster_hosts{state="serving"} > 0'
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: '{{ $value | humanize }} servers provisioned by {{ $labels.instance }} did not come back after restarting'
          description: 'These servers received their configuration and were told to restart, but have not been seen since, although other servers are in service. List them with `quartermaster hosts --state unconfirmed`.'
          runbook_url: 'file:///usr/share/doc/quartermaster/troubleshooting.md#quartermasterserversunconfirmed'
      # `quartermaster status` shows the [reason](reasons.md). Many refusals at once may indicate an attack.
      - alert: QuartermasterServersRefused
        expr: 'increase(quartermaster_cycle_ends_total{cause=~"token|key_proof|csr"}[15m]) > 0'
        for: 0m
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.instance }} is refusing to provision servers: {{ $labels.cause }}'
          description: 'These servers have an invalid provisioning.jwt, cannot prove that they hold their private key, or request a certificate for a forbidden name. Many refusals at once may indicate an attack.'
          runbook_url: 'file:///usr/share/doc/quartermaster/troubleshooting.md#quartermasterserversrefused'
      # Follow the runbook for the reason [conflict](reasons.md#conflict).
      # `nats server report connections --account provisioning` shows who is connected.
      - alert: QuartermasterReplyConflict
        expr: 'increase(quartermaster_reply_conflicts_total[10m]) > 0'
        for: 0m
        labels:
          severity: critical
        annotations:
          summary: 'Two machines replied to {{ $labels.instance }} with the same identity'
          description: 'One request received two different valid replies. The usual cause is a cloned machine; otherwise one reply was forged. The provisioning attempt was aborted before anything was configured.'
          runbook_url: 'file:///usr/share/doc/quartermaster/troubleshooting.md#quartermasterreplyconflict'
      # The log line `Could not discover hosts` gives the reason, which is usually the broker connection. Servers that
      # send a startup event are still found.
      - alert: QuartermasterDiscoveryFails
        expr: 'increase(choria_provisioner_discovery_errors[15m]) > 3'
        for: 0m
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.instance }} cannot discover servers'
          description: 'Discovery of servers in provisioning mode is failing, so only servers that send a startup event are found.'
          runbook_url: 'file:///usr/share/doc/quartermaster/troubleshooting.md#quartermasterdiscoveryfails'
      # - `stage="queue"`: more than `queue` servers are waiting. Later discoveries find the dropped servers again.
      #   Raise `queue` if this persists and there is enough memory.
      # - `stage="discovery"` or `"events"`: servers arrived faster than they could be processed.
      #
      # If there are many unknown names, somebody with a provisioning.jwt is announcing fake servers. Real servers have
      # priority. Find out who is connected to the provisioning account of the broker, and block that machine. After
      # [`rotate token`](rotation.md#the-provisioning-token), the old provisioning.jwt no longer obtains credentials,
      # but [can still connect to the broker](../SECURITY.md#what-choria-cant-revoke).
      - alert: QuartermasterSightingsDropped
        expr: 'sum by (job, instance, site) (increase(quartermaster_dropped_sightings_total[15m])) > 0'
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.instance }} is dropping discovered servers'
          description: 'A queue is full (by default at 50,000 waiting servers). The next discovery finds the dropped servers again. If this persists, the queue is too small, or somebody is announcing fake servers.'
          runbook_url: 'file:///usr/share/doc/quartermaster/troubleshooting.md#quartermastersightingsdropped'
      # `quartermaster status` shows who paused the instance, when and why. Resume provisioning with
      # `quartermaster resume --reason TEXT`.
      - alert: QuartermasterPausedForLong
        expr: 'choria_provisioner_paused == 1 unless on (job, instance) choria_election_leader == 0'
        for: 4h
        labels:
          severity: warning
        annotations:
          summary: 'Provisioning on {{ $labels.instance }} has been paused for hours'
          description: '`quartermaster status` shows who paused provisioning, when and why. Continue with `quartermaster resume`.'
          runbook_url: 'file:///usr/share/doc/quartermaster/troubleshooting.md#quartermasterpausedforlong'
      # A [drain](control.md#pause-and-drain) has no time limit. It waits for servers that are being reprovisioned, and
      # for running attempts, which `quartermaster hosts --state provisioning` lists. To stop waiting, run
      # `systemctl restart quartermaster`. An attempt between `configure` and `restart` still delays the restart of the
      # service, unless a standby takes over.
      - alert: QuartermasterDrainingForLong
        expr: 'quartermaster_draining == 1'
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.instance }} is still draining'
          description: 'The instance does not start provisioning or renewing any more servers, and is waiting for those in progress to finish.'
          runbook_url: 'file:///usr/share/doc/quartermaster/troubleshooting.md#quartermasterdrainingforlong'
      # `/readyz` on each instance shows why the leader election fails: a missing key-value bucket, a broker without
      # JetStream, or no broker connection.
      - alert: QuartermasterNoLeader
        expr: 'sum by (job, site, election) (choria_election_leader * on (job, instance) group_left (site) group by (job, instance, site) (choria_provisioner_paused)) == 0'
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: 'The election {{ $labels.election }} has no leader'
          description: 'No instance of the cluster is provisioning servers. The key-value bucket for the leader election may be missing or full.'
          runbook_url: 'file:///usr/share/doc/quartermaster/troubleshooting.md#quartermasternoleader'
      # This is normal for a moment during a failover. If it persists, the instances are connected to brokers that
      # cannot reach each other, or the election's bucket is not replicated. Stop one of the leaders. Until then, the
      # lock on each server prevents it from being provisioned twice.
      - alert: QuartermasterTwoLeaders
        expr: 'sum by (job, site, election) (choria_election_leader * on (job, instance) group_left (site) group by (job, instance, site) (choria_provisioner_paused)) > 1'
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: '{{ $value }} instances claim to be the leader of the election {{ $labels.election }}'
          description: 'The instances are connected to brokers that cannot reach each other (split brain), or one instance is hung.'
          runbook_url: 'file:///usr/share/doc/quartermaster/troubleshooting.md#quartermastertwoleaders'
      # An instance could not renew its [claim](clusters.md#shared-work) (a lease) on a server, so another
      # instance took over. Look for the cause:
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
          summary: '{{ $labels.instance }} lost its claims on servers that it was provisioning'
          description: 'A claim is a lease that lets one instance of a cluster provision a server. This instance was frozen for longer than cluster.ttl, cannot reach the key-value bucket, or has the same identity as another instance.'
          runbook_url: 'file:///usr/share/doc/quartermaster/troubleshooting.md#quartermasterclaimslost'
      # An internal component failed and was restarted. Report a bug with the log lines around `The PART actor ended`.
      # If this happens often, restart the instance.
      - alert: QuartermasterPartEnded
        expr: 'sum by (job, instance, site, actor) (increase(quartermaster_actor_endings_total{cause=~"panicked|stuck|failed"}[15m])) > 0'
        for: 0m
        labels:
          severity: warning
        annotations:
          summary: 'The internal component {{ $labels.actor }} of {{ $labels.instance }} failed and was restarted'
          description: 'The instance still knows all of its servers. The log shows why the component failed; please report it as a bug.'
          runbook_url: 'file:///usr/share/doc/quartermaster/troubleshooting.md#quartermasterpartended'
      # The state is only in memory and would be lost at a restart. Provisioning continues. The log gives the reason:
      #
      # - `state_dir` is not set. Under systemd the default is `/var/lib/quartermaster`.
      # - The disk is full. Free some space; no restart is needed. Log lines are lost until then.
      # - The journal (the state database) in `state_dir` was unusable. The file was kept under another name.
      - alert: QuartermasterNotDurable
        expr: 'quartermaster_journal_durable == 0'
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.instance }} is not saving its state to disk'
          description: 'state_dir is not set, the disk is full, or the journal (the state database) is unusable. Attempt history, retry delays and a pause would be lost at a restart.'
          runbook_url: 'file:///usr/share/doc/quartermaster/troubleshooting.md#quartermasternotdurable'
      # `quartermaster status` shows whether the reason is [undo](reasons.md#undo) or
      # [step_unknown](reasons.md#step_unknown).
      - alert: QuartermasterStepsLeft
        expr: 'sum by (job, instance, site, result) (increase(quartermaster_steps_total{result=~"left|unknown"}[1h])) > 0'
        for: 0m
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.instance }} could not undo provider steps ({{ $labels.result }})'
          description: 'If the result is `left`, undoing a step failed and is being retried, and the server waits until that succeeds. If it is `unknown`, the outcome of a step is not known, and the server waits until you run `quartermaster retry` or `quartermaster forget`.'
          runbook_url: 'file:///usr/share/doc/quartermaster/troubleshooting.md#quartermasterstepsleft'
      # `ls -l /proc/PID/fd` shows the open files. `in_flight` and `workers` limit their number; if you can't lower
      # either setting, raise `LimitNOFILE`. A steady rise on an idle instance is a leak: restart the instance and
      # report a bug.
      - alert: QuartermasterFilesRunOut
        expr: 'process_open_fds{job="quartermaster"} / process_max_fds{job="quartermaster"} > 0.8'
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.instance }} is using {{ $value | humanizePercentage }} of its file descriptors'
          description: 'At the limit, the instance cannot start helpers or open connections.'
          runbook_url: 'file:///usr/share/doc/quartermaster/troubleshooting.md#quartermasterfilesrunout'
      # Too many servers did not come back after restarting, so the [canary rollout](changes.md) has paused
      # provisioning. The remaining servers wait and are not changed.
      #
      # 1. `quartermaster status` shows the configuration revision and some of the affected servers;
      #    `quartermaster hosts --state unconfirmed` lists them all.
      # 2. Read [Choria's log](#where-is-chorias-log) on one of them, and compare it with the output of
      #    `quartermaster helper test --identity NAME`. If the servers are in fact running, check that they are in one
      #    of `fleet.collectives` and that their clocks are correct.
      # 3. Fix the rules, the helper or the configuration. Provisioning resumes automatically with the new revision. If
      #    the cause was elsewhere, such as in the inventory, run `quartermaster resume --reason TEXT`.
      # 4. Affected servers that have the [rescue script](rescue.md) return to provisioning mode automatically.
      #    Quartermaster can't reach the others: set `plugin.choria.server.provision = true` in their configuration, and
      #    restart Choria on them. Servers that return quickly are listed with the reason `came_back` and wait for their
      #    next attempt. `quartermaster retry --cause came_back --reason TEXT` retries them immediately.
      - alert: QuartermasterPausedAutomatically
        expr: 'quartermaster_provisioning_paused{cause="staging"} == 1'
        for: 0m
        labels:
          severity: critical
        annotations:
          summary: '{{ $labels.instance }} paused provisioning because servers did not come back after restarting'
          description: 'The canary rollout reached its limit, so no more servers are configured. `quartermaster status` lists the affected servers and shows how to resume.'
          runbook_url: 'file:///usr/share/doc/quartermaster/troubleshooting.md#quartermasterpausedautomatically'
      # Some servers have passed the end of `renewal.between` without being renewed. `quartermaster status` shows the
      # next expiry, and `quartermaster hosts --expires-within 90d` shows
      # [why each server is not renewed](renewal.md#why-a-server-is-not-renewed). If no reason is shown, check that
      # `renewal.enabled` is set and provisioning is not paused, and raise `renewal.max_failures` and `renewal.rate`.
      - alert: QuartermasterRenewalIsLate
        expr: 'quartermaster_credentials_overdue > 0'
        for: 60m
        labels:
          severity: warning
        annotations:
          summary: 'Credential renewal is overdue for servers managed by {{ $labels.instance }}'
          description: 'Renewal is disabled, too slow, or blocked for these servers. The broker will refuse them once their credentials expire.'
          runbook_url: 'file:///usr/share/doc/quartermaster/troubleshooting.md#quartermasterrenewalislate'
      # The label `what` identifies the token or certificate that expires.
      #
      # - If `init` created the client credentials or the signing token, run
      #   [`quartermaster init --renew`](production.md#6-renew-and-replace-keys).
      # - For `certificates.vault.path`, [replace the CA in Vault](rotation.md#without-rotate).
      # - For any other configuration key, replace the file that the key points to. Quartermaster reads the file again
      #   when it next connects.
      #
      # The broker refuses all servers once their signing token or CA has expired, so renew the servers too:
      #
      # 1. If `what` is `signer`, replace the file in `jwt_signing_token`; no restart is needed. If it is `ca`, add the
      #    new CA to brokers and clients, then [give it to the helper](reference/renewal.md#an-expiring-signing-key-or-ca).
      #    In a deployment created by `init`, [`rotate signer` and `rotate ca`](rotation.md) perform this step and the
      #    next one.
      # 2. `quartermaster reprovision --expires-within 30d --reason TEXT --dry-run` shows how long the renewal will
      #    take. Then run it without `--dry-run`.
      - alert: QuartermasterIssuerExpires
        expr: 'quartermaster_issuer_expires_seconds < 30 * 86400'
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: 'A token or certificate of {{ $labels.instance }} expires within 30 days: {{ $labels.what }}'
          description: 'When client credentials expire, the broker refuses the connection. When a signing token or CA expires, all server credentials that it signed expire too, so replace it early enough to renew the whole fleet.'
          runbook_url: 'file:///usr/share/doc/quartermaster/troubleshooting.md#quartermasterissuerexpires'
      # List the servers with expired credentials: `quartermaster hosts --expires-within 0`. Such a server keeps working
      # until it reconnects, so **don't restart brokers now**.
      #
      # 1. Renew the servers that are still connected: `quartermaster reprovision --expires-within 0 --reason TEXT`.
      # 2. Servers that have the [rescue script](rescue.md) return to provisioning mode automatically. Quartermaster
      #    can't reach the others: give them a valid provisioning.jwt, set `plugin.choria.server.provision = true` in
      #    their configuration, and restart Choria.
      # 3. Remove decommissioned servers: `quartermaster forget NAME --reason TEXT`.
      #
      # Servers are also out of service if they [did not come back after a restart](reasons.md#unconfirmed), or if
      # provisioning fails after a reprovision request. `quartermaster status` shows the cause and the fix.
      - alert: QuartermasterServersStranded
        expr: 'quartermaster_hosts_stranded > 0'
        for: 10m
        labels:
          severity: critical
        annotations:
          summary: 'Servers managed by {{ $labels.instance }} are out of service'
          description: '`quartermaster status` shows what was observed for these servers, and the fix.'
          runbook_url: 'file:///usr/share/doc/quartermaster/troubleshooting.md#quartermasterserversstranded'
      # `quartermaster status` shows the cause, such as a lost connection, a sealed Vault, or an expired signing token
      # or CA. Test your fix with `quartermaster check --connect`.
      - alert: QuartermasterBlocked
        expr: 'quartermaster_provisioning_blocked == 1'
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: '{{ $labels.instance }} cannot provision servers or confirm their restarts'
          description: 'The fleet connection (to servers in service), JetStream or the signing token is not working. `quartermaster status` shows the cause.'
          runbook_url: 'file:///usr/share/doc/quartermaster/troubleshooting.md#quartermasterblocked'
      # Some running servers got their credentials from another provisioner, or the contents of `state_dir` were lost.
      # Renew these servers once with `quartermaster reprovision --expiry-unknown --reason TEXT`.
      - alert: QuartermasterExpiryUnknown
        expr: 'quartermaster_credentials_unknown > 0'
        for: 60m
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.instance }} does not know when the credentials of some running servers expire'
          description: 'These servers are not renewed automatically until they have been reprovisioned once. Use `quartermaster reprovision --expiry-unknown`.'
          runbook_url: 'file:///usr/share/doc/quartermaster/troubleshooting.md#quartermasterexpiryunknown'
      # `quartermaster status` shows an affected server and the cause. After a rollback or a helper failure,
      # [renewal](renewal.md) continues once the cause is fixed. If renewal is stopped,
      # [a separate alert](#quartermasterrenewalstopped) fires too.
      - alert: QuartermasterRenewalHeld
        expr: 'quartermaster_renewal_held == 1'
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.instance }} has slowed down or stopped credential renewal'
          description: 'Renewals have failed or were rolled back, or the helper is failing. `quartermaster status` shows the cause.'
          runbook_url: 'file:///usr/share/doc/quartermaster/troubleshooting.md#quartermasterrenewalheld'
      # `renewal.max_failures` servers did not come back in working order, so only emergency renewal continues.
      # `quartermaster status` lists them. Fix the cause. Then repair or forget these servers, or run
      # `quartermaster resume --reason corrected`. See [If renewal is stopped](renewal.md#if-renewal-is-stopped).
      - alert: QuartermasterRenewalStopped
        expr: 'quartermaster_renewal_stopped == 1'
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: '{{ $labels.instance }} has stopped credential renewal'
          description: 'Too many servers did not come back in working order after reprovisioning (limit: renewal.max_failures). `quartermaster status` lists them.'
          runbook_url: 'file:///usr/share/doc/quartermaster/troubleshooting.md#quartermasterrenewalstopped'
      # A preflight check shows that these servers would refuse a reprovision request or would not come back afterwards,
      # so they are not renewed. They stay in service for now. `quartermaster diff` lists them with the fix, and each
      # value of the label `reason` has [its own runbook](reasons.md#broker_silent). Renewal continues once the cause is
      # fixed.
      - alert: QuartermasterRenewalWouldFail
        expr: 'quartermaster_hosts_would_fail > 0'
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: 'Renewal is blocked for servers managed by {{ $labels.instance }}: {{ $labels.reason }}'
          description: 'These servers are still in service, but their credentials are not renewed, because a preflight check shows that reprovisioning would fail. `quartermaster diff` lists them with the fix.'
          runbook_url: 'file:///usr/share/doc/quartermaster/troubleshooting.md#quartermasterrenewalwouldfail'
      # The certificates of these servers expired while the servers were offline, so the broker will refuse them when
      # they start. List them with `quartermaster hosts --expires-within 0`.
      #
      # - A server that has the [rescue script](rescue.md) returns to provisioning mode about ten minutes after it
      #   starts.
      # - To recover any other server, set `plugin.choria.server.provision = true` in its configuration, and restart
      #   Choria on it. The server needs a valid provisioning.jwt.
      # - If the server was decommissioned, run `quartermaster forget NAME --reason gone`.
      - alert: QuartermasterServersLockedOut
        expr: 'quartermaster_hosts_locked_out > 0'
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: 'The certificates of offline servers managed by {{ $labels.instance }} have expired'
          description: 'The broker will refuse these servers when they start again. List them with `quartermaster hosts --expires-within 0`.'
          runbook_url: 'file:///usr/share/doc/quartermaster/troubleshooting.md#quartermasterserverslockedout'
      # A server that is being reprovisioned did not attest the SSH host key to which its name is bound, so it is out of
      # service. Follow [Pending machines](admission.md#pending-machines).
      - alert: QuartermasterPendingAfterCall
        expr: 'quartermaster_hosts_pending_after_call > 0'
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: 'A server that {{ $labels.instance }} is reprovisioning was not admitted again'
          description: 'The server is out of service, in the state `pending`, because it did not attest the SSH host key to which its name is bound. It counts toward renewal.max_failures.'
          runbook_url: 'file:///usr/share/doc/quartermaster/troubleshooting.md#quartermasterpendingaftercall'
      # The log names the server. Rename or `reject` one of the [two machines](admission.md#two-machines-with-one-name).
      - alert: QuartermasterDuplicates
        expr: 'increase(quartermaster_duplicates_total[30m]) > 0'
        for: 0m
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.instance }} found two machines with the same name'
          description: 'A second machine is using the identity of a running server. Usually it is a clone.'
          runbook_url: 'file:///usr/share/doc/quartermaster/troubleshooting.md#quartermasterduplicates'
      # Servers with valid credentials are in provisioning mode again, and are provisioned within the limit of the
      # canary rollout. The log names them. This is normal after a reinstallation. Otherwise, look for `reprovision` in
      # their Choria logs. If the caller is the client identity of the fleet connection, those credentials were stolen
      # and must be replaced. If the servers never left service, other machines are using their names: run
      # `quartermaster pause --reason TEXT`.
      - alert: QuartermasterUnexpectedReturns
        expr: 'increase(quartermaster_unexpected_returns_total[30m]) > 3'
        for: 0m
        labels:
          severity: warning
        annotations:
          summary: 'Servers managed by {{ $labels.instance }} re-entered provisioning mode unexpectedly'
          description: 'Quartermaster did not send these servers a reprovision request. They were reinstalled, another client sent the request, or other machines are using their names.'
          runbook_url: 'file:///usr/share/doc/quartermaster/troubleshooting.md#quartermasterunexpectedreturns'
  - name: quartermaster-mesh
    rules:
      # `systemctl status quartermaster-mesh` shows why. No machine can join, and rollouts do not progress. Machines
      # keep working for at least three and a half days, and ephemeral machines for five minutes. Restart `serve`, or
      # start another instance with a copy of `service.json`.
      - alert: QuartermasterMeshServeDown
        expr: 'up{job="quartermaster-mesh"} == 0'
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: '`quartermaster-mesh serve` on {{ $labels.instance }} is not responding'
          description: 'Unless another instance of `serve` is running, no machine can join the mesh or renew its credentials, and rollouts do not progress.'
          runbook_url: 'file:///usr/share/doc/quartermaster/troubleshooting.md#quartermastermeshservedown'
      # The log of `serve` gives the cause. Two of three brokers must be running. Machines keep their files. If the data
      # on the brokers was lost, see [Repair](mesh/operations.md#repair).
      - alert: QuartermasterMeshUnknown
        expr: 'quartermaster_mesh_surveyed == 0'
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: '{{ $labels.instance }} cannot read the state of the mesh'
          description: '`quartermaster-mesh serve` cannot reach a broker, or JetStream storage on the brokers is unavailable.'
          runbook_url: 'file:///usr/share/doc/quartermaster/troubleshooting.md#quartermastermeshunknown'
      # `quartermaster-mesh status` shows which component has the problem.
      #
      # - For `serve`, check that it can authenticate to the broker.
      # - For `vault`, start or unseal the vault.
      # - For `replicas`, start the missing broker, give the brokers more storage if a bucket is full, or run
      #   `quartermaster-mesh init`.
      # - For `access`, run the command that `status` suggests.
      # - For `rollouts`, the log of `serve` shows why a rollout has stalled, or has rolled back a secret.
      - alert: QuartermasterMeshServiceProblem
        expr: 'quartermaster_mesh_problem == 1'
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: 'A component of the mesh has a problem: {{ $labels.part }}'
          description: '`quartermaster-mesh status` shows the cause.'
          runbook_url: 'file:///usr/share/doc/quartermaster/troubleshooting.md#quartermastermeshserviceproblem'
      # `quartermaster-mesh status` groups the failed modules by reason, and `show NAME` shows one machine. The previous
      # files stay in place until the cause is fixed. If several machines share a name, `remove` that name and let each
      # machine join with a unique name.
      - alert: QuartermasterMeshModulesFailed
        expr: 'quartermaster_mesh_modules{state="failed"} > 0'
        for: 10m
        labels:
          severity: critical
        annotations:
          summary: 'Modules could not be applied on some machines in the mesh'
          description: '`quartermaster-mesh status` shows the machines and the reasons.'
          runbook_url: 'file:///usr/share/doc/quartermaster/troubleshooting.md#quartermastermeshmodulesfailed'
      # `quartermaster-mesh status` shows the reasons. If a module is `waiting`, set the missing value or secret. If it
      # is `behind`, read the client's log on the machine, and check that `vault keys` lists the machine. If it is
      # `unknown`, upgrade the client, or start the vault.
      - alert: QuartermasterMeshModulesNotApplied
        expr: 'quartermaster_mesh_modules{state=~"waiting|behind|unknown"} > 0'
        for: 30m
        labels:
          severity: warning
        annotations:
          summary: 'Modules are not applied on some machines in the mesh (state: {{ $labels.state }})'
          description: 'These machines do not match the declared state, and no rollout is about to update them. `quartermaster-mesh status` shows the reasons.'
          runbook_url: 'file:///usr/share/doc/quartermaster/troubleshooting.md#quartermastermeshmodulesnotapplied'
      # If all machines are offline, repair the brokers or `serve`; the machines then reconnect automatically.
      # Otherwise, check `systemctl status quartermaster-node` on one of them, or `remove` the machines that were
      # decommissioned. Short-lived machines should be [ephemeral](mesh/setup.md#ephemeral-machines-and-autoscaling).
      - alert: QuartermasterMeshMachinesOffline
        expr: 'quartermaster_mesh_machines{state="offline"} > 0'
        for: 30m
        labels:
          severity: warning
        annotations:
          summary: 'Machines in the mesh are offline'
          description: 'Offline machines receive no changes. `quartermaster-mesh machine list` shows when they were last seen.'
          runbook_url: 'file:///usr/share/doc/quartermaster/troubleshooting.md#quartermastermeshmachinesoffline'
      # `quartermaster-mesh machine list` shows the pending machines. If a machine was reinstalled, run the `accept`
      # command that `join` prints on that machine. Otherwise, somebody else has an invitation (a join token) or a
      # certificate for its name.
      - alert: QuartermasterMeshMachinesPending
        expr: 'quartermaster_mesh_machines{state="pending"} > 0'
        for: 30m
        labels:
          severity: warning
        annotations:
          summary: 'Machines are waiting to be accepted into the mesh'
          description: 'These machines tried to join with new keys under a name that is already in use, for example after a reinstallation. `quartermaster-mesh machine list` shows them.'
          runbook_url: 'file:///usr/share/doc/quartermaster/troubleshooting.md#quartermastermeshmachinespending'
      # Continue a paused rollout with `quartermaster-mesh rollout resume MODULE`, or roll it back with
      # `rollout undo MODULE`. Rolling back secrets requires the vault to be running.
      - alert: QuartermasterMeshRolloutStuck
        expr: 'quartermaster_mesh_rollouts{state=~"paused|rolling-back"} > 0'
        for: 60m
        labels:
          severity: warning
        annotations:
          summary: 'A rollout in the mesh has been in the state {{ $labels.state }} for an hour'
          description: '`quartermaster-mesh rollout status` shows what the rollout is waiting for.'
          runbook_url: 'file:///usr/share/doc/quartermaster/troubleshooting.md#quartermastermeshrolloutstuck'
