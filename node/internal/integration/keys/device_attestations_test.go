package keys_test

import (
	"context"
	"encoding/json"
	"errors"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/applet"
	"github.com/keycustodian/keycustodian/hsm/cvc"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/internal/device"
	"github.com/keycustodian/keycustodian/node/nodetest"
	"github.com/keycustodian/keycustodian/node/operator"
	"github.com/keycustodian/keycustodian/node/operator/keybackup"
	"github.com/keycustodian/keycustodian/node/operator/keybackup/keybackuptest"
)

func attestationOf(c *nodetest.Cluster, ref string) (a api.Attestation) {
	clustertest.Call(c, c.Leader(), api.KeyAttestationShow, api.KeyQuery{Key: ref}, &a)
	return a
}

// wantAttested checks that each version has one statement, which verifies and is about its key.
func wantAttested(c *nodetest.Cluster, refs ...string) {
	c.T.Helper()
	root, err := cvc.ParseRoot(applet.TestRoot())
	clustertest.Must(c.T, err)
	for _, ref := range refs {
		a := attestationOf(c, ref)
		if len(a.Statements) != 1 {
			c.T.Fatalf("%s has %d statements: %s", ref, len(a.Statements), a.Reason)
		}
		said, err := root.Verify(a.Statements[0].Statement, a.Statements[0].Chain)
		clustertest.Must(c.T, err)
		public, _ := device.MarshalPublicKey(said.Public)
		if string(public) != string(a.Public) || a.Serial != "" && said.Serial != a.Serial {
			c.T.Fatalf("the statement of %s is about another key, or by another card", ref)
		}
	}
}

func wantAbsent(c *nodetest.Cluster, ref, why string) {
	c.T.Helper()
	if a := attestationOf(c, ref); a.Absent != why || len(a.Statements) > 0 {
		c.T.Errorf("%s has %d statements (%q), want none (%q)", ref, len(a.Statements), a.Absent, why)
	}
}

func statementFiles(m *nodetest.Member) []string {
	return clustertest.FileNames(m.Config.Memory, "attestations/key-")
}

// refuseStatementFiles makes every write of a statement fail.
func refuseStatementFiles(m *nodetest.Member) {
	clustertest.OnChange(m.Config.Memory, func(name string) error {
		if strings.HasPrefix(name, "attestations/") {
			return errors.New("no room")
		}
		return nil
	})
}

func TestAttestationsOutliveTheirCard(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	clustertest.NeedsOwnRaft(t)
	synctest.Test(t, func(t *testing.T) {
		withScratch := func(m *nodetest.Member) {
			scratch := newCard(t, applet.Options{})
			m.Config.OpenScratch = func(ctx context.Context) (hsm.Token, error) {
				opened, err := scratch.open(ctx)
				return hsm.Token{Device: opened, PIN: m.Config.Device.PIN, SOPIN: m.Config.Device.SOPIN}, err
			}
		}
		f := startMixed(t, 3, nodetest.Options{Configure: withScratch}, 2)
		c, m := f.Cluster, f.Members[2]
		f.Create(m, "k", hsm.ECDSAP256)
		if len(m.View().Attestations(clustertest.FirstVersion(m, "k").Ref())) != 1 {
			t.Error("the key is acknowledged before its statement is committed")
		}
		_, err := m.Client().KeyRotate(t.Context(), api.KeyRequest{Key: "k"})
		clustertest.Must(t, err)
		f.Create(m, "aes", hsm.AES256)
		wantAbsent(c, "aes", "symmetric")
		f.Create(f.Members[0], "soft", hsm.ECDSAP256)
		wantAbsent(c, "soft", "device")
		f.Create(m, "gone", hsm.ECDSAP256)
		f.Destroy(m, "gone")
		wantAbsent(c, "gone", "destroyed")
		f.Eventually("its file is removed", func() bool { return len(statementFiles(m)) == 2 })

		clustertest.RekeyUpTo(c, api.RekeyDone)
		wantAttested(c, "k@1", "k@2")
		m.Close()
		for _, name := range statementFiles(m) {
			clustertest.RemoveFile(m.Config.Memory, name)
		}
		m.NewDevice()
		m.Start()
		f.Provision(m)
		backup := clustertest.Backup(t, c)
		clustertest.LoseLogs(c)
		clustertest.RestoreAll(t, c, c.Members, backup, operator.Restore{AcceptLoss: true})
		wantAttested(c, "k@1", "k@2")
		c.CrashAll()
		clustertest.RestoreSurvivors(t, c, f.Members[0])
		wantAttested(c, "k@1", "k@2")
	})
}

