package keys_test

import (
	"context"
	"crypto"
	"errors"
	"os"
	"path"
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
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
	"github.com/keycustodian/keycustodian/node/operator"
)

// smallDevice has too few slots to spare one for a quarantined orphan.
var smallDevice = nodetest.Options{Slots: 8}

// savedOrphans returns the files in which m has saved wrapped keys.
func savedOrphans(m *nodetest.Member) []string {
	return clustertest.FileNames(m.Config.Memory, "orphans/")
}

// importOrphan imports the only saved orphan of m as the key "found", with the type in the file's name.
func importOrphan(t *testing.T, m *nodetest.Member) {
	t.Helper()
	files := savedOrphans(m)
	if len(files) != 1 {
		t.Fatalf("the saved orphans are %q, want one", files)
	}
	spec := clustertest.ImportSpec("found", clustertest.ReadFile(m.Config.Memory, files[0]))
	spec.Type = strings.TrimPrefix(path.Ext(files[0]), ".")
	_, err := m.Client().ImportKey(t.Context(), spec)
	clustertest.Must(t, err)
}

func wantPublicKey(t *testing.T, m *nodetest.Member, name string, want crypto.PublicKey) {
	t.Helper()
	key, err := m.Key(t.Context(), name)
	clustertest.Must(t, err)
	if !want.(interface{ Equal(crypto.PublicKey) bool }).Equal(key.Public()) {
		t.Errorf("%s is another key", name)
	}
}

// crashInCreation ends m after its device has generated the key "team/k" for the request.
func crashInCreation(f *clustertest.Fixture, m *nodetest.Member, keyType hsm.KeyType, request byte) node.KeySpec {
	spec := node.KeySpec{Name: "team/k", Type: keyType, RequestID: clustertest.RequestID(request)}
	f.CrashDuring(m, hsmtest.Plan{Op: hsmtest.OpWrap}, func(ctx context.Context) { m.CreateKey(ctx, spec) })
	return spec
}

// revertDataAfter calls change, and restarts m with the data directory from before that call and its present device.
func revertDataAfter(t *testing.T, m *nodetest.Member, change func()) {
	saved := t.TempDir()
	virtualtime.Sleep(time.Minute)
	clustertest.Must(t, os.CopyFS(saved, os.DirFS(m.Config.Dir)))
	change()
	m.Close()
	clustertest.Must(t, os.RemoveAll(m.Config.Dir))
	clustertest.Must(t, os.Mkdir(m.Config.Dir, 0o700))
	clustertest.Must(t, os.CopyFS(m.Config.Dir, os.DirFS(saved)))
	m.Start()
	virtualtime.Sleep(time.Minute)
}

func TestAVersionThatTheLogHasLostStaysUnderItsRule(t *testing.T) {
	t.Parallel()
	clustertest.NeedsOwnRaft(t)
	synctest.Test(t, func(t *testing.T) {
		f := clustertest.Start(t, 1, nodetest.Options{Dir: t.TempDir(), Operators: 3})
		m := f.Members[0]
		ruled{f.Cluster, t}.setRule("root")
		f.Create(m, "root", hsm.ECDSAP256)
		var acknowledged crypto.PublicKey
		revertDataAfter(t, m, func() {
			clustertest.WithApprovals(f.Cluster, func() error {
				_, err := m.Client().KeyRotate(client.WithRequestID(t.Context(), clustertest.RequestID(1)), api.KeyRequest{Key: "root"})
				return err
			})
			key, err := m.Key(t.Context(), "root@2")
			clustertest.Must(t, err)
			acknowledged = key.Public()
		})

		slot := clustertest.ObjectSummary(m.Node).Quarantined[0].Slot
		if _, err := clustertest.KeysOf(m.Node).Adopt(t.Context(), clustertest.Self(m.Node), slot, "free"); !errors.Is(err, fsm.NotAllowed) {
			t.Fatalf("the adoption under a name without a rule: %v", err)
		}
		backup := clustertest.Backup(t, f.Cluster)
		m.Close()
		clustertest.RestoreAll(t, f.Cluster, f.Members, backup, operator.Restore{AcceptLoss: true})
		virtualtime.Sleep(time.Minute)
		_, err := clustertest.KeysOf(m.Node).Adopt(t.Context(), clustertest.Self(m.Node), slot, "root@2")
		clustertest.Must(t, err)
		wantPublicKey(t, m, "root@2", acknowledged)
	})
}

