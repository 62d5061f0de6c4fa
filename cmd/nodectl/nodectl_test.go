package main

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/daemon"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/settings"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/hints"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
)

// The API has the same codes, verbs and states as the replicated state.
func TestAPISpeaksTheStatesLanguage(t *testing.T) {
	for _, code := range fsm.Codes() {
		if !api.Code(code).Known() {
			t.Errorf("the API has no code %s", code)
		}
	}
	var names []string
	for _, v := range api.Verbs() {
		names = append(names, string(v))
	}
	if !slices.Equal(names, fsm.AllVerbs.Names()) {
		t.Errorf("verbs %v, the state's are %v", names, fsm.AllVerbs.Names())
	}
	for _, code := range api.Codes() {
		if hints.Of(code) == "" {
			t.Errorf("%s has no way out", code)
		}
	}
}

// If a refusal already says what to do, nodectl adds no general hint.
func TestNoGeneralHintBelowTheWayOut(t *testing.T) {
	for _, code := range []api.Code{api.CodeBadRequest, api.CodeWrongState, api.CodeExists} {
		for message, want := range map[string]string{"it is none": hints.Of(code), "it is none: nodectl device list --local shows it": ""} {
			if got := new(cli.App).HintFor(&api.Error{Code: code, Message: message}); got != want {
				t.Errorf("%s, %q: %q", code, message, got)
			}
		}
	}
	if lost := (&api.Error{Code: api.CodeTimeout, Message: "look with nodectl device info"}); new(cli.App).HintFor(lost) == "" {
		t.Error("an unknown outcome goes without its hint")
	}
}

func TestFindMember(t *testing.T) {
	members := []api.Endpoint{{ID: "aaaa11", Name: "node-1"}, {ID: "aaaa22", Name: "node-12"}, {ID: "bbbb33", Name: "other"}}
	for text, want := range map[string]string{
		"node-1": "aaaa11", "node-12": "aaaa22", "aaaa22": "aaaa22", "o": "bbbb33", "bbbb": "bbbb33",
		"b": "", "bbb": "", "aaaa": "", "node": "", "": "", "x": "",
	} {
		if m, err := cli.FindMember(members, text); m.ID != want || (err == nil) != (want != "") {
			t.Errorf("%q: %v, %v", text, m, err)
		}
	}
}

func TestNotify(t *testing.T) {
	path := filepath.Join(t.TempDir(), "n")
	conn, err := net.ListenUnixgram("unixgram", &net.UnixAddr{Name: path, Net: "unixgram"})
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	if err := daemon.Notify(func(string) string { return path }, "READY=1"); err != nil {
		t.Fatal(err)
	}
	buffer := make([]byte, 64)
	if n, err := conn.Read(buffer); err != nil || string(buffer[:n]) != "READY=1" {
		t.Errorf("%q, %v", buffer[:n], err)
	}
	if err := daemon.Notify(func(string) string { return "" }, "READY=1"); err != nil {
		t.Errorf("without systemd: %v", err)
	}
}

// stopped is a node that has ended by itself.
type stopped struct{ idle }

func (*stopped) Err() error { return errors.New("removed from the cluster") }

// cramped is a node that cannot write when it closes.
type cramped struct{ stopped }

func (*cramped) Close(context.Context) error { return fmt.Errorf("write mark: %w", syscall.ENOSPC) }

// A node that ends by itself is a failure, with its reason. A node that is told to end is not.
func TestServeEnds(t *testing.T) {
	cfg := &settings.Config{LogLevel: "info", LogFormat: "text"}
	var log bytes.Buffer
	done := make(chan struct{})
	close(done)
	a := &cli.App{Streams: cli.Streams{Err: &log}, Getenv: func(string) string { return "" }}
	start := daemon.Opener(func(context.Context, *settings.Config, *slog.Logger) (daemon.Daemon, error) {
		return &stopped{idle{done}}, nil
	})
	if err := daemon.Serve(t.Context(), a, cfg, start); err == nil || !strings.Contains(err.Error(), "removed from the cluster") {
		t.Errorf("%v", err)
	}
	start = func(context.Context, *settings.Config, *slog.Logger) (daemon.Daemon, error) {
		return &cramped{stopped{idle{done}}}, nil
	}
	if err := daemon.Serve(t.Context(), a, cfg, start); err == nil || !strings.Contains(err.Error(), "removed from the cluster") ||
		!strings.Contains(a.HintFor(err), "make room") {
		t.Errorf("%v, and the way out is %q", err, a.HintFor(err))
	}
	for code, err := range map[int]error{
		api.ExitFinal:  cli.Hint("a way", fmt.Errorf("node a: %w", &node.RolledBackError{})),
		api.ExitFailed: &node.DamagedLogError{Cause: syscall.EIO}, // the disk may work again
	} {
		start = func(context.Context, *settings.Config, *slog.Logger) (daemon.Daemon, error) { return nil, err }
		if got := daemon.Serve(t.Context(), a, cfg, start); cli.ExitCode(got) != code || !errors.Is(got, err) {
			t.Errorf("%v ends with %d", got, cli.ExitCode(got))
		}
	}
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	start = openIdle
	if err := daemon.Serve(ctx, a, cfg, start); err != nil {
		t.Errorf("told to end: %v", err)
	}
}

func FuzzConfig(f *testing.F) {
	f.Add([]byte("dir: /data\nlisten: \":7400\"\n"))
	f.Add([]byte("a: &a [*a]"))
	f.Add([]byte("peers: &a [*a]\ndir: *a"))
	f.Fuzz(func(t *testing.T, content []byte) {
		c := &settings.Config{}
		values, err := c.Parse(content)
		for name := range values {
			if err == nil && !slices.ContainsFunc(c.Settings(), func(s settings.Setting) bool { return s.Name == name }) {
				t.Errorf("unknown field %q was accepted", name)
			}
		}
	})
}

func FuzzKeyFiles(f *testing.F) {
	private, public, _, err := cli.MakeKey(f.Context(), "alice", nil)
	if err != nil {
		f.Fatal(err)
	}
	f.Add(private)
	f.Add(public)
	f.Fuzz(func(t *testing.T, content []byte) {
		if signer, err := client.ParseKey(content); err == nil && signer == nil {
			t.Error("no key and no error")
		}
		if _, spki, err := cli.ParsePublic(content); err == nil && len(spki) == 0 {
			t.Error("no public key and no error")
		}
	})
}
