#!/usr/bin/env bash
# Links Google's emulator of Firestore into the fixtures, and installs Google's Python client beside it. Debian does not
# have the emulator. FIRESTORE_EMULATOR_JAR names it, unless it comes from the package google-cloud-cli-firestore-emulator.
#   find     succeeds if the emulator is there
#   install  does nothing if it is not
set -euo pipefail
cd "$(dirname "$0")/.."

jar=${FIRESTORE_EMULATOR_JAR:-/usr/lib/google-cloud-sdk/platform/cloud-firestore-emulator/cloud-firestore-emulator.jar}
folder=${CARGO_TARGET_DIR:-target}/fixtures/firestore
if [ "$1" = find ]; then
  [ -f "$jar" ]
elif [ -f "$jar" ] && [ ! -e "$folder/emulator.jar" ]; then
  python3 -m venv --clear "$folder"
  "$folder/bin/pip" install --quiet --disable-pip-version-check --no-compile --only-binary :all: google-cloud-firestore==2.34.3
  ln -s "$(realpath "$jar")" "$folder/emulator.jar"
fi
