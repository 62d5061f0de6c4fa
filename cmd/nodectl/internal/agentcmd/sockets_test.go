package agentcmd

import (
	"io"
	"os"
	"path/filepath"
	"strconv"
	"testing"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
)

func TestSocketsNeedNoRuntimeDirectory(t *testing.T) {
	home, err := os.MkdirTemp("", "h") // the path of a socket must be short
	if err != nil {
		t.Fatal(err)
	}
	defer os.RemoveAll(home)
	getenv := func(name string) string { return map[string]string{"HOME": home}[name] }
	sockets, err := openSockets(&cli.App{Streams: cli.Streams{Err: io.Discard}, Getenv: getenv}, agentOptions{}, false)
	if err != nil {
		t.Fatal(err)
	}
	defer sockets.close()
	dir := filepath.Join(home, ".cache", "keycustodian")
	if info, err := os.Stat(dir); err != nil || info.Mode().Perm() != 0o700 || filepath.Dir(sockets.list[0].path) != dir {
		t.Errorf("the sockets are not in the private directory %s: %v", dir, err)
	}
}

func TestAServiceWithoutSocketsDoesNotUseItsHome(t *testing.T) {
	env := map[string]string{"HOME": t.TempDir(), "SYSTEMD_EXEC_PID": strconv.Itoa(os.Getpid())}
	if dir, err := resolveSocketDir(&cli.App{Getenv: func(name string) string { return env[name] }}, ""); err == nil {
		t.Errorf("the sockets are in %s", dir)
	}
}
