#!/bin/sh
# rustdoc for scripts/test.sh. It reads the options of the test harness itself, and Cargo does not start it through the
# runner that allows the unstable ones.
RUSTC_BOOTSTRAP=1 exec rustdoc "$@"
