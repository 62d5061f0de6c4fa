package clustercmd

import (
	"bytes"
	"context"
	"encoding/binary"
	"io"
	"net"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"

	"golang.org/x/sys/unix"

	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/nodetest"
	"github.com/keycustodian/keycustodian/node/operator"
)

// watchLikeAMount watches dir for what a mounted object store refuses: reading or renaming a file that is still open
// for writing. The returned function reports those events, and requires that a temporary file was read and renamed.
func watchLikeAMount(t *testing.T, dir string) (check func()) {
	fd, err := unix.InotifyInit1(unix.IN_NONBLOCK | unix.IN_CLOEXEC)
	if err != nil {
		t.Fatal("inotify is unavailable:", err)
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

// A brokenConn fails its read when shouldFail returns true. It reads in small parts, so that this can happen partway.
type brokenConn struct {
	net.Conn
	shouldFail func() bool
}

func (c brokenConn) Read(p []byte) (int, error) {
	if c.shouldFail() {
		return 0, io.ErrUnexpectedEOF
	}
	return c.Conn.Read(p[:min(len(p), 512)])
}

// A mounted object store cannot truncate the file of a download that has failed.
func TestARepeatedDownloadGetsANewFile(t *testing.T) {
	inSite(t, 3, func(t *testing.T, s *site) {
		for range 30 { // so that the backup fills several TLS records
			s.Client()
		}
		var mu sync.Mutex
		written := map[string]bool{} // the temporary files that have had content
		failOnce := func() bool {
			mu.Lock()
			defer mu.Unlock()
			wasEmpty := len(written) == 0
			for _, path := range s.files(".*.new") {
				if info, err := os.Stat(path); err == nil && info.Size() > 0 {
					written[path] = true
				}
			}
			return wasEmpty && len(written) > 0
		}
		config := s.OperatorConfig(0)
		clientConfig := config.Cluster.Config(config.Signer)
		clientConfig.Dial = func(ctx context.Context, address string) (net.Conn, error) {
			conn, err := s.Network.Host("127.0.3.1").Dial(ctx, address)
			if err != nil {
				return nil, err
			}
			return brokenConn{conn, failOnce}, nil
		}
		var err error
		config.Client, err = client.New(clientConfig)
		s.must(err)
		defer config.Client.Close()

		_, err = operator.New(config).Backup(t.Context(), filepath.Join(s.dir, "a.backup"))
		s.must(err)
		mu.Lock()
		defer mu.Unlock()
		if files := s.files("*"); len(written) != 2 || len(files) != 1 {
			t.Errorf("want two temporary files and only the backup at the end, got %v and %v", written, files)
		}
	})
}
