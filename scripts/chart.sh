#!/usr/bin/env bash
# Checks the Helm chart with each set of values in packaging/chart/ci. If kubeconform is installed, also compares the
# manifests with Kubernetes' schemas, which it downloads. Arguments go to kubeconform instead of our own. So
# `scripts/chart.sh -schema-location DIR` works without internet.
# `scripts/chart.sh update` only copies the schema of the configuration into that of the values.
set -euo pipefail
cd "$(dirname "$0")/../packaging/chart"

# Helm reads only one schema file.
embed='.properties.config.allOf = ($config | map(del(."$schema", .definitions))) | .definitions += $config[0].definitions'
schema() { jq --exit-status --slurpfile config ../clone.schema.json "$1" values.schema.json; }
if [ "${1:-}" = update ]; then
  updated=$(schema "$embed")
  echo "$updated" >values.schema.json
  exit
fi
if ! schema ". == ($embed)" >/dev/null; then
  echo "values.schema.json does not match packaging/clone.schema.json: run scripts/chart.sh update" >&2
  exit 1
fi

if ! command -v helm >/dev/null 2>&1; then
  echo "helm is missing: install it as https://helm.sh/docs/intro/install says" >&2
  exit 1
fi
if [ "$#" -eq 0 ]; then
  # Kubernetes' own schemas do not contain those of the Prometheus Operator.
  others=https://raw.githubusercontent.com/datreeio/CRDs-catalog/main
  set -- -schema-location default -schema-location "$others/{{.Group}}/{{.ResourceKind}}_{{.ResourceAPIVersion}}.json"
fi

for values in ci/*-values.yaml; do
  helm lint --strict --quiet --values "$values" .
  for paused in false true; do
    manifests=$(helm template driftless . --values "$values" --set "paused=$paused")
    echo "$values, paused=$paused: $(grep -c '^kind:' <<<"$manifests") manifests"
    if command -v kubeconform >/dev/null 2>&1; then
      kubeconform -strict -summary "$@" <<<"$manifests"
    fi
  done
done
helm lint --strict --quiet --set existingSecret=own,image.repository=driftless .

# refused VALUE WORD: Helm must refuse the value with an error that has the word.
refused() {
  if answer=$(helm template . --values ci/dynamodb-values.yaml --set "$1" 2>&1) || [[ $answer != *"$2"* ]]; then
    echo "the chart must refuse $1, and name $2" >&2
    exit 1
  fi
  echo "$1: refused"
}
refused config.src.tabel_name=teleport tabel_name
refused podLables.team=access podLables
refused image.digest=latest digest
refused resources.limits.memory=256Mi config.memory
refused 'prometheusRule.enabled=true,prometheusRule.disabled={DrilOld}' DrilOld

# has_memory VALUES SIZE: driftless must get that size as its limit and as its request.
has_memory() {
  sizes=$(helm template . --values ci/dynamodb-values.yaml --set "$1" --show-only templates/tests/check.yaml |
    sed -n 's/^ *memory: //p' | xargs)
  if [ "$sizes" != "$2 $2" ]; then
    echo "with $1, the limit and the request must be $2, but are $sizes" >&2
    exit 1
  fi
  echo "$1: $2"
}
has_memory config.memory=128MiB,resources.limits.memory=256Mi 256Mi
has_memory resources.limits.memory=1.5Gi 1.5Gi
has_memory resources.requests.memory=2048Mi 2048Mi

if ! command -v kubeconform >/dev/null 2>&1; then
  echo "kubeconform is missing, so the manifests were not compared with Kubernetes' schemas"
fi
