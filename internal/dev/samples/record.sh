#!/usr/bin/env bash
# Records a commit as a released version: what its build stores, prints and offers
# goes to testdata/released/COMMIT. Files that already exist there are not changed.
set -euo pipefail
cd "$(dirname "$0")/../../.."
commit=$(git rev-parse --verify --short=7 "${1:?usage: record.sh COMMIT}^{commit}")
into=$PWD/testdata/released/$commit
source=$(mktemp -d)
trap 'rm -rf "$source"' EXIT
git archive "$commit" | tar -x -C "$source"
# An older commit has no program for this, or one that makes fewer samples.
rm -rf "$source/internal/dev/samples"
mkdir -p "$source/internal/dev"
cp -r internal/dev/samples "$source/internal/dev/"
# Releases up to 0.5.0 have other names for two functions that the program calls.
grep -rq '^func SplitPlain(' "$source/dkek" ||
	sed -i 's/dkek\.SplitPlain(/dkek.Split(/; s/\.EncodeText(/.Text(/' "$source/internal/dev/samples/library_formats.go"
cp cmd/nodectl/released_commands_test.go "$source/cmd/nodectl/"
mkdir -p "$into/files"
for list in "$source/testdata/api.txt" "$source/docs/api.txt"; do # its former place
	[ ! -e "$list" ] || cp -n "$list" "$into/"
done
cp -n "$source/node/api/openapi.json" "$into/"
cp -n "$source/fsm/testdata/commands.golden" "$into/files/"
cd "$source"
# The caller's GOFLAGS may name a module file of this checkout, so select the commit's own.
modfile=$source/internal/dev/newest/newest.mod
[ -e "$modfile" ] || modfile=$source/go.mod
# With -trimpath, packages that were compiled in another folder can be reused.
export GOFLAGS="${GOFLAGS:-} -trimpath -modfile=$modfile"
[ -e "$into/commands.txt" ] ||
	go test -vet=off -run '^TestReleasedCommandsAreThere$' ./cmd/nodectl -commands "$into/commands.txt"
go run ./internal/dev/samples "$into"
