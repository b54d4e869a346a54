{{- $labels := dict "app.kubernetes.io/name" "quartermaster" "app.kubernetes.io/instance" .Release.Name }}
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}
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
  name: {{ .Release.Name }}
  labels: {{- toYaml $labels | nindent 4 }}
spec:
  serviceName: {{ .Release.Name }}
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
      automountServiceAccountToken: false
      enableServiceLinks: false
      # A server that is being configured is restarted before the process ends.
      terminationGracePeriodSeconds: 240
      securityContext:
        runAsNonRoot: true
        runAsUser: 8322
        runAsGroup: 8322
        fsGroup: 8322
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: quartermaster
          image: "{{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}"
          ports:
            - {name: http, containerPort: 8322}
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
      volumes:
        - name: site
          secret:
            secretName: {{ .Values.secret }}
            # Executable, for the helper.
            defaultMode: 0550
        - name: tmp
          emptyDir: {}
  volumeClaimTemplates:
    - metadata:
        name: state
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storage.class }}
        storageClassName: {{ . }}
        {{- end }}
        resources:
          requests:
            storage: {{ .Values.storage.size }}
