#!/bin/sh
# Points a cluster's name and its wildcard to the proxies of the live side. Needs `aws` and `jq`.
#
#   on_promote: sh /etc/driftless/route53-records.sh Z0123456789 teleport.example.com lb-a.example.net lb-b.example.net
#
# Both records must be CNAMEs already, or absent. The caller needs route53:ChangeResourceRecordSets on the zone.
# The API of Route 53 runs in us-east-1. To survive the loss of that region, use route53-health-check.sh.
set -eu
[ "$#" -eq 4 ] || { echo "usage: $0 ZONE_ID NAME SRC_PROXIES DST_PROXIES < receipt" >&2; exit 2; }

case $(jq -r .live) in
  src) target=$3 ;;
  dst) target=$4 ;;
  *) echo "$0: the receipt does not say which side is live" >&2; exit 1 ;;
esac
# One batch changes both records, or neither.
batch=$(jq -cn --arg name "$2" --arg target "$target" '{Changes: [($name, "*." + $name) | {
  Action: "UPSERT",
  ResourceRecordSet: {Name: ., Type: "CNAME", TTL: 60, ResourceRecords: [{Value: $target}]}
}]}')
aws route53 change-resource-record-sets --hosted-zone-id "$1" --change-batch "$batch"
