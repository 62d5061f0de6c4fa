package node_test

import (
	"bytes"
	"errors"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/hashicorp/raft"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/hsmtest"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/internal/keys"
	"github.com/keycustodian/keycustodian/node/nodetest"
	"github.com/keycustodian/keycustodian/node/operator"
)

// A host that is restored from before a rotation loses the newest version of the key. Nothing
// more is encrypted under it until the cluster is restored, or that could be lost too.
func TestAfterAPutBackNothingIsEncryptedUnderALostVersion(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := clustertest.Start(t, 3, nodetest.Options{Hosted: true})
		f.Create(f.Leader(), "tables", hsm.AES256)
		f.RestoreHost(func() {
			if _, err := f.Leader().Client().KeyRotate(t.Context(), api.KeyRequest{Key: "tables"}); err != nil {
				t.Fatal(err)
			}
		})
		var all [][]byte
		for _, m := range f.Members {
			made, err := m.Encrypt(t.Context(), "tables", []byte("a data key"), nil)
			if err != nil || made.Version != 1 {
				t.Fatalf("%s encrypts under version %d, %v", m.Name, made.Version, err)
			}
			all = append(all, made.Ciphertext)
		}
		f.NewIncarnation(t)
		for _, m := range f.Members {
			for _, ciphertext := range all {
				if plain, err := m.Decrypt(t.Context(), "tables@1", ciphertext, nil); string(plain) != "a data key" {
					t.Errorf("%s: %q, %v", m.Name, plain, err)
				}
			}
		}
	})
}

// If the backup has no version under which anything may be encrypted, an encryption is refused with
// the cause. Everything else that keys do goes on.
func TestAfterAPutBackAnEncryptionWithoutAFutureIsRefused(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := clustertest.Start(t, 3, nodetest.Options{Hosted: true})
		for _, name := range []string{"disabled", "twice", "kept"} {
			f.Create(f.Leader(), name, hsm.AES256)
		}
		rotate := func(name string) {
			t.Helper()
			if _, err := f.Leader().Client().KeyRotate(t.Context(), api.KeyRequest{Key: name}); err != nil {
				t.Fatal(err)
			}
		}
		disable := func(ref string) {
			t.Helper()
			if _, err := f.Leader().Client().KeyDisable(t.Context(), api.KeyRequest{Key: ref}); err != nil {
				t.Fatal(err)
			}
		}
		rotate("twice")
		before := map[string][]byte{}
		f.RestoreHost(func() {
			rotate("disabled")
			disable("disabled@1")
			rotate("twice")
			disable("twice@2")
			f.Create(f.Leader(), "new", hsm.AES256)
			f.Create(f.Leader(), "pair", hsm.RSA2048)
			f.Create(f.Leader(), "signer", hsm.Ed25519)
			for _, name := range []string{"disabled", "new"} {
				made, err := f.Leader().Encrypt(t.Context(), name, []byte("text"), nil)
				if err != nil {
					t.Fatal(err)
				}
				before[name] = made.Ciphertext
			}
		})
		f.Members[2].Restart() // it is told that the host was restored by its own file
		f.AwaitDevice(f.Members[2])
		virtualtime.Sleep(time.Minute)
		for _, m := range f.Members {
			for _, ref := range []string{"disabled", "disabled@2", "twice@3", "new", "new@1", "pair"} {
				_, err := m.Encrypt(t.Context(), ref, []byte("text"), nil)
				var back *node.HostRestoredError
				if !errors.As(err, &back) || !strings.Contains(err.Error(), "encrypt") {
					t.Errorf("%s: %s encrypts: %v", m.Name, ref, err)
					continue
				}
				if said := clustertest.APIOf(m.Node).ToAPIError(err); said.Code != api.CodeWrongState || !strings.Contains(said.Hint, "cluster restore") {
					t.Errorf("%s: %s: %+v", m.Name, ref, said)
				}
			}
			for name, version := range map[string]uint32{"kept": 1, "twice": 1} {
				if made, err := m.Encrypt(t.Context(), name, []byte("text"), nil); err != nil || made.Version != version {
					t.Errorf("%s: %s encrypts under version %d: %v", m.Name, name, made.Version, err)
				}
			}
			for name, ref := range map[string]string{"disabled": "disabled@2", "new": "new@1"} {
				if plain, err := m.Decrypt(t.Context(), ref, before[name], nil); string(plain) != "text" {
					t.Errorf("%s: %s: %q, %v", m.Name, ref, plain, err)
				}
			}
			f.CheckSign(m, "signer")
		}
		f.NewIncarnation(t)
		for _, m := range f.Members {
			f.Eventually("everything is as before the rollback", func() bool {
				made, err := m.Encrypt(t.Context(), "twice", []byte("text"), nil)
				return err == nil && made.Version == 3
			})
			if _, err := m.Encrypt(t.Context(), "disabled", []byte("text"), nil); err != nil {
				t.Errorf("%s: %v", m.Name, err)
			}
		}
	})
}

