package clients

import (
	"os"
	"path/filepath"
	"testing"
)

// privateApt starts a script whose $0 is a Debian release. It defines the function own, which runs apt-get for that
// release with its configuration, lists and cache in the current directory. The archive is the one that this machine's
// apt uses, and $kind is deb or deb-src.
const privateApt = `set -eu
archive=$(apt-get indextargets --format '$(REPO_URI)' 'Created-By: Packages' 'Label: Debian' | head -n 1)
mkdir -p etc/sources.list.d etc/preferences.d state/lists/partial cache/archives/partial
echo "$kind [signed-by=/usr/share/keyrings/debian-archive-keyring.gpg] $archive $0 main" > etc/sources.list
touch state/status
own() {
	apt-get -qq -o APT::Sandbox::User=root -o Dir::Etc="$PWD/etc" -o Dir::State="$PWD/state" \
		-o Dir::State::status="$PWD/state/status" -o Dir::Cache="$PWD/cache" "$@"
}
own update
`

// debian returns a directory with packages of a Debian release and everything that they need.
func debian(t *testing.T, release string, packages ...string) string {
	t.Helper()
	dir := shortDir(t)
	script := privateApt + `mkdir -p root/usr/bin root/usr/sbin root/usr/lib root/usr/lib64
for folder in bin sbin lib lib64; do ln -s usr/$folder root/$folder; done
own install --yes --no-install-recommends --download-only "$@"
for package in cache/archives/*.deb; do dpkg -x "$package" root; done`
	run(t, dir, append(os.Environ(), "kind=deb"), "sh", append([]string{"-c", script, release}, packages...)...)
	return filepath.Join(dir, "root")
}

// debianSource returns a directory with the upstream source of a package in a Debian release, without Debian's patches.
func debianSource(t *testing.T, release, name string) string {
	t.Helper()
	dir := t.TempDir()
	script := privateApt + `own source --download-only "$1"
mkdir source
tar -x -f "$1"_*.orig.tar.?z -C source --strip-components 1`
	run(t, dir, append(os.Environ(), "kind=deb-src"), "sh", "-c", script, release, name)
	return filepath.Join(dir, "source")
}
