package ceremony_test

import (
	"errors"
	"fmt"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
	"github.com/keycustodian/keycustodian/node/operator"
	"github.com/keycustodian/keycustodian/node/operator/keybackup"
	"github.com/keycustodian/keycustodian/node/operator/keybackup/keybackuptest"
)

// retireAll records what became of all former devices that wait for that.
func (r *rekeying) retireAll(lost bool) {
	r.t.Helper()
	virtualtime.Sleep(time.Minute)
	for d := range r.Leader().View().FormerDevices() {
		request := api.RetireRequest{Serial: d.Serial, Index: d.Index, Lost: lost, Reason: "gone"}
		_, err := clustertest.Dial(r.Cluster, r.Operators[0], r.Members[0]).Do(r.t.Context(), api.DeviceRetire, request, nil)
		clustertest.Must(r.t, err)
	}
	virtualtime.Sleep(time.Second)
}

func wantWeakness(t *testing.T, c *nodetest.Cluster, want string) {
	t.Helper()
	if _, said := clustertest.StatusOn(c, c.Members[0], api.TopicWeakness); !strings.Contains(said, want) {
		t.Errorf("the status does not say %q: %s", want, said)
	}
}

// The backup has the stolen device with the former DKEK, and it was refilled afterwards.
func TestARestoreCallsNoStolenDKEKFormer(t *testing.T) {
	testtier.Long(t)
	clustertest.NeedsOwnRaft(t)
	t.Parallel()
	for _, during := range []bool{false, true} {
		synctest.Test(t, func(t *testing.T) {
			r := startRekeying(t, 3, nodetest.Options{})
			if during {
				clustertest.RekeyUpTo(r.Cluster, api.RekeyRefill)
			}
			m, file := r.Members[0], clustertest.Backup(t, r.Cluster)
			clustertest.RekeyUpTo(r.Cluster, api.RekeyRetire)
			stolen := clustertest.DeviceKCV(t, r.Members[2])
			clustertest.LoseLogs(r.Cluster)
			r.Members = r.Members[:2]
			clustertest.RestoreAll(t, r.Cluster, r.Members, file, operator.Restore{AcceptLoss: true})
			r.retireAll(true)
			clustertest.Reshare(t, r.Cluster, node.CeremonyOptions{})
			clustertest.RekeyUpTo(r.Cluster, api.RekeyDone)
			r.Destroy(m, "ec")
			r.Destroy(m, "aes")
			wantWeakness(t, r.Cluster, fmt.Sprint("is lost with the DKEK ", stolen))

			r.Create(m, "under-stolen", hsm.ECDSAP256)
			clustertest.RekeyUpTo(r.Cluster, api.RekeyRewrap)
			wantAccess(r.Cluster, api.ProtectionBad)
			wantWeakness(t, r.Cluster, fmt.Sprint("is lost with a former DKEK ", stolen))
			clustertest.RekeyUpTo(r.Cluster, api.RekeyDone)
			wantAccess(r.Cluster, api.ProtectionGood)
			wantWeakness(t, r.Cluster, "is lost with a former DKEK")
			r.Destroy(m, "under-stolen")
			r.warnsOfLostDevice(false)

			r.Create(m, "safe", hsm.ECDSAP256)
			clustertest.RekeyUpTo(r.Cluster, api.RekeyRewrap)
			wantAccess(r.Cluster, api.ProtectionGood)
		})
	}
}

func wantAccess(c *nodetest.Cluster, want api.ProtectionState) {
	c.T.Helper()
	status, _ := clustertest.StatusOn(c, c.Leader(), api.TopicWeakness)
	for _, row := range status.Protections {
		if row.Name == api.ProtectionDKEKAccess && row.State == want {
			return
		}
	}
	c.T.Errorf("%s is not %s: %+v", api.ProtectionDKEKAccess, want, status.Protections)
}