// A key that is newer than the backup is adopted at another node than that of its card.
func TestAnAdoptedKeyGetsItsAttestationBack(t *testing.T) {
	t.Parallel()
	clustertest.NeedsOwnRaft(t)
	synctest.Test(t, func(t *testing.T) {
		f := startMixed(t, 2, nodetest.Options{}, 1)
		backup, other := clustertest.Backup(t, f.Cluster), f.Members[0]
		f.Create(f.Members[1], "k", hsm.ECDSAP256)
		clustertest.AwaitCopies(t, f.Cluster, other, 2, "k")
		slot := f.Objects(other)[0].Slot
		clustertest.LoseLogs(f.Cluster)
		clustertest.RestoreAll(t, f.Cluster, f.Members, backup, operator.Restore{AcceptLoss: true})
		virtualtime.Sleep(time.Minute)
		_, err := clustertest.KeysOf(other.Node).Adopt(t.Context(), clustertest.Self(other.Node), slot, "k")
		clustertest.Must(t, err)
		virtualtime.Sleep(time.Second)
		wantAttested(f.Cluster, "k")
	})
}

func TestARebuildKeepsAttestations(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		share := clustertest.NewExistingCards(t, 1).Shares[0]
		start := func(open nodetest.Opener) *nodetest.Cluster {
			c := nodetest.StartWith(t, 1, nodetest.Options{Blank: true, Plug: func(int) nodetest.Opener { return open }})
			id := clustertest.OpenImport(t, c.Leader(), dkek.KCVOf(share), clustertest.ImportPart(c.Leader(), 1))
			c.Approve(id, 1)
			clustertest.EnterShares(c, c.Leader(), share.Clone())
			c.Done(id)
			clustertest.AwaitDevices(c)
			return c
		}
		first := start(newCard(t, applet.Options{}).open)
		_, err := first.Leader().CreateKey(t.Context(), node.KeySpec{Name: "k", Type: hsm.ECDSAP256, RotateEvery: time.Hour})
		clustertest.Must(t, err)
		virtualtime.Sleep(65 * time.Minute)
		backup, next := clustertest.Backup(t, first), start(nil)
		call := keybackuptest.Through(clustertest.Dial(next, next.Operators[0], next.Leader()))
		for range 2 {
			if report, err := keybackuptest.Import(t.Context(), call, backup, keybackup.Options{}); err != nil || report.Notes != nil {
				t.Fatal(report, err)
			}
			wantAttested(next, "k@1", "k@2")
		}
	})
}

// twoSlots is a card that must evict every key in order to make one.
type twoSlots struct {
	hsm.Device
	hsm.Attester
}

func (d twoSlots) Info(ctx context.Context) (hsm.Info, error) {
	info, err := d.Device.Info(ctx)
	info.Slots = 2
	return info, err
}

func TestAttestationsWaitForTheUpgrade(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		card, small := newCard(t, applet.Options{}), twoSlots{}
		open := func(ctx context.Context) (_ hsm.Device, err error) {
			small.Device, err = card.open(ctx)
			small.Attester, _ = small.Device.(hsm.Attester)
			return small, err
		}
		f := clustertest.Start(t, 1, nodetest.Options{
			Plug:      func(int) nodetest.Opener { return open },
			Configure: func(m *nodetest.Member) { m.Config.Memory.ReadUpTo(10) }, // stores no attestations
		})
		m := f.Members[0]
		asOlderBuild := func() { // which saved nothing at a creation
			for _, name := range statementFiles(m) {
				clustertest.RemoveFile(m.Config.Memory, name)
			}
		}
		f.Create(m, "lost", hsm.ECDSAP256)
		f.Create(m, "in-file", hsm.ECDSAP256)
		files, err := small.Attestations(t.Context())
		clustertest.Must(t, err)
		content, _ := json.Marshal(files)
		f.Create(m, "in-card", hsm.ECDSAP256)
		f.CheckSign(m, "lost") // the card now has a request that only the key has signed
		asOlderBuild()

		refuseStatementFiles(m)
		f.RestartReady(m)
		_, evicts := m.CreateKey(t.Context(), node.KeySpec{Name: "aes", Type: hsm.AES256})
		wipes := clustertest.DeviceOf(m.Node).Initialise(t.Context(), "", 1, func() {})
		for _, err := range []error{evicts, wipes} {
			if err == nil || !strings.Contains(err.Error(), "until its key attestations are saved") {
				t.Errorf("the only copy of a statement is erased: %v", err)
			}
		}
		clustertest.OnChange(m.Config.Memory, nil)
		f.Create(m, "new", hsm.ECDSAP256)
		f.Create(m, "aes", hsm.AES256)
		wantAbsent(f.Cluster, "new", "upgrade")

		m.Crash()
		clustertest.WriteFile(m.Config.Memory, "attestations/0102030405060708-card", content)
		clustertest.WriteFile(m.Config.Memory, "attestations/00-damaged", []byte("{"))
		m.Config.Memory.ReadUpTo(fsm.CommandVersion)
		m.Start()
		virtualtime.Sleep(time.Minute)
		wantAttested(f.Cluster, "in-file", "in-card", "new")
		wantAbsent(f.Cluster, "lost", "missing")
	})
}

