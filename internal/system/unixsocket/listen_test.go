package unixsocket_test

import (
	"io"
	"net"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/internal/system/unixsocket"
)

func TestListen(t *testing.T) {
	path := filepath.Join(t.TempDir(), "s")
	first, err := unixsocket.Listen(path, 0o660)
	if err != nil {
		t.Fatal(err)
	}
	if info, err := os.Stat(path); err != nil || info.Mode().Perm() != 0o660 {
		t.Errorf("mode %v, %v", info.Mode(), err)
	}
	if _, err := unixsocket.Listen(path, 0o600); err == nil || !strings.Contains(err.Error(), "another process is listening") {
		t.Errorf("in the place of one that answers: %v", err)
	}
	first.SetUnlinkOnClose(false) // as a crash leaves it
	first.Close()
	second, err := unixsocket.Listen(path, 0o600)
	if err != nil {
		t.Fatal(err)
	}
	defer second.Close()
	go func() {
		conn, err := second.AcceptUnix()
		if err != nil {
			return
		}
		defer conn.Close()
		peer, err := unixsocket.PeerCredentials(conn)
		if err == nil && peer.UID == os.Geteuid() {
			conn.Write([]byte("known"))
		}
	}()
	if answer := read(t, path); answer != "known" {
		t.Errorf("the peer is not this user: %q", answer)
	}
	file := filepath.Join(t.TempDir(), "file")
	if err := os.WriteFile(file, nil, 0o600); err != nil {
		t.Fatal(err)
	}
	for path, want := range map[string]string{file: "not a socket", "/" + strings.Repeat("x", 120): "longer than"} {
		if _, err := unixsocket.Listen(path, 0o600); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%.20s: %v", path, err)
		}
	}
}

func read(t *testing.T, path string) string {
	t.Helper()
	conn, err := net.Dial("unix", path)
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	answer, err := io.ReadAll(conn)
	if err != nil {
		t.Fatal(err)
	}
	return string(answer)
}

func TestCloseRemovesTheSocket(t *testing.T) {
	t.Chdir(t.TempDir())
	listener, err := unixsocket.Listen("s", 0o600)
	if err != nil {
		t.Fatal(err)
	}
	listener.Close()
	if _, err := os.Lstat("s"); !os.IsNotExist(err) {
		t.Errorf("after Close: %v", err)
	}
}
