package ceremony_test

import (
	"bytes"
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/soft"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
	"github.com/keycustodian/keycustodian/node/operator"
)

func TestRekeyUnderLoad(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	for name, c := range clustertest.SampleCases(t, map[string]struct {
		members, hardware int
		options           nodetest.Options
	}{
		"software":             {members: 3},
		"one node":             {members: 1},
		"mixed":                {members: 3, hardware: 1},
		"hardware":             {members: 3, hardware: 3},
		"more keys than slots": {3, 2, nodetest.Options{Slots: 4}},
		"on a host's log":      {3, 2, nodetest.Options{Hosted: true}},
	}) {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				r := startRekeying(t, c.members, c.options)
				clustertest.MakeKeys(t, r.Leader(), "more", 5)
				r.makeHardware(r.Members[:c.hardware]...)
				r.keysWork()
				stop := r.load()
				clustertest.RekeyUpTo(r.Cluster, api.RekeyDone)
				stop()
				for _, m := range r.Members {
					for key := range m.View().Keys("", "") {
						if key.Type == hsm.ECDSAP256 {
							clustertest.CheckSignAt(t, m, key.Name)
						}
					}
				}
				r.Create(r.Leader(), "after", hsm.ECDSAP256)
				older, err := r.Leader().Client().KeyList(t.Context(), api.KeyListQuery{Older: true})
				if err != nil || len(older.Keys) < 7 || older.Keys[0].Name != "aes" || !older.Keys[0].Versions[0].Older {
					t.Errorf("older than the DKEK: %+v, %v", older.Keys, err)
				}
				if proven, _ := r.Leader().View().ProvenSharing(); c.options.Slots == 0 {
					r.first = proven.KCV
					r.finish() // a second rekey
				}
			})
		})
	}
}

// load uses and makes keys at every member. Only a new key may be refused.
func (r *rekeying) load() (stop func()) {
	var ended atomic.Bool
	var all sync.WaitGroup
	for _, m := range r.Members {
		all.Go(func() {
			for i := 0; !ended.Load(); i++ {
				if err := r.use(m.Node); err != nil {
					r.t.Errorf("%s: %v", m.Name, err)
					return
				}
				if i%5 == 0 {
					_, err := m.CreateKey(r.t.Context(), node.KeySpec{Name: fmt.Sprintf("load/%s-%d", m.Name, i), Type: hsm.ECDSAP256})
					if err != nil && clustertest.APIOf(m.Node).ToAPIError(err).Code != api.CodeUnavailable {
						r.t.Errorf("%s: %v", m.Name, err)
					}
				}
				time.Sleep(7 * time.Millisecond)
			}
		})
	}
	stop = func() { ended.Store(true); all.Wait() }
	r.t.Cleanup(stop)
	return stop
}

// A node dies at each point of each step. The step is opened again, and nothing is lost.
func TestCrashInRekey(t *testing.T) {
	testtier.Slowest(t)
	t.Parallel()
	type row struct {
		step, point string
		victim      int // 0 is the writer and the first to be refilled, 1 the checker
		hardware    bool
	}
	rows := []row{
		{api.RekeyRewrap, "gathered", 0, false}, {api.RekeyRewrap, "some blobs", 0, false}, {api.RekeyRewrap, "proof committed", 0, false},
		{api.RekeyRewrap, "gathered", 1, false}, {api.RekeyRewrap, "proof committed", 1, false},
		{api.RekeyRefill, "gathered", 0, false}, {api.RekeyRefill, "device ready", 0, false}, {api.RekeyRefill, "proof committed", 0, false},
		{api.RekeyRefill, "device initialised", 0, true}, {api.RekeyRefill, "device ready", 0, true},
		{api.RekeyRetire, "proof written", 0, false}, {api.RekeyRetire, "share erased", 0, false},
	}
	for _, point := range []string{"dealt", "some sub-shares", "bundle written", "acknowledged", "gathered", "proof committed"} {
		rows = append(rows, row{api.RekeyDeal, point, 0, false})
		if point != "dealt" { // only t holders deal
			rows = append(rows, row{api.RekeyRetire, point, 0, false})
		}
	}
	for _, c := range clustertest.SampleRows(t, rows) {
		t.Run(fmt.Sprint(c), func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				r := startRekeying(t, 3, nodetest.Options{})
				victim := r.Members[c.victim]
				if c.hardware {
					r.makeHardware(victim)
				}
				if c.step != api.RekeyDeal {
					clustertest.RekeyUpTo(r.Cluster, c.step)
				}
				virtualtime.Sleep(5 * time.Second) // what follows the step before has ended
				hold := clustertest.HoldAt(victim, c.point)
				id := clustertest.OpenRekeyStep(r.Cluster)
				hold.Kill(r.Cluster, victim)
				clustertest.AwaitEnd(r.Cluster, id)
				virtualtime.Sleep(5 * time.Second)
				if c.point == "device initialised" {
					r.Provision(victim)
				}
				r.keysWork()
				r.finish()
			})
		})
	}
}

