package restore_test

import (
	"bytes"
	"crypto"
	"crypto/rand"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/nodetest"
	"github.com/keycustodian/keycustodian/node/operator"
	"github.com/keycustodian/keycustodian/node/operator/internal/restore"
	"github.com/keycustodian/keycustodian/node/operator/internal/session"
)

// A fixture is a cluster of three members with the key "db" and the client "app", and a directory for backups.
type fixture struct {
	*clustertest.Fixture
	t       *testing.T
	config  operator.Config
	path    string // of the cluster file, which only locates the list of accepted members
	dir     string
	app     local.Caller
	a, b, c signer // the members, also after they have stopped
	reads   int    // how many slow tasks the last collection has started; reading a backup is one

	isUnattended bool   // nobody reads the review
	progress     string // the last progress event
}

// A signer is a node that can sign backups.
type signer struct {
	id   dkek.NodeID
	name string
	key  crypto.Signer
}

func signerOf(m *nodetest.Member) signer {
	return signer{m.ID(), m.Name, clustertest.NodeSigner(m.Node)}
}

func run(t *testing.T, test func(t *testing.T, f *fixture)) {
	clustertest.NeedsOwnRaft(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := &fixture{Fixture: clustertest.Start(t, 3, nodetest.Options{}), t: t, dir: t.TempDir()}
		f.a, f.b, f.c = signerOf(f.Members[0]), signerOf(f.Members[1]), signerOf(f.Members[2])
		f.app = clustertest.AddUser(f.Fixture, "app", []string{"db"}, fsm.Sign)
		clustertest.MakeKey(t, f.Leader(), "db")
		f.config = f.OperatorConfig(0)
		test(t, f)
	})
}

// view returns the cluster's state, once the members have finished their background work.
func (f *fixture) view() *fsm.View {
	time.Sleep(5 * time.Second)
	synctest.Wait()
	return f.Leader().View()
}

func (f *fixture) propose(body fsm.Body) {
	f.t.Helper()
	clustertest.Must(f.t, f.Leader().ProposeAs(f.t.Context(), f.Operators[0].Public().Fingerprint(), body))
}

// holdWithoutLog stops the cluster, and restarts only m, which has lost its log.
func (f *fixture) holdWithoutLog(m *nodetest.Member) {
	f.t.Helper()
	f.CrashAll()
	clustertest.LoseLog(m.Config.Memory)
	clustertest.Must(f.t, node.Hold(m.Config))
	m.Start()
}

func encodeBackup(t *testing.T, view *fsm.View, by signer) []byte {
	t.Helper()
	var content bytes.Buffer
	clustertest.Must(t, view.WriteBackup(&content, by.id, by.key, time.Now().UnixMilli()))
	return content.Bytes()
}

// save writes a backup of view into the directory, and returns its path.
func (f *fixture) save(name string, view *fsm.View, by signer) string {
	f.t.Helper()
	return f.write(name, encodeBackup(f.t, view, by))
}

func (f *fixture) write(name string, content []byte) string {
	f.t.Helper()
	path := filepath.Join(f.dir, name)
	clustertest.Must(f.t, os.MkdirAll(filepath.Dir(path), 0o700))
	clustertest.Must(f.t, os.WriteFile(path, content, 0o600))
	return path
}

// fork returns view with commands that the cluster has never seen, as a forger or a rolled-back machine would have it.
func (f *fixture) fork(view *fsm.View, by signer, bodies ...fsm.Body) *fsm.View {
	f.t.Helper()
	machine := clustertest.ReadBackup(f.t, encodeBackup(f.t, view, by)).Machine
	for _, body := range bodies {
		header := fsm.Header{Time: view.Time(), Actor: fsm.Actor{Who: f.Operators[0].Public().Fingerprint(), Node: by.id}}
		if _, isByNode := body.(*fsm.Destroy); isByNode {
			member, _ := view.Member(by.id)
			header.Actor.Who = member.Fingerprint
		}
		rand.Read(header.Request[:])
		command, err := fsm.Encode(fsm.Command{Header: header, Body: body})
		clustertest.Must(f.t, err)
		if result := machine.Apply(machine.AppliedIndex()+1, command); result.Err != nil || result.Fatal != nil {
			f.t.Fatalf("%T: %v, %v", body, result.Err, result.Fatal)
		}
	}
	return machine.State()
}

