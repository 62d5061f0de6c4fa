package api_test

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/internal/replog"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

const evidencePath, logPath, backupPath = "/v1/restore/evidence", "/v1/restore/log", "/v1/restore/backup"

func evidenceOf(t *testing.T, b *clustertest.Browser, m *nodetest.Member) api.Evidence {
	t.Helper()
	return clustertest.Decode[api.Evidence](t, b.Get(m, evidencePath))
}

// stateAt downloads and verifies the backup at path.
func stateAt(t *testing.T, b *clustertest.Browser, m *nodetest.Member, path string) *fsm.View {
	t.Helper()
	reply := b.Get(m, path)
	if reply.Status != http.StatusOK {
		t.Fatalf("%s: %d %s", path, reply.Status, reply.Body)
	}
	return clustertest.ReadBackup(t, reply.Body).Machine.State()
}

func restartHeld(t *testing.T, m *nodetest.Member) {
	t.Helper()
	m.Crash()
	clustertest.Must(t, node.Hold(m.Config))
	m.Start()
}

func TestASurvivorReportsItsWholeLogAndKeepsServing(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.Start(t, 3)
		m, operator := c.Leader(), clustertest.NewBrowser(t, c, c.Operators[0].Key)
		clustertest.MakeKey(t, m, "k")
		virtualtime.Sleep(10 * time.Second)
		if !evidenceOf(t, operator, m).HasLeader {
			t.Error("the leader reports no leader")
		}
		clustertest.WantCode(t, operator.Get(m, backupPath), api.CodeNotFound)

		// This entry reaches the log, but is never applied.
		for _, other := range clustertest.Others(c, m) {
			c.Network.Unplug(other.Host)
		}
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		_, err := clustertest.LocalOf(m.Node).ProposeAsSelf(ctx, &fsm.MemberReport{Node: m.ID(), ReadsTo: fsm.CommandVersion})
		if !errors.Is(err, replog.ErrOutcomeUnknown) {
			t.Fatal(err)
		}
		virtualtime.Sleep(10 * time.Second)

		applied := m.View()
		e, replayed := evidenceOf(t, operator, m), stateAt(t, operator, m, logPath)
		if replayed.Index() <= applied.Index() || replayed.Count(fsm.TableKeys) != 1 || m.View() != applied {
			t.Errorf("replayed to %d; the node had applied %d, and now %d", replayed.Index(), applied.Index(), m.View().Index())
		}
		if e.HasLeader || e.Held || e.Log.Index != replayed.Index() || e.Log.ReplayedTo != e.Log.Index || e.Recorded.Index != applied.Index() {
			t.Errorf("leader %v, held %v, log %+v, recorded %+v", e.HasLeader, e.Held, e.Log, e.Recorded)
		}
		current, _ := applied.ProvenSharing()
		own := e.Sharings[len(e.Sharings)-1]
		sharing, err := dkek.ParseSharing(own.Sharing)
		if err != nil || sharing.Hash() != current.Hash || !own.Readable || own.Proof == nil || own.KCV != e.Device.KCV {
			t.Errorf("the sharing is %+v, and the device %+v: %v", own, e.Device, err)
		}
		clustertest.CheckSignAt(t, m, "k")

		clustertest.WriteFile(m.Config.Memory, clustertest.ShareFileName(own.Epoch, own.Attempt), []byte("damaged"))
		restartHeld(t, m)
		held := evidenceOf(t, operator, m)
		if held.Log != e.Log || stateAt(t, operator, m, logPath).Digest() != replayed.Digest() {
			t.Errorf("the held node's log is %+v, want %+v", held.Log, e.Log)
		}
		if own := held.Sharings[len(held.Sharings)-1]; own.Readable || own.Proof == nil {
			t.Errorf("with a damaged share: %+v", own)
		}
	})
}

