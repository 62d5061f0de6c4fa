package api_test

import (
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

func TestWhatARemovedOperatorLeft(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := clustertest.Start(t, 1, nodetest.Options{Operators: 3, Approvals: 2})
		c, m, carol := f.Cluster, f.Members[0], f.Operators[2]
		stays := &loner{Fixture: f, t: t, at: m, b: clustertest.NewBrowser(t, c, f.Operators[0].Key)}
		goes := &loner{Fixture: f, t: t, at: m, b: clustertest.NewBrowser(t, c, carol.Key)}
		f.Create(m, "k", hsm.ECDSAP256)
		virtualtime.Sleep(time.Minute)
		stays.together(api.ClientAdd, newUser("app"))
		stays.together(api.ClientAdd, newUser("other"))
		goes.together(api.ClientSet, api.ClientSetRequest{Client: "app", AddPrefixes: []string{""}})
		goes.together(api.ClientAdd, newUser("job"))
		goes.together(api.TokenCreate, api.TokenCreateRequest{Fingerprint: nodetest.NewOperator("token").Public().Fingerprint().String()})
		goes.together(api.KeySchedule, api.KeyScheduleRequest{Key: "k", RotateEverySeconds: 86400})
		goes.together(api.KeyDelete, api.KeyDeleteRequest{Key: "k"})
		check := func(operator, want string, warned ...string) {
			t.Helper()
			made := clustertest.Decode[api.Made](t, stays.send(api.OperatorMade, api.MadeQuery{Operator: operator}))
			var got []string
			for _, client := range made.Clients {
				got = append(got, client.Name)
			}
			for range made.Tokens {
				got = append(got, "token")
			}
			for _, deletion := range made.Deletions {
				got = append(got, deletion.Key)
			}
			_, warnings := clustertest.StatusOn(c, m, api.TopicFormerOperator)
			if strings.Join(got, " ") != want || strings.Count(warnings, "\n") != len(warned) {
				t.Fatalf("made by %q: %q, want %s; warnings: %s", operator, got, want, warnings)
			}
			for _, names := range warned {
				if !strings.Contains(warnings, ": "+names+". ") {
					t.Fatalf("no warning names %s: %s", names, warnings)
				}
			}
		}
		check(carol.Name, "app job token k@1")
		check("", "")
		stays.together(api.OperatorGovern, api.GovernRequest{Number: 1, Remove: []string{carol.Public().Fingerprint().String()}})
		check(carol.Name, "app job k@1", "app, job", "k@1")
		changes := clustertest.Decode[api.Made](t, stays.send(api.OperatorMade, api.MadeQuery{})).Changes
		if len(changes) != 2 || changes[0].Action != "key.schedule" || !changes[0].Made.By.Former || changes[1].Target != "app" {
			t.Errorf("other changes: %+v", changes)
		}
		stays.together(api.OperatorAccept, api.AcceptRequest{Client: "app"})
		check("", "job k@1", "job", "k@1")
		stays.together(api.ClientRemove, api.ClientRemoveRequest{Client: "job"})
		stays.together(api.OperatorAccept, api.AcceptRequest{Deletion: "k"})
		check("", "")
		deleted := clustertest.Decode[api.Key](t, stays.send(api.KeyShow, api.KeyQuery{Key: "k"})).Versions[0].Deleted
		if want := carol.Name + " (former operator), accepted by " + f.Operators[0].Name; deleted.String() != want {
			t.Errorf("deleted by %v, want %s", deleted, want)
		}
		clustertest.WantCode(t, stays.send(api.OperatorMade, api.MadeQuery{Operator: "nobody"}), api.CodeNotFound)
	})
}
