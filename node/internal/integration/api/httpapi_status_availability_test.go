package api_test

import (
	"crypto"
	"errors"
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
	"github.com/keycustodian/keycustodian/node/cluster/safety"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// The status counts exactly the members at which a signature succeeds.
func TestAvailabilityMatchesOperations(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		dir := t.TempDir()
		c := nodetest.Start(t, 3)
		first, second, third := c.Members[0], c.Members[1], c.Members[2]
		if _, err := first.CreateKey(t.Context(), node.KeySpec{Name: "k", Type: hsm.ECDSAP256}); err != nil {
			t.Fatal(err)
		}
		check := func(want string) *api.Availability {
			t.Helper()
			virtualtime.Sleep(time.Minute)
			a := clustertest.StatusOnSocket(t.Context(), first.Node).Availability
			if got := strings.Join(safety.DescribeAvailability(a, time.Now()), " "); !strings.HasPrefix(got, want) {
				t.Fatalf("got %q, want %q", got, want)
			}
			for i, row := range a.Nodes {
				if row.State == api.KeysUnreachable {
					continue
				}
				n := c.Members[i].Node
				key, err := n.Key(t.Context(), "k")
				if err == nil {
					_, err = key.Sign(nil, make([]byte, 32), crypto.SHA256)
				}
				if err == nil { // unlike a client, a host program may be allowed to use a stale state
					_, _, err = clustertest.LocalOf(n).RecentView(t.Context())
				}
				if (err != nil) != (row.State == api.KeysFailing) {
					t.Fatalf("%+v, but signing returns %v", row, err)
				}
			}
			return a
		}
		restartWithSinks := func(m *nodetest.Member, sinks ...node.AuditSink) {
			m.Close()
			m.Config.AuditSinks = sinks
			m.Start()
		}
		broken := node.AuditSink{URL: "file:" + filepath.Join(dir, "missing", "audit"), Required: true}

		check("Keys work on 3 of 3 nodes.")
		clustertest.BlankDevice(c, third)
		check("Keys work on 3 of 3 nodes. There is no usable device on " + third.Name)
		restartWithSinks(second, broken)
		check("Keys work on 2 of 3 nodes. Key operations fail on " + second.Name)
		restartWithSinks(first, broken)
		check("Keys work on 0 of 3 nodes.")
		restartWithSinks(first)
		second.Close()
		check("Keys work on 2 of 3 nodes. There is no response from " + second.Name)
		third.Close()
		until := check("Keys work on 1 of 3 nodes, until ").Until
		virtualtime.Sleep(time.Until(until) - 90*time.Second)
		check("Keys work on 1 of 3 nodes, until ")
		check("Keys are not known to work on any node. Key operations fail on " + first.Name)
	})
}

func TestAvailabilityOfFencedAndDivergedNodes(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.Start(t, 3)
		leader := c.Leader()
		others := clustertest.Others(c, leader)
		check := func(at *nodetest.Member, want string) {
			t.Helper()
			virtualtime.Sleep(time.Minute)
			a := clustertest.StatusOnSocket(t.Context(), at.Node).Availability
			if got := strings.Join(safety.DescribeAvailability(a, time.Now()), " "); !strings.Contains(got, want) {
				t.Errorf("got %q, want %q", got, want)
			}
		}
		check(leader, "Keys work on 3 of 3 nodes.")
		clustertest.Must(t, clustertest.LocalOf(others[0].Node).Fence())
		check(leader, "Keys work on 2 of 3 nodes. Key operations fail on "+others[0].Name)
		check(others[0], "Keys work on 2 of 3 nodes. Key operations fail on "+others[0].Name)
		clustertest.LocalOf(others[1].Node).StopWithError(errors.New("the state differs")) // as a diverged node does
		check(leader, "Keys work on 1 of 3 nodes.")
	})
}