func TestPowerCutAfterEachStepOfARekey(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		r := startRekeying(t, 3, nodetest.Options{})
		for step := ""; step != api.RekeyDone; step = clustertest.RekeyStatus(r.Cluster).Step {
			clustertest.RekeyStep(r.Cluster)
			r.CrashAll()
			for _, m := range r.Members {
				m.Start()
			}
			r.keysWork()
		}
		proven, _ := r.Leader().View().ProvenSharing()
		clustertest.AwaitOnlyShares(r.Cluster, proven)
	})
}

// While a rewrap is due, nothing that the keys depend on is given up.
func TestWhatWaitsForTheRewrap(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		r := startRekeying(t, 3, nodetest.Options{})
		r.makeHardware(r.Members[2])
		clustertest.RekeyUpTo(r.Cluster, api.RekeyRewrap)
		virtualtime.Sleep(time.Minute)
		ctx, m := t.Context(), r.Members[0]
		refused := func(want string, _ any, err error) {
			t.Helper()
			if err == nil || !strings.Contains(err.Error(), want) {
				t.Errorf("%v, want %q", err, want)
			}
		}
		for _, target := range r.Members[1:] {
			_, err := clustertest.CeremoniesOf(m.Node).OpenProvision(ctx, node.CeremonyOptions{Node: target.ID(), NewDKEK: true})
			refused("keeps its DKEK until the keys are rewrapped", nil, err)
		}
		_, err := clustertest.Dial(r.Cluster, r.Operators[0], m).Do(ctx, api.DeviceWipe, clustertest.WipeRequest(t, r.Operators[0], m), &api.Ack{})
		refused("keeps its DKEK until the keys are rewrapped", nil, err)
		_, err = clustertest.CeremoniesOf(m.Node).OpenRetire(ctx, r.first, node.CeremonyOptions{})
		refused("not rewrapped yet", nil, err)
		_, err = clustertest.CeremoniesOf(m.Node).OpenRekey(ctx, node.CeremonyOptions{})
		refused("not retired yet", nil, err)
		_, err = clustertest.CeremoniesOf(m.Node).OpenDrill(ctx, node.CeremonyOptions{})
		refused("cannot run a drill until", nil, err)
		if _, err = m.CreateKey(ctx, node.KeySpec{Name: "new", Type: hsm.ECDSAP256}); !errors.Is(err, node.ErrRekey) {
			t.Errorf("a new key: %v", err)
		}
		if _, said := clustertest.StatusOn(r.Cluster, m, api.TopicRekey); !strings.Contains(said, "step 2 of 5") {
			t.Errorf("status warns: %s", said)
		}
		if _, said := clustertest.StatusOn(r.Cluster, m, api.TopicDevice); said != "" {
			t.Errorf("status warns: %s", said)
		}

		// A reshare keeps the former shares, and a dead device is filled from them.
		clustertest.Reshare(t, r.Cluster, node.CeremonyOptions{})
		virtualtime.Sleep(time.Minute)
		clustertest.ReplaceDevice(t, r.Cluster, m, "ec")
		if kcv := clustertest.DeviceKCV(t, m); kcv != r.first {
			t.Errorf("the new device has the DKEK %v", kcv)
		}
		r.finish()
	})
}

