package e2e

import (
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"golang.org/x/sys/unix"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
	"github.com/keycustodian/keycustodian/dev/testtier"
)

func TestATerminalAndAPipeGetTheSameWords(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	d := proctest.StartDev(t, realBinary(t), filepath.Join(t.TempDir(), "d"), "--nodes", "1")
	d.Must("key", "create", "k", "--type", "ecdsa-p256")
	d.Must("key", "rule", "set", "k", "--approvals", "1", "--wait")

	// run returns the command's stdout, and ignores its stderr, which has progress lines if the machine is slow.
	run := func(args string, reader, stdout *os.File) string {
		c := exec.Command(d.Program, strings.Fields(args)...)
		c.Env, c.Stdout = append(os.Environ(), d.Env()...), stdout
		if err := c.Start(); err != nil {
			t.Fatal(err)
		}
		stdout.Close()
		defer reader.Close()
		text, _ := io.ReadAll(reader) // a terminal ends with EIO
		if err := c.Wait(); err != nil || len(text) == 0 {
			t.Fatalf("nodectl %s: %v: %q", args, err, text)
		}
		return string(text)
	}
	// words omits what changes between two runs: IDs, times and measurements.
	varying := regexp.MustCompile(`[0-9a-f]{32,}|[0-9][0-9.]*`)
	words := func(text string) string {
		return strings.Join(strings.Fields(varying.ReplaceAllString(text, "N")), " ")
	}

	// Without -o wide, a terminal shortens some of these tables by omitting their empty columns.
	for _, args := range []string{
		"cluster status", "cluster status -o wide", "cluster diagnose -o wide", "cluster members",
		"device list -o wide", "device info", "key show k", "key rule show k", "key list -o wide",
		"client list -o wide", "audit --limit 5", "audit --limit 5 -o wide", "key request k --count 1 --no-wait",
	} {
		// The cluster's state can change between the two runs, so a difference must persist to count.
		var shown, piped string
		for range 3 {
			screen, terminal := proctest.OpenTerminal(t)
			if err := unix.IoctlSetWinsize(int(screen.Fd()), unix.TIOCSWINSZ, &unix.Winsize{Col: 1000}); err != nil {
				t.Fatal(err)
			}
			reader, writer, err := os.Pipe()
			if err != nil {
				t.Fatal(err)
			}
			if shown, piped = run(args, screen, terminal), run(args, reader, writer); words(shown) == words(piped) {
				break
			}
		}
		if words(shown) != words(piped) {
			t.Errorf("nodectl %s prints on a terminal:\n%s\nand in a pipe:\n%s", args, shown, piped)
		}
	}
}
