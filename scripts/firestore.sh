#!/usr/bin/env bash
# Prints the path of Google's emulator of Firestore, or fails if it is not there. Debian does not have the emulator.
# FIRESTORE_EMULATOR_JAR names it, unless it comes from the package google-cloud-cli-firestore-emulator.
set -euo pipefail
cd "$(dirname "$0")/.."

jar=${FIRESTORE_EMULATOR_JAR:-/usr/lib/google-cloud-sdk/platform/cloud-firestore-emulator/cloud-firestore-emulator.jar}
[ -f "$jar" ] && realpath "$jar"
