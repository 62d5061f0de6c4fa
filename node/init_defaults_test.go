package node_test

import (
	"path/filepath"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

func TestSeveralOperatorsGetDualControlByDefault(t *testing.T) {
	t.Parallel()
	for name, row := range map[string]struct {
		operators, approvals, wantApprovals int
		wantDualControl                     bool
	}{
		"one operator":    {1, 0, 1, false},
		"three operators": {3, 0, 2, true},
		"three approvals": {3, 3, 3, true},
		"one approval":    {3, 1, 1, false},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			synctest.Test(t, func(t *testing.T) {
				c := nodetest.StartWith(t, 1, nodetest.Options{Blank: true, Operators: row.operators})
				options := node.InitOptions{Approvals: row.approvals}
				request := api.InitRequest{Name: "new", Approvals: row.approvals}
				for _, o := range c.Operators {
					options.Operators = append(options.Operators, o.Public())
					request.Operators = append(request.Operators, api.OperatorKey{Name: o.Name, Public: o.Public().Public})
				}
				check := func(way string, m *nodetest.Member, err error) {
					t.Helper()
					if err != nil {
						t.Fatalf("%s: %v", way, err)
					}
					got, _ := m.View().Cluster()
					if got.Operators.Approvals != row.wantApprovals || got.Policy.DualControl != row.wantDualControl {
						t.Errorf("%s: %d approvals, dual control %v", way, got.Operators.Approvals, got.Policy.DualControl)
					}
				}

				byMethod, byRoute := c.NewMember(), c.NewMember()
				byMethod.Start()
				_, err := byMethod.Init(t.Context(), options)
				check("Node.Init", byMethod, err)
				if byRoute.Start(); byRoute.Embedder != nil {
					return // only Member.Init starts the host's Raft group
				}
				for _, way := range []string{"the route", "a retry of the route"} {
					_, err = c.Socket(byRoute).ClusterInit(t.Context(), request)
					check(way, byRoute, err)
				}
			})
		})
	}
}

func TestSeveralOperatorsGetBackupsByDefault(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		for operators, wantBackups := range map[int]bool{1: false, 2: true} {
			dir := t.TempDir()
			nodetest.StartWith(t, 1, nodetest.Options{Operators: operators, Dir: dir})
			virtualtime.Sleep(3 * time.Minute)
			files, err := filepath.Glob(filepath.Join(dir, "node-0", "backups", "*.backup"))
			if err != nil || (len(files) > 0) != wantBackups {
				t.Errorf("%d operators: backups %q, %v", operators, files, err)
			}
		}
	})
}
