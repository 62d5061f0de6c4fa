package operator_test

import (
	"bytes"
	"context"
	"crypto/ed25519"
	"crypto/x509"
	"errors"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/nodetest"
	"github.com/keycustodian/keycustodian/node/operator"
)

// restoring is a cluster of three nodes that is about to be damaged. The client "app" has signed and encrypted with
// its keys. Each of the two operators has a backup, after which the client "gone" was removed.
type restoring struct {
	*lostSite
	request   operator.Restore
	app, gone *nodetest.Operator

	cluster               api.Cluster
	signature, ciphertext []byte
}

var restoreMessage = []byte("a message from before the restore")

func withRestore(t *testing.T, test func(*testing.T, *restoring)) {
	withRestoreOn(t, nodetest.Options{}, test)
}

func withRestoreOn(t *testing.T, options nodetest.Options, test func(*testing.T, *restoring)) {
	inBubble(t, func(t *testing.T) {
		s := &restoring{
			lostSite: &lostSite{site: newSite(t, options)},
			app:      nodetest.NewOperator("app"), gone: nodetest.NewOperator("gone"),
		}
		s.both(s.once)
		rights := &operator.Rights{
			Prefixes: []string{"app/"}, Verbs: []api.Verb{api.VerbSign, api.VerbEncrypt, api.VerbDecrypt},
		}
		changes := []operator.Change{
			&operator.KeyChange{After: api.KeyCreateRequest{Name: "app/data", Type: "aes-256"}},
			&operator.KeyChange{After: api.KeyCreateRequest{Name: "app/sign", Type: "ed25519"}},
		}
		for _, c := range []*nodetest.Operator{s.app, s.gone} {
			fingerprint := c.Public().Fingerprint().String()
			changes = append(changes, &operator.ClientChange{Name: c.Name, Role: api.User, Fingerprint: fingerprint, After: rights})
		}
		s.apply(changes)
		var err error
		s.signature, err = s.signAs(s.app)
		must(t, err)
		encrypted, err := s.clientOf(s.app).KeyEncrypt(t.Context(), api.EncryptRequest{Key: "app/data", Plaintext: restoreMessage})
		must(t, err)
		s.ciphertext, s.cluster = encrypted.Ciphertext, s.fileOf(0).Cluster

		s.giveBackup("old.backup", 0, 1)
		_, err = s.as(0).Client().ClientRemove(t.Context(), api.ClientRemoveRequest{Client: "gone"})
		must(t, err)
		virtualtime.Sleep(5 * time.Second)
		test(t, s)
	})
}

func (s *restoring) fileOf(person int) *client.ClusterFile {
	file, err := client.ReadClusterFile(filepath.Join(s.people[person].folder, "cluster.json"))
	must(s.T, err)
	return file
}

// clientOf connects with the members in Bob's cluster file.
func (s *restoring) clientOf(user *nodetest.Operator) *client.Client {
	config := s.fileOf(1).Config(user.Key)
	config.Dial = s.Network.Host("127.0.3.1").Dial
	c, err := client.New(config)
	must(s.T, err)
	s.T.Cleanup(c.Close)
	return c
}

func (s *restoring) signAs(user *nodetest.Operator) ([]byte, error) {
	signed, err := s.clientOf(user).KeySign(s.T.Context(), api.SignRequest{Key: "app/sign", Inputs: [][]byte{restoreMessage}})
	if err != nil {
		return nil, err
	}
	return signed.Signatures[0], nil
}

// giveBackup puts a current backup into the directories of people.
func (s *restoring) giveBackup(name string, people ...int) {
	content, err := os.ReadFile(s.backUp())
	must(s.T, err)
	for _, person := range people {
		must(s.T, os.WriteFile(filepath.Join(s.people[person].folder, name), content, 0o600))
	}
}

// replace destroys the first count nodes, and prepares as many new ones.
func (s *restoring) replace(count int) {
	old := s.nodes
	s.CrashAll(old[:count]...)
	s.withNodes()
	s.CrashAll(append(s.nodes[count:], old[0])...) // the nodes that are not needed
	s.nodes, s.request.Nodes = slices.Concat(old[count:], s.nodes[:count]), s.setup.Nodes[:count]
	for _, m := range old[:count] {
		s.request.Lost = append(s.request.Lost, m.Name)
	}
	virtualtime.Sleep(15 * time.Second)
}

// holdAll restarts every node without Raft, after calling damage.
func (s *restoring) holdAll(damage func(*nodetest.Member)) {
	s.CrashAll(s.nodes...)
	for _, m := range s.nodes {
		damage(m)
		must(s.T, node.Hold(m.Config))
		m.Start()
	}
}

func (s *restoring) requestOf(f *founder) operator.Restore {
	q := s.request
	q.From, q.DKEK = []string{f.folder}, &operator.DKEKSource{EscrowPath: f.folder}
	return q
}

