{{- /*
A value as text; the argument is a list of its key and the value. Helm reads each number of a values file as a float, which
would print 20261231 as 2.0261231e+07.
*/}}
{{- define "quartermaster.text" }}
{{- $value := last . }}
{{- if kindIs "invalid" $value }}
{{- else if not (kindIs "float64" $value) }}
{{- $value }}
{{- else if ge $value 9007199254740992.0 }}
{{- fail (printf "%s is too long for a number; put it in quotes" (first .)) }}
{{- else }}
{{- toJson $value }}
{{- end }}
{{- end }}
