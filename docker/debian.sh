#!/bin/sh
# Usage: debian.sh [ARCHIVE [PACKAGE,... [RELEASE]]]
#
# Creates a minimal Debian system with mmdebstrap unless ARCHIVE exists, and prints the archive's path. It requires root.
# The defaults are bin/debian.tar, no additional packages, and bookworm, which the rig's images use.
set -eu
archive=${1:-$(cd "$(dirname "$0")/.." && pwd)/bin/debian.tar}
[ -e "$archive" ] && echo "$archive" && exit
if ! command -v mmdebstrap >/dev/null; then
	install="apt-get -o DPkg::Lock::Timeout=300 install -y -qq --no-install-recommends mmdebstrap"
	echo "to be installed on this machine, which has no mmdebstrap: $($install --simulate | awk '$1 == "Inst" {print $2}' | paste -sd ' ')" >&2
	$install >&2
fi
mkdir -p "$(dirname "$archive")"
unfinished=$(mktemp "$archive.XXXXXX")
trap 'rm -f "$unfinished"' EXIT
mmdebstrap --quiet --variant=minbase ${2:+--include="$2"} --format=tar "${3:-bookworm}" "$unfinished" >&2 # not into a pipe, which would hide a failure
mv "$unfinished" "$archive"
echo "$archive"
