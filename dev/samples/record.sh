#!/usr/bin/env bash
# Records a commit as a released version: what its build stores and its user docs show
# goes to testdata/released/COMMIT. Files that already exist there are not changed.
set -euo pipefail
cd "$(dirname "$0")/../.."
commit=$(git rev-parse --verify --short=7 "${1:?usage: record.sh COMMIT}^{commit}")
into=$PWD/testdata/released/$commit
source=$(mktemp -d)
trap 'rm -rf "$source"' EXIT
git archive "$commit" | tar -x -C "$source"
# The commit's own program may make fewer samples than this one.
rm -rf "$source/dev/samples"
mkdir -p "$source/dev"
cp -r dev/samples "$source/dev/"
cp cmd/nodectl/released_names_test.go "$source/cmd/nodectl/"
mkdir -p "$into/files"
cp -n "$source/testdata/api.txt" "$into/"
cp -n "$source/fsm/testdata/commands.golden" "$into/files/"
cd "$source"
# The caller's GOFLAGS may name a module file of this checkout, so select the commit's own.
modfile=$source/dev/newest/newest.mod
# With -trimpath, packages that were compiled in another folder can be reused.
export GOFLAGS="${GOFLAGS:-} -trimpath -modfile=$modfile"
go run ./dev/samples "$into"
