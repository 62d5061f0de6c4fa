package keys_test

import (
	"bytes"
	"context"
	"errors"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/hsmtest"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// exports counts the audit records of a version's export.
func exports(m *nodetest.Member, target string) (n int) {
	for r := range m.View().Audit(0) {
		if r.Action == "key export" && r.Target == target {
			n++
		}
	}
	return n
}

func TestKeysAreExported(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := clustertest.Start(t, 3, nodetest.Options{Operators: 3, Approvals: 2})
		m, other := f.Leader(), f.Follower()
		for _, keyType := range []hsm.KeyType{hsm.RSA2048, hsm.ECDSAP256, hsm.ECDSAP521, hsm.AES128, hsm.AES256} {
			key := f.Create(m, string(keyType), keyType)
			id := f.OpenExport(m, string(keyType))
			if _, err := m.Client().ExportKey(t.Context(), id.String()); !errors.Is(err, fsm.WrongState) {
				t.Fatalf("%s, before anybody approved: %v", keyType, err)
			}
			f.Approve(id, 1)
			if _, err := m.Client().ExportKey(t.Context(), id.String()); !errors.Is(err, fsm.WrongState) {
				t.Fatalf("%s, with one approval of two: %v", keyType, err)
			}
			f.Approve(id, 2)
			file, err := m.Client().ExportKey(t.Context(), id.String())
			if err != nil {
				t.Fatalf("%s: %v", keyType, err)
			}
			f.CheckUnwrap(file, key)
			again, err := m.Client().ExportKey(t.Context(), id.String())
			if err != nil {
				t.Fatalf("%s, again: %v", keyType, err)
			}
			f.CheckUnwrap(again, key)
			f.Eventually("everybody knows", func() bool { return exports(other, string(keyType)+"@1") == 2 })
			if _, err := other.Client().ExportKey(t.Context(), id.String()); !errors.Is(err, fsm.NotAllowed) {
				t.Errorf("%s, by another program: %v", keyType, err)
			}
			row, _ := m.View().Ceremony(id)
			if row.Outcome != fsm.OutcomeSuccess || len(row.Releases) > 0 || !strings.HasPrefix(row.Detail, "handed to ") ||
				exports(m, string(keyType)+"@1") != 2 {
				t.Errorf("%s: %+v", keyType, row)
			}
		}
	})
}

func TestExportRefuses(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := clustertest.Start(t, 1, nodetest.Options{})
		m := f.Members[0]
		f.Create(m, "k", hsm.ECDSAP256)
		f.Create(m, "ours", hsm.Ed25519)
		for ref, code := range map[string]fsm.Code{"none": fsm.NotFound, "k@2": fsm.NotFound, "ours": fsm.BadRequest, "K": fsm.BadRequest} {
			if _, err := clustertest.OpenKeyExport(t.Context(), m.Node, ref, node.CeremonyOptions{}); !errors.Is(err, code) {
				t.Errorf("%s: %v", ref, err)
			}
		}
		drill, err := clustertest.CeremoniesOf(m.Node).OpenDrill(t.Context(), node.CeremonyOptions{})
		if err != nil {
			t.Fatal(err)
		}
		if _, err := m.Client().ExportKey(t.Context(), drill.ID.String()); !errors.Is(err, fsm.BadRequest) {
			t.Errorf("of a drill: %v", err)
		}
		if _, err := m.Client().ExportKey(t.Context(), fsm.CeremonyID{1}.String()); !errors.Is(err, fsm.NotFound) {
			t.Errorf("of nothing: %v", err)
		}
		approved := func() fsm.CeremonyID {
			id := f.OpenExport(m, "k")
			f.Approve(id, 1)
			return id
		}

		id := approved()
		for _, caller := range []local.Caller{{Kind: local.CallerSocket}, {Kind: local.CallerMember, Fingerprint: m.Fingerprint()},
			{Kind: local.CallerClient, Fingerprint: f.Operators[0].Public().Fingerprint()}} {
			if _, err := exportAs(t.Context(), m.Node, caller, id); !errors.Is(err, fsm.NotAllowed) {
				t.Errorf("%s: %v", caller.Kind, err)
			}
		}
		virtualtime.Sleep(11 * time.Minute)
		if _, err := m.Client().ExportKey(t.Context(), id.String()); err == nil || exports(m, "k@1") > 0 {
			t.Errorf("after it expired: %v", err)
		}

		id = approved()
		if _, err := m.Client().ExportKey(t.Context(), id.String()); err != nil {
			t.Fatal(err)
		}
		virtualtime.Sleep(11 * time.Minute)
		m.Device.Plan(hsmtest.Plan{Op: hsmtest.OpSign, Times: -1, Err: errors.New("the device was asked")})
		if _, err := m.Client().ExportKey(t.Context(), id.String()); !errors.Is(err, fsm.Expired) {
			t.Errorf("again, after it expired: %v", err)
		}
		m.Device.Heal()

		id = approved()
		row, _ := m.View().Ceremony(id)
		denial, err := fsm.SignMessage(f.Operators[0].Key, fsm.DomainDeny, row.Open)
		if err != nil {
			t.Fatal(err)
		}
		if err := m.Deny(t.Context(), id, fsm.Approval{Operator: f.Operators[0].Public().Fingerprint(), Signature: denial}, ""); err != nil {
			t.Fatal(err)
		}
		if _, err := m.Client().ExportKey(t.Context(), id.String()); !errors.Is(err, fsm.WrongState) {
			t.Errorf("after it was denied: %v", err)
		}

		id = approved()
		if err := clustertest.DeleteAfter(t.Context(), m.Node, "k", time.Millisecond); err != nil {
			t.Fatal(err)
		}
		f.Eventually("it is destroyed", func() bool {
			key, _ := m.View().Key("k")
			version, _ := m.View().Version(key.ID, 1)
			return version.State == fsm.Destroyed
		})
		if _, err := m.Client().ExportKey(t.Context(), id.String()); !errors.Is(err, fsm.WrongState) {
			t.Errorf("after it was destroyed: %v", err)
		}
		if _, err := clustertest.OpenKeyExport(t.Context(), m.Node, "k", node.CeremonyOptions{}); !errors.Is(err, fsm.WrongState) {
			t.Errorf("of a destroyed key: %v", err)
		}
	})
}

