package api_test

import (
	"crypto"
	"errors"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/internal/keys"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

func signAs(t *testing.T, m *nodetest.Member, caller local.Caller) error {
	use := keys.Operation{Key: "k", Verb: fsm.Sign, Input: clustertest.Digest[:], Hash: crypto.SHA256}
	_, err := clustertest.UseAs(t.Context(), m.Node, caller, use)
	return err
}

func removeClient(f *clustertest.Fixture, client local.Caller) {
	removal := &fsm.ClientRemove{Fingerprint: client.Fingerprint}
	clustertest.Must(f.T, f.Leader().ProposeAs(f.T.Context(), f.Operators[0].Public().Fingerprint(), removal))
}

func TestANodeThatStartsAloneServesNoRemovedClient(t *testing.T) {
	t.Parallel()
	for name, hasMark := range map[string]bool{"it has recorded the removal": true, "its mark is behind": false} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				f := clustertest.Start(t, 3, nodetest.Options{})
				m := f.Leader()
				f.Create(m, "k", hsm.ECDSAP256)
				removed := clustertest.AddUser(f, "removed", []string{"k"}, fsm.Sign)
				clustertest.Must(t, signAs(t, m, removed))
				clustertest.Must(t, clustertest.TakeSnapshot(m.Node))
				removeClient(f, removed)
				f.CrashAll()
				if !hasMark {
					clustertest.ForgetCommits(m)
				}

				m.Start()
				virtualtime.Sleep(10 * time.Second)
				if _, isKnown := m.View().Client(removed.Fingerprint); isKnown && hasMark {
					t.Error("the node has not applied the removal again")
				}
				if err := signAs(t, m, removed); !errors.Is(err, node.ErrNoLeader) {
					t.Errorf("the removed client's signature: %v", err)
				}
				status := clustertest.StatusOnSocket(t.Context(), m.Node)
				if keys := status.Availability; keys != nil && keys.Working > 0 {
					t.Errorf("the status reports %+v", keys)
				}
				if got := strings.Join(status.Warnings, "\n"); !strings.Contains(got, "this node serves no key") {
					t.Errorf("the status warns:\n%s", got)
				}
			})
		})
	}
}

func TestASingleNodeServesItsKeysOnAFullDisk(t *testing.T) {
	t.Parallel()
	clustertest.NeedsOwnRaft(t)
	synctest.Test(t, func(t *testing.T) {
		f := clustertest.Start(t, 1, nodetest.Options{Policy: fsm.Policy{StaleFor: time.Minute.Milliseconds()}})
		m := f.Members[0]
		m.Close()
		fill := onTightDisk(m.Config.Memory)
		m.Start()
		f.AwaitDevice(m)
		f.Create(m, "k", hsm.ECDSAP256)
		app := clustertest.AddUser(f, "app", []string{"k"}, fsm.Sign)
		removed := clustertest.AddUser(f, "removed", []string{"k"}, fsm.Sign)
		removeClient(f, removed)
		change := func() error {
			return clustertest.ErrOf(m.Client().KeyLabels(t.Context(), api.KeyLabelsRequest{Key: "k", Labels: map[string]string{"colour": "green"}}))
		}
		check := func(when string) {
			t.Helper()
			if err := signAs(t, m, app); err != nil {
				t.Errorf("%s, the client cannot sign: %v", when, err)
			}
			if err := signAs(t, m, removed); err == nil || errors.Is(err, node.ErrNoLeader) {
				t.Errorf("%s, the removed client's signature: %v", when, err)
			}
			var refusal *api.Error
			if !errors.As(clustertest.APIOf(m.Node).ToAPIError(change()), &refusal) || !strings.Contains(refusal.Hint, "free disk space") {
				t.Errorf("%s, a change: %+v", when, refusal)
			}
			status := clustertest.StatusOnSocket(t.Context(), m.Node)
			if keys := status.Availability; keys.Working != 1 || !keys.Until.IsZero() {
				t.Errorf("%s, the status reports %+v", when, keys)
			}
			if warnings := strings.Join(status.Warnings, "\n"); strings.Contains(warnings, "no quorum") {
				t.Errorf("%s, the status warns: %s", when, warnings)
			}
		}

		fill(true)
		if change() == nil {
			t.Fatal("the disk is not full")
		}
		virtualtime.Sleep(3 * time.Minute)
		check("after stale-for")

		m.Crash()
		clustertest.ForgetCommits(m)
		m.Start()
		check("after a restart")
		virtualtime.Sleep(3 * time.Minute)
		check("long after the restart")

		fill(false)
		f.Eventually("it accepts changes again", func() bool { return change() == nil })
	})
}
