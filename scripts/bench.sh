#!/usr/bin/env bash
# Runs benchmarks, and names the machine, because a figure means nothing without it.
#   own                         the engine alone, the delay from commit to visible, and the journal beside the bare disk
#   journal                     the journal alone
#   peers                       driftless beside other programs, with each backend
#   postgresql, etcd, dynamodb  the same with one backend
set -euo pipefail
cd "$(dirname "$0")/.."

# With this feature, servers run with their usual settings, not with those for short tests.
bench() { for name; do cargo bench --locked --features prove --bench "$name"; done; }

echo "machine: $(nproc) cores, $(sed -n 's/^model name[^:]*: //p' /proc/cpuinfo | head -n 1), load $(cut -d' ' -f1 /proc/loadavg)"
case "${1:-}" in
  own) bench pipeline delay journal ;;
  journal) bench journal ;;
  peers) bench peers etcd dynamodb ;;
  postgresql) bench peers ;;
  etcd) bench etcd ;;
  dynamodb) bench dynamodb ;;
  *) echo "usage: bench.sh own|journal|peers|postgresql|etcd|dynamodb" >&2; exit 2 ;;
esac
