#!/usr/bin/env bash
# Checks both packages: linters, type checkers, and the suite in tests/ on the installed archives. Arguments go to pytest.
# SDK_BIN may name a directory that has shardd and shardctl. Otherwise they are built.
set -euo pipefail
. "$(dirname "$0")/tools.sh"
cd "$sdk"

python_environment oldest 3.10
python_environment newest 3.15
export SDK_OLDEST_PYTHON=$environments/oldest/bin/python

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT

ruff check .
ruff format --check .
python python/blocking.py --check
(cd python && mypy)
eslint --config node/eslint.config.js
install_packages "$work" # the build runs tsc

if [ -z "${SDK_BIN:-}" ]; then
  export SDK_BIN=$work/bin
  CGO_ENABLED=0 go build -C .. -ldflags=-w -o "$SDK_BIN/" ./cmd/shardd ./cmd/shardctl
fi
# The tests mostly wait, so three processes run them, each with its own cluster.
pytest --quiet --numprocesses 3 --dist worksteal -p no:cacheprovider --basetemp "$work/tests" tests "$@"
[ $# -eq 0 ] || exit 0

# The oldest and the newest Python repeat the tests that depend on the interpreter. They have no grpcio.
repeat_in() {
  "$environments/$1/bin/python" -m pytest --quiet -p no:cacheprovider --basetemp "$work/$1" -k 'not node and not blocks_the_loop' \
    tests/test_{keys,native,python_asyncio,python_forks,python_threads}.py tests/test_secure.py::test_a_token_may_change
}
mkdir "$work/lent"
ln -s "$(python -c 'import google; print(*google.__path__)')" "$work/lent" # see python/newest.txt
repeat_in oldest &
PYTHONPATH=$PYTHONPATH:$work/lent repeat_in newest || status=$?
wait $!
exit "${status:-0}"
