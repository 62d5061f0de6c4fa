package members_test

import (
	"bytes"
	"errors"
	"reflect"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/hashicorp/raft"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/internal/replog"
	"github.com/keycustodian/keycustodian/node/nodetest"
	"github.com/keycustodian/keycustodian/node/operator/keybackup"
	"github.com/keycustodian/keycustodian/node/operator/keybackup/keybackuptest"
)

// A node whose state differs from that of the others stops by itself, and the others continue.
func TestANodeThatDiffersStops(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	clustertest.NeedsOwnRaft(t)
	synctest.Test(t, func(t *testing.T) {
		f := clustertest.Start(t, 3, nodetest.Options{})
		m := f.Follower()
		f.Create(f.Leader(), "k", hsm.Ed25519)
		if _, err := f.Leader().Client().KeyLabels(t.Context(), api.KeyLabelsRequest{Key: "k", Labels: map[string]string{"colour": "green"}}); err != nil {
			t.Fatal(err)
		}
		f.Eventually("it has that", func() bool { return m.View().Index() >= f.Leader().View().Index() })
		m.Crash()
		alterLog(t, m.Config.Memory, "green", "brown")
		m.Start()
		virtualtime.Sleep(2 * time.Minute)
		if err := m.Err(); err == nil || !strings.Contains(err.Error(), "differs") {
			t.Errorf("it goes on: %v", err)
		}
		for _, other := range clustertest.Others(f.Cluster, m) {
			if err := other.Err(); err != nil {
				t.Errorf("%s stopped: %v", other.Name, err)
			}
		}
		if _, err := f.Leader().Client().KeyLabels(t.Context(), api.KeyLabelsRequest{Key: "k"}); err != nil && !errors.Is(err, node.ErrOutcomeUnknown) {
			t.Errorf("the others: %v", err)
		}
	})
}

