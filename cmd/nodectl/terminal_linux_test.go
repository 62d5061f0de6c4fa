package main

import (
	"fmt"
	"io"
	"os"
	"strings"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/auditcmd"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/clientcmd"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/clustercmd"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/devicecmd"
	"github.com/keycustodian/keycustodian/node/api"
)

// onTerminal returns what a real terminal of this width shows, on stdout and stderr.
func onTerminal(t *testing.T, width uint16, text func(w io.Writer)) string {
	t.Helper()
	must := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	screen, err := os.OpenFile("/dev/ptmx", os.O_RDWR|unix.O_NOCTTY, 0)
	must(err)
	defer screen.Close()
	fd := int(screen.Fd())
	must(unix.IoctlSetPointerInt(fd, unix.TIOCSPTLCK, 0))
	must(unix.IoctlSetWinsize(fd, unix.TIOCSWINSZ, &unix.Winsize{Row: 24, Col: width}))
	number, err := unix.IoctlGetInt(fd, unix.TIOCGPTN)
	must(err)
	terminal, err := os.OpenFile(fmt.Sprint("/dev/pts/", number), os.O_WRONLY|unix.O_NOCTTY, 0)
	must(err)
	go func() {
		defer terminal.Close()
		(&cli.App{Streams: cli.Streams{Out: terminal, Err: terminal}}).Show(nil, text)
	}()
	shown, _ := io.ReadAll(screen) // it ends with EIO
	return strings.ReplaceAll(string(shown), "\r", "")
}

func TestTablesOnATerminalAndInAPipe(t *testing.T) {
	id, key := strings.Repeat("1f", 16), strings.Repeat("2e", 32)
	text := func(w io.Writer) {
		clustercmd.ShowMembers(w, []api.Member{{Name: "node-1", ID: id, Address: "10.0.0.1:7400", Suffrage: "voter", State: "open", Fingerprint: key}})
		fmt.Fprintln(w)
		devicecmd.ShowDevices(w, []api.Device{{Name: "node-1", Kind: "smartcard-hsm", Serial: "DENK0100000", State: "ready", KCV: "0123456789ABCDEF",
			Restored: &api.Restored{Failed: 7}}})
		fmt.Fprintln(w)
		clientcmd.ShowClients(w, []api.Client{{Name: "app", Role: "user", Prefixes: []string{""}, Verbs: []api.Verb{"sign", "list"}, Fingerprint: key}})
		fmt.Fprintln(w)
		auditcmd.ShowRecords(w, []api.AuditRecord{{Seq: 1, At: time.Unix(1e9, 0), Action: "key.delete", Target: "k",
			Actor: key, Node: id, Detail: "after 7200000 ms"}})
	}
	var piped strings.Builder
	(&cli.App{Streams: cli.Streams{Out: &piped}}).Show(nil, text)
	released := "NAME ID ADDRESS SUFFRAGE STATE REACHABLE FINGERPRINT node-1 " + id + " 10.0.0.1:7400 voter open no " + key +
		" NODE KIND SERIAL STATE KCV KEYS FAILED SLOTS DKEK RATE WAITING UNDER-WAY AT-ONCE CAPACITY WEAKNESS" +
		" node-1 smartcard-hsm DENK0100000 ready 0123456789ABCDEF 0 of 0 7 0 put together by the host - - - - - -" +
		" NAME ROLE PREFIXES VERBS FINGERPRINT ADDED-BY RIGHTS-FROM app user * sign,list " + key + " not known not known" +
		" SEQ AT ACTION TARGET ACTOR NODE DETAIL 1 2001-09-09T01:46:40Z key.delete k 2e2e2e2e2e2e 1f1f1f1f1f1f after 7200000 ms"
	if strings.Join(strings.Fields(piped.String()), " ") != released {
		t.Errorf("in a pipe:\n%s", piped.String())
	}
	for _, width := range []uint16{60, 80, 120} {
		shown := onTerminal(t, width, text)
		for line := range strings.Lines(shown) {
			if len(line)-1 > int(width) {
				t.Errorf("wider than %d columns: %s", width, line)
			}
		}
		for _, want := range []string{"ADDRESS", "FAILED", "(all keys)", "after 2 hours", "-o wide"} {
			if !strings.Contains(shown, want) || strings.Contains(shown, "SUFFRAGE") || strings.Contains(shown, "WEAKNESS") {
				t.Fatalf("at %d columns, looking for %q:\n%s", width, want, shown)
			}
		}
	}
}
