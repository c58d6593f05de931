#!/usr/bin/env bash
# Runs ruff on Python, mypy on Python outside the tests, and shellcheck on shell scripts. Skips what .lintignore lists.
# It reads no history, so it also works in a shallow clone or an export. `scripts/needs.sh lint` installs the linters.
set -euo pipefail
cd "$(dirname "$0")/.."

target=${CARGO_TARGET_DIR:-target}
PATH=$target/fixtures/lint/bin:$target/fixtures/shellcheck/bin:$PATH
python_version=$(<.python-version)

# All text files that .gitignore does not exclude, whether or not they are committed.
files=$(git -c core.quotePath=false grep --no-index --exclude-standard -lI '' | grep -vxFf .lintignore)

python=()
shell=()
while IFS= read -r file; do
  read -r first_line <"$file" || true
  if [[ $file == *.py || $file == *.pyi || $first_line == '#!'*python* ]]; then
    python+=("$file")
  elif [[ $file == *.sh || $file == *.bash || $first_line =~ ^#!.*[/\ ](ba|da)?sh($|\ ) ]]; then
    shell+=("$file")
  fi
done <<<"$files"

status=0
echo "ruff and mypy: ${#python[@]} files; shellcheck: ${#shell[@]} files"
if [ "${#python[@]}" -gt 0 ]; then
  ruff check --quiet --no-cache --target-version "py${python_version/./}" -- "${python[@]}" || status=1
fi
for file in "${python[@]}"; do
  [[ /$file != */tests/* && $file != crates/testkit/* ]] || continue
  # One file at a time, because two scripts may have the same name. The older modules that it imports have no types.
  mypy --strict --follow-imports=silent --allow-untyped-calls --python-version "$python_version" \
    --cache-dir "$target/mypy" --no-error-summary -- "$file" || status=1
done
if [ "${#shell[@]}" -gt 0 ]; then
  shellcheck --external-sources -- "${shell[@]}" || status=1
fi
exit "$status"