// A node does not trust the log of a dishonest leader about approvals, nor a claim that
// the operators signed other bytes.
func TestAForgedExport(t *testing.T) {
	t.Parallel()
	if clustertest.UnderRace {
		t.Skip("forges the state of running nodes: see clustertest.UnderRace")
	}
	synctest.Test(t, func(t *testing.T) {
		f := clustertest.Start(t, 1, nodetest.Options{Operators: 2, Approvals: 2})
		m := f.Members[0]
		f.Create(m, "k", hsm.ECDSAP256)
		f.Create(m, "precious", hsm.ECDSAP256)
		sign := func(o *nodetest.Operator, open []byte) fsm.Approval {
			signature, err := fsm.SignMessage(o.Key, fsm.DomainApproval, open)
			if err != nil {
				t.Fatal(err)
			}
			return fsm.Approval{Operator: o.Public().Fingerprint(), Signature: signature}
		}
		stranger := nodetest.NewOperator("stranger")
		for name, forge := range map[string]func(row *fsm.Ceremony){
			"no approvals":        func(row *fsm.Ceremony) {},
			"one operator":        func(row *fsm.Ceremony) { row.Approvals = []fsm.Approval{sign(f.Operators[0], row.Open)} },
			"one operator, twice": func(row *fsm.Ceremony) { a := sign(f.Operators[0], row.Open); row.Approvals = []fsm.Approval{a, a} },
			"a stranger": func(row *fsm.Ceremony) {
				row.Approvals = []fsm.Approval{sign(f.Operators[0], row.Open), sign(stranger, row.Open)}
			},
			"approvals of another key's open": func(row *fsm.Ceremony) {
				row.Approvals = []fsm.Approval{sign(f.Operators[0], row.Open), sign(f.Operators[1], row.Open)}
				o, err := fsm.ParseCeremonyRequest(row.Open)
				if err != nil {
					t.Fatal(err)
				}
				key, _ := m.View().Key("precious")
				o.Export.Key, o.Export.Name = key.ID, key.Name
				forged, err := fsm.SignCeremonyRequest(clustertest.NodeSigner(m.Node), o)
				if err != nil {
					t.Fatal(err)
				}
				row.Open, row.Hash, row.Signature = forged.Open, fsm.HashCeremonyRequest(forged.Open), forged.Signature
			},
		} {
			id := f.OpenExport(m, "k")
			row, _ := m.View().Ceremony(id)
			forge(row)
			row.Approved = row.Opened
			if file, err := m.Client().ExportKey(t.Context(), id.String()); !errors.Is(err, fsm.NotAllowed) || file != nil {
				t.Errorf("%s: %v", name, err)
			}
		}
	})
}

