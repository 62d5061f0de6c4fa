package agentcmd

import (
	"context"
	"crypto/x509"
	"encoding/pem"
	"io"
	"log/slog"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/cluster/clusterfile/memberstest"
)

func TestOnlyAUsableReplacementOfTheClusterFileIsAdopted(t *testing.T) {
	t.Parallel()
	must := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	dir := t.TempDir()
	path, keyPath := filepath.Join(dir, "cluster.json"), filepath.Join(dir, "key.pem")
	write := func(list api.Cluster) {
		must((&client.ClusterFile{Format: client.ClusterFormat, Cluster: list}).Write(path))
	}
	key, _ := memberstest.NewKey(t)
	der, err := x509.MarshalPKCS8PrivateKey(key)
	must(err)
	must(os.WriteFile(keyPath, pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: der}), 0o600))
	a, b, x := memberstest.Start(t, "a"), memberstest.Start(t, "b"), memberstest.Start(t, "x")
	original := memberstest.SetMembers(3, a)
	write(original)
	env := map[string]string{"NODECTL_CLUSTER": path, "NODECTL_KEY": keyPath}
	app := &cli.App{Streams: cli.Streams{Err: io.Discard}, Getenv: func(name string) string { return env[name] }}
	session, err := app.Connect(t.Context())
	must(err)
	must(os.Remove(keyPath)) // the key must not be loaded again

	var log strings.Builder
	conn, ticks := newConnection(session, slog.New(slog.NewTextHandler(&log, nil))), make(chan time.Time)
	defer conn.close()
	ctx, stop := context.WithCancel(t.Context())
	defer stop()
	var following sync.WaitGroup
	sessions := 0
	following.Go(func() {
		conn.followClusterFile(ctx, ticks, func(ctx context.Context, _ *cli.Session) { sessions++; <-ctx.Done() })
	})
	expect := func(after, members string) {
		t.Helper()
		for range 3 { // a tick is received only when the previous check has finished
			ticks <- time.Time{}
		}
		if got := memberstest.Names(conn.client().Pins().Cluster.Members); got != members {
			t.Errorf("after %s, the agent trusts %q, want %q", after, got, members)
		}
	}

	memberstest.SetMembers(4, a, b)
	_, err = session.Refresh(ctx)
	must(err)
	expect("its own refresh", "a b")
	write(original)
	expect("an older list", "a b")
	must(os.WriteFile(path, []byte("{"), 0o600))
	expect("a damaged file", "a b")
	must(os.Remove(path))
	expect("a missing file", "a b")
	rebuilt := memberstest.SetMembers(1, x)
	rebuilt.ID = strings.Repeat("b", 32)
	write(rebuilt)
	expect("a rebuild", "x")

	stop()
	following.Wait()
	if sessions != 2 || strings.Count(log.String(), "level=WARN") != 1 {
		t.Errorf("%d sessions, want 2, and one warning in:\n%s", sessions, &log)
	}
}