// A version whose deletion was pending in the backup is deleted soon after the cluster has gone on.
func TestAfterAPutBackNothingIsEncryptedUnderAVersionThatWillBeDeleted(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := clustertest.Start(t, 3, nodetest.Options{Hosted: true})
		f.Create(f.Leader(), "k", hsm.AES256)
		if _, err := f.Leader().Client().KeyRotate(t.Context(), api.KeyRequest{Key: "k"}); err != nil {
			t.Fatal(err)
		}
		if _, err := f.Leader().Client().KeyDelete(t.Context(), api.KeyDeleteRequest{Key: "k@2"}); err != nil {
			t.Fatal(err)
		}
		f.RestoreHost(func() {
			if _, err := f.Leader().Client().KeyUndelete(t.Context(), api.KeyRequest{Key: "k@2"}); err != nil {
				t.Fatal(err)
			}
		})
		if made, err := f.Follower().Encrypt(t.Context(), "k", []byte("text"), nil); err != nil || made.Version != 1 {
			t.Errorf("encrypted under version %d: %v", made.Version, err)
		}
	})
}

// After a host was restored, clients can use keys as without a majority, also at a member that has
// restarted since, and in the device of another member.
func TestKeysAreUsedAfterAPutBack(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		var ahead atomic.Int64
		f := clustertest.Start(t, 3, nodetest.Options{Hosted: true, Now: func(int) time.Time { return time.Now().Add(time.Duration(ahead.Load())) }})
		alice := clustertest.AddUser(f, "alice", []string{""}, fsm.Sign)
		f.Create(f.Leader(), "before", hsm.Ed25519)
		f.RestoreHost(func() { f.Create(f.Leader(), "since", hsm.Ed25519) })
		restarted, broken := f.Members[0], f.Members[1]
		restarted.Restart()
		f.AwaitDevice(restarted)
		virtualtime.Sleep(time.Minute) // so that it knows the leader
		use := func(m *nodetest.Member, key string) error {
			_, err := clustertest.UseAs(t.Context(), m.Node, alice, keys.Operation{Key: key, Verb: fsm.Sign, Input: []byte("text")})
			return err
		}
		for _, key := range []string{"before", "since"} {
			if err := use(restarted, key); err != nil {
				t.Errorf("after a restart: %s: %v", key, err)
			}
		}
		broken.Device.Plan(hsmtest.Plan{Op: hsmtest.OpSign, Times: -1, Err: hsm.ErrGone})
		for _, key := range []string{"before", "since"} {
			if err := use(broken, key); err != nil {
				t.Errorf("in the device of another member: %s: %v", key, err)
			}
		}
		broken.Device.Heal()
		ahead.Store(int64(2 * time.Hour))
		for _, m := range f.Members {
			err := use(m, "before")
			if said := clustertest.APIOf(m.Node).ToAPIError(err); !errors.Is(err, node.ErrStale) || !strings.Contains(said.Hint, "cluster restore") {
				t.Errorf("%s uses keys for longer than without a majority: %v, %+v", m.Name, err, said)
			}
			if err := m.Ready(); err == nil || !strings.Contains(err.Error(), "rolled back") {
				t.Errorf("%s is ready: %v", m.Name, err)
			}
			f.CheckSign(m, "before") // the program itself
			go m.HandOnLead(t.Context())
		}
		term := f.Leader().Embedder.CurrentTerm()
		virtualtime.Sleep(time.Minute)
		if now := f.Leader().Embedder.CurrentTerm(); now > term+1 { // once, if the member that has restarted led
			t.Errorf("the lead was handed on %d times between nodes that can do the same", now-term)
		}
	})
}

