package operator_test

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/hashicorp/raft"

	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/internal/hostlog"
	"github.com/keycustodian/keycustodian/node/nodetest"
	"github.com/keycustodian/keycustodian/node/operator"
)

func withHostedRestore(t *testing.T, test func(*testing.T, *restoring)) {
	withRestoreOn(t, nodetest.Options{Hosted: true}, test)
}

// A hostBackup is a snapshot of the host program.
type hostBackup struct {
	meta    *raft.SnapshotMeta
	content []byte
}

func (s *restoring) backUpHost() hostBackup {
	s.lead(s.nodes[0])
	future := s.nodes[0].Embedder.Raft.Snapshot()
	must(s.T, future.Error())
	meta, snapshot, err := future.Open()
	must(s.T, err)
	content, err := io.ReadAll(snapshot)
	must(s.T, err)
	return hostBackup{meta, content}
}

func (s *restoring) restoreHost(backup hostBackup) {
	s.lead(s.nodes[0])
	must(s.T, s.nodes[0].Embedder.Raft.Restore(backup.meta, bytes.NewReader(backup.content), time.Minute))
	virtualtime.Sleep(15 * time.Second)
}

// loseServers destroys all servers, and prepares new ones with an empty log.
func (s *restoring) loseServers() {
	for _, m := range s.nodes {
		s.request.Lost = append(s.request.Lost, m.Name)
	}
	s.CrashAll(s.nodes...)
	s.withNodes()
	s.request.Nodes = s.setup.Nodes
}

// requireTwoCopies changes the policy, and so creates the second operator set.
func (s *restoring) requireTwoCopies() {
	before, err := s.as(0).Client().PolicyShow(s.T.Context())
	must(s.T, err)
	policy := &operator.PolicyChange{Before: before, After: before, ApprovalsBefore: 2, ApprovalsAfter: 2}
	policy.After.Copies = 2
	s.apply([]operator.Change{policy})
}

func TestAnAbsentMemberPinsTheOperatorsOfAHostedRestore(t *testing.T) {
	withHostedRestore(t, func(t *testing.T, s *restoring) {
		backup, all, absent := s.backUpHost(), s.nodes, s.nodes[2]
		absent.Crash()
		s.nodes = all[:2]
		s.requireTwoCopies()
		s.restoreHost(backup)
		s.request.AcceptLoss = true
		s.inTurn(s.restoreOnce)

		s.nodes = all
		absent.Start()
		s.Eventually("it has pinned the new set", func() bool { return clustertest.Pinned(absent.Node).Number == 2 })
		virtualtime.Sleep(15 * time.Second)
		s.checkRestored()
	})
}

func TestAHostedRestoreGivesUpASilentMemberOnRequest(t *testing.T) {
	withHostedRestore(t, func(t *testing.T, s *restoring) {
		backup, lost := s.backUpHost(), s.nodes[2]
		s.requireTwoCopies()
		s.restoreHost(backup)
		lost.Crash()
		s.request.Lost = []string{lost.Name}
		s.inTurn(s.restoreOnce)
		if view := s.nodes[0].View(); view.Count(fsm.TableMembers) != 2 {
			t.Errorf("the cluster has %d members", view.Count(fsm.TableMembers))
		}
		_, err := s.signAs(s.app)
		must(t, err)
	})
}

func TestAHostedRestoreNeedsTheOperatorsOfTheNewestState(t *testing.T) {
	withHostedRestore(t, func(t *testing.T, s *restoring) {
		backup := s.backUpHost()
		s.apply([]operator.Change{&operator.KeyChange{After: api.KeyCreateRequest{Name: "late", Type: "ecdsa-p256"}}})
		s.protect()
		s.requireTwoCopies()
		s.restoreHost(backup)

		s.wantSteps("restore backup")
		s.inTurn(s.restoreOnce)
		s.checkRestored()
		s.checkProtected()
		for _, m := range s.nodes {
			clustertest.CheckSignAt(t, m, "late")
			if cluster, _ := m.View().Cluster(); cluster.Operators.Number != 2 || cluster.Policy.Copies != 2 {
				t.Errorf("%s has operator set %d and the policy %+v", m.Name, cluster.Operators.Number, cluster.Policy)
			}
		}

		// The same backup is restored a second time.
		s.restoreHost(backup)
		s.inTurn(s.restoreOnce)
		s.checkRestored()
	})
}

