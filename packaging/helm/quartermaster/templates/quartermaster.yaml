{{- $labels := dict "app.kubernetes.io/name" "quartermaster" "app.kubernetes.io/instance" .Release.Name }}
{{- /* After `helm upgrade --reuse-values`, the defaults of values.yaml are those of the earlier chart. */}}
{{- $account := .Values.serviceAccount | default dict }}
{{- $accountName := include "quartermaster.text" (list "serviceAccount.name" $account.name) }}
{{- if $account.create }}
{{- $accountName = $accountName | default .Release.Name }}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ toYaml $accountName }}
  labels: {{- toYaml $labels | nindent 4 }}
---
{{- end }}
apiVersion: v1
kind: Service
metadata:
  name: {{ toYaml .Release.Name }}
  labels: {{- toYaml $labels | nindent 4 }}
spec:
  clusterIP: None
  selector: {{- toYaml $labels | nindent 4 }}
  ports:
    - name: http
      port: 8322
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ toYaml .Release.Name }}
  labels: {{- toYaml $labels | nindent 4 }}
spec:
  serviceName: {{ toYaml .Release.Name }}
  replicas: {{ .Values.replicas }}
  {{- $existing := lookup "apps/v1" "StatefulSet" .Release.Namespace .Release.Name }}
  {{- $policy := .Values.podManagementPolicy | default (dig "spec" "podManagementPolicy" "Parallel" $existing) }}
  {{- if not (has $policy (list "Parallel" "OrderedReady")) }}
  {{- fail (printf "podManagementPolicy is %v; set it to Parallel or OrderedReady" $policy) }}
  {{- end }}
  podManagementPolicy: {{ $policy }}
  selector:
    matchLabels: {{- toYaml $labels | nindent 6 }}
  template:
    metadata:
      labels: {{- toYaml $labels | nindent 8 }}
    spec:
      {{- with $accountName }}
      serviceAccountName: {{ toYaml . }}
      {{- end }}
      automountServiceAccountToken: {{ not (empty $accountName) }}
      enableServiceLinks: false
      # Gives Quartermaster time to restart the servers that it has already configured before it exits.
      terminationGracePeriodSeconds: 240
      securityContext:
        runAsNonRoot: true
        runAsUser: 8322
        runAsGroup: 8322
        fsGroup: 8322
        seccompProfile: {type: RuntimeDefault}
      {{- with .Values.imagePullSecrets }}
      imagePullSecrets: {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.affinity }}
      affinity: {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.nodeSelector }}
      nodeSelector: {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.tolerations }}
      tolerations: {{- toYaml . | nindent 8 }}
      {{- end }}
      containers:
        - name: quartermaster
          image: "{{ .Values.image.repository }}:{{ include "quartermaster.text" (list "image.tag" .Values.image.tag) | default .Chart.AppVersion }}"
          {{- with .Values.env }}
          env: {{- toYaml . | nindent 12 }}
          {{- end }}
          {{- with .Values.envFrom }}
          envFrom: {{- toYaml . | nindent 12 }}
          {{- end }}
          ports:
            - {name: http, containerPort: 8322}
          # /healthz only answers once the whole journal is loaded or converted. This allows 30 minutes for that.
          startupProbe:
            httpGet: {path: /healthz, port: http}
            periodSeconds: 5
            failureThreshold: 360
          livenessProbe:
            httpGet: {path: /healthz, port: http}
            initialDelaySeconds: 20
          readinessProbe:
            httpGet: {path: /readyz, port: http}
          resources: {{- toYaml .Values.resources | nindent 12 }}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: site, mountPath: /etc/quartermaster, readOnly: true}
            - {name: state, mountPath: /var/lib/quartermaster}
            - {name: tmp, mountPath: /tmp}
            {{- with .Values.extraVolumeMounts }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
      volumes:
        - name: site
          secret:
            secretName: {{ include "quartermaster.text" (list "secret" .Values.secret) | toYaml }}
            # Executable, for the helper.
            defaultMode: 0550
        - name: tmp
          emptyDir: {}
        {{- with .Values.extraVolumes }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
  volumeClaimTemplates:
    - metadata:
        name: state
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storage.class }}
        storageClassName: {{ include "quartermaster.text" (list "storage.class" .) | toYaml }}
        {{- end }}
        resources:
          requests:
            storage: {{ include "quartermaster.text" (list "storage.size" .Values.storage.size) }}
{{- /* After `helm upgrade --reuse-values`, the defaults of values.yaml are those of the earlier chart. */}}
{{- $budget := .Values.podDisruptionBudget | default dict }}
{{- if $budget.enabled }}
{{- $hasMinimum := not (kindIs "invalid" $budget.minAvailable) }}
{{- $hasMaximum := not (kindIs "invalid" $budget.maxUnavailable) }}
{{- if and $hasMinimum $hasMaximum }}
{{- fail "podDisruptionBudget has both minAvailable and maxUnavailable; remove one of them" }}
{{- end }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ toYaml .Release.Name }}
  labels: {{- toYaml $labels | nindent 4 }}
spec:
  {{- if $hasMinimum }}
  minAvailable: {{ $budget.minAvailable }}
  {{- else }}
  maxUnavailable: {{ ternary $budget.maxUnavailable 1 $hasMaximum }}
  {{- end }}
  {{- if semverCompare ">=1.27-0" .Capabilities.KubeVersion.Version }}
  # No pod is ready while the brokers are down, which must not keep a node from being drained.
  unhealthyPodEvictionPolicy: AlwaysAllow
  {{- end }}
  selector:
    matchLabels: {{- toYaml $labels | nindent 6 }}
{{- end }}
