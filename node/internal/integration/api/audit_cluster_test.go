package api_test

import (
	"errors"
	"os"
	"path/filepath"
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
	"github.com/keycustodian/keycustodian/node/nodetest"
)

func TestOperatorsRevokeWhileARequiredSinkFails(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, ctx := nodetest.StartWith(t, 1, nodetest.Options{}), t.Context()
		m, alice, app, carol := c.Members[0], c.Operators[0], nodetest.NewOperator("app"), nodetest.NewOperator("carol")
		path := filepath.Join(t.TempDir(), "sink", "audit.jsonl")
		clustertest.Must(t, os.Mkdir(filepath.Dir(path), 0o700))
		t.Cleanup(func() { c.CrashAll(m) }) // before the folder is removed
		m.Close()
		m.Config.AuditSinks = []node.AuditSink{{URL: "file:" + path, Required: true}}
		m.Start()
		c.Eventually("it is ready", func() bool { return m.Ready() == nil })
		as := func(who *nodetest.Operator, route string, request, answer any) error {
			conn := clustertest.Dial(c, who, m)
			defer conn.Close()
			_, err := conn.Do(ctx, route, request, answer)
			return err
		}
		govern := func(q api.GovernRequest) (opened, approved api.Ceremony, err error) {
			cluster, _ := m.View().Cluster()
			q.Number = cluster.Operators.Number
			if err := as(alice, api.OperatorGovern, q, &opened); err != nil {
				return opened, approved, err
			}
			signature, err := fsm.SignMessage(alice.Key, fsm.DomainApproval, opened.Open)
			clustertest.Must(t, err)
			err = as(alice, api.CeremonyApprove, api.CeremonySignRequest{ID: opened.ID, Operator: alice.Public().Fingerprint().String(), Signature: signature},
				&approved)
			return opened, approved, err
		}
		_, err := m.CreateKey(ctx, node.KeySpec{Name: "k", Type: hsm.ECDSAP256})
		clustertest.Must(t, err)
		clustertest.Must(t, as(alice, api.ClientAdd,
			api.ClientAddRequest{Name: "app", Public: app.Public().Public, Role: api.User, Prefixes: []string{""}, Verbs: api.Verbs()}, nil))
		addCarol := api.GovernRequest{Add: []api.OperatorKey{{Name: "carol", Public: carol.Public().Public}}}
		_, _, err = govern(addCarol)
		clustertest.Must(t, err)

		clustertest.Must(t, os.Rename(filepath.Dir(path), filepath.Dir(path)+".away"))
		if _, err := m.Client().Random(ctx, 1); !errors.Is(err, node.ErrAuditSink) {
			t.Fatal(err)
		}
		if as(app, api.KeyDisable, api.KeyRequest{Key: "k"}, nil) == nil {
			t.Error("a client has made a change without a record")
		}
		var key api.Key
		var ack api.Ack
		clustertest.Must(t, as(alice, api.KeyDisable, api.KeyRequest{Key: "k"}, &key))
		clustertest.Must(t, as(alice, api.ClientRemove, api.ClientRemoveRequest{Client: "app"}, &ack))
		opened, approved, err := govern(api.GovernRequest{Remove: []string{carol.Public().Fingerprint().String()}})
		clustertest.Must(t, err)
		if !key.AuditPending || !ack.AuditPending || !opened.AuditPending || !approved.AuditPending || approved.Outcome != "success" {
			t.Errorf("an answer does not say that its record is pending: %+v, %+v, %+v", key, ack, approved)
		}
		if _, _, err := govern(addCarol); err == nil || as(alice, api.KeyEnable, api.KeyRequest{Key: "k"}, nil) == nil {
			t.Error("rights were given without a record")
		}

		clustertest.Must(t, os.Rename(filepath.Dir(path)+".away", filepath.Dir(path)))
		virtualtime.Sleep(5 * time.Second)
		records, err := os.ReadFile(path)
		clustertest.Must(t, err)
		if !strings.Contains(string(records), "client.remove") || !strings.Contains(string(records), "key.disable") {
			t.Error("the records do not follow")
		}
	})
}
