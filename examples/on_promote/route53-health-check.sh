#!/bin/sh
# Moves a cluster's name without the API of Route 53, which may be down with us-east-1. Needs `aws` and `jq`.
#
#   on_promote: sh /etc/driftless/route53-health-check.sh us-west-2 s3://example-failover/promoted
#
# Create in advance:
# 1. A bucket in the standby's region, whose policy lets everybody read this one object. Do not create the object.
# 2. An inverted health check on the object's HTTPS address. It is healthy while the object is missing.
# 3. Failover records for the name and for its wildcard, with a TTL of 60 s. PRIMARY leads to the proxies of `src`, and
#    has this health check. SECONDARY leads to those of `dst`. Turn off "evaluate target health" in alias records.
#
# The caller needs s3:PutObject and s3:DeleteObject on the object. Whoever has them can move your cluster's name.
set -eu
[ "$#" -eq 2 ] || { echo "usage: $0 REGION s3://BUCKET/KEY < receipt" >&2; exit 2; }

case $(jq -r .live) in
  dst) echo promoted | aws s3 cp --region "$1" - "$2" ;;
  src) aws s3 rm --region "$1" "$2" ;;
  *) echo "$0: the receipt does not say which side is live" >&2; exit 1 ;;
esac