// replaceMembers returns a successor of view that has lost the given members and gained a new one, which it returns too.
func (f *fixture) replaceMembers(view *fsm.View, name string, lost ...signer) (*fsm.View, signer) {
	f.t.Helper()
	identity := nodetest.NewOperator(name)
	added := signer{name: name, key: identity.Key}
	rand.Read(added.id[:])
	terms := fsm.IncarnationTerms{
		Time: view.Time(), Incarnation: view.Incarnation() + 1, Index: view.Index() + 1,
		Joining: []fsm.NewMember{{ID: added.id, Name: name, Public: identity.Public().Public, Addr: name + ":7400"}},
	}
	for _, m := range lost {
		terms.Lost = append(terms.Lost, m.id)
	}
	next, err := view.StartIncarnation(terms)
	clustertest.Must(f.t, err)
	return next, added
}

// collect collects the evidence of the running members, and of the directory unless options name other backups.
func (f *fixture) collect(options restore.Options) (*restore.Result, error) {
	if options.From == nil {
		options.From = []string{f.dir}
	}
	f.reads, options.Reviewed = 0, !f.isUnattended
	user := session.User{Key: f.config.Signer, Notify: func(kind session.EventKind, text string) {
		if kind == session.EventProgress {
			f.progress = text
		}
		if kind == session.EventBusy {
			f.reads++
		}
	}}
	s := session.New(f.config.Client, f.config.Cluster, f.path, time.Minute, user)
	return restore.Collect(f.t.Context(), s, options)
}

func (f *fixture) mustCollect(options restore.Options) *restore.Result {
	f.t.Helper()
	result, err := f.collect(options)
	clustertest.Must(f.t, err)
	return result
}

// wantError returns the error of type E with which a collection must fail. It must have a hint.
func wantError[E error](f *fixture, options restore.Options) E {
	f.t.Helper()
	_, err := f.collect(options)
	typed, ok := errors.AsType[E](err)
	if !ok || session.Hint(err) == "" {
		f.t.Fatalf("got the error %v with the hint %q, want %T with a hint", err, session.Hint(err), typed)
	}
	f.t.Logf("%v\nhint: %s", err, session.Hint(err))
	return typed
}

// finalState returns the state that restores result onto its survivors and one new node.
func finalState(t *testing.T, result *restore.Result) *fsm.View {
	t.Helper()
	now := result.Merged.Time() + 1
	first := fsm.FirstPosition(now, result.Known...)
	terms := fsm.IncarnationTerms{
		Time: now, Incarnation: first.Incarnation, Index: first.Index, Reason: "test",
		Joining: []fsm.NewMember{{ID: dkek.NodeID{1}, Name: "new", Public: newNodeKey, Addr: "new:7400"}},
	}
	for m := range result.Merged.Members() {
		if !slices.ContainsFunc(result.Survivors, func(s restore.Survivor) bool { return s.ID == m.ID.String() }) {
			terms.Lost = append(terms.Lost, m.ID)
		}
	}
	state, err := result.State(terms)
	clustertest.Must(t, err)
	return state
}

var newNodeKey = nodetest.NewOperator("new").Public().Public

// reviewText returns the review, in which an exclamation mark precedes the text of each warning.
func reviewText(result *restore.Result) string {
	var text strings.Builder
	for _, line := range result.Review() {
		mark := ""
		if line.Warning {
			mark = "!"
		}
		fmt.Fprintf(&text, "%s: %s%s\n", line.Label, mark, line.Text)
	}
	return text.String()
}

func wantReview(t *testing.T, result *restore.Result, parts ...string) {
	t.Helper()
	text := reviewText(result)
	t.Log("\n" + text)
	for _, part := range parts {
		if !strings.Contains(text, part) {
			t.Errorf("the review is missing %q", part)
		}
	}
}

func wantBase(t *testing.T, result *restore.Result, view *fsm.View) {
	t.Helper()
	if result.Heads[0].Digest != view.Digest().String() {
		t.Errorf("the base is entry %d, want entry %d:\n%s", result.Heads[0].Index, view.Index(), reviewText(result))
	}
}

func hasClient(view *fsm.View, client local.Caller) bool {
	_, ok := view.Client(client.Fingerprint)
	return ok
}

func addClient(name string) *fsm.ClientAdd {
	return &fsm.ClientAdd{
		Name: name, Fingerprint: fsm.FingerprintOf([]byte(name)), Role: fsm.RoleUser,
		Prefixes: []string{""}, Verbs: fsm.AllVerbs,
	}
}