func TestAHostedRestoreOnNewServersSurvivesInterruptionsAndNewLeaders(t *testing.T) {
	withHostedRestore(t, func(t *testing.T, s *restoring) {
		s.giveBackup("new.backup", 0, 1)
		s.loseServers()
		s.inTurn(func(ctx context.Context, f *founder) error {
			for seen := map[string]bool{}; ; {
				once, interrupt := context.WithCancel(ctx)
				err := s.restore(once, f, func(_ int, detail string) {
					if !seen[detail] {
						seen[detail] = true
						interrupt()
					}
				})
				interrupted := once.Err() != nil
				if interrupt(); !interrupted || ctx.Err() != nil {
					return err
				}
				if f == s.people[0] {
					s.nodes[len(seen)%3].Embedder.LeadershipTransfer().Error() // fails unless it leads
				}
			}
		})
		s.checkRestoredKeys()
		for _, m := range s.nodes {
			m.Restart()
			virtualtime.Sleep(15 * time.Second)
		}
		s.checkRestored()
	})
}

func TestAHostedRestoreFinishesIfNoNodeHasEnteredTheCluster(t *testing.T) {
	withHostedRestore(t, func(t *testing.T, s *restoring) {
		s.giveBackup("new.backup", 0, 1)
		s.loseServers()
		for _, m := range s.nodes {
			clustertest.OnFailpoint(m.Node, func(_ context.Context, point string) error {
				if point == "restore appended" {
					return errors.New("the node has crashed")
				}
				return nil
			})
		}
		s.inTurn(func(ctx context.Context, f *founder) error {
			ctx, cancel := context.WithTimeout(ctx, 2*time.Minute)
			defer cancel()
			s.restoreOnce(ctx, f) // fails
			return nil
		})
		for _, m := range s.nodes {
			if _, ok := clustertest.LocalOf(m.Node).HostCluster(); !ok || clustertest.LocalOf(m.Node).IsMember() {
				t.Fatalf("%s is not a blank node on a restored log", m.Name)
			}
			clustertest.OnFailpoint(m.Node, func(context.Context, string) error { return nil })
		}
		s.inTurn(s.restoreOnce)
		s.checkRestored()
	})
}

func TestAHostsSnapshotOnNewServersIsNotDiscarded(t *testing.T) {
	withHostedRestore(t, func(t *testing.T, s *restoring) {
		backup := s.backUpHost() // the operators' backup does not have the removal of a client
		s.loseServers()
		s.restoreHost(backup)
		s.inTurn(func(ctx context.Context, f *founder) error {
			ctx, cancel := context.WithTimeout(ctx, 2*time.Minute)
			defer cancel()
			if err := s.restoreOnce(ctx, f); f == s.people[0] && !strings.Contains(fmt.Sprint(err)+operator.Hint(err), "--trust") {
				t.Errorf("the newer state in the log was not noticed: %v", err)
			}
			return nil
		})

		var extracted bytes.Buffer
		_, err := hostlog.ExtractBackup(&extracted, bytes.NewReader(backup.content), -1)
		must(t, err)
		path := filepath.Join(s.people[0].folder, "host.backup")
		must(t, os.WriteFile(path, extracted.Bytes(), 0o600))
		_, err = s.as(0).PlanRestore(t.Context(), s.requestOf(s.people[0]))
		wantText(t, err, "unsigned")

		s.request.Trust = []string{path}
		s.inTurn(s.restoreOnce)
		s.checkRestored()
	})
}

func TestANewClusterOnAHostsLog(t *testing.T) {
	withHostedRestore(t, func(t *testing.T, original *restoring) {
		original.protect()
		s := original.newCluster(nodetest.NewOperator("alice"), nodetest.NewOperator("bob"))
		s.inTurn(s.restoreWithInterruptions)
		s.checkNewCluster()
		s.checkProtected()
		original.checkProtected()
	})
}

func TestAHostedRestoreIncludesEveryNewServer(t *testing.T) {
	withHostedRestore(t, func(t *testing.T, s *restoring) {
		s.loseServers()
		s.request.Nodes = s.request.Nodes[:2]
		_, err := s.as(0).PlanRestore(t.Context(), s.requestOf(s.people[0]))
		wantText(t, err, "may be unable to apply a restore")
	})
}

// Raising the command version proves nothing about a server whose node is not a member.
func TestAHostedRestoreIsRefusedWhileAServerHasNoMember(t *testing.T) {
	withHostedRestore(t, func(t *testing.T, s *restoring) {
		backup := s.backUpHost()
		s.requireTwoCopies()
		s.restoreHost(backup)
		must(t, s.nodes[0].Embedder.AddNonvoter("other", "127.0.9.9:1", 0, 0).Error())
		_, err := s.as(0).PlanRestore(t.Context(), s.requestOf(s.people[0]))
		wantText(t, err, `server "other" may be unable to apply a restore`)
	})
}