func TestOnlyPinnedOperatorsGetEvidence(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.StartWith(t, 3, nodetest.Options{Blank: true, Operators: 3, Approvals: 1})
		m := c.Members[0]
		browser := func(o *nodetest.Operator) *clustertest.Browser { return clustertest.NewBrowser(t, c, o.Key) }
		alice, bob, removed := browser(c.Operators[0]), browser(c.Operators[1]), browser(c.Operators[2])
		others := map[string]*clustertest.Browser{"a removed operator": removed, "a stranger": browser(nodetest.NewOperator("eve"))}
		for _, role := range []api.Who{api.User, api.Auditor} {
			others[string(role)] = clustertest.AddBrowser(t, c, alice, role)
		}
		virtualtime.Sleep(time.Second)
		beforeRemoval := replog.Position{Incarnation: 1, Index: m.View().Index()}
		opened := clustertest.Decode[api.Ceremony](t, alice.Post(m, "/v1/operators/govern",
			api.GovernRequest{Number: 1, Remove: []string{c.Operators[2].Public().Fingerprint().String()}}))
		var id fsm.CeremonyID
		local.DecodeID(id[:], opened.ID)
		clustertest.OnChange(m.Config.Memory, func(name string) error {
			if name == "pins" {
				return errors.New("the disk is full")
			}
			return nil
		})
		c.Approve(id, 1)
		virtualtime.Sleep(time.Second)

		check := func(when string) {
			t.Helper()
			for who, b := range others {
				for _, path := range []string{evidencePath, logPath, backupPath} {
					if code := b.Get(m, path).APIError().Code; code != api.CodeForbidden && code != api.CodeNoQuorum {
						t.Errorf("%s, %s gets %q from %s", when, who, code, path)
					}
				}
			}
			later, err := fsm.ParseSignedChanges(evidenceOf(t, alice, m).Later)
			if err != nil || len(later.Governs) == 0 || stateAt(t, alice, m, logPath).Count(fsm.TableGoverns) != 2 {
				t.Errorf("%s, the evidence does not show the removal: %v", when, err)
			}
			post := planPost([]byte(when))
			clustertest.Decode[api.PostedPlan](t, alice.Post(m, "/v1/plans", post))
			clustertest.Decode[api.PostedPlan](t, bob.Get(m, "/v1/plan?id="+post.ID))
			if others["a stranger"].Get(m, "/v1/plans").Status == http.StatusOK {
				t.Errorf("%s, a stranger lists the plans", when)
			}
		}
		check("before the removal is pinned")
		clustertest.OnChange(m.Config.Memory, nil)
		clustertest.PinsOf(m.Node).Sync(m.View())

		c.CrashAll()
		clustertest.ForgetCommits(m)
		m.Start()
		check("without a state")
		clustertest.WantCode(t, removed.Get(m, "/v1/plans"), api.CodeNoQuorum)

		m.Crash()
		clustertest.LogOf(m.Config.Memory).Mark.Advance(beforeRemoval)
		m.Start()
		if _, isListed := m.View().Operator(c.Operators[2].Public().Fingerprint()); !isListed {
			t.Fatal("the state is not stale")
		}
		check("with a stale state")

		restartHeld(t, m)
		check("while held")
		clustertest.WantCode(t, removed.Get(m, "/v1/plans"), api.CodeForbidden)
		clustertest.WantCode(t, removed.Get(m, "/v1/status"), api.CodeForbidden)
	})
}

func TestAHeldNodeServesOnlyARestore(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.Start(t, 1)
		m, operator := c.Members[0], clustertest.NewBrowser(t, c, c.Operators[0].Key)
		clustertest.MakeKey(t, m, "k")
		token := c.Token()
		if err := node.Hold(m.Config); !errors.Is(err, node.ErrInUse) {
			t.Errorf("holding a running node: %v", err)
		}
		restartHeld(t, m)
		virtualtime.Sleep(time.Minute)

		status := clustertest.Decode[api.Status](t, operator.Get(m, "/v1/status"))
		if status.Node.State != api.StateUnready || status.Node.Cause != api.CauseHeld || status.Leader != "" {
			t.Errorf("the status is %+v", status.Node)
		}
		for _, route := range api.Routes() {
			subject, _, _ := strings.Cut(route.Name, ".")
			switch subject {
			case "health", "openapi", "plan", "restore":
				continue
			}
			if route.May(api.Operator) && route.Name != api.ClusterStatus || route.Name == api.ClusterSuccessions {
				clustertest.WantCode(t, operator.Send(m, route.Method, route.Path, clustertest.NewRequestID(), nil), api.CodeUnavailable)
			}
		}
		if _, err := m.Key(t.Context(), "k"); !errors.Is(err, node.ErrHeld) {
			t.Errorf("looking up a key: %v", err)
		}
		if err := m.Node.Join(t.Context(), token); !errors.Is(err, local.ErrHasCluster) {
			t.Errorf("joining: %v", err)
		}

		m.Close()
		clustertest.Must(t, node.ReleaseHold(m.Config))
		m.Start()
		c.Eventually("the node is ready", func() bool { return m.Ready() == nil })
		clustertest.CheckSignAt(t, m, "k")
	})
}