// After a host was restored, the status of every node says so and names the way on, also after a
// restart. Ready is nil meanwhile, since keys can be used.
func TestStatusWarnsOfAPutBack(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := clustertest.Start(t, 3, nodetest.Options{Hosted: true})
		b := clustertest.NewBrowser(t, f.Cluster, f.Operators[0].Key)
		warns := func(m *nodetest.Member) bool {
			t.Helper()
			status := clustertest.Decode[api.Status](t, b.Get(m, "/v1/status"))
			at := slices.Index(status.Topics, api.TopicRestored)
			if at >= 0 && !strings.Contains(status.Warnings[at], "nodectl cluster restore") {
				t.Errorf("%s does not say what to do: %s", m.Name, status.Warnings[at])
			}
			return at >= 0
		}
		f.Create(f.Leader(), "before", hsm.Ed25519)
		if warns(f.Leader()) {
			t.Error("a warning without a restore")
		}
		f.RestoreHost(func() { f.Create(f.Leader(), "since", hsm.Ed25519) })
		restarted := f.Members[0]
		restarted.Restart()
		f.Eventually("the restarted node is ready", func() bool { return restarted.Ready() == nil })
		for _, m := range f.Members {
			if !warns(m) {
				t.Errorf("%s has no warning", m.Name)
			}
			if err := m.Ready(); err != nil {
				t.Errorf("%s uses keys, and is not ready: %v", m.Name, err)
			}
			f.CheckSign(m, "before")
		}
		f.NewIncarnation(t)
		virtualtime.Sleep(time.Minute)
		for _, m := range f.Members {
			if warns(m) {
				t.Errorf("%s still warns after the cluster has gone on", m.Name)
			}
		}
	})
}

// The cluster cannot go on from a backup from before it began. Refusals and the status say so, also
// after a restart, and the later backup that they ask for helps.
func TestABackupFromBeforeTheClusterIsRefused(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := clustertest.Start(t, 3, nodetest.Options{Hosted: true})
		b := clustertest.NewBrowser(t, f.Cluster, f.Operators[0].Key)
		f.Create(f.Leader(), "before", hsm.Ed25519)
		host := f.Leader().Embedder.Raft
		snapshot := host.Snapshot()
		if err := snapshot.Error(); err != nil {
			t.Fatal(err)
		}
		meta, later, err := snapshot.Open()
		if err != nil {
			t.Fatal(err)
		}
		f.Create(f.Leader(), "since", hsm.Ed25519)
		restoreFromBeforeTheCluster(f, *meta)
		running, restarted := f.Leader(), f.Follower()
		restarted.Restart()
		virtualtime.Sleep(time.Minute)
		for _, m := range []*nodetest.Member{running, restarted} {
			_, err := m.CreateKey(t.Context(), node.KeySpec{Name: "new", Type: hsm.Ed25519})
			if err == nil {
				t.Fatalf("%s does not refuse", m.Name)
			}
			said := clustertest.APIOf(m.Node).ToAPIError(err)
			if said.Code != api.CodeWrongState || !strings.Contains(said.Message+said.Hint, "predates this cluster") ||
				!strings.Contains(said.Hint, "made after the set-up") {
				t.Errorf("%s: %#v", m.Name, said)
			}
		}
		status := clustertest.Decode[api.Status](t, b.Get(running, "/v1/status"))
		at := slices.Index(status.Topics, api.TopicRestored)
		if !status.Node.BackupTooOld || at < 0 || !strings.Contains(status.Warnings[at], "restore a later backup") ||
			strings.Contains(strings.Join(status.Warnings, " "), "cluster restore") {
			t.Errorf("too old: %v: %q", status.Node.BackupTooOld, status.Warnings)
		}

		if err := host.Restore(meta, later, time.Minute); err != nil {
			t.Fatal(err)
		}
		virtualtime.Sleep(time.Minute)
		if clustertest.Decode[api.Status](t, b.Get(running, "/v1/status")).Node.BackupTooOld {
			t.Error("the later backup is called too old")
		}
		f.NewIncarnation(t)
		virtualtime.Sleep(time.Minute)
		for _, m := range f.Members {
			f.CheckSign(m, "before")
		}
	})
}