// The node got the shares of the new DKEK, and was stolen before it could report its refilled device.
func TestADeviceThatIsLostInItsRefillHasTheNewDKEK(t *testing.T) {
	testtier.Long(t)
	clustertest.NeedsOwnRaft(t)
	t.Parallel()
	const storesExposureSince = 11
	for _, version := range []uint64{storesExposureSince - 1, fsm.CommandVersion} {
		synctest.Test(t, func(t *testing.T) {
			r := startRekeying(t, 3, nodetest.Options{Configure: func(m *nodetest.Member) { m.Config.Memory.ReadUpTo(version) }})
			clustertest.RekeyUpTo(r.Cluster, api.RekeyRefill)
			stolen := r.Members[2]
			removal, pause := &fsm.MemberRemove{Node: stolen.ID()}, clustertest.PauseAt(stolen, "gathered")
			r.Approve(clustertest.OpenProvision(t, stolen, node.CeremonyOptions{}), 1)
			pause.RunAndResume(r.Cluster, stolen.Crash)
			clustertest.Must(t, r.Leader().ProposeAs(t.Context(), r.Operators[0].Public().Fingerprint(), removal))
			r.retireAll(true)
			proven, _ := r.Leader().View().ProvenSharing()
			wantWeakness(t, r.Cluster, fmt.Sprint("is lost with the DKEK ", proven.KCV))
			for d := range r.Leader().View().FormerDevices() {
				if stored := d.KCV == proven.KCV; stored != (version >= storesExposureSince) {
					t.Errorf("at version %d its row has %v", version, d.KCV)
				}
			}
		})
	}
}

// The last report of the device says that it is blank. That counts only if it was wiped after it got the shares.
func TestABlankDeviceThatGotSharesIsListed(t *testing.T) {
	testtier.Long(t)
	clustertest.NeedsOwnRaft(t)
	t.Parallel()
	for _, wiped := range []bool{false, true} {
		synctest.Test(t, func(t *testing.T) {
			r := startRekeying(t, 3, nodetest.Options{})
			m := r.Members[2]
			wipe := func() {
				clustertest.Call(r.Cluster, m, api.DeviceWipe, clustertest.WipeRequest(t, r.Operators[0], m), nil)
				virtualtime.Sleep(5 * time.Second)
			}
			wipe()
			removal, pause := &fsm.MemberRemove{Node: m.ID()}, clustertest.PauseAt(m, "gathered")
			id := clustertest.OpenProvision(t, m, node.CeremonyOptions{})
			if r.Approve(id, 1); wiped {
				pause.RunAndResume(r.Cluster, func() {})
				r.Done(id)
				virtualtime.Sleep(5 * time.Second)
				wipe()
				m.Crash()
			} else {
				pause.RunAndResume(r.Cluster, m.Crash)
			}
			clustertest.Must(t, r.Leader().ProposeAs(t.Context(), r.Operators[0].Public().Fingerprint(), removal))
			if listed := r.Leader().View().Count(fsm.TableFormerDevices) > 0; listed == wiped {
				t.Errorf("wiped: %t, listed: %t", wiped, listed)
			}
		})
	}
}

// The backup knows neither the device nor its loss.
func TestARestoreForgetsNoLostDevice(t *testing.T) {
	testtier.Long(t)
	clustertest.NeedsOwnRaft(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		r := startRekeying(t, 3, nodetest.Options{})
		file := clustertest.Backup(t, r.Cluster)
		for _, lost := range []bool{false, true} {
			clustertest.ReplaceDevice(t, r.Cluster, r.Members[2])
			r.retireAll(lost)
		}
		clustertest.LoseLogs(r.Cluster)
		options := operator.Restore{AcceptLoss: true}

		clustertest.WriteFile(r.Members[1].Config.Memory, "known-devices", []byte("damaged"))
		ignorant, err := clustertest.PlanRestore(t, r.Cluster, r.Members[1:2], file, options)
		clustertest.Must(t, err)
		wantText(t, fmt.Sprint(ignorant.Review()), "node-1 cannot tell which devices")

		for range 2 {
			clustertest.RestoreAll(t, r.Cluster, r.Members, file, options)
			virtualtime.Sleep(time.Minute)
			wantWeakness(t, r.Cluster, "is lost with the DKEK")
			if count := r.Leader().View().Count(fsm.TableFormerDevices); count != 2 {
				t.Errorf("%d former devices, want the lost one and that of the backup", count)
			}
			clustertest.LoseLogs(r.Cluster)
		}
	})
}