// The data directory loses exactly the entries of an acknowledged key, whose object then looks like the leftover
// of a crash.
func TestAKeyThatTheLogHasLostIsQuarantined(t *testing.T) {
	t.Parallel()
	clustertest.NeedsOwnRaft(t)
	synctest.Test(t, func(t *testing.T) {
		f := clustertest.Start(t, 1, nodetest.Options{Dir: t.TempDir()})
		m := f.Members[0]
		f.Create(m, "before", hsm.ECDSAP256)
		var acknowledged crypto.PublicKey
		revertDataAfter(t, m, func() { acknowledged = f.Create(m, "last", hsm.ECDSAP256).Public() })

		quarantined := clustertest.ObjectSummary(m.Node).Quarantined
		if len(quarantined) != 1 || quarantined[0].Label != "last@1" {
			t.Fatalf("the quarantine has %+v, want last@1", quarantined)
		}
		_, err := clustertest.KeysOf(m.Node).Adopt(t.Context(), clustertest.Self(m.Node), quarantined[0].Slot, "last@1")
		clustertest.Must(t, err)
		// The lost entries may also have disabled or restricted the key.
		key, _ := m.View().Key("last")
		if version, _ := m.View().Version(key.ID, 1); version.State != fsm.Disabled {
			t.Fatalf("the adopted version is %v, want disabled", version.State)
		}
		clustertest.Must(t, clustertest.ErrOf(m.Client().KeyEnable(t.Context(), api.KeyRequest{Key: "last"})))
		wantPublicKey(t, m, "last", acknowledged)
		f.CheckSign(m, "last")
	})
}

func TestCrashesInCreationsDoNotFillTheDevice(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := clustertest.Start(t, 1, nodetest.Options{Slots: 64})
		m := f.Members[0]
		for i := range byte(5) {
			crashInCreation(f, m, hsm.ECDSAP256, i+1)
			m.Start()
			virtualtime.Sleep(time.Minute)
		}
		quarantined := clustertest.ObjectSummary(m.Node).Quarantined
		if len(quarantined) != 2 || len(f.Objects(m)) != 2 || len(savedOrphans(m)) != 3 {
			t.Errorf("%d objects, with %+v in quarantine and %q saved", len(f.Objects(m)), quarantined, savedOrphans(m))
		}
	})
}

func TestADeletedOrphanCanBeImported(t *testing.T) {
	t.Parallel()
	for name, c := range map[string]struct {
		members int
		options nodetest.Options
		repeat  bool // the request is repeated, which makes the object a duplicate
	}{
		"small device":     {1, smallDevice, false},
		"three members":    {3, nodetest.Options{}, false},
		"repeated request": {1, nodetest.Options{}, true},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				f := clustertest.Start(t, c.members, c.options)
				m := f.Members[0]
				spec := crashInCreation(f, m, hsm.ECDSAP256, 7)
				orphan := f.Objects(m)[0]
				m.Start()
				virtualtime.Sleep(time.Minute)
				if c.repeat {
					_, err := m.CreateKey(t.Context(), spec)
					clustertest.Must(t, err)
				}
				f.AwaitReconciled(m)
				importOrphan(t, m)
				wantPublicKey(t, m, "found", orphan.Public)
			})
		})
	}
}

// A retry deletes the object that it has resumed if its proposal is refused.
func TestARetryDoesNotResumeTheObjectOfAnEarlierProcess(t *testing.T) {
	t.Parallel()
	clustertest.NeedsOwnRaft(t)
	synctest.Test(t, func(t *testing.T) {
		f := clustertest.Start(t, 3, nodetest.Options{})
		m := f.Follower()
		f.Create(m, "before", hsm.ECDSAP256)
		clustertest.Must(t, clustertest.TakeSnapshot(m.Node))
		spec := crashInCreation(f, m, hsm.ECDSAP256, 7)
		f.Network.Isolate(m.Host) // which holds up the sweep
		m.Start()
		f.Eventually("the device is listed", func() bool { return clustertest.ObjectSummary(m.Node).Orphans == 1 })
		if _, resumed := clustertest.DeviceOf(m.Node).Slots().ClaimOrphan(spec.RequestID); resumed != nil {
			t.Error("the object was resumed")
		}
	})
}

func TestAnOrphanThatCannotBeSavedStays(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := clustertest.Start(t, 1, smallDevice)
		m := f.Members[0]
		crashInCreation(f, m, hsm.ECDSAP256, 7)
		m.Device.Plan(hsmtest.Plan{Op: hsmtest.OpWrap, Times: -1, Err: hsm.ErrUnsupported})
		m.Start()
		virtualtime.Sleep(time.Minute)
		if n := len(f.Objects(m)); n != 1 {
			t.Fatalf("%d objects, want 1", n)
		}
		if err := clustertest.DeviceOf(m.Node).CheckSafeToErase(t.Context()); err == nil {
			t.Error("the device may be erased")
		}
		m.Device.Heal()
		f.AwaitReconciled(m)
		importOrphan(t, m)
	})
}

// A symmetric duplicate has the same metadata as the key of its request.
func TestADestroySavesADuplicateButNotTheKey(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := clustertest.Start(t, 1, smallDevice)
		m := f.Members[0]
		f.Create(m, "k", hsm.AES256)
		tag := tagFor(clustertest.FirstVersion(m, "k").Request, 1, 1<<40) // from a part of the log that is lost
		m.Close()
		f.Objects(m) // logs in
		_, err := m.Device.Unwrapped().Generate(t.Context(), 5, hsm.AES256, hsm.Attributes{Label: "k@1", Tag: tag})
		clustertest.Must(t, err)
		m.Start()
		virtualtime.Sleep(time.Minute)
		clustertest.Must(t, clustertest.DeleteAfter(t.Context(), m.Node, "k", time.Millisecond))
		f.Eventually("the device is empty", func() bool { return len(f.Objects(m)) == 0 })
		importOrphan(t, m) // would refuse the destroyed key
	})
}