// A writer that commits wrong blobs is found out, and another one repairs them.
func TestTheCheckerFindsWrongBlobs(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		r := startRekeying(t, 3, nodetest.Options{})
		clustertest.RekeyUpTo(r.Cluster, api.RekeyRewrap)
		writer := r.Members[0]
		pause := clustertest.PauseAt(writer, "some blobs")
		id := clustertest.OpenRekeyStep(r.Cluster)
		pause.RunAndResume(r.Cluster, func() {
			v := clustertest.FirstVersion(writer, "ec")
			wrong := slices.Clone(v.Material.Blob)
			wrong[len(wrong)-1]++
			_, err := clustertest.LocalOf(writer.Node).ProposeAsSelf(t.Context(),
				&fsm.Rewrapped{Ceremony: id, Items: []fsm.RewrappedBlob{{Version: v.Ref(), Blob: wrong}}})
			clustertest.Must(t, err)
		})
		if row := clustertest.AwaitEnd(r.Cluster, id); row.Outcome != fsm.OutcomeFailed || !strings.Contains(row.Detail, "ec@1") {
			t.Fatalf("%s: %s", row.Outcome, row.Detail)
		}
		clustertest.ReplaceDevice(t, r.Cluster, r.Members[2], "ec")
		if kcv := clustertest.DeviceKCV(t, r.Members[2]); kcv != r.first {
			t.Errorf("a blank device gets the DKEK %v, whose blobs are not checked", kcv)
		}
		r.keysWork()
		r.finish()
	})
}

// No node takes the blob of another key for one of the key with the rule.
func TestSwappedBlobsAreNotPinned(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		r := startRekeying(t, 3, nodetest.Options{})
		writer := r.Members[0]
		r.Create(writer, "ruled", hsm.ECDSAP256)
		opened, err := clustertest.OpenKeyRule(t.Context(), writer.Node, "ruled", 1, nil, node.CeremonyOptions{})
		clustertest.Must(t, err)
		r.Approve(opened.ID, 1)
		clustertest.RekeyUpTo(r.Cluster, api.RekeyRewrap)
		pause := clustertest.PauseAt(writer, "some blobs")
		id := clustertest.OpenRekeyStep(r.Cluster)
		pause.RunAndResume(r.Cluster, func() {
			a, b := clustertest.FirstVersion(writer, "ruled"), clustertest.FirstVersion(writer, "ec")
			swapped := []fsm.RewrappedBlob{{Version: a.Ref(), Blob: b.Material.Blob}, {Version: b.Ref(), Blob: a.Material.Blob}}
			_, err := clustertest.LocalOf(writer.Node).ProposeAsSelf(t.Context(), &fsm.Rewrapped{Ceremony: id, Items: swapped})
			clustertest.Must(t, err)
		})
		if row := clustertest.AwaitEnd(r.Cluster, id); row.Outcome != fsm.OutcomeFailed {
			t.Fatalf("%s: %s", row.Outcome, row.Detail)
		}
		virtualtime.Sleep(5 * time.Second) // every node could pin the swapped blob meanwhile
		r.keysWork()
		r.finish()
		sum := sha256.Sum256(clustertest.FirstVersion(writer, "ruled").Material.Blob)
		r.Eventually("the checked blob is pinned", func() bool {
			pinned, _ := clustertest.LocalOf(writer.Node).Files().Read(fmt.Sprintf("rules/%x", sha256.Sum256([]byte("ruled"))))
			return bytes.Contains(pinned, sum[:])
		})
	})
}

// If the new blobs do not work, no software device is refilled and no former share erased. The backup from before brings the keys back.
func TestARekeyTriesTheNewBlobs(t *testing.T) {
	clustertest.NeedsOwnRaft(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		r := startRekeying(t, 1, nodetest.Options{})
		before, m := clustertest.Backup(t, r.Cluster), r.Members[0]
		scratch := clustertest.ScratchOf(m.Node)
		works := scratch.NewMemoryDevice
		for _, step := range []string{api.RekeyRefill, api.RekeyRetire} {
			clustertest.RekeyUpTo(r.Cluster, step)
			scratch.NewMemoryDevice = refusesKeys
			if row := clustertest.AwaitEnd(r.Cluster, clustertest.OpenRekeyStep(r.Cluster)); row.Outcome == fsm.OutcomeSuccess {
				t.Fatalf("the %s succeeds, and no key comes back", step)
			}
			scratch.NewMemoryDevice = works
		}
		clustertest.LoseLogs(r.Cluster)
		clustertest.RestoreAll(t, r.Cluster, r.Members, before, operator.Restore{AcceptLoss: true})
		r.keysWork()
		r.finish()
	})
}