func TestAttestationsOfUnusualCards(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := startMixed(t, 1, nodetest.Options{}, 0)
		m := f.Members[0]
		create := func(name string, change func(answer []byte) []byte) {
			f.cards[m].watch(func(command []byte) ([]byte, error) {
				if command[1] != insGenerate {
					return nil, nil
				}
				return append(change(f.cards[m].Transmit(command)), 0x90, 0), nil
			})
			f.Create(m, name, hsm.ECDSAP256)
		}
		create("cut", func(answer []byte) []byte { return answer[:100:100] })
		wantAttested(f.Cluster, "cut")
		const unreadable = "\x67\x03odd"
		create("odd", func([]byte) []byte { return []byte(unreadable) })
		if a := attestationOf(f.Cluster, "odd"); len(a.Statements) != 1 || string(a.Statements[0].Statement) != unreadable {
			t.Errorf("a statement that the driver cannot read is not kept: %+v", a)
		}
		refuseStatementFiles(m)
		if _, err := m.CreateKey(t.Context(), node.KeySpec{Name: "unsaved", Type: hsm.ECDSAP256}); err == nil {
			t.Error("a key is acknowledged whose statement is not on the disk")
		}
	})
}

// A member creates and destroys a version with the public key of another member's key.
func TestLiarCannotRemoveASavedAttestation(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := startMixed(t, 2, nodetest.Options{}, 0)
		m, liar := f.Members[0], f.Members[1]
		f.Create(m, "k", hsm.ECDSAP256)
		copied := clustertest.FirstVersion(m, "k").Material
		copied.Maker, copied.Serial = liar.ID(), clustertest.DeviceOf(liar.Node).Serial()
		twin := &fsm.KeyCreate{Name: "twin", Type: hsm.ECDSAP256, Usage: fsm.Sign, Material: copied}
		_, err := clustertest.LocalOf(liar.Node).ProposeAsSelf(t.Context(), twin)
		clustertest.Must(t, err)
		f.Destroy(liar, "twin")
		virtualtime.Sleep(time.Minute)
		if len(statementFiles(m)) != 1 {
			t.Error("the file is removed")
		}
	})
}

// Neither a file that the card refuses nor a failing disk keeps a destroyed key in the card. The refusal does not stop
// a wipe either, and the other statements are saved.
func TestUnsavedAttestationsStopNoErasure(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := startMixed(t, 1, nodetest.Options{}, 0)
		m, card := f.Members[0], f.cards[f.Members[0]]
		asOlderBuild := func() {
			m.Close()
			clustertest.OnChange(m.Config.Memory, nil)
			for _, name := range statementFiles(m) {
				clustertest.RemoveFile(m.Config.Memory, name)
			}
		}
		for _, name := range []string{"a", "b", "gone"} {
			f.Create(m, name, hsm.ECDSAP256)
		}
		asOlderBuild()
		refuseStatementFiles(m)
		m.Start()
		f.AwaitDevice(f.Leader())
		f.Destroy(m, "gone")

		first := byte(f.Objects(m)[0].Slot)
		asOlderBuild()
		for range 3 { // this blocks the PIN
			card.Transmit(selectCommand)
			card.Transmit([]byte("\x00\x20\x00\x81\x06000000"))
		}
		card.watch(func(command []byte) ([]byte, error) {
			if [3]byte(command[1:4]) == [3]byte{0xB1, 0xCE, first} {
				return []byte{0x6F, 0}, nil
			}
			return nil, nil
		})
		m.Start()
		clustertest.Must(t, clustertest.DeviceOf(m.Node).Initialise(t.Context(), "", 1, func() {}))
		if saved := statementFiles(m); len(saved) != 1 {
			t.Errorf("saved %q, want the one statement that the card gives", saved)
		}
	})
}
