package node_test

import (
	"errors"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

func TestANodeWithoutAUsableLogStaysUpAndDoesNotVote(t *testing.T) {
	testtier.Long(t)
	clustertest.NeedsOwnRaft(t)
	t.Parallel()
	for name, lose := range map[string]func(dir string) error{
		"missing": os.RemoveAll,
		"missing with its mark": func(dir string) error {
			return errors.Join(os.RemoveAll(dir), os.Remove(filepath.Join(dir, "../mark")))
		},
		"damaged": func(dir string) error { return os.WriteFile(filepath.Join(dir, "log.db"), []byte("damaged"), 0o600) },
		"without its snapshot": func(dir string) error {
			paths, _ := filepath.Glob(dir + "/snapshots/*/state.bin")
			return os.Remove(paths[0])
		},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				f := clustertest.Start(t, 3, nodetest.Options{Dir: t.TempDir()})
				m, other, away := f.Members[0], f.Members[1], f.Members[2]
				f.Create(m, "k", hsm.Ed25519)
				clustertest.Must(t, clustertest.TakeSnapshot(m.Node))
				virtualtime.Sleep(5 * time.Second)
				f.CrashAll(m, away)
				clustertest.Must(t, lose(filepath.Join(m.Config.Dir, "raft")))
				m.Start()
				virtualtime.Sleep(time.Minute)

				if clustertest.LocalOf(other.Node).HasQuorum() {
					t.Error("the node has voted")
				}
				if _, err := m.Key(t.Context(), "k"); !errors.Is(err, node.ErrHeld) || m.Err() != nil {
					t.Errorf("a lookup returns %v, and the node has stopped with %v", err, m.Err())
				}
				clustertest.WantCode(t, clustertest.NewBrowser(t, f.Cluster, f.Operators[0].Key).Get(m, "/v1/keys"), api.CodeUnavailable)
				status := clustertest.StatusOnSocket(t.Context(), m.Node).Node
				if status.State != api.StateUnready || status.Cause != api.CauseHeld {
					t.Errorf("the status is %+v", status)
				}
				for _, advice := range []string{"nodectl node replace", "nodectl cluster restore", "Keep its data directory"} {
					if !strings.Contains(status.Missing, advice) {
						t.Errorf("%q is missing from %q", advice, status.Missing)
					}
				}

				away.Start()
				f.Create(f.Leader(), "later", hsm.Ed25519)
				virtualtime.Sleep(15 * time.Second)
				clustertest.Call(f.Cluster, f.Leader(), api.MemberRemove, api.MemberRemoveRequest{Node: m.Name}, new(api.Ack))

				// The node would otherwise trust its old operators for ever.
				f.Eventually("the removed node stops", func() bool { return errors.Is(m.Err(), node.ErrRemoved) })
				m.Close()
				if err := openWithDevice(t, f, m); !errors.Is(err, node.ErrRemoved) || !node.Final(err) {
					t.Errorf("the next start returns %v", err)
				}
			})
		})
	}
}
