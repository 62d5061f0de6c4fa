package fetchcmd

import (
	"bytes"
	"encoding/binary"
	"path/filepath"
	"strings"
	"testing"

	"golang.org/x/sys/unix"

	"github.com/keycustodian/keycustodian/node/nodetest"
	"github.com/keycustodian/keycustodian/node/operator"
)

// watchLikeAMount watches dir for what a mounted object store refuses: reading or renaming a file that is still open
// for writing. The returned function reports those events, and requires that a temporary file was read and renamed.
func watchLikeAMount(t *testing.T, dir string) (check func()) {
	fd, err := unix.InotifyInit1(unix.IN_NONBLOCK | unix.IN_CLOEXEC)
	if err != nil {
		t.Skip("inotify is unavailable:", err)
	}
	t.Cleanup(func() { unix.Close(fd) })
	const watched = unix.IN_CREATE | unix.IN_CLOSE_WRITE | unix.IN_ACCESS | unix.IN_MOVED_FROM
	if _, err := unix.InotifyAddWatch(fd, dir, watched); err != nil {
		t.Fatal(err)
	}
	return func() {
		t.Helper()
		events := make([]byte, 1<<20)
		n, err := unix.Read(fd, events)
		if err != nil {
			t.Fatal(err)
		}
		writing, read, verified := map[string]bool{}, map[string]bool{}, false
		for events = events[:n]; len(events) > 0; {
			mask := binary.NativeEndian.Uint32(events[4:])
			end := unix.SizeofInotifyEvent + binary.NativeEndian.Uint32(events[12:])
			name := string(bytes.TrimRight(events[unix.SizeofInotifyEvent:end], "\x00"))
			events = events[end:]
			switch {
			case mask == unix.IN_CREATE || mask == unix.IN_CLOSE_WRITE:
				writing[name] = mask == unix.IN_CREATE
			case writing[name]:
				t.Fatalf("%s was read or renamed while it was open for writing", name)
			case mask == unix.IN_ACCESS:
				read[name] = true
			case mask == unix.IN_MOVED_FROM && read[name] && strings.HasSuffix(name, "new"):
				verified = true
			}
		}
		if !verified {
			t.Error("no temporary file was read before it was renamed")
		}
	}
}

func TestBackupsAreClosedBeforeTheyAreVerified(t *testing.T) {
	t.Run("fetcher", func(t *testing.T) {
		inSite(t, 1, func(t *testing.T, s *site) {
			check := watchLikeAMount(t, s.dir)
			s.poll(s.newFetcher())
			check()
		})
	})
	t.Run("operator", func(t *testing.T) {
		inSite(t, 1, func(t *testing.T, s *site) {
			check := watchLikeAMount(t, s.dir)
			_, err := operator.New(s.OperatorConfig(0)).Backup(t.Context(), filepath.Join(s.dir, "a.backup"))
			s.must(err)
			check()
		})
	})
	t.Run("node", func(t *testing.T) {
		dir := t.TempDir()
		check := watchLikeAMount(t, dir)
		options := nodetest.Options{Configure: func(m *nodetest.Member) { m.Config.Backups.Dir = dir }}
		inSiteWith(t, 1, options, func(_ *testing.T, s *site) {
			s.dir = dir
			s.Eventually("the node has written a backup", func() bool { return len(s.files("*.backup")) > 0 })
		})
		check()
	})
}