func TestARestoredHostKeepsADeviceLost(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		r := startRekeying(t, 3, nodetest.Options{Hosted: true})
		r.RestoreHost(func() { r.reportStolen() })
		r.NewIncarnation(t)
		r.warnsOfLostDevice(true)
	})
}

// reportStolen records that a card with the first DKEK is lost.
func (r *rekeying) reportStolen() {
	request := api.RetireRequest{Serial: "card", KCV: r.first.String(), Lost: true, Reason: "stolen"}
	_, err := clustertest.Dial(r.Cluster, r.Operators[0], r.Members[0]).Do(r.t.Context(), api.DeviceRetire, request, nil)
	clustertest.Must(r.t, err)
}

// exportDKEK returns the shares of a cluster that needs all its members for the DKEK.
func (r *rekeying) exportDKEK() (shares []*dkek.Secret) {
	id := clustertest.OpenExport(r.t, r.Leader(), node.CeremonyOptions{})
	r.Approve(id, len(r.Operators))
	for _, m := range r.Members {
		_, share := clustertest.ExportShare(r.Cluster, m)
		clustertest.ConfirmWritten(r.Cluster, m, id)
		shares = append(shares, share)
	}
	return shares
}

// rebuild starts a cluster of one node with the DKEK of these shares.
func rebuild(t *testing.T, shares []*dkek.Secret) (*nodetest.Cluster, keybackup.Call) {
	next := nodetest.StartWith(t, 1, nodetest.Options{Blank: true})
	m := next.Leader()
	id := clustertest.OpenImport(t, m, clustertest.KCVOfShares(t, shares...), clustertest.ImportPart(m, len(shares)))
	next.Approve(id, len(next.Operators))
	clustertest.EnterShares(next, m, shares...)
	next.Done(id)
	clustertest.AwaitDevices(next)
	return next, keybackuptest.Through(clustertest.Dial(next, next.Operators[0], m))
}

func TestARebuildKeepsWhatIsExposed(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		r := startRekeying(t, 1, nodetest.Options{})
		stolen := r.exportDKEK()
		r.reportStolen()
		before := clustertest.Backup(t, r.Cluster)
		clustertest.RekeyUpTo(r.Cluster, api.RekeyRefill)
		during := clustertest.Backup(t, r.Cluster)
		clustertest.RekeyUpTo(r.Cluster, api.RekeyDone)
		r.Create(r.Leader(), "new", hsm.ECDSAP256)
		fresh, after := r.exportDKEK(), clustertest.Backup(t, r.Cluster)
		for _, test := range []struct {
			shares         []*dkek.Secret
			file           []byte
			older          int
			report, status string
		}{
			{stolen, before, 0, "lost and contains this cluster's DKEK", "card is lost with the DKEK"},
			{stolen, during, 2, "was replacing", "card is lost with the DKEK"},
			{fresh, after, 2, "ec@1: a former DKEK can decrypt this key from an old backup: if",
				"card is lost with a former DKEK"},
		} {
			next, call := rebuild(t, test.shares)
			for range 2 {
				report, err := keybackuptest.Import(t.Context(), call, test.file, keybackup.Options{})
				if older := next.Leader().View().RekeyCounts().Older; err != nil || older != test.older || !strings.Contains(fmt.Sprint(report), test.report) {
					t.Errorf("%d older versions, %v, %v; want %d and %q", older, report, err, test.older, test.report)
				}
				wantWeakness(t, next, test.status)
			}
			clustertest.RekeyUpTo(next, api.RekeyDone) // a rekey alone replaces no key
			wantWeakness(t, next, "card is lost with a former DKEK")
		}
	})
}

