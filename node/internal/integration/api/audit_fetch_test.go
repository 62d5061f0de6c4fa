package api_test

import (
	"crypto/sha256"
	"fmt"
	"os"
	"testing"
	"testing/synctest"

	"github.com/keycustodian/keycustodian/dev/testage"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm/keyblob"
	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/internal/text/subject"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/auditlog"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// checkFetchesAreRecorded fetches a file by each route, which is named as the record names its caller. Each file must
// have its record on arrival, and no route may return a file once the sink has failed.
func checkFetchesAreRecorded(
	c *nodetest.Cluster, sink fileSink, action, target string, id fsm.CeremonyID,
	routes map[string]func() ([]byte, error),
) {
	for caller, fetch := range routes {
		var file []byte
		var err error
		c.Eventually(caller+" gets a file", func() bool { file, err = fetch(); return err == nil })
		content, _ := os.ReadFile(sink.path)
		var last string
		for r := range auditlog.ParseLine(content) {
			if r.Action == action {
				last = fmt.Sprintf("%s by %s %s in %s: %s", r.Target, r.Caller, r.Name,
					subject.Value(r.Detail, "ceremony"), subject.Value(r.Detail, "file"))
			}
		}
		if want := fmt.Sprintf("%s by %s in %v: %x", target, caller, id, sha256.Sum256(file)); last != want {
			c.T.Errorf("the last record is %q, want %q", last, want)
		}
	}
	verifySinks(c.T.(*testing.T), sink)
	defer sink.fail()()
	for caller, fetch := range routes {
		if file, err := fetch(); err == nil || len(file) > 0 {
			c.T.Errorf("%s got %d bytes without a record: %v", caller, len(file), err)
		}
	}
}

func TestTheRecordNamesWhoFetchedAnEscrowFile(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := clustertest.Start(t, 1, nodetest.Options{Operators: 2, Approvals: 2})
		m, ctx := f.Members[0], t.Context()
		sink := withSink(f, m)
		var people []fsm.EscrowPerson
		for _, name := range []string{"x", "y"} {
			identity, err := testage.GenerateIdentity()
			clustertest.Must(t, err)
			people = append(people, fsm.EscrowPerson{Name: name, Recipient: identity.Recipient().String()})
		}
		opened, err := clustertest.CeremoniesOf(m.Node).OpenEscrow(ctx, people, node.CeremonyOptions{Threshold: 2, AllowCollection: true})
		clustertest.Must(t, err)
		f.Approve(opened.ID, 2)

		request := api.EscrowFileRequest{Ceremony: opened.ID.String(), Person: "x"}
		routes := map[string]func() ([]byte, error){
			"this program " + m.Name: func() ([]byte, error) {
				return clustertest.CeremoniesOf(m.Node).BuildEscrowFile(ctx, clustertest.Self(m.Node), opened.ID, "x")
			},
			"local administrator local administrator": func() ([]byte, error) {
				response, err := f.Socket(m).EscrowFetch(ctx, request)
				return response.File, err
			},
		}
		for _, operator := range f.Operators {
			client := clustertest.Dial(f.Cluster, operator, m)
			routes["operator "+operator.Name] = func() ([]byte, error) {
				response, err := client.EscrowCollect(ctx, api.EscrowCollectRequest{EscrowFileRequest: request})
				return response.File, err
			}
		}
		checkFetchesAreRecorded(f.Cluster, sink, "escrow.fetch", "x", opened.ID, routes)
	})
}

func TestTheRecordNamesWhoFetchedAShareFile(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := clustertest.Start(t, 1, nodetest.Options{Operators: 2, Approvals: 2})
		m, ctx := f.Members[0], t.Context()
		sink := withSink(f, m)
		id := clustertest.OpenExport(t, m, node.CeremonyOptions{})
		f.Approve(id, 2)
		checkFetchesAreRecorded(f.Cluster, sink, "share.fetch", m.Name, id, map[string]func() ([]byte, error){
			"this program " + m.Name: func() ([]byte, error) {
				_, file, err := clustertest.CeremoniesOf(m.Node).ExportShare(ctx, clustertest.Self(m.Node), secret.Random(keyblob.ShareKeySize))
				return file, err
			},
			"local administrator local administrator": func() ([]byte, error) {
				response, err := f.Socket(m).SecretShareKey(ctx, make([]byte, keyblob.ShareKeySize))
				return response.File, err
			},
		})
	})
}
