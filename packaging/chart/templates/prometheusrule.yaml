{{- if .Values.prometheusRule.enabled }}
{{- $text := .Files.Get "monitoring/rules.yaml" | required "monitoring/rules.yaml is missing: copy the chart with `cp -rL`" }}
{{- /* DriftlessGapAhead assumes a journal of 50 GiB. With a smaller one it would never fire. */}}
{{- $limit := dig "journal" "max_bytes" (include "driftless.journalLimit" .) .Values.config | toString }}
{{- range $power, $unit := list "K" "M" "G" "T" }}
{{- $limit = $limit | replace (print $unit "iB") (printf " * 1024 ^ %d" (add1 $power)) }}
{{- $limit = $limit | replace (print $unit "B") (printf " * 1000 ^ %d" (add1 $power)) }}
{{- end }}
{{- if not (regexMatch "^[0-9][0-9.e+ *^]*$" $limit) }}
{{- fail "the alert DriftlessGapAhead needs config.journal.max_bytes as a size such as 16GiB" }}
{{- end }}
{{- $spec := replace "50 * 2 ^ 30" $limit $text | fromYaml }}
{{- $unknown := concat .Values.prometheusRule.disabled (keys .Values.prometheusRule.overrides) }}
{{- range $group := $spec.groups }}
{{- $rules := list }}
{{- range .rules }}
{{- $unknown = without $unknown .alert }}
{{- if not (has .alert $.Values.prometheusRule.disabled) }}
{{- $rules = append $rules (mustMergeOverwrite . (dig .alert dict $.Values.prometheusRule.overrides)) }}
{{- end }}
{{- end }}
{{- $_ := set $group "rules" $rules }}
{{- end }}
{{- with $unknown }}
{{- fail (printf "prometheusRule names %s, but monitoring/rules.yaml has no such alert" (first .)) }}
{{- end }}
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  {{- include "driftless.metadata" (list . .Values.prometheusRule) | nindent 2 }}
spec:
  {{- toYaml $spec | nindent 2 }}
{{- end }}