func TestOneKeyDoesNotStopARebuild(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		r := startRekeying(t, 2, nodetest.Options{})
		for _, spec := range []node.KeySpec{{Name: "bound", Clients: []dkek.Fingerprint{{7}}}, {Name: "copied", Copies: 2}} {
			spec.Type = hsm.ECDSAP256
			_, err := r.Leader().CreateKey(t.Context(), spec)
			clustertest.Must(t, err)
		}
		next, call := rebuild(t, r.exportDKEK())
		_, err := next.Leader().CreateKey(t.Context(), node.KeySpec{Name: "aes", Type: hsm.AES256})
		clustertest.Must(t, err)
		report, err := keybackuptest.Import(t.Context(), call, clustertest.Backup(t, r.Cluster), keybackup.Options{})
		if !errors.Is(err, &api.Error{Code: api.CodeExists}) || report.Imported != 3 {
			t.Fatalf("%+v, %v", report, err)
		}
		for _, want := range []string{"different key with this name", "bound: the key is restricted", "copied: the key had 2 copies, but has 1 in"} {
			if !strings.Contains(fmt.Sprint(report), want) {
				t.Errorf("the report does not say %q: %v", want, report)
			}
		}
		if key, _ := next.Leader().View().Key("bound"); len(key.Policy.Clients) != 1 {
			t.Errorf("its clients: %v", key.Policy.Clients)
		}
	})
}

func TestARestoredHostKeepsAClientRemoved(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		r := startRekeying(t, 3, nodetest.Options{Hosted: true})
		add := api.ClientAddRequest{Name: "web", Role: api.Auditor, Public: nodetest.NewOperator("web").Public().Public}
		clustertest.Call(r.Cluster, r.Leader(), api.ClientAdd, add, nil)
		remove := func() {
			clustertest.Call(r.Cluster, r.Leader(), api.ClientRemove, api.ClientRemoveRequest{Client: "web"}, nil)
		}
		r.RestoreHost(remove)
		r.NewIncarnation(t)
		if clients := r.Leader().View().Count(fsm.TableClients); clients != 0 {
			t.Errorf("%d clients, want none", clients)
		}
	})
}

// The refilled devices still hold the keys, which have no blob under their DKEK in that backup.
func TestStatusAfterARestoreFromBeforeATheft(t *testing.T) {
	testtier.Long(t)
	clustertest.NeedsOwnRaft(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		r := startRekeying(t, 3, nodetest.Options{})
		m, file := r.Members[0], clustertest.Backup(t, r.Cluster)
		r.Members[2].Crash()
		r.Members = r.Members[:2]
		virtualtime.Sleep(time.Minute)
		clustertest.Call(r.Cluster, m, api.MemberRemove, api.MemberRemoveRequest{Node: "node-2"}, nil)
		r.retireAll(true)
		clustertest.Reshare(t, r.Cluster, node.CeremonyOptions{})
		clustertest.RekeyUpTo(r.Cluster, api.RekeyRetire)
		clustertest.LoseLogs(r.Cluster)
		options := operator.Restore{AcceptLoss: true}
		clustertest.RestoreAll(t, r.Cluster, r.Members, file, options)
		virtualtime.Sleep(time.Minute)
		r.keysWork()
		clustertest.WantProtection(r.Cluster, m, api.ProtectionKeyDevices, api.ProtectionGood, 0)
		wantWeakness(t, r.Cluster, "is lost with")
		if st, said := clustertest.StatusOn(r.Cluster, m, api.TopicFormerDevice); said != "" {
			t.Errorf("the lost device is also said to wait for its retirement: %q", st.Warnings)
		}
	})
}
