package agentcmd

import (
	"errors"
	"os"
	"os/user"
	"strconv"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
)

func TestClosedFolderIsFound(t *testing.T) {
	t.Chdir(t.TempDir())
	if err := errors.Join(os.MkdirAll("home/bin", 0o700), os.Chmod("home/bin", 0o755), os.Chown("home", -1, os.Getgid()),
		os.Symlink("home/bin", "link")); err != nil {
		t.Fatal(err)
	}
	for _, c := range []struct {
		mode  os.FileMode
		group int
		want  string
	}{{0o700, os.Getgid(), "home"}, {0o750, os.Getgid(), ""}, {0o750, noGroup, "home"}, {0o711, noGroup, ""}} {
		if err := os.Chmod("home", c.mode); err != nil {
			t.Fatal(err)
		}
		for _, path := range []string{"home/bin", "link"} {
			if got := findInaccessible(path, c.group); got != c.want {
				t.Errorf("%s with %+v: %q", path, c, got)
			}
		}
	}
}

func TestSocketsOutOfReachAreNamed(t *testing.T) {
	t.Chdir(t.TempDir())
	group, err := user.LookupGroupId(strconv.Itoa(os.Getgid()))
	if err = errors.Join(err, os.Mkdir("home", 0o700)); err != nil {
		t.Fatal(err)
	}
	var said strings.Builder
	a, o := &cli.App{Streams: cli.Streams{Err: &said}}, agentOptions{group: group.Name}
	var first, second agentSockets
	defer first.close()
	if err := first.open(a, "home/run", o); err != nil || !strings.Contains(said.String(), "no permission to enter home,") {
		t.Errorf("says %q: %v", &said, err)
	}
	if err := second.open(a, "home/run", o); !strings.Contains(hints.ForError(err), "--env --dir home/run;") {
		t.Errorf("a second agent: %v", err)
	}
}