// withoutP521 stands for a device that does not support some keys of a type that it has.
type withoutP521 struct{ hsm.Device }

func (d withoutP521) Unwrap(ctx context.Context, slot hsm.Slot, blob []byte, a hsm.Attributes) (hsm.Object, error) {
	if a.Type == hsm.ECDSAP521 {
		return hsm.Object{}, &hsm.Error{Op: "unwrap", Err: hsm.ErrUnsupported}
	}
	return d.Device.Unwrap(ctx, slot, blob, a)
}

// A key that only a card supports does not stop a rekey. One that software held before does.
func TestAKeyThatSoftwareDoesNotSupport(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	for _, before := range []bool{true, false} {
		synctest.Test(t, func(t *testing.T) {
			r := startRekeying(t, 2, nodetest.Options{})
			m, card := r.Members[0], r.Members[1]
			r.makeHardware(card)
			if before {
				m.Close()
				m.Config.Device.Device = struct {
					withoutP521
					hsm.DKEKChanger
				}{withoutP521{m.Device}, m.Device}
				m.Start()
				r.AwaitDevice(m)
			}
			_, err := card.CreateKey(t.Context(), node.KeySpec{Name: "odd", Type: hsm.ECDSAP521, Copies: 1})
			clustertest.Must(t, err)
			virtualtime.Sleep(time.Minute)
			clustertest.ScratchOf(m.Node).NewMemoryDevice = func() hsm.Device { return withoutP521{soft.NewMemory(soft.Options{})} }
			if before && clustertest.Hosted() {
				return // there, the only device for a key is never erased
			}
			accepted := node.CeremonyOptions{AcceptOutage: true}
			r.stepWith(clustertest.CeremoniesOf(r.Leader().Node).OpenRekey, accepted)
			clustertest.RekeyUpTo(r.Cluster, api.RekeyRefill)
			if before {
				clustertest.RekeyStep(r.Cluster)
				r.stepWith(clustertest.CeremoniesOf(card.Node).OpenProvision, accepted)
				virtualtime.Sleep(time.Minute) // the retire is refused until the card has loaded the key, and reported that
				clustertest.RekeyUpTo(r.Cluster, api.RekeyDone)
			} else if row := clustertest.AwaitEnd(r.Cluster, clustertest.OpenRekeyStep(r.Cluster)); !strings.Contains(row.Detail, "odd@1") {
				t.Errorf("%s: %s", row.Outcome, row.Detail)
			}
		})
	}
}

func TestWhatBlocksARekey(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	for want, c := range clustertest.SampleCases(t, map[string]struct {
		options nodetest.Options
		cause   func(*rekeying)
	}{
		"is not retired yet":             {cause: func(r *rekeying) { clustertest.RekeyUpTo(r.Cluster, api.RekeyRetire) }},
		"holder node-2 does not respond": {cause: func(r *rekeying) { r.Members[2].Crash() }},
		"cluster change --remove NODE":   {cause: func(r *rekeying) { r.Members[1].Crash() }},
		"no member has a scratch device": {cause: func(r *rekeying) { clustertest.MakeHardware(r.Members[2]) }},
		"node-2 has a YubiHSM": {cause: func(r *rekeying) {
			m := r.Members[2]
			m.Close()
			m.Config.Device.Device = asYubiHSM{m.Device}
			m.Start()
		}},
		"a test of rewrapping keys in the scratch device of node-2 failed": {cause: func(r *rekeying) {
			m := r.Members[2]
			r.makeHardware(m)
			giveScratch(m, refusesKeys())
			m.Restart()
		}},
	}) {
		t.Run(want, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				r := startRekeying(t, 3, c.options)
				c.cause(r)
				virtualtime.Sleep(time.Minute)
				check, err := clustertest.CeremoniesOf(r.Members[0].Node).CheckRekey(t.Context(), dkek.NodeID{}, dkek.NodeID{})
				if err != nil || !strings.Contains(strings.Join(check.Obstacles, "\n"), want) {
					t.Errorf("%q, %v", check.Obstacles, err)
				}
				if _, err := clustertest.CeremoniesOf(r.Members[0].Node).OpenRekey(t.Context(), node.CeremonyOptions{}); err == nil {
					t.Error("it is opened")
				}
			})
		})
	}
}

type asYubiHSM struct{ hsm.Device }