// restoreFromBeforeTheCluster restores the host from a backup in which the custodians have no cluster.
func restoreFromBeforeTheCluster(f *clustertest.Fixture, meta raft.SnapshotMeta) {
	f.T.Helper()
	early := bytes.NewBuffer(make([]byte, 8)) // the host has a section before and after that of the custodians
	_, err := node.NewReplica().Snapshot().WriteTo(early)
	clustertest.Must(f.T, err)
	early.Write(make([]byte, 8))
	meta.Size = int64(early.Len())
	time.Sleep(time.Minute)
	clustertest.Must(f.T, f.Leader().Embedder.Raft.Restore(&meta, early, time.Minute))
	time.Sleep(time.Minute)
}

// Without a later backup, nodes with empty data folders begin a new cluster on the same log. If one is found after
// all, the folders and devices that were moved aside bring the first keys back.
func TestANewClusterAfterABackupWithoutOne(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := clustertest.Start(t, 3, nodetest.Options{Hosted: true})
		f.Create(f.Leader(), "first", hsm.Ed25519)
		snapshot := f.Leader().Embedder.Raft.Snapshot()
		clustertest.Must(t, snapshot.Error())
		meta, later, err := snapshot.Open()
		clustertest.Must(t, err)
		aside := map[*nodetest.Member]node.Config{}
		for _, m := range f.Members {
			aside[m] = m.Config
		}
		for range 2 {
			restoreFromBeforeTheCluster(f, *meta)
			f.CrashAll()
			for _, m := range f.Members {
				clustertest.WipeMember(m)
				m.Start()
			}
			virtualtime.Sleep(time.Minute)
			first := leadingHost(f)
			_, err := first.Init(t.Context(), node.InitOptions{Operators: []fsm.Operator{f.Operators[0].Public()}})
			clustertest.Must(t, err)
			for _, m := range clustertest.Others(f.Cluster, first) {
				clustertest.Must(t, m.Node.Join(t.Context(), f.Token()))
			}
			f.CreateDKEK()
			f.Create(first, "new", hsm.Ed25519)
			for _, m := range f.Members {
				f.CheckSign(m, "new")
			}
		}

		clustertest.Must(t, leadingHost(f).Embedder.Raft.Restore(meta, later, time.Minute))
		virtualtime.Sleep(time.Minute)
		f.CrashAll()
		for _, m := range f.Members {
			m.Config = aside[m]
			m.Start()
		}
		virtualtime.Sleep(time.Minute)
		f.NewIncarnation(t)
		f.Create(f.Leader(), "last", hsm.Ed25519)
		for _, m := range f.Members {
			f.CheckSign(m, "first")
		}
	})
}

// leadingHost returns the member whose host leads, also if its custodian is in no cluster.
func leadingHost(f *clustertest.Fixture) *nodetest.Member {
	i := -1
	f.Eventually("a host leads", func() bool {
		i = slices.IndexFunc(f.Members, func(m *nodetest.Member) bool { return m.Embedder.State() == raft.Leader })
		return i >= 0
	})
	return f.Members[i]
}

// The command version cannot be raised before the restore, and a server with an older build would skip the restore.
func TestAHostedRestoreNeedsNewBuildsButNoNewVersion(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := clustertest.Start(t, 3, nodetest.Options{Hosted: true,
			Configure: func(m *nodetest.Member) { m.Config.Memory.ReadUpTo(fsm.MinLiveVersion) }})
		f.RestoreHost(func() { f.Create(f.Leader(), "since", hsm.Ed25519) })
		for _, m := range f.Members[:2] {
			clustertest.LocalOf(m.Node).SetMaxVersionForTest(fsm.CommandVersion)
		}
		virtualtime.Sleep(time.Minute)
		r, err := clustertest.PlanHostedRestore(t, f.Cluster, operator.Restore{})
		if err == nil {
			err = r.Switch()
		}
		if err == nil || !strings.Contains(err.Error(), f.Members[2].Name) {
			t.Fatalf("with an older member: %v", err)
		}
		clustertest.LocalOf(f.Members[2].Node).SetMaxVersionForTest(fsm.CommandVersion)
		f.NewIncarnation(t)
		f.CheckSign(f.Members[2], "since")
	})
}
