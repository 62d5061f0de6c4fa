package clustertest

import (
	"bytes"
	"crypto"
	"crypto/sha256"
	"fmt"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/nodetest"
	"github.com/keycustodian/keycustodian/node/operator"
)

// BackUpHost takes a backup of the host program, and returns a function that restores it.
func (f *Fixture) BackUpHost() (restore func()) {
	f.T.Helper()
	snapshot := f.Leader().Embedder.Raft.Snapshot()
	Must(f.T, snapshot.Error())
	meta, backup, err := snapshot.Open()
	Must(f.T, err)
	return func() { Must(f.T, f.Leader().Embedder.Raft.Restore(meta, backup, time.Minute)) }
}

// RestoreHost restores the host from a backup that was made before since. It returns when all members
// have noticed that.
func (f *Fixture) RestoreHost(since func()) {
	f.T.Helper()
	restore := f.BackUpHost()
	since()
	time.Sleep(time.Minute)
	restore()
	time.Sleep(time.Minute)
}

// NewIncarnation restores the cluster after a rollback of the host, which must lose nothing. It returns the review.
func (f *Fixture) NewIncarnation(t *testing.T) (review []string) {
	t.Helper()
	return RestoreHosted(t, f.Cluster, operator.Restore{})
}

// ForgetPreviousState restarts m without its state from before the host's rollback, and without the named files.
func ForgetPreviousState(m *nodetest.Member, files ...string) {
	m.Close()
	ForgetCommits(m)
	for _, name := range append(files, "put-back-state") {
		RemoveFile(m.Config.Memory, name)
	}
	m.Start()
}

// SignedBy returns the signatures of operators over a plan.
func SignedBy(t *testing.T, plan *node.RecoveryPlan, operators ...*nodetest.Operator) []fsm.Approval {
	t.Helper()
	var approvals []fsm.Approval
	for _, o := range operators {
		signature, err := fsm.SignMessage(o.Key, fsm.DomainRecover, plan.Statement)
		if err != nil {
			t.Fatal(err)
		}
		approvals = append(approvals, fsm.Approval{Operator: o.Public().Fingerprint(), Signature: signature})
	}
	return approvals
}

// CheckSignAt signs with a key at a member, and verifies the signature there.
func CheckSignAt(t *testing.T, m *nodetest.Member, name string) {
	t.Helper()
	// A node that started long before the others does not make a request wait for the first election.
	for began := time.Now(); !LocalOf(m.Node).ConfirmedSinceStart() && time.Since(began) < 5*time.Second; {
		time.Sleep(50 * time.Millisecond)
	}
	key, err := m.Key(t.Context(), name)
	if err != nil {
		t.Fatalf("%s: %s: %v", m.Name, name, err)
	}
	digest := sha256.Sum256([]byte(name))
	signature, err := key.WithContext(t.Context()).Sign(nil, digest[:], crypto.SHA256)
	if err != nil {
		t.Fatalf("%s: %s: %v", m.Name, name, err)
	}
	request := api.VerifyRequest{Key: name, Hash: api.SHA256, Input: digest[:], Signature: signature}
	if verified, err := m.Client().KeyVerify(t.Context(), request); err != nil || !verified.Valid {
		t.Fatalf("%s: %s: the signature is not valid: %v", m.Name, name, err)
	}
}

// AwaitCopies waits until the devices of this number of members have the keys.
func AwaitCopies(t *testing.T, c *nodetest.Cluster, at *nodetest.Member, count int, names ...string) {
	t.Helper()
	for _, name := range names {
		c.Eventually(fmt.Sprintf("%d devices have %s", count, name), func() bool {
			key, ok := at.View().Key(name)
			return ok && len(at.View().Coverage(key.ID, 1)) >= count
		})
	}
}

// StartBackedUp starts three members that all hold the key k-0, and returns a backup of them.
func StartBackedUp(t *testing.T) (*nodetest.Cluster, []byte) {
	t.Helper()
	c := nodetest.Start(t, 3)
	MakeKeys(t, c.Leader(), "k", 1)
	AwaitCopies(t, c, c.Leader(), 3, "k-0")
	return c, Backup(t, c)
}

// Backup returns a backup file of a cluster, as an operator fetches it.
func Backup(t *testing.T, c *nodetest.Cluster) []byte {
	t.Helper()
	taken := NewBrowser(t, c, c.Operators[0].Key).Get(c.Leader(), "/v1/cluster/backup")
	if taken.Status != 200 {
		t.Fatalf("%d: %.300s", taken.Status, taken.Body)
	}
	return taken.Body
}

// ReadBackup reads a backup file, which must be valid.
func ReadBackup(t *testing.T, file []byte) *fsm.Backup {
	t.Helper()
	b, err := fsm.ReadBackup(bytes.NewReader(file))
	if err != nil {
		t.Fatal(err)
	}
	return b
}

// LoseLogs ends all members and removes their logs. Identities, pins, shares and devices are left.
func LoseLogs(c *nodetest.Cluster) {
	c.CrashAll()
	for _, m := range c.Members {
		LoseLog(m.Config.Memory)
	}
}

// ReplaceDevice lets a member's device die, and fills a blank one with t shares.
func ReplaceDevice(t *testing.T, c *nodetest.Cluster, m *nodetest.Member, keys ...string) {
	t.Helper()
	BlankDevice(c, m)
	c.Eventually("the blank device is known", func() bool {
		row, ok := c.Leader().View().Member(m.ID())
		return ok && row.Device != nil && row.Device.KCV == [8]byte{}
	})
	id := OpenProvision(t, c.Leader(), node.CeremonyOptions{Node: m.ID(), Reason: "the card broke"})
	c.Approve(id, len(c.Operators))
	c.Done(id)
	for _, key := range keys {
		CheckSignAt(t, m, key)
	}
}