// If a node ends between the record and the answer, no file was handed out. The file can
// be fetched again, which is recorded too.
func TestCrashBeforeAnExportIsAnswered(t *testing.T) { // 36
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := clustertest.Start(t, 3, nodetest.Options{})
		m := f.Follower()
		key := f.Create(m, "k", hsm.ECDSAP256)
		id := f.OpenExport(m, "k")
		f.Approve(id, 1)
		held := clustertest.HoldAt(m, "export committed")
		done := make(chan struct{})
		ctx, cancel := context.WithCancel(t.Context())
		go func() {
			defer close(done)
			if _, err := m.Client().ExportKey(ctx, id.String()); err == nil {
				t.Error("a file was handed out")
			}
		}()
		f.Eventually("it is recorded", held.Reached.Load)
		cancel()
		<-done
		m.Restart()
		f.AwaitDevice(m)
		file, err := m.Client().ExportKey(t.Context(), id.String())
		if err != nil {
			t.Fatal(err)
		}
		f.CheckUnwrap(file, key)
		if n := exports(m, "k@1"); n != 2 {
			t.Errorf("%d audit records", n)
		}
	})
}

// Through the API, an operator opens an export and operators approve it. The operator who opened
// it gets the file, at any node. Other operators do not, and clients can do none of this.
func TestExportOverTheAPI(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := clustertest.Start(t, 3, nodetest.Options{Operators: 2})
		m := f.Follower()
		key := f.Create(m, "db/k", hsm.ECDSAP256)
		operator := clustertest.NewBrowser(t, f.Cluster, f.Operators[0].Key)
		user := clustertest.AddBrowser(t, f.Cluster, operator, api.User)
		f.Eventually("the user is known", func() bool { return user.Get(m, "/v1/whoami").Status == 200 })
		q := api.KeyExportRequest{Key: "db/k@1", CeremonyTerms: api.CeremonyTerms{Reason: "moves"}}
		clustertest.WantCode(t, user.Post(m, "/v1/key/export", q), api.CodeForbidden)
		opened := clustertest.Decode[api.Ceremony](t, operator.Post(m, "/v1/key/export", q))
		if opened.Kind != "key-export" || opened.Needed != 1 || opened.Reason != "moves" {
			t.Errorf("%+v", opened)
		}
		fetch := api.KeyFileRequest{Ceremony: opened.ID}
		clustertest.WantCode(t, operator.Post(m, "/v1/key/export/file", fetch), api.CodeWrongState)
		signature, err := fsm.SignMessage(f.Operators[0].Key, fsm.DomainApproval, opened.Open)
		if err != nil {
			t.Fatal(err)
		}
		sign := api.CeremonySignRequest{ID: opened.ID, Operator: f.Operators[0].Public().Fingerprint().String(), Signature: signature}
		if c := clustertest.Decode[api.Ceremony](t, operator.Post(m, "/v1/ceremony/approve", sign)); c.State != api.CeremonyApproved || c.Progress == nil ||
			c.Progress.Step != "waiting to be fetched" {
			t.Errorf("%+v", c)
		}
		clustertest.WantCode(t, user.Post(m, "/v1/key/export/file", fetch), api.CodeForbidden)
		clustertest.WantCode(t, operator.Post(m, "/v1/key/export/file", api.KeyFileRequest{Ceremony: opened.ID[:8]}), api.CodeBadRequest)
		file := clustertest.Decode[api.KeyFile](t, operator.Post(m, "/v1/key/export/file", fetch))
		f.CheckUnwrap(file.File, key)
		again := clustertest.Decode[api.KeyFile](t, operator.Post(f.Leader(), "/v1/key/export/file", fetch))
		if !bytes.Equal(clustertest.BlobOf(t, again.File), clustertest.BlobOf(t, file.File)) {
			t.Error("the second file has another blob")
		}
		refused := clustertest.NewBrowser(t, f.Cluster, f.Operators[1].Key).Post(m, "/v1/key/export/file", fetch)
		clustertest.WantCode(t, refused, api.CodeNotAllowed)
		if name := f.Operators[0].Public().Name; !bytes.Contains(refused.Body, []byte("to "+name)) {
			t.Errorf("the refusal does not name %s as the owner of the export: %s", name, refused.Body)
		}
		f.Eventually("both are recorded", func() bool { return exports(m, "db/k@1") == 2 })
	})
}

// exportAs fetches an export for a caller.
func exportAs(ctx context.Context, n *node.Node, caller local.Caller, id fsm.CeremonyID) ([]byte, error) {
	return clustertest.KeysOf(n).Export(ctx, caller, id)
}