func TestAHeldNodeNeedsNoLog(t *testing.T) {
	clustertest.NeedsOwnRaft(t)
	for name, lose := range map[string]func(dir string) error{
		"missing": os.RemoveAll,
		"damaged": func(dir string) error { return os.WriteFile(filepath.Join(dir, "log.db"), []byte("damaged"), 0o600) },
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			synctest.Test(t, func(t *testing.T) {
				c := nodetest.StartWith(t, 1, nodetest.Options{Dir: t.TempDir(), Operators: 2, Approvals: 1})
				m, operator := c.Members[0], clustertest.NewBrowser(t, c, c.Operators[0].Key)
				clustertest.MakeKey(t, m, "k")
				c.Approve(clustertest.OpenStricterRule(c, "k", 1, c.Operators[0]), 1)
				virtualtime.Sleep(2 * time.Minute)
				before := evidenceOf(t, operator, m)
				m.Close()
				clustertest.Must(t, lose(filepath.Join(m.Config.Dir, "raft")))
				m.Start()
				e := evidenceOf(t, operator, m)
				if !e.Held || e.Log.HasState || e.Log.Error == "" || e.Recorded.Index != before.Log.Index {
					t.Errorf("the log is %+v, and was %+v; recorded is %+v", e.Log, before.Log, e.Recorded)
				}
				if len(before.Rules) != 0 || len(e.Rules) != 1 || e.Device.KCV != before.Device.KCV {
					t.Errorf("%d rules, and with the log %d; the device is %+v", len(e.Rules), len(before.Rules), e.Device)
				}
				clustertest.WantCode(t, operator.Get(m, logPath), api.CodeNotFound)
				if e.BackupError != "" || stateAt(t, operator, m, backupPath).Rule("k") == nil {
					t.Errorf("%s is not the newest backup: %s", e.BackupFile, e.BackupError)
				}

				clustertest.Must(t, os.WriteFile(filepath.Join(m.Config.Dir, "backups", e.BackupFile), nil, 0o600))
				if evidenceOf(t, operator, m).BackupError == "" {
					t.Error("the damaged backup is not reported")
				}
			})
		})
	}
}

func TestOnlyAMemberCanBeHeld(t *testing.T) {
	t.Parallel()
	mistyped := filepath.Join(t.TempDir(), "mistyped")
	for _, config := range []node.Config{{Dir: mistyped}, {Memory: new(node.Memory)}} {
		if err := node.Hold(config); !errors.Is(err, os.ErrNotExist) {
			t.Errorf("%+v: %v", config.Dir, err)
		}
	}
	if _, err := os.Stat(mistyped); err == nil {
		t.Error("the directory was created")
	}
}

func TestEvidenceIsAudited(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := clustertest.Start(t, 1, nodetest.Options{})
		m, operator := f.Members[0], clustertest.NewBrowser(t, f.Cluster, f.Operators[0].Key)
		sink := withSink(f, m)
		download := func() (record string) {
			return fmt.Sprintf("backup.fetch %d %s ok", stateAt(t, operator, m, logPath).Index(), f.Operators[0].Public().Name)
		}
		clustertest.Must(t, proposeAudit(f, true))
		mend := sink.fail()
		record := download()
		mend()
		f.Eventually("the record arrives late", func() bool { return sink.has(record) })

		clustertest.MakeKey(t, m, "k")
		restartHeld(t, m)
		if !sink.has(download()) {
			t.Error("the download from the held node has no record")
		}

		m.Close()
		clustertest.Must(t, node.ReleaseHold(m.Config))
		m.Config.AuditSinks = nil
		m.Start()
		clustertest.WantCode(t, operator.Get(m, logPath), api.CodeUnavailable)
		restartHeld(t, m)
		download()
	})
}

func TestANodeOnAHostsLogCannotBeHeld(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.StartWith(t, 1, nodetest.Options{Blank: true, Hosted: true})
		m := c.Members[0]
		m.Close()
		if node.Hold(m.Config) == nil {
			t.Error("the node was held")
		}
	})
}