// restore is one call of the command: it remembers nothing but the person's files.
func (s *restoring) restore(ctx context.Context, f *founder, progress func(int, string)) error {
	op := s.connect(f)
	defer op.Close()
	p, err := op.PlanRestore(ctx, s.requestOf(f))
	if err == nil {
		err = op.ApprovePlan(ctx, p)
	}
	if err != nil {
		return err
	}
	return op.FollowPlan(ctx, p, operator.PlanOptions{Folder: f.folder, EscrowKeys: f.keys, SendShare: true, Progress: progress})
}

// inTurn is like both, but Bob starts after Alice has posted her plan.
func (s *restoring) inTurn(work func(context.Context, *founder) error) {
	s.both(func(ctx context.Context, f *founder) error {
		if f == s.people[1] {
			virtualtime.Sleep(30 * time.Second)
		}
		return work(ctx, f)
	})
	s.Refresh()
	if s.T.Failed() {
		s.T.FailNow()
	}
}

func (s *restoring) restoreOnce(ctx context.Context, f *founder) error { return s.restore(ctx, f, nil) }

// restoreUntil returns work that is interrupted as soon as stop returns true.
func (s *restoring) restoreUntil(stop func(done int, detail string) bool) func(context.Context, *founder) error {
	return func(ctx context.Context, f *founder) error {
		ctx, interrupt := context.WithCancel(ctx)
		defer interrupt()
		err := s.restore(ctx, f, func(done int, detail string) {
			if stop(done, detail) {
				interrupt()
			}
		})
		if errors.Is(err, context.Canceled) {
			return nil
		}
		return errors.Join(errors.New("not interrupted"), err)
	}
}

// checkRestored is like checkRestoredKeys, and also rotates a key.
func (s *restoring) checkRestored() {
	s.T.Helper()
	s.checkRestoredKeys()
	// Version 2 may have existed in a lost history.
	rotated, err := s.as(0).Client().KeyRotate(s.T.Context(), api.KeyRequest{Key: "app/data"})
	if err != nil || rotated.Newest <= 2 {
		s.T.Errorf("the rotation assigned version %d: %v", rotated.Newest, err)
	}
}

// checkRestoredKeys checks from outside that it is the same cluster, with the same keys and protections.
func (s *restoring) checkRestoredKeys() {
	t, ctx, alice := s.T, s.T.Context(), s.as(0).Client()
	t.Helper()
	for person := range 2 {
		cluster := s.fileOf(person).Cluster
		isMissing := func(m *nodetest.Member) bool {
			return !slices.ContainsFunc(cluster.Members, func(e api.Endpoint) bool { return e.Fingerprint == m.Fingerprint().String() })
		}
		if cluster.ID != s.cluster.ID || cluster.Incarnation <= s.cluster.Incarnation || len(cluster.Members) != 3 ||
			slices.ContainsFunc(s.nodes, isMissing) {
			t.Fatalf("the cluster file had %+v, and has %+v", s.cluster, cluster)
		}
	}
	st, err := alice.ClusterStatus(ctx)
	must(t, err)
	if st.Cluster.ID != s.cluster.ID || st.CanLose.Nodes != 1 || len(st.DKEK.Holders) != 3 || st.DKEK.Escrow == nil || st.BackupGap != nil {
		t.Errorf("%+v, can lose %+v, %+v, backup gap %+v", st.Cluster, st.CanLose, st.DKEK, st.BackupGap)
	}

	key, err := alice.KeyShow(ctx, api.KeyQuery{Key: "app/sign"})
	must(t, err)
	public, err := x509.ParsePKIXPublicKey(key.Versions[0].Public)
	must(t, err)
	if !ed25519.Verify(public.(ed25519.PublicKey), restoreMessage, s.signature) || key.Versions[0].Imported != "" {
		t.Errorf("the old signature is invalid, or the key counts as imported: %+v", key)
	}
	for _, m := range s.fileOf(1).Cluster.Members {
		q := api.SignRequest{Key: "app/sign", Inputs: [][]byte{restoreMessage}, Here: true}
		app := s.clientOf(s.app)
		s.Eventually(m.Name+" signs", func() bool {
			signed, err := app.KeySign(client.WithMember(ctx, m), q)
			return err == nil && bytes.Equal(signed.Signatures[0], s.signature)
		})
	}
	decrypted, err := s.clientOf(s.app).KeyDecrypt(ctx, api.DecryptRequest{Key: "app/data", Ciphertext: s.ciphertext})
	if err != nil || !bytes.Equal(decrypted.Plaintext, restoreMessage) {
		t.Errorf("the old ciphertext yields %q: %v", decrypted.Plaintext, err)
	}
	if _, err := s.signAs(s.gone); !errors.Is(err, &api.Error{Code: api.CodeForbidden}) {
		t.Errorf("the removed client: %v", err)
	}
}

func stepKinds(p *operator.Plan) string {
	var kinds []string
	for _, step := range p.Steps {
		kinds = append(kinds, step.Kind)
	}
	return strings.Join(kinds, " ")
}

func (s *restoring) wantSteps(want string) *operator.Plan {
	s.T.Helper()
	p, err := s.as(0).PlanRestore(s.T.Context(), s.requestOf(s.people[0]))
	if must(s.T, err); stepKinds(p) != want {
		s.T.Fatalf("the steps are %q, want %q", stepKinds(p), want)
	}
	return p
}