func (d asYubiHSM) Capabilities() hsm.Capabilities {
	c := d.Device.Capabilities()
	c.BlobKinds = []string{hsm.BlobYubiHSM}
	return c
}

// Between two refills, a new key is used through other nodes. A key whose uses are not passed on is not made yet.
func TestNewKeysDuringTheRefill(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		r := startRekeying(t, 3, nodetest.Options{})
		m, user := r.Members[0], clustertest.AddUser(r.Fixture, "user", []string{"n"}, fsm.Sign)
		r.makeHardware(m)
		clustertest.RekeyUpTo(r.Cluster, api.RekeyRefill)
		pause := clustertest.PauseAt(m, "device initialised")
		id := clustertest.OpenRekeyStep(r.Cluster)
		pause.RunAndResume(r.Cluster, func() {
			virtualtime.Sleep(10 * time.Second)
			if _, err := m.CreateKey(t.Context(), node.KeySpec{Name: "new", Type: hsm.ECDSAP256}); !errors.Is(err, node.ErrRekey) {
				t.Errorf("at an erased device: %v", err)
			}
		})
		r.Done(id)
		virtualtime.Sleep(10 * time.Second)
		r.AwaitDevice(m)
		for _, spec := range []node.KeySpec{{Copies: 2}, {Copies: 1, Clients: []dkek.Fingerprint{user.Fingerprint}}} {
			spec.Name, spec.Type = "new", hsm.ECDSAP256
			if _, err := m.CreateKey(t.Context(), spec); !errors.Is(err, node.ErrRekey) {
				t.Errorf("%+v: %v", spec, err)
			}
		}
		_, err := m.CreateKey(t.Context(), node.KeySpec{Name: "new", Type: hsm.ECDSAP256, Copies: 1})
		clustertest.Must(t, err)
		var shown api.Key
		clustertest.Call(r.Cluster, m, api.KeyShow, api.KeyQuery{Key: "new"}, &shown)
		if v := shown.Versions[0]; len(v.Homes) != 1 || len(v.LaterHomes) != 2 {
			t.Errorf("its homes are %q, and later %q", v.Homes, v.LaterHomes)
		}
		clustertest.CheckSignAt(t, r.Members[2], "new")
	})
}

// The former blobs stay while the new DKEK could not be put together.
func TestTheDropWaitsForEnoughHolders(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		r := startRekeying(t, 3, nodetest.Options{})
		clustertest.Reshare(t, r.Cluster, node.CeremonyOptions{Threshold: 3})
		clustertest.RekeyUpTo(r.Cluster, api.RekeyRefill)
		clustertest.RekeyStep(r.Cluster)
		clustertest.RekeyStep(r.Cluster)
		away, pause := r.Members[0], clustertest.PauseAt(r.Members[2], "proof committed")
		id := clustertest.OpenRekeyStep(r.Cluster)
		pause.RunAndResume(r.Cluster, func() {
			away.Crash()
			virtualtime.Sleep(20 * time.Second)
		})
		r.Done(id)
		virtualtime.Sleep(time.Minute)
		if now := clustertest.RekeyStatus(r.Cluster); now.Step != api.RekeyDrop || now.FormerBlobs != 2 {
			t.Errorf("without a holder: %+v", now)
		}
		away.Start()
		clustertest.RekeyUpTo(r.Cluster, api.RekeyRetire)
	})
}

// A share may have been damaged since its holder last reported it.
func TestTheDropHasTheSharesRead(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		r := startRekeying(t, 3, nodetest.Options{})
		clustertest.RekeyUpTo(r.Cluster, api.RekeyRefill)
		clustertest.RekeyStep(r.Cluster)
		clustertest.RekeyStep(r.Cluster)
		pause := clustertest.PauseAt(r.Members[2], "proof committed")
		id := clustertest.OpenRekeyStep(r.Cluster)
		pause.RunAndResume(r.Cluster, func() {
			virtualtime.Sleep(5 * time.Second)
			for _, m := range r.Members[:2] {
				clustertest.WriteFile(m.Config.Memory, "shares/2-1", []byte("damaged"))
			}
		})
		r.Done(id)
		virtualtime.Sleep(time.Minute)
		if left := r.Leader().View().RekeyCounts().FormerBlobs; left != 2 {
			t.Errorf("%d former blobs are left", left)
		}
	})
}
