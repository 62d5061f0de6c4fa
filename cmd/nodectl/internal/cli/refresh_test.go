package cli

import (
	"context"
	"crypto"
	"errors"
	"io"
	"log/slog"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/cluster/clusterfile"
	"github.com/keycustodian/keycustodian/node/cluster/clusterfile/memberstest"
	"github.com/keycustodian/keycustodian/node/operator/trust"
)

// sharedFile is a cluster file with a, b and c, which "operator" and "client" both use.
type sharedFile struct {
	t             *testing.T
	path          string
	keys          *keyCache
	a, b, c, x, y *memberstest.Node
}

func newSharedFile(t *testing.T) *sharedFile {
	t.Parallel()
	operator, public := memberstest.NewKey(t)
	other, _ := memberstest.NewKey(t)
	keys := &keyCache{loaded: map[string]crypto.Signer{"operator": operator, "client": other}}
	node := func(name string) *memberstest.Node { return memberstest.Start(t, name) }
	f := &sharedFile{t, filepath.Join(t.TempDir(), "cluster.json"), keys, node("a"), node("b"), node("c"), node("x"), node("y")}
	file := client.ClusterFile{
		Format: client.ClusterFormat, Cluster: memberstest.SetMembers(3, f.a, f.b, f.c),
		Operators: &api.OperatorSet{Operators: []api.OperatorKey{{Public: public}}},
	}
	f.must(file.Write(f.path))
	return f
}

func (f *sharedFile) must(err error) {
	f.t.Helper()
	if err != nil {
		f.t.Fatal(err)
	}
}

func (f *sharedFile) session(who string) *Session {
	a := &App{Streams: Streams{Err: io.Discard}, Getenv: func(string) string { return "" }, clusterFlag: f.path, Key: who, keys: f.keys}
	s, err := a.Connect(f.t.Context())
	f.must(err)
	f.t.Cleanup(s.Close)
	return s
}

// command runs a command when the file is old, and checks the members that it has afterwards.
func (f *sharedFile) command(who, want string) {
	f.t.Helper()
	f.must(os.Chtimes(f.path, time.Time{}, time.Now().Add(-time.Hour)))
	s := f.session(who)
	f.must(s.Call(f.t.Context(), api.WhoAmI, nil, nil))
	s.RefreshAndClose(f.t.Context())
	if got := memberstest.Names(f.session(who).Members()); got != want {
		f.t.Fatalf("after a command of the %s the file has %q, want %q", who, got, want)
	}
}

func TestAClientFollowsAndTheOperatorKeepsTheGuard(t *testing.T) {
	f := newSharedFile(t)
	memberstest.SetMembers(5, f.b, f.c, f.x)
	f.command("client", "b c x")

	memberstest.SetMembers(7, f.c, f.x, f.y)
	agent := f.session("client")
	list, err := agent.Refresh(t.Context())
	f.must(errors.Join(err, agent.TrustStore().Save(t.Context(), list)))
	f.command("operator", "c x y")

	for _, who := range []string{"operator", "client"} { // the client may have become an operator
		if err := f.session(who).TrustStore().Refresh(t.Context()); !errors.Is(err, trust.ErrMemberGone) {
			t.Errorf("the %s could sign: %v", who, err)
		}
	}
	f.must(os.WriteFile(f.path+".pending", []byte("{"), 0o600))
	if err := f.session("operator").TrustStore().Refresh(t.Context()); err == nil {
		t.Error("a damaged file ends the guard")
	}
	s := f.session("operator")
	s.TrustStore().TrustRemovals = true
	f.must(s.TrustStore().Refresh(t.Context()))
	f.must(f.session("operator").TrustStore().Refresh(t.Context()))
	if got := memberstest.Names(s.TrustStore().UnacceptedMembers()); got != "x y" {
		t.Errorf("the members that are not accepted are %q", got)
	}
}

func TestMembersThatOneNodeNamedToAnOperatorConfirmNothing(t *testing.T) {
	f := newSharedFile(t)
	memberstest.SetMembers(5, f.a, f.b, f.c, f.x, f.y)
	memberstest.Stop(f.b, f.c)
	f.command("operator", "a b c x y")
	memberstest.SetMembers(7, f.a, f.x, f.y)
	f.command("client", "a b c x y")
}

func TestALongSessionKeepsOperatorsThatWerePinnedMeanwhile(t *testing.T) {
	f := newSharedFile(t)
	long, later := f.session("operator"), f.session("operator")
	later.File.Operators.Number = 2
	f.must(later.File.Write(f.path))
	memberstest.SetMembers(4, f.a, f.b, f.c, f.x)
	f.must(long.TrustStore().Refresh(t.Context()))
	if file := f.session("operator").File; file.Operators.Number != 2 || len(file.Cluster.Members) != 4 {
		t.Errorf("the file has set %d and %d members", file.Operators.Number, len(file.Cluster.Members))
	}
}

func TestAnInterruptedCommandDoesNotWaitForTheRefresh(t *testing.T) {
	f := newSharedFile(t)
	defer clusterfile.Lock(f.path)() // holds the refresh up
	memberstest.SetMembers(5, f.a, f.b, f.x)
	s := f.session("client")
	ctx, interrupt := context.WithCancel(t.Context())
	f.must(s.Call(ctx, api.WhoAmI, nil, nil))
	interrupt()
	s.RefreshAndClose(ctx)
	if got := memberstest.Names(f.session("operator").Members()); got != "a b c" {
		t.Errorf("it waited until the file had %q", got)
	}
}

// blockSaving makes every refresh of the file fail, also for root, until the result is called.
func (f *sharedFile) blockSaving() func() {
	f.must(os.Mkdir(f.path+".pending", 0o700))
	return func() { f.must(os.Remove(f.path + ".pending")) }
}

func TestMembersThatWereNotSavedAreNotCalledNew(t *testing.T) {
	f := newSharedFile(t)
	var said strings.Builder
	s := f.session("client")
	s.App.Err = &said
	f.blockSaving()
	memberstest.SetMembers(5, f.a, f.b, f.x)
	f.must(s.Call(t.Context(), api.WhoAmI, nil, nil))
	s.RefreshAndClose(t.Context())
	if got := said.String(); strings.Contains(got, "new member in") || !strings.Contains(got, "its directory is writable") {
		t.Error(got)
	}
}

func TestALongSessionWarnsOnceAndSavesLater(t *testing.T) {
	f := newSharedFile(t)
	var logged strings.Builder
	var running sync.WaitGroup
	s, ticks := f.session("client"), make(chan time.Time)
	tick := func() {
		for range 3 { // a tick is taken when the work of the one before is done
			ticks <- time.Time{}
		}
	}
	ctx, stop := context.WithCancel(t.Context())
	defer stop()
	running.Go(func() { s.RefreshLoop(ctx, ticks, slog.New(slog.NewTextHandler(&logged, nil))) })
	tick()
	unblock := f.blockSaving()
	memberstest.SetMembers(5, f.a, f.b, f.x)
	_, err := s.Refresh(ctx)
	f.must(err)
	tick()
	unblock()
	tick()
	stop()
	running.Wait()
	if got := memberstest.Names(f.session("operator").Members()); got != "a b x" ||
		strings.Count(logged.String(), "level=WARN") != 1 {
		t.Errorf("the file has %q, and the log:\n%s", got, &logged)
	}
}