// One node has applied commands where the others have entries without a command. It alone has two
// keys, and a version of a third. The steps of docs/repair/repair-node.md bring all of them
// back, including the key whose name the majority has used again.
func TestADivergedNodeIsReplacedWithoutLosingItsKeys(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	clustertest.NeedsOwnRaft(t)
	synctest.Test(t, func(t *testing.T) {
		ctx, must := t.Context(), func(err error) { t.Helper(); clustertest.Must(t, err) }
		var ahead atomic.Int64
		clock := func(int) time.Time { return time.Now().Add(time.Duration(ahead.Load())) }
		f := clustertest.Start(t, 3, nodetest.Options{Now: clock})
		diverged := f.Leader()
		others := clustertest.Others(f.Cluster, diverged)
		// A clock that was ahead stops the log's time, so all later versions have the same time of creation.
		ahead.Store(int64(time.Hour))
		f.Create(diverged, "unchanged", hsm.AES256)
		ahead.Store(0)
		f.Create(diverged, "rotated", hsm.AES256)
		virtualtime.Sleep(time.Minute)
		agreed := diverged.View().Index()

		signer := f.Create(diverged, "signer", hsm.Ed25519)
		f.Create(diverged, "contested", hsm.AES256)
		_, err := diverged.Client().KeyRotate(client.WithRequestID(ctx, node.RequestID{1}), api.KeyRequest{Key: "rotated"})
		must(err)
		ciphertexts := map[string][]byte{} // by the name that the version has after the repair
		for ref, key := range map[string]string{"contested-diverged@1": "contested@1", "rotated-diverged@2": "rotated@2"} {
			sealed, err := diverged.Encrypt(ctx, key, []byte("plaintext"), nil)
			must(err)
			ciphertexts[ref] = sealed.Ciphertext
		}
		virtualtime.Sleep(time.Second)
		f.CrashAll(f.Members...)
		for _, m := range others {
			dropCommandsAfter(t, m.Config.Memory, agreed)
			m.Start()
		}
		f.Eventually("the majority creates a key", func() bool {
			_, err := others[0].CreateKey(ctx, node.KeySpec{Name: "contested", Type: hsm.AES256})
			return err == nil
		})
		diverged.Start()
		virtualtime.Sleep(2 * time.Minute)
		if err := diverged.Err(); err == nil || !strings.Contains(err.Error(), "diverged.backup") {
			t.Fatalf("the node does not stop and name its backup: %v", err)
		}
		diverged.Close()
		wantSplitObstacles(t, others[0], 1)
		if _, err := others[0].Key(ctx, "signer"); !errors.Is(err, node.ErrNotFound) {
			t.Fatalf("the test needs a key that the majority does not have: %v", err)
		}

		backup := clustertest.ReadFile(diverged.Config.Memory, "diverged.backup")
		call := keybackuptest.Through(clustertest.Dial(f.Cluster, f.Operators[0], others[0]))
		report, err := keybackuptest.Import(ctx, call, backup, keybackup.Options{})
		var leftOut []string
		for _, item := range report.LeftOut {
			leftOut = append(leftOut, item.Key)
		}
		if err == nil || report.Imported != 1 || !slices.Equal(leftOut, []string{"contested", "rotated"}) {
			t.Fatalf("want one imported key and two conflicts: %+v, %v", report, err)
		}
		for _, name := range leftOut {
			options := keybackup.Options{Names: []string{name}, As: name + "-diverged"}
			for _, want := range []int{1, 0} { // the second import changes nothing
				if report, err := keybackuptest.Import(ctx, call, backup, options); err != nil || report.Imported != want {
					t.Fatalf("%s: want %d imported versions: %+v, %v", name, want, report, err)
				}
			}
		}

		remove := api.MemberRemoveRequest{Node: diverged.Name}
		clustertest.Call(f.Cluster, others[0], api.MemberRemove, remove, new(api.Ack))
		wantSplitObstacles(t, others[0], 1)
		for _, d := range clustertest.StatusOnSocket(ctx, others[0].Node).DKEK.FormerDevices {
			wiped := api.RetireRequest{Serial: d.Serial, Index: d.Index, Reason: "imported"}
			clustertest.Call(f.Cluster, others[0], api.DeviceRetire, wiped, new(api.Ack))
		}
		wantSplitObstacles(t, others[0], 0)
		clustertest.WipeMember(diverged)
		clustertest.JoinAgain(t, f.Cluster, diverged)
		f.Provision(diverged)
		virtualtime.Sleep(2 * time.Minute)
		for _, m := range f.Members {
			must(m.Err())
			for ref, ciphertext := range ciphertexts {
				if plaintext, err := m.Decrypt(ctx, ref, ciphertext, nil); string(plaintext) != "plaintext" {
					t.Errorf("%s decrypts %q with %s: %v", m.Name, plaintext, ref, err)
				}
			}
			f.CheckSign(m, "signer")
			if key, err := m.Key(ctx, "signer"); err != nil || !reflect.DeepEqual(key.Public(), signer.Public()) {
				t.Errorf("%s has another signing key: %v", m.Name, err)
			}
		}
	})
}

// dropCommandsAfter replaces the commands after an index by empty entries of the same term.
func dropCommandsAfter(t *testing.T, m *node.Memory, index uint64) {
	t.Helper()
	log := &replog.ChecksummedLog{LogStore: clustertest.LogOf(m).Init().Log}
	for index++; ; index++ {
		var entry raft.Log
		if err := log.GetLog(index, &entry); errors.Is(err, raft.ErrLogNotFound) {
			return
		} else if err != nil {
			t.Fatal(err)
		}
		clustertest.Must(t, log.StoreLog(&raft.Log{Index: index, Term: entry.Term, Type: raft.LogNoop}))
	}
}

// alterLog replaces a text in every entry of a log in memory that contains it. The new
// text must have the same length.
func alterLog(t *testing.T, m *node.Memory, old, new string) {
	t.Helper()
	log := &replog.ChecksummedLog{LogStore: clustertest.LogOf(m).Init().Log} // it stores the changed entry with a matching checksum
	last, err := log.LastIndex()
	if err != nil {
		t.Fatal(err)
	}
	altered := 0
	for index := uint64(1); index <= last; index++ {
		var entry raft.Log
		if err := log.GetLog(index, &entry); err != nil {
			t.Fatal(err)
		}
		if data := bytes.ReplaceAll(entry.Data, []byte(old), []byte(new)); !bytes.Equal(data, entry.Data) {
			entry.Data = data
			altered++
			if err := log.StoreLog(&entry); err != nil {
				t.Fatal(err)
			}
		}
	}
	if altered == 0 {
		t.Fatalf("no entry has %q", old)
	}
}
