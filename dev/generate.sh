#!/usr/bin/env bash
# Rewrites the generated files, for "make generate". By default it rewrites those that require only Go.
#
#   TEST=TestName  also runs that slow test, which writes the table of devices or output that the manual shows
#   TEST=all       also runs all tests that may do so
#   COUNT=3        repeats a test of the manual, and fails if the runs disagree
#
# Most generators are tests, which write their files when they run with -update. They are selected by name, because
# other tests use that flag to record the responses of other programs. Released encodings have no generator.
set -euo pipefail
cd "$(dirname "$0")/.."

# update PACKAGE TEST... runs the tests with -update. dev/testpage fails a generator that no call names.
update() {
	local package=$1 IFS='|'
	shift
	go test -vet=off "$package" -run "^($*)\$" -update
}

# update_slow TAGS FILE... runs those tests of the files that TEST selects. The files must be in one package.
update_slow() {
	local tags=$1 names
	shift
	names=$(select_tests "$@")
	[ -z "$names" ] || go test -vet=off -tags="$tags" -timeout=60m -count="${COUNT:-1}" \
		"./$(dirname "$1")" -run "^($names)\$" -update
}

# select_tests FILE... prints the tests of the files that TEST selects, separated by "|".
select_tests() {
	sed -n 's/^func \(Test[A-Za-z0-9_]*\)(t .*/\1/p' "$@" | awk -v test="$TEST" 'test == "all" || $0 == test' |
		paste -s -d '|' -
}

devices=hsm/devices_token_test.go
pages=(cmd/nodectl/e2e/*_test.go)
if [ -n "${TEST:-}" ] && [ -z "$(select_tests "$devices" "${pages[@]}")" ]; then
	echo "TEST=$TEST: must be all, or the name of a test in $devices or cmd/nodectl/e2e" >&2
	exit 2
fi

# This package comes first, because the others embed openapi.json and compile node/client/routes_gen.go.
update ./node/api TestDocumentEqualsRoutes TestClientMethodsAreGenerated
update ./node/cluster/hints TestReferenceOfErrors
update ./cmd/nodectl/internal/settings TestReferenceOfSettings
update ./node/internal/integration/api TestAClusterOverHTTP
update ./dev/repotest TestAPIIsAsNoted TestReferenceOfLimits
go run ./dev/performance

[ -n "${TEST:-}" ] || exit 0

export KEYCUSTODIAN_TESTS=${KEYCUSTODIAN_TESTS:-all}
update_slow pkcs11 "$devices"
update_slow '' $(grep -L '^//go:build pkcs11' "${pages[@]}")
update_slow pkcs11 $(grep -l '^//go:build pkcs11' "${pages[@]}")
